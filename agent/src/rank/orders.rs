//! The scheduler's orders to one rank. Each becomes a file for the shim or the rank.

use super::state::{Rank, SHIM_STOP_TIMEOUT};
use crate::files::{self, Start, Stop, Suspend};
use crate::shim::input;
use crate::{state_file, sys};
use firefly_proto::scheduler as wire;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

impl Rank {
    pub(super) fn start(&self, order: &wire::StartRank) {
        let start = Start {
            master_address: order.master_address.clone(),
            master_port: u16::try_from(order.master_port).unwrap_or(0),
            hosts: order.hosts.clone(),
            role_variables: order.role_variables.clone().into_iter().collect(),
        };
        let path = self.dir.join("start.json");
        if !path.exists()
            && let Err(e) = state_file::write(&path, &start, 0o600)
        {
            // The job can still be stopped.
            tracing::error!(rank = %self.key, error = %e, "cannot release the rank's start barrier");
        }
        files::ring(&self.dir.join("ctl"));
    }

    pub(super) fn suspend(&self, order: &wire::SuspendRank) {
        let flag = files::of_user(&self.dir).join("control").join("suspend");
        if self.is_over() || flag.exists() {
            return;
        }
        let grace_ms = u64::from(order.grace_ms);
        let suspend = Suspend {
            reason: order.reason.clone(),
            grace_ms,
            deadline_unix_ms: sys::unix_ms().saturating_add(grace_ms),
            may_signal: order.may_signal,
        };
        if let Err(e) = state_file::write(&flag, &suspend, 0o644) {
            // The scheduler ends the attempt after the grace period.
            tracing::error!(rank = %self.key, error = %e, "cannot send the preemption request to the rank");
        }
        files::ring(&self.dir.join("ctl"));
    }

    pub(super) fn stop(&mut self, order: &wire::StopRank) {
        let grace = Duration::from_millis(order.grace_ms.into());
        let deadline = Instant::now() + grace + SHIM_STOP_TIMEOUT;
        self.stop_by = Some(self.stop_by.map_or(deadline, |earlier| earlier.min(deadline)));
        let stop = Stop { grace_ms: order.grace_ms.into(), cause: order.cause.clone() };
        if let Err(e) = state_file::write(&self.dir.join("stop.json"), &stop, 0o600) {
            tracing::error!(
                rank = %self.key,
                error = %e,
                "cannot send the stop request to the shim; it will be killed"
            );
        }
        files::ring(&self.dir.join("ctl"));
    }

    /// Stores input for the rank, each byte once. Returns false if it cannot be accepted yet.
    pub(super) fn take_input(&self, order: &wire::InputRank) -> io::Result<bool> {
        if let Some(size) = &order.terminal {
            let text = format!("{} {}", size.rows, size.columns);
            state_file::replace(&self.dir.join(input::SIZE), text.as_bytes(), 0o600)?;
        }
        let path = self.dir.join(input::DATA);
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let here = file.metadata()?.len();
        let known = usize::try_from(here.saturating_sub(order.offset)).unwrap_or(usize::MAX);
        let new = order.data.get(known..).unwrap_or_default();
        if order.offset > here || (!new.is_empty() && !self.accepts_input(here)) {
            return Ok(false);
        }
        file.write_all(new)?;
        if order.end {
            let end = (here + new.len() as u64).to_string();
            state_file::replace(&self.dir.join(input::END), end.as_bytes(), 0o600)?;
        }
        files::ring(&self.dir.join("ctl"));
        Ok(true)
    }

    /// Whether the program has read enough of its input for more to come.
    pub(super) fn accepts_input(&self, here: u64) -> bool {
        let read = fs::read_to_string(self.dir.join(input::READ)).ok().and_then(|n| n.trim().parse().ok());
        here.saturating_sub(read.unwrap_or(0)) < input::MAX_UNREAD_BYTES
    }

    pub(super) fn input_taken(&self) -> wire::InputTaken {
        let taken = fs::metadata(self.dir.join(input::DATA)).map_or(0, |m| m.len());
        wire::InputTaken { job_id: self.key.job, epoch: self.key.epoch, rank: self.key.rank, taken }
    }
}
