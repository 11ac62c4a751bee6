//! The machine's clock and random numbers, which the shipped client and servers ask for in many places. On a thread
//! that runs a simulated world both are the world's own, so that its seed decides everything. All other threads get
//! what the machine says.

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use std::cell::Cell;
use std::time::Duration;

/// The worlds' clocks show this when they begin: some time in 2027, and longer than anything is counted back.
const BEGINNING: Duration = Duration::from_secs(1_800_000_000);

thread_local! {
    /// State of the thread's random numbers.
    static NUMBERS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs something on a thread of its own, for which `seed` decides all random numbers.
pub(crate) fn on_own_thread<T: Send>(seed: u64, run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let seeded = || {
            NUMBERS.set(Some(seed));
            run()
        };
        scope.spawn(seeded).join().expect("the simulation thread ends")
    })
}

/// Takes the place of libc's, for this program.
///
/// # Safety
/// As of clock_gettime(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(now) = firefly_sim::mounts::now() else {
        // SAFETY: the caller's promise.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let now = BEGINNING + now;
    // SAFETY: the caller gives memory for one.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// Takes the place of libc's, for this program.
///
/// # Safety
/// As of getrandom(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let Some(mut state) = NUMBERS.try_with(Cell::get).ok().flatten() else {
        // SAFETY: the caller's promise.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as ssize_t;
    };
    // SAFETY: the caller gives memory of this length.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for byte in bytes {
        // As splitmix64 does it.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        *byte = (mixed >> 56) as u8;
    }
    NUMBERS.set(Some(state));
    length as ssize_t
}
