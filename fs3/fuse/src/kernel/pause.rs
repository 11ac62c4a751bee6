//! Pausing of the threads that read /dev/fuse. The kernel queues requests meanwhile.
//!
//! A signal interrupts each thread's read(2). The alternative, poll(2) before each read, would cost
//! a system call per request.

use firefly_types::lock;
use std::os::unix::thread::JoinHandleExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, Once, PoisonError};
use std::thread::JoinHandle;

/// It is ignored by default, so an empty handler does not affect the rest of the process.
const SIGNAL: i32 = libc::SIGURG;

#[derive(Debug, Default)]
pub(super) struct Pause {
    is_paused: AtomicBool,
    /// Threads that are paused.
    stopped: Mutex<usize>,
    resumed: Condvar,
}

impl Pause {
    pub(super) fn set(&self, is_paused: bool) {
        let _stopped = lock(&self.stopped);
        self.is_paused.store(is_paused, Ordering::Release);
        self.resumed.notify_all();
    }

    /// Blocks a reader thread for the duration of a pause.
    pub(super) fn wait_if_paused(&self) {
        if !self.is_paused.load(Ordering::Acquire) {
            return;
        }
        let mut stopped = lock(&self.stopped);
        *stopped += 1;
        let waited = self.resumed.wait_while(stopped, |_| self.is_paused.load(Ordering::Acquire));
        *waited.unwrap_or_else(PoisonError::into_inner) -= 1;
    }

    /// Runs `work` unless paused. No pause can begin while it runs.
    pub(super) fn unless_paused(&self, work: impl FnOnce()) {
        let _stopped = lock(&self.stopped);
        if !self.is_paused.load(Ordering::Acquire) {
            work();
        }
    }

    /// Signals the readers and returns whether all have stopped. Poll it, because a signal just
    /// before the read is lost.
    pub(super) fn has_stopped(&self, readers: &[JoinHandle<()>]) -> bool {
        if *lock(&self.stopped) == readers.len() {
            return true;
        }
        static HANDLED: Once = Once::new();
        extern "C" fn ignore(_: i32) {}
        // SAFETY: zeros are a valid sigaction, and lack SA_RESTART; the handler touches nothing.
        HANDLED.call_once(|| unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = ignore as extern "C" fn(i32) as usize;
            libc::sigaction(SIGNAL, &raw const action, std::ptr::null_mut());
        });
        for reader in readers {
            // SAFETY: the thread is neither joined nor detached while its handle exists.
            unsafe { libc::pthread_kill(reader.as_pthread_t(), SIGNAL) };
        }
        false
    }
}
