//! The group and mode of a new inode, by Linux's rules. The client needs them for deferred creates.

/// Set-group-id.
pub const S_ISGID: u32 = 0o2000;
/// Group may execute.
pub const S_IXGRP: u32 = 0o010;

/// The user who creates the inode.
#[derive(Clone, Copy, Debug)]
pub struct Maker {
    /// The user's primary group.
    pub gid: u32,
    /// The user is root.
    pub is_root: bool,
    /// The user is in the directory's group.
    pub is_in_group: bool,
}

/// The group and mode of an inode that is created with `mode` in a directory with this mode and
/// group.
pub fn of_new((dir_mode, dir_gid): (u32, u32), maker: &Maker, is_directory: bool, mode: u32) -> (u32, u32) {
    if dir_mode & S_ISGID == 0 {
        return (maker.gid, mode);
    }
    if is_directory {
        return (dir_gid, mode | S_ISGID);
    }
    // Otherwise any user could create a program that runs as the directory's group.
    let is_unprivileged_setgid =
        mode & (S_ISGID | S_IXGRP) == S_ISGID | S_IXGRP && !maker.is_root && !maker.is_in_group;
    (dir_gid, if is_unprivileged_setgid { mode & !S_ISGID } else { mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setgid_directory_passes_on_its_group() {
        let maker = Maker { gid: 5, is_root: false, is_in_group: false };
        assert_eq!(of_new((0o755, 7), &maker, false, 0o2755), (5, 0o2755));
        assert_eq!(of_new((0o2755, 7), &maker, false, 0o644), (7, 0o644));
        assert_eq!(of_new((0o2755, 7), &maker, true, 0o755), (7, 0o2755));
        assert_eq!(of_new((0o2755, 7), &maker, false, 0o2755), (7, 0o755));
        assert_eq!(of_new((0o2755, 7), &maker, false, 0o2644), (7, 0o2644), "it is not executable");
        let member = Maker { is_in_group: true, ..maker };
        assert_eq!(of_new((0o2755, 7), &member, false, 0o2755), (7, 0o2755));
    }
}
