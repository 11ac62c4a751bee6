//! NUMA placement of the staging slots.
//!
//! Every rank of a node pins all ranks' slots, which allocates their pages. Without a policy, they would all be on the
//! NUMA node of the rank that pins them first.

use super::segment::{STREAM_SLOT_BYTES, Segment};
use libc::c_ulong;

const MAX_NODES: usize = 1024;
type NodeMask = [c_ulong; MAX_NODES / c_ulong::BITS as usize];

/// Makes a rank's slots prefer the NUMA node of its GPU, or else that of its CPU. This allocates nothing. Errors are
/// ignored, because containers may forbid the call and results do not depend on it.
pub(crate) fn place_device_slots(segment: &Segment, pci_address: Option<&str>) {
    let node = pci_address.and_then(node_of_device).unwrap_or_else(current_node);
    let mut mask: NodeMask = [0; _];
    let Some(word) = mask.get_mut((node / c_ulong::BITS) as usize) else { return };
    *word = 1 << (node % c_ulong::BITS);
    let (start, bytes) = segment.device_memory(STREAM_SLOT_BYTES);
    // SAFETY: the range is mapped. The kernel reads `MAX_NODES` bits, one less than the argument.
    unsafe {
        libc::syscall(libc::SYS_mbind, start, bytes, libc::MPOL_PREFERRED, mask.as_ptr(), MAX_NODES + 1, 0)
    };
}

/// `None` also if the firmware reports no node, as -1.
fn node_of_device(pci_address: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/sys/bus/pci/devices/{pci_address}/numa_node")).ok()?.trim().parse().ok()
}

fn current_node() -> u32 {
    let (mut node, null) = (0u32, std::ptr::null_mut::<u32>());
    // SAFETY: the kernel writes one `u32` to the second pointer, and ignores null pointers.
    unsafe { libc::syscall(libc::SYS_getcpu, null, &raw mut node, null) };
    node
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    /// The policy of the page at `address`, if the kernel has NUMA support.
    fn policy(address: *mut u8) -> Option<i32> {
        const OF_ADDRESS: c_ulong = 2;
        let (mut mode, mut mask): (i32, NodeMask) = (0, [0; _]);
        // SAFETY: the outputs are valid, and the mask has `MAX_NODES` bits.
        let result = unsafe {
            libc::syscall(
                libc::SYS_get_mempolicy,
                &raw mut mode,
                mask.as_mut_ptr(),
                MAX_NODES,
                address,
                OF_ADDRESS,
            )
        };
        (result == 0).then_some(mode)
    }

    #[test]
    fn the_owners_policy_applies_to_a_peers_mapping() {
        let (own, fd) = Segment::create(0, 7, 2).unwrap();
        let peers = Segment::open(fd.as_fd(), 0, 7, 2).unwrap();
        let Some(before) = policy(peers.device_slot(15, STREAM_SLOT_BYTES)) else {
            return eprintln!("skipped: this kernel has no NUMA support");
        };
        place_device_slots(&own, Some("no such device"));
        assert_eq!(
            (before, policy(peers.device_slot(15, STREAM_SLOT_BYTES))),
            (libc::MPOL_DEFAULT, Some(libc::MPOL_PREFERRED))
        );
    }
}
