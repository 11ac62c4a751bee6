//! The waits between the end of a rank's command and its report: for killed processes, and for fs3.

use super::children::{self, Exit};
use super::{Shim, TICK, obstacle, poll_for};
use crate::check_result::clean;
use crate::signalling::Tree;
use crate::sys;
use crate::worker::{Progress, Task};
use std::time::{Duration, Instant};

/// A killed process normally exits within this time. It is also the interval between searches for its obstacle.
const OBSTACLE_INTERVAL: Duration = Duration::from_secs(3);
/// A shorter wait for fs3 is not worth a message.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// A process that reads from a pipe may ignore the end of its input.
const FILTER_TIMEOUT: Duration = Duration::from_secs(10);
/// A filter that was forked just before the command's exit may not have connected its pipe yet.
const FILTER_START_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// `EX_IOERR` of sysexits.h: the command has succeeded, but its output is incomplete.
const EXIT_OUTPUT_LOST: i32 = 74;

/// Short waits end promptly, and long ones cost little.
fn pause(since: Instant) {
    std::thread::sleep((since.elapsed() / 4).clamp(MIN_POLL_INTERVAL, TICK));
}

impl Shim {
    /// Reports what keeps the rank's killed processes from exiting. Call it periodically once they are killed.
    pub(super) fn watch_killed(&mut self) {
        if self.obstacle_checked.get_or_insert_with(Instant::now).elapsed() >= OBSTACLE_INTERVAL {
            self.report_obstacle();
        }
    }

    /// Returns whether there is one.
    fn report_obstacle(&mut self) -> bool {
        let source = self.prepare.mount_source.clone();
        let found = Task::start(OBSTACLE_INTERVAL, move |_| obstacle::find(&source)).wait().flatten();
        self.obstacle_checked = Some(Instant::now());
        if let Some(obstacle) = found.as_ref().filter(|_| self.status.detail.is_empty()) {
            self.streams.log(&format!("ff: the rank cannot end: {obstacle}"));
        }
        self.status.detail = found.unwrap_or_default();
        let _ = self.publish();
        !self.status.detail.is_empty()
    }

    /// Lets the filters of a command that has exited pass on the rest of its output, as after `exec > >(gzip)`.
    pub(super) fn await_filters(&mut self) {
        self.has_command_exited = true;
        let (since, mut log_end, mut progress) = (Instant::now(), self.streams.log_end(), Instant::now());
        while self.deadline.is_none() && !sys::children().is_empty() {
            let tree = Tree::read(self.status.shim.pid, None, &self.sessions.interactive);
            let may_be_starting = since.elapsed() < FILTER_START_TIMEOUT && tree.has_active_member();
            if !may_be_starting && !tree.has_draining_filter(self.input_pipe) {
                break;
            }
            // A slow reader holds the filter up, and a filter that writes is not stuck.
            if std::mem::replace(&mut log_end, self.streams.log_end()) != log_end
                || self.streams.awaits_reader()
            {
                progress = Instant::now();
            }
            if progress.elapsed() > FILTER_TIMEOUT {
                self.streams.announce("ff: warning: killing a process that has outlived the command; any output that it still holds is lost");
                break;
            }
            self.serve_sessions();
            self.streams.pump();
            let _ = poll_for(
                self.streams.descriptors().collect(),
                (since.elapsed() / 4).clamp(MIN_POLL_INTERVAL, TICK),
            );
            self.check_stop();
        }
    }

    /// Kills the processes that have outlived the command. Those behind a lock can still change files when they get it, so
    /// the rank lasts as long as they do.
    pub(super) fn end_descendants(&mut self) {
        self.has_command_exited = true;
        self.kill_all();
        while !sys::children().is_empty() && self.report_obstacle() {
            self.serve_reader();
            self.check_stop();
            children::kill_all(None, self.prepare.cell.as_ref());
        }
        self.status.detail.clear();
    }

    /// Whether the scheduler would take an exit with code 0 as a success.
    fn can_succeed(&self) -> bool {
        !self.status.interrupted && !self.has_stop_order
    }

    /// Takes the rest of the output. A rank succeeds only once fs3 has all its changes, because a mount acknowledges them
    /// earlier, and lets a process exit in an outage. Returns the exit to report.
    pub(super) fn complete_output(&mut self, exit: Exit) -> Exit {
        let (is_success, since) = (exit == (Some(0), None), Instant::now());
        if is_success {
            self.await_output_files(since);
        }
        let deadline = self.flush_deadline();
        self.streams.drain(deadline);
        // Its last words may have come after we last listened.
        self.listen(true);
        if !is_success {
            return exit;
        }
        self.await_output_files(since);
        let loss = self.file_loss(deadline).or_else(|| self.await_changes(since).map(|loss| (loss, true)));
        loss.map_or(exit, |loss| self.report_loss(loss))
    }

    /// Why the output files lack output at `deadline`, and whether that is the cluster's fault.
    pub(super) fn file_loss(&self, deadline: Instant) -> Option<(String, bool)> {
        const BLOCKED: &str =
            "its output file is incomplete, because writing to it is blocked; check its file system";
        let is_blocked = !self.streams.flush_files(deadline) && self.can_succeed();
        self.streams.file_error().or_else(|| is_blocked.then(|| (BLOCKED.into(), false)))
    }

    /// Returns the exit that replaces the command's success.
    pub(super) fn report_loss(&mut self, (loss, is_storage_fault): (String, bool)) -> Exit {
        let loss = clean(&loss);
        self.streams.log(&format!("ff: the command exited with code 0, but {loss}"));
        self.output_loss = Some((loss, is_storage_fault));
        (Some(EXIT_OUTPUT_LOST), None)
    }

    fn await_output_files(&mut self, since: Instant) {
        while self.can_succeed() && !self.streams.is_written_to_fs3() {
            self.wait_for_storage(since);
        }
    }

    /// Returns the description of a loss.
    fn await_changes(&mut self, since: Instant) -> Option<String> {
        let start = |shim: &Self| {
            let unsent = shim.evidence.unsent();
            Task::start(Duration::ZERO, move |_| unsent.flush())
        };
        let mut flush = self.can_succeed().then(|| start(self))?;
        while self.can_succeed() {
            self.wait_for_storage(since);
            match flush.poll() {
                Progress::Done(outcome) if outcome.loss.is_some() || !outcome.is_pending => {
                    return outcome.loss;
                }
                Progress::Done(_) | Progress::Failed => flush = start(self),
                Progress::Running | Progress::Overdue => {}
            }
        }
        None
    }

    fn wait_for_storage(&mut self, since: Instant) {
        if since.elapsed() >= WAIT_NOTICE_DELAY && !self.status.has_unsent_writes {
            self.status.has_unsent_writes = true;
            self.streams.log("ff: the command has exited; waiting until fs3 has its writes");
            let _ = self.publish();
        }
        self.serve_reader();
        pause(since);
        self.check_stop();
    }
}
