//! A count of one thread's system calls. A seccomp filter reports each to a thread that lets it continue.

#![cfg(debug_assertions)]

use rustix::event::{PollFd, PollFlags};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::SeqCst};

/// `SECCOMP_IOCTL_NOTIF_RECV` and `SECCOMP_IOCTL_NOTIF_SEND`.
const RECEIVE: libc::Ioctl = 0xc050_2100_u32 as _;
const SEND: libc::Ioctl = 0xc018_2101_u32 as _;

#[derive(Clone)]
pub(super) struct SystemCalls(Arc<AtomicU64>);

impl SystemCalls {
    /// Counts until this thread ends. It needs root.
    pub(super) fn of_this_thread() -> Self {
        thread_local! {
            // A thread can have only one listener.
            static OWN: SystemCalls = SystemCalls::install();
        }
        OWN.with(Self::clone)
    }

    fn install() -> Self {
        let (count, listener) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicI32::new(-1)));
        // SAFETY: it takes no arguments.
        let thread = unsafe { libc::gettid() } as u32;
        let (counted, descriptor) = (count.clone(), listener.clone());
        std::thread::spawn(move || {
            // A channel would need a system call, which nobody answers yet.
            while descriptor.load(SeqCst) < 0 {
                std::thread::yield_now();
            }
            // SAFETY: the descriptor is open, and this thread is its only owner.
            answer(&unsafe { OwnedFd::from_raw_fd(descriptor.load(SeqCst)) }, thread, &counted);
        });
        let code = (libc::BPF_RET | libc::BPF_K) as u16;
        let mut report_all = libc::sock_filter { code, jt: 0, jf: 0, k: libc::SECCOMP_RET_USER_NOTIF };
        let program = libc::sock_fprog { len: 1, filter: &raw mut report_all };
        // SAFETY: the kernel only reads the program, which outlives the call.
        let descriptor = unsafe {
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
        };
        assert!(descriptor >= 0, "cannot install a seccomp filter: {}", std::io::Error::last_os_error());
        listener.store(descriptor as i32, SeqCst);
        Self(count)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.load(SeqCst)
    }
}

/// Lets each call continue, until `thread` and the threads that have inherited its filter have ended.
fn answer(listener: &OwnedFd, thread: u32, count: &AtomicU64) {
    loop {
        let mut ready = [PollFd::new(listener, PollFlags::IN)];
        if rustix::event::poll(&mut ready, None).is_err() {
            continue;
        }
        if ready[0].revents().contains(PollFlags::HUP) {
            return;
        }
        // SAFETY: both structures are plain integers, of the sizes that the ioctls name.
        unsafe {
            let mut call: libc::seccomp_notif = std::mem::zeroed();
            if libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut call) == 0 {
                count.fetch_add((call.pid == thread).into(), SeqCst);
                let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
                let reply = libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags };
                libc::ioctl(listener.as_raw_fd(), SEND, &raw const reply);
            }
        }
    }
}
