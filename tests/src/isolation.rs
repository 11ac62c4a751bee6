//! Isolation between tests that run concurrently in separate processes.

use firefly_local::Ports;
use std::ffi::CString;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::path::Path;

/// Above the range in which `ff` looks for free ports, and below the kernel's default ephemeral range.
const PORTS: Range<u16> = 29_600..32_768;
const BLOCK_PORTS: u16 = 32;
/// A web UI listens 100 ports above its scheduler. With this distance between blocks, that port lies in a gap.
const BLOCK_STRIDE: u16 = 100 - BLOCK_PORTS;

/// Consecutive loopback ports that belong to one cluster.
///
/// A port that is merely free would not do: another test could take it while its server is down.
pub struct PortBlock {
    /// Listens on the block's first port, which marks the block as taken.
    claim: TcpListener,
}

impl PortBlock {
    /// Claims an unused block.
    pub fn claim() -> Self {
        let mut blocks = PORTS.step_by(BLOCK_STRIDE.into());
        let block = blocks.find_map(|first| {
            let claim = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
            // The servers of a killed test outlive its claim.
            Ports::reserve(first + 1, BLOCK_PORTS - 1).is_ok().then_some(Self { claim })
        });
        block.unwrap_or_else(|| panic!("no free block of ports in {PORTS:?}: stop leftover test clusters"))
    }

    /// The first port that servers may use.
    pub fn base(&self) -> u16 {
        self.claim.local_addr().expect("the claim's address").port() + 1
    }
}

/// Moves the process into its own mount namespace. Does nothing without the privilege.
///
/// A new mount namespace, such as that of `unshare --mount`, keeps a copy of every mount that it could see.
/// Without this function, one test would keep the mounts of other tests alive after they were unmounted.
///
/// Test binaries run it from `.init_array`, because it must precede the first thread.
pub extern "C" fn enter_mount_namespace() {
    let none = std::ptr::null();
    // SAFETY: the calls take a constant string and pointers that may be null.
    let is_isolated = unsafe {
        libc::unshare(libc::CLONE_NEWNS) == 0
            && libc::mount(none, c"/".as_ptr(), none, libc::MS_REC | libc::MS_SLAVE, none.cast()) == 0
    };
    if !is_isolated {
        return;
    }
    // This namespace has such copies too: those of fs3 mounts that unit tests have made.
    for line in std::fs::read_to_string("/proc/self/mounts").unwrap_or_default().lines() {
        if let [source, mountpoint, ..] = line.split(' ').collect::<Vec<_>>()[..]
            && source.starts_with("fs3")
            && Path::new(mountpoint).starts_with(std::env::temp_dir())
            && let Ok(mountpoint) = CString::new(mountpoint)
        {
            // SAFETY: the path is NUL-terminated and outlives the call.
            unsafe { libc::umount2(mountpoint.as_ptr(), libc::MNT_DETACH) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_stays_taken_while_its_servers_are_down() {
        let (first, second) = (PortBlock::claim(), PortBlock::claim());
        assert!(first.base().abs_diff(second.base()) >= BLOCK_PORTS);
    }
}
