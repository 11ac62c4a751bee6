//! The group and mode of a new inode, by Linux's rules. The client needs them for deferred creates.

/// Set-group-id.
pub const S_ISGID: u32 = 0o2000;
/// The sticky bit.
pub const S_ISVTX: u32 = 0o1000;
/// Group may execute.
pub const S_IXGRP: u32 = 0o010;
/// All twelve bits of a mode.
pub const MODE_BITS: u32 = 0o7777;

/// The user who creates the inode.
#[derive(Clone, Copy, Debug)]
pub struct Creator {
    /// The user's primary group.
    pub gid: u32,
    /// The user is root.
    pub is_root: bool,
    /// The user is in the directory's group.
    pub is_in_group: bool,
}

/// The group and mode of an inode that is created with `mode` in a directory with this mode and
/// group.
pub fn group_and_mode(
    (dir_mode, dir_gid): (u32, u32),
    creator: &Creator,
    is_directory: bool,
    mode: u32,
) -> (u32, u32) {
    if dir_mode & S_ISGID == 0 {
        return (creator.gid, mode);
    }
    if is_directory {
        return (dir_gid, mode | S_ISGID);
    }
    // Otherwise any user could create a program that runs as the directory's group.
    let is_unprivileged_setgid =
        mode & (S_ISGID | S_IXGRP) == S_ISGID | S_IXGRP && !creator.is_root && !creator.is_in_group;
    (dir_gid, if is_unprivileged_setgid { mode & !S_ISGID } else { mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setgid_directory_passes_on_its_group() {
        let creator = Creator { gid: 5, is_root: false, is_in_group: false };
        assert_eq!(group_and_mode((0o755, 7), &creator, false, 0o2755), (5, 0o2755));
        assert_eq!(group_and_mode((0o2755, 7), &creator, false, 0o644), (7, 0o644));
        assert_eq!(group_and_mode((0o2755, 7), &creator, true, 0o755), (7, 0o2755));
        assert_eq!(group_and_mode((0o2755, 7), &creator, false, 0o2755), (7, 0o755));
        assert_eq!(group_and_mode((0o2755, 7), &creator, false, 0o2644), (7, 0o2644), "it is not executable");
        let member = Creator { is_in_group: true, ..creator };
        assert_eq!(group_and_mode((0o2755, 7), &member, false, 0o2755), (7, 0o2755));
    }
}
