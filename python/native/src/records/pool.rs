//! The threads that read samples and index pages without a ring. They are started on demand and then kept.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicPtr, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};

use firefly_types::lock;

use crate::error::{Error, Kind, Result};

/// The threads wait for a disk or a network, so the core count is irrelevant.
pub(super) const MAX_THREADS: usize = 32;

/// The pool of one process. A forked child has none of its threads and may find its lock held, so the child leaks it
/// and starts its own.
#[derive(Default)]
struct Pool {
    process: u32,
    state: Mutex<State>,
    wakeup: Condvar,
}

#[derive(Default)]
struct State {
    /// A job has one entry for each thread that may work on it.
    queue: VecDeque<Arc<dyn Work>>,
    threads: usize,
}

static POOL: AtomicPtr<Pool> = AtomicPtr::new(std::ptr::null_mut());

impl Pool {
    fn current() -> &'static Pool {
        let process = std::process::id();
        loop {
            let known = POOL.load(Acquire);
            // SAFETY: the pointer is null or comes from a box that is never freed.
            if let Some(pool) = unsafe { known.as_ref() }.filter(|pool| pool.process == process) {
                return pool;
            }
            // If another thread wins, this one leaks a few bytes.
            let new = Box::into_raw(Box::new(Pool { process, ..Pool::default() }));
            let _ = POOL.compare_exchange(known, new, AcqRel, Acquire);
        }
    }

    fn add(&'static self, job: Arc<dyn Work>, threads: usize) {
        let mut state = lock(&self.state);
        state.queue.extend(std::iter::repeat_n(job, threads));
        // If no thread can start, `Tasks::finish` does the work.
        while state.threads < threads
            && std::thread::Builder::new().name("ff-data".into()).spawn(|| self.serve()).is_ok()
        {
            state.threads += 1;
        }
        if state.threads == 0 {
            state.queue.clear();
        }
        self.wakeup.notify_one();
    }

    fn serve(&self) {
        loop {
            let state = self.wakeup.wait_while(lock(&self.state), |state| state.queue.is_empty());
            let job = state.unwrap_or_else(PoisonError::into_inner).queue.pop_front();
            // Each thread wakes the next, so reads from the page cache end before most threads are awake.
            if let Some(job) = job.filter(|job| job.has_tasks()) {
                self.wakeup.notify_one();
                job.run();
            }
        }
    }
}

trait Work: Send + Sync {
    fn has_tasks(&self) -> bool;

    /// Runs tasks until all have been taken.
    fn run(&self);
}

struct Job<T> {
    task: Box<dyn Fn(usize) -> Result<T> + Send + Sync>,
    next: AtomicUsize,
    results: Vec<OnceLock<Result<T>>>,
}

impl<T> Job<T> {
    fn cancel(&self) {
        self.next.fetch_max(self.results.len(), Relaxed);
    }
}

impl<T: Send + Sync> Work for Job<T> {
    fn has_tasks(&self) -> bool {
        self.next.load(Relaxed) < self.results.len()
    }

    fn run(&self) {
        while let index = self.next.fetch_add(1, Relaxed)
            && index < self.results.len()
        {
            // A bug must not leave the trainer waiting.
            let result = catch_unwind(AssertUnwindSafe(|| (self.task)(index))).unwrap_or_else(|_| {
                Err(Error { kind: Kind::Refused, text: "a thread that reads samples panicked".into() })
            });
            let _ = self.results[index].set(result.inspect_err(|_| self.cancel()));
        }
    }
}

/// Numbered tasks that run in the background. Dropping them cancels those that have not started.
pub(super) struct Tasks<T>(Arc<Job<T>>);

impl<T: Clone + Send + Sync + 'static> Tasks<T> {
    /// Starts `count` tasks on at most `threads` threads of the pool.
    pub(super) fn start(
        count: usize,
        threads: usize,
        task: impl Fn(usize) -> Result<T> + Send + Sync + 'static,
    ) -> Tasks<T> {
        let results = (0..count).map(|_| OnceLock::new()).collect();
        let job = Arc::new(Job { task: Box::new(task), next: AtomicUsize::new(0), results });
        if threads > 0 {
            Pool::current().add(job.clone(), threads.min(MAX_THREADS));
        }
        Tasks(job)
    }

    /// Helps with the tasks, and returns their results or the first error. A forked child must not call it.
    pub(super) fn finish(&self) -> Result<Vec<T>> {
        self.0.run();
        // Tasks start in order, so an error comes before any task that it has cancelled.
        self.0.results.iter().map(|result| result.wait().clone()).collect()
    }
}

impl<T> Drop for Tasks<T> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn tasks_run_concurrently_before_anybody_waits() {
        let barrier = Arc::new(Barrier::new(MAX_THREADS + 1));
        for _ in 0..3 {
            let theirs = barrier.clone();
            let tasks = Tasks::start(MAX_THREADS, 100, move |index| Ok((theirs.wait(), index).1));
            barrier.wait();
            assert_eq!(tasks.finish().unwrap(), (0..MAX_THREADS).collect::<Vec<_>>());
        }
        assert_eq!(lock(&Pool::current().state).threads, MAX_THREADS);
    }

    #[test]
    fn the_first_error_is_returned() {
        let task = |index: usize| match index {
            ..40 => Ok(()),
            _ => Err(Error { kind: Kind::Refused, text: index.to_string() }),
        };
        for threads in [0, 8] {
            assert_eq!(Tasks::start(1000, threads, task).finish().unwrap_err().text, "40");
        }
    }
}
