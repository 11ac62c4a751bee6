//! The ports and node IDs of a machine's roles, as `ff init` and `ff cluster` assign them.

use firefly_control::MEMBER_PORT_OFFSET;
use firefly_proto::cluster::MemberIds;

/// The first of a cluster's ports, unless another is chosen.
pub const DEFAULT_PORT_BASE: u16 = 7400;
/// The offset of the storage server's port from the first port.
pub const STORAGE_PORT_OFFSET: u16 = 3;
/// The node ID of the first metadata server. Disks take the following IDs.
pub const FIRST_META_NODE: u32 = 2;
/// The distance between the node IDs of the metadata servers of a group.
pub const META_NODES_APART: u32 = 1000;

/// A control plane role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Manager,
    Scheduler,
    Meta,
}

impl Role {
    /// The manager is last, because it runs the registry, which changes the other groups.
    pub(crate) const ALL: [Role; 3] = [Role::Meta, Role::Scheduler, Role::Manager];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Scheduler => "scheduler",
            Role::Meta => "metadata server",
        }
    }

    /// The port on which the role's leader serves clients.
    pub fn port(self, port_base: u16) -> u16 {
        port_base.saturating_add(self as u16)
    }

    /// The port on which the role's members communicate.
    pub fn member_port(self, port_base: u16) -> u16 {
        self.port(port_base).saturating_add(MEMBER_PORT_OFFSET)
    }

    /// A machine's ID in the role's group, if it runs the role.
    pub fn member_id(self, ids: Option<MemberIds>) -> Option<u64> {
        let MemberIds { manager, scheduler, meta } = ids?;
        Some([manager, scheduler, meta][self as usize]).filter(|id| *id != 0)
    }
}

/// The node ID of the metadata server with this member ID.
pub fn meta_node(member_id: u64) -> u32 {
    FIRST_META_NODE + META_NODES_APART * (member_id as u32 - 1)
}

/// The next node ID for a disk, which no metadata server can have.
pub fn next_disk_node(last: u32) -> u32 {
    last + if (last + 1) % META_NODES_APART == FIRST_META_NODE { 2 } else { 1 }
}
