//! The copies of a device collective, and the flags through which streams and the engine control them.

/// A copy between device memory and a staging slot.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    pub(crate) piece: usize,
    /// True for host to device.
    pub(crate) up: bool,
    pub(crate) device: *mut u8,
    pub(crate) bytes: usize,
    /// The slot's rank and step.
    pub(crate) owner: u32,
    pub(crate) step: u64,
}

/// A 32-bit counter in host memory, which wraps around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// Copies to the host that the engine has permitted.
    DownPermitted,
    /// Copies to the host that have ended.
    DownEnded,
    /// Copies to the device that the engine has permitted.
    UpPermitted,
    /// Copies to the device that have ended.
    UpEnded,
    /// Collectives that have succeeded.
    Completed,
}

impl Flag {
    /// The number of flags.
    pub const COUNT: usize = 5;

    /// The flags that permit and report the copies of one direction.
    pub(crate) fn of_direction(up: bool) -> (Self, Self) {
        if up { (Self::UpPermitted, Self::UpEnded) } else { (Self::DownPermitted, Self::DownEnded) }
    }
}
