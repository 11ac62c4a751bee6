//! The registers from which unwinding starts.

use super::threads::call_registers;
use std::time::{Duration, Instant};

/// A thread that has just entered uninterruptible sleep never pauses.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
/// A value from which no frame can be found, so that unwinding fails. 0 would mean the end of the stack.
const UNKNOWN: u64 = 8;

#[derive(Clone, Copy)]
pub(super) struct Registers {
    pub(super) counter: u64,
    pub(super) stack: u64,
    frame: u64,
    #[cfg(target_arch = "aarch64")]
    link: u64,
}

impl Registers {
    /// The registers that the kernel shows of a thread that is not running. They suffice for most stacks.
    pub(super) fn of_blocked(pid: u32, tid: u32) -> Option<Self> {
        let [stack, counter] = *call_registers(pid, tid)?.1.last_chunk()?;
        Some(Self {
            counter,
            stack,
            frame: UNKNOWN,
            #[cfg(target_arch = "aarch64")]
            link: UNKNOWN,
        })
    }

    #[cfg(target_arch = "x86_64")]
    fn new(all: &libc::user_regs_struct) -> Self {
        Self { counter: all.rip, stack: all.rsp, frame: all.rbp }
    }

    #[cfg(target_arch = "aarch64")]
    fn new(all: &libc::user_regs_struct) -> Self {
        Self { counter: all.pc, stack: all.sp, frame: all.regs[29], link: all.regs[30] }
    }

    pub(super) fn for_unwinder(self) -> framehop::UnwindRegsNative {
        #[cfg(target_arch = "x86_64")]
        return framehop::UnwindRegsNative::new(self.counter, self.stack, self.frame);
        #[cfg(target_arch = "aarch64")]
        return framehop::UnwindRegsNative::new(self.link, self.stack, self.frame);
    }
}

/// Pauses a thread while `copy` runs.
///
/// No signal is sent or received. The tracer is a thread that then exits, upon which the kernel lets a running thread
/// continue, keeps a stopped one stopped, and delivers a pending signal. The same happens if the helper is killed.
pub(super) fn while_paused<T: Send>(tid: u32, copy: impl FnOnce(Registers) -> Option<T> + Send) -> Option<T> {
    let trace = || {
        let (tid, none) = (tid.cast_signed(), std::ptr::null_mut::<libc::c_void>());
        // SAFETY: these requests take no pointers.
        let is_seized = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, tid, none, none) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, tid, none, none) == 0
        };
        let deadline = Instant::now() + PAUSE_TIMEOUT;
        while is_seized && Instant::now() < deadline {
            if let Some(registers) = read(tid) {
                return copy(registers);
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        None
    };
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, trace).ok()?.join().ok()?)
}

/// Fails until the traced thread has paused.
fn read(tid: libc::pid_t) -> Option<Registers> {
    // SAFETY: the structure has only integers. The kernel writes at most `iov_len` bytes to it.
    unsafe {
        let mut all = std::mem::zeroed::<libc::user_regs_struct>();
        let mut buffer = libc::iovec { iov_base: (&raw mut all).cast(), iov_len: size_of_val(&all) };
        let result = libc::ptrace(libc::PTRACE_GETREGSET, tid, libc::NT_PRSTATUS as usize, &raw mut buffer);
        (result == 0).then(|| Registers::new(&all))
    }
}
