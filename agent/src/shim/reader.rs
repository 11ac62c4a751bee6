//! The shim's decisions about an attached command: how long the rank waits for it, and when it has detached.

use super::{Shim, TICK, poll_for};
use crate::files::State;
use crate::{lease, sys};
use rustix::event::{PollFd, PollFlags};
use std::time::{Duration, Instant};

/// The scheduler's heartbeats are overdue after this time, and the command cannot connect without the scheduler.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// The wait for a slow reader after the grace period of a stop. It leaves time for the output files.
const READ_TIMEOUT_AFTER_STOP: Duration = Duration::from_secs(5);

impl Shim {
    /// Starts sessions, and connects the attached command or finds that it has gone.
    pub(super) fn serve_sessions(&mut self) {
        let is_running = self.status.state == State::Running && !self.has_command_exited;
        if is_running || self.streams.attachment.is_some() {
            self.sessions.serve(&self.prepare, is_running.then_some(&self.env), self.namespace.as_ref());
        }
        let Some(attachment) = &mut self.streams.attachment else { return };
        if let Some((stream, next)) = self.sessions.reader.take() {
            attachment.connect(stream, next);
        }
        if attachment.is_connected() {
            return;
        }
        if self.deadline.is_some() {
            // The scheduler connects nobody to a job that it stops. `srun` cancels its job in order to discard the rest.
            match attachment.has_connected && !self.prepare.slurm {
                true => self.streams.detach(),
                false => attachment.abandon(),
            }
            return;
        }
        let silence = sys::boottime().saturating_sub(lease::last_renewal(&self.state_dir));
        let lease = Duration::from_millis(self.prepare.orphan_lease_ms);
        let is_outage = silence > HEARTBEAT_TIMEOUT && (lease.is_zero() || silence < lease / 2);
        if attachment.is_overdue(is_outage || self.status.state == State::Prepared) {
            self.streams.detach();
        }
    }

    /// Keeps the attached command informed during a wait outside the main loop.
    pub(super) fn serve_reader(&mut self) {
        if self.streams.attachment.is_some() {
            self.serve_sessions();
            self.streams.pump();
        }
    }

    /// Waits until the attached command has all output, so that the job cannot succeed without it.
    pub(super) fn await_reader(&mut self) {
        if self.streams.attachment.is_none() {
            return;
        }
        self.has_command_exited = true;
        let was_interrupted = self.status.interrupted;
        self.streams.end_attachment();
        loop {
            self.serve_reader();
            if self.deadline.is_some_and(|end| Instant::now() >= end + READ_TIMEOUT_AFTER_STOP)
                && self.streams.awaits_reader()
            {
                self.streams.detach();
            }
            if !self.streams.awaits_reader() {
                break;
            }
            // The output files get their time after this wait.
            self.flush_deadline = None;
            let sessions = self.sessions.descriptors().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
            let _ = poll_for(self.streams.descriptors().chain(sessions).collect(), TICK);
            self.check_stop();
        }
        // The command's result stands, whatever has happened to the node since.
        self.status.interrupted = was_interrupted;
    }
}
