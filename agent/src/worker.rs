//! Threads for work whose duration a job controls.
//!
//! The agent's main loop serves all jobs, so it must not wait for one. Every function of the agent that reads a job's
//! files or walks its processes takes a [`Worker`]. Only this module creates one, and only on another thread.

use std::io;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

/// Periodic work starts this late, so that short jobs need none.
const FIRST_DELAY: Duration = Duration::from_secs(2);

/// Proof that the caller is not the main loop.
pub(crate) struct Worker {
    deadline: Instant,
}

impl Worker {
    /// A loop whose length a job controls must end once this is false.
    pub(crate) fn has_time(&self) -> bool {
        Instant::now() < self.deadline
    }

    /// For a helper process, which has no main loop.
    pub(crate) fn for_helper(timeout: Duration) -> Self {
        Self { deadline: Instant::now() + timeout }
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Self { deadline: Instant::now() + Duration::from_secs(600) }
    }
}

/// Work on a thread of its own. The work continues if this is dropped.
pub(crate) struct Task<T> {
    result: mpsc::Receiver<T>,
    deadline: Instant,
}

pub(crate) enum Progress<T> {
    Running,
    /// Still running after its deadline, probably blocked in the kernel.
    Overdue,
    Done(T),
    /// The thread could not be started, or has panicked.
    Failed,
}

impl<T: Send + 'static> Task<T> {
    pub(crate) fn start(timeout: Duration, work: impl FnOnce(&Worker) -> T + Send + 'static) -> Self {
        Self::start_notifying(timeout, work, || ())
    }

    /// Calls `notify` once the result can be polled.
    pub(crate) fn start_notifying(
        timeout: Duration,
        work: impl FnOnce(&Worker) -> T + Send + 'static,
        notify: impl FnOnce() + Send + 'static,
    ) -> Self {
        let (sender, result) = mpsc::channel();
        let deadline = Instant::now() + timeout;
        let thread = std::thread::Builder::new().name("worker".into());
        // A failure drops the sender, which `poll` reports.
        let _ = thread.spawn(move || {
            drop(sender.send(work(&Worker { deadline })));
            notify();
        });
        Self { result, deadline }
    }

    /// Blocks until the result or the deadline, so it is not for the agent's main loop.
    pub(crate) fn wait(self) -> Option<T> {
        self.result.recv_timeout(self.deadline.saturating_duration_since(Instant::now())).ok()
    }

    pub(crate) fn poll(&self) -> Progress<T> {
        match self.result.try_recv() {
            Ok(value) => Progress::Done(value),
            Err(TryRecvError::Disconnected) => Progress::Failed,
            Err(TryRecvError::Empty) if Instant::now() < self.deadline => Progress::Running,
            Err(TryRecvError::Empty) => Progress::Overdue,
        }
    }
}

/// A repeated measurement. A blocked one is not repeated, so it costs only one thread.
pub(crate) struct Periodic<T> {
    interval: Duration,
    due: Instant,
    task: Option<Task<T>>,
}

impl<T: Send + 'static> Periodic<T> {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, due: Instant::now() + FIRST_DELAY, task: None }
    }

    /// Starts `work` if it is due, with the interval as its timeout. Returns each result once.
    pub(crate) fn poll(&mut self, work: impl FnOnce(&Worker) -> T + Send + 'static) -> Option<T> {
        let result = match self.task.as_ref().map(Task::poll) {
            Some(Progress::Done(value)) => Some(value),
            Some(Progress::Failed) => None,
            Some(Progress::Running | Progress::Overdue) => return None,
            None => {
                self.task = (Instant::now() >= self.due).then(|| Task::start(self.interval, work));
                return None;
            }
        };
        (self.task, self.due) = (None, Instant::now() + self.interval);
        result
    }
}

type Work = Box<dyn FnOnce(&Worker) + Send>;

/// A thread that does its work in the order of submission.
pub(crate) struct Queue(mpsc::SyncSender<Work>);

impl Queue {
    const MAX_WAITING: usize = 4096;

    /// `timeout` applies to each piece of work.
    pub(crate) fn start(name: &str, timeout: Duration) -> io::Result<Self> {
        let (sender, waiting) = mpsc::sync_channel::<Work>(Self::MAX_WAITING);
        let run = move |work: Work| work(&Worker { deadline: Instant::now() + timeout });
        std::thread::Builder::new().name(name.into()).spawn(move || waiting.into_iter().for_each(run))?;
        Ok(Self(sender))
    }

    /// Returns false if the queue is full.
    pub(crate) fn push(&self, work: impl FnOnce(&Worker) + Send + 'static) -> bool {
        self.0.try_send(Box::new(work)).is_ok()
    }

    /// Waits for the work that has been submitted, but no longer than `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) {
        let (reached, wait) = mpsc::channel::<()>();
        self.push(move |_| drop(reached));
        let _ = wait.recv_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_measurement_neither_blocks_the_caller_nor_is_repeated() {
        let (release, blocked) = mpsc::channel::<u32>();
        let mut periodic = Periodic { interval: Duration::ZERO, due: Instant::now(), task: None };
        assert_eq!(periodic.poll(move |_| blocked.recv().unwrap()), None);
        assert!(matches!(periodic.task.as_ref().unwrap().poll(), Progress::Overdue));
        assert_eq!(periodic.poll(|_| 2), None);
        release.send(1).unwrap();
        assert_eq!(std::iter::repeat_with(|| periodic.poll(|_| 3)).flatten().next(), Some(1));
    }
}
