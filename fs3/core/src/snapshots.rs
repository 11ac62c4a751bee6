//! The inode numbers, names and exclusion patterns of snapshots.
//!
//! An inode in a snapshot has a *view number*: the live inode's number, with the snapshot's slot in the high bits. So requests,
//! leases and caches tell the versions of a file apart without knowing about snapshots.

use firefly_types::InodeId;
use std::time::Duration;

/// The hidden directory that lists the snapshots of its parent.
pub const DIRECTORY: &str = ".snapshots";

/// How long a mount may cache the entry of a [`DIRECTORY`] and the entries in it, counted from its request. No lease covers
/// them, so a change of such an entry is acknowledged only after this time.
pub const PATH_TTL: Duration = Duration::from_millis(100);

/// Snapshots require that all live inode numbers are below this.
pub const MAX_INODE: u64 = 1 << 50;

/// Snapshots have the slots from 1 to this. They are assigned in turn, so a slot is reused as late as possible.
pub const MAX_SLOT: u16 = LISTING_SLOT - 1;

/// The limit on a snapshot's name, in bytes. It leaves space for the suffix of an ambiguous name.
pub const MAX_NAME: usize = 200;

const VIEW: u64 = 1 << 63;
const LISTING_SLOT: u16 = (1 << 13) - 1;

/// What an inode number refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum View {
    /// The inode as it is now.
    Live,
    /// The inode in the snapshot with this slot.
    Snapshot(u16),
    /// The [`DIRECTORY`] of the inode.
    Listing,
}

impl View {
    /// Splits a number into its view and the live inode's number.
    pub fn split(id: InodeId) -> (Self, InodeId) {
        if !is_read_only(id) {
            return (Self::Live, id);
        }
        let slot = ((id.0 & !VIEW) / MAX_INODE) as u16;
        (if slot == LISTING_SLOT { Self::Listing } else { Self::Snapshot(slot) }, InodeId(id.0 % MAX_INODE))
    }

    /// The number of a live inode in this view.
    pub fn of(self, live: InodeId) -> InodeId {
        let slot = match self {
            Self::Live => return live,
            Self::Snapshot(slot) => slot,
            Self::Listing => LISTING_SLOT,
        };
        InodeId(VIEW | (u64::from(slot) * MAX_INODE) | live.0)
    }
}

/// Whether the number refers to an inode in a snapshot, or to a [`DIRECTORY`].
pub fn is_read_only(id: InodeId) -> bool {
    id.0 & VIEW != 0
}

/// Returns why a snapshot cannot have this name.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > MAX_NAME {
        return Err(format!("a snapshot name must have 1 to {MAX_NAME} bytes"));
    }
    if matches!(name, "." | "..") || name.chars().any(|c| matches!(c, '/' | '@') || c.is_control()) {
        let rule = "it cannot be '.' or '..', or contain '/', '@' or control characters";
        return Err(format!("invalid snapshot name {name:?}: {rule}"));
    }
    Ok(())
}

/// Whether `name` matches `pattern`, in which `*` stands for any bytes.
pub fn matches(pattern: &str, name: &[u8]) -> bool {
    let mut parts = pattern.split('*').map(str::as_bytes);
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts.filter(|part| !part.is_empty()) {
        let Some(at) = rest.windows(part.len()).position(|window| window == part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_number_splits_into_its_parts() {
        for view in [View::Live, View::Snapshot(1), View::Snapshot(MAX_SLOT), View::Listing] {
            for live in [1, MAX_INODE - 1].map(InodeId) {
                assert_eq!(View::split(view.of(live)), (view, live));
                assert_eq!(is_read_only(view.of(live)), view != View::Live);
            }
        }
        assert_eq!(View::Snapshot(3).of(InodeId(5)).0, 0x800c_0000_0000_0005);
    }

    #[test]
    fn a_star_matches_any_bytes() {
        let matching =
            [("a", "a"), ("*", ""), ("checkpoint-*", "checkpoint-7"), ("*a**b*", "xaybz"), ("a*a", "aa")];
        assert!(matching.iter().all(|(pattern, name)| matches(pattern, name.as_bytes())));
        let others = [("a", "ab"), ("a*a", "a"), ("*a*b", "ba"), ("", "a"), ("a*", "ba")];
        assert!(!others.iter().any(|(pattern, name)| matches(pattern, name.as_bytes())));
    }

    #[test]
    fn a_name_is_one_path_component_without_the_suffix_character() {
        assert_eq!(check_name("daily-2026-12-31 größe"), Ok(()));
        for name in ["", ".", "..", "a/b", "a@1", "a\n", &"x".repeat(MAX_NAME + 1)] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
    }
}
