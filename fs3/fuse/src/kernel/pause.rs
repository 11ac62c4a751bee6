//! Stopping the threads that read /dev/fuse between two requests. Meanwhile the kernel keeps what programs ask for.
//!
//! A signal gets a thread out of its read(2). With poll(2) before each read, every request would cost one more system call.

use firefly_types::lock;
use std::os::unix::thread::JoinHandleExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, Once, PoisonError};
use std::thread::JoinHandle;

/// Ignored by default, so a handler that does nothing changes nothing for the rest of the process.
const SIGNAL: i32 = libc::SIGURG;

#[derive(Debug, Default)]
pub(super) struct Pause {
    is_on: AtomicBool,
    /// Threads that wait for its end.
    stopped: Mutex<usize>,
    over: Condvar,
}

impl Pause {
    pub(super) fn set(&self, is_on: bool) {
        let _stopped = lock(&self.stopped);
        self.is_on.store(is_on, Ordering::Release);
        self.over.notify_all();
    }

    /// A reading thread waits here while the pause lasts.
    pub(super) fn heed(&self) {
        if !self.is_on.load(Ordering::Acquire) {
            return;
        }
        let mut stopped = lock(&self.stopped);
        *stopped += 1;
        let waited = self.over.wait_while(stopped, |_| self.is_on.load(Ordering::Acquire));
        *waited.unwrap_or_else(PoisonError::into_inner) -= 1;
    }

    /// Does nothing during a pause, and none begins meanwhile.
    pub(super) fn unless_on(&self, work: impl FnOnce()) {
        let _stopped = lock(&self.stopped);
        if !self.is_on.load(Ordering::Acquire) {
            work();
        }
    }

    /// Whether all have stopped. To be asked until they have: a signal that comes just before the read is lost.
    pub(super) fn has_stopped(&self, readers: &[JoinHandle<()>]) -> bool {
        if *lock(&self.stopped) == readers.len() {
            return true;
        }
        static HANDLED: Once = Once::new();
        extern "C" fn nothing(_: i32) {}
        // SAFETY: zeros are a valid sigaction, and lack SA_RESTART; the handler touches nothing.
        HANDLED.call_once(|| unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = nothing as extern "C" fn(i32) as usize;
            libc::sigaction(SIGNAL, &raw const action, std::ptr::null_mut());
        });
        for reader in readers {
            // SAFETY: the thread is neither joined nor detached while its handle is there.
            unsafe { libc::pthread_kill(reader.as_pthread_t(), SIGNAL) };
        }
        false
    }
}
