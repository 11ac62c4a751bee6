//! A deterministic clock and random numbers. Production code reads both in many places, so this binary
//! overrides the libc functions. Simulation threads get simulated values, and all other threads get the
//! system's.

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use std::cell::Cell;
use std::time::Duration;

/// The initial time of a run: a date in 2027, which exceeds every duration that is subtracted from it.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

thread_local! {
    /// State of the thread's random numbers.
    static RNG_STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs a function on a new thread whose random numbers derive from `seed`.
pub(crate) fn on_own_thread<T: Send>(seed: u64, run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let seeded = || {
            RNG_STATE.set(Some(seed));
            run()
        };
        scope.spawn(seeded).join().expect("the simulation thread ends")
    })
}

/// Overrides the libc function in this binary.
///
/// # Safety
/// As for clock_gettime(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(now) = firefly_sim::mounts::now() else {
        // SAFETY: the caller's promise.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let now = START_TIME + now;
    // SAFETY: the caller gives memory for one.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// Overrides the libc function in this binary.
///
/// # Safety
/// As for getrandom(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let Some(mut state) = RNG_STATE.try_with(Cell::get).ok().flatten() else {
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
    RNG_STATE.set(Some(state));
    length as ssize_t
}
