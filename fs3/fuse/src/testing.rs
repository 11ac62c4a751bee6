//! For tests of mounts, here and in other crates.

use std::fs::{self, File};

const SWITCH: &str = "/sys/module/fuse/parameters/enable_uring";

/// While this lives, the kernel offers io_uring to new mounts; they keep it afterwards.
#[derive(Debug)]
pub struct IoUringOffered {
    before: Vec<u8>,
    /// Against other tests, which would put back what this one has set.
    _locked: File,
}

impl IoUringOffered {
    /// None: this kernel cannot, or not for this process, which is said.
    pub fn now() -> Option<Self> {
        let switched = crate::kernel::try_queues().and_then(|()| {
            let locked = File::open(SWITCH)?;
            locked.lock()?;
            let before = fs::read(SWITCH)?;
            fs::write(SWITCH, "Y")?;
            Ok(Self { before, _locked: locked })
        });
        switched.inspect_err(|error| eprintln!("SKIPPED: FUSE over io_uring: {error}")).ok()
    }
}

impl Drop for IoUringOffered {
    fn drop(&mut self) {
        let _ = fs::write(SWITCH, &self.before);
    }
}
