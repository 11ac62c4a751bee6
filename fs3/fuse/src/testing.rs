//! Helpers for mount tests in this and other crates.

use std::fs::{self, File};

const SWITCH: &str = "/sys/module/fuse/parameters/enable_uring";

/// While this exists, the kernel offers io_uring to new mounts. They keep it afterwards.
#[derive(Debug)]
pub struct IoUringOffered {
    before: Vec<u8>,
    /// Excludes other tests, which would restore the old setting.
    _locked: File,
}

impl IoUringOffered {
    /// `None`: the kernel or this process cannot use io_uring. The reason is printed.
    pub fn now() -> Option<Self> {
        let switched = crate::kernel::try_queues().and_then(|()| {
            let locked = File::open(SWITCH)?;
            locked.lock()?;
            let before = fs::read(SWITCH)?;
            fs::write(SWITCH, "Y")?;
            Ok(Self { before, _locked: locked })
        });
        switched
            .inspect_err(|error| firefly_types::testing::skip(&format!("FUSE over io_uring: {error}")))
            .ok()
    }
}

impl Drop for IoUringOffered {
    fn drop(&mut self) {
        let _ = fs::write(SWITCH, &self.before);
    }
}
