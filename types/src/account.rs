//! User account lookup through the system's name service.

use nix::unistd::{User, getgrouplist};
use std::ffi::CString;

/// What the system's name service calls a user.
pub fn user_name(uid: u32) -> Option<String> {
    Some(entry(uid)?.name)
}

/// Name and home folder.
pub fn name_and_home(uid: u32) -> Option<(String, String)> {
    let user = entry(uid)?;
    Some((user.name, user.dir.to_str()?.into()))
}

/// Name and primary group.
pub fn name_and_gid(uid: u32) -> Option<(String, u32)> {
    entry(uid).map(|user| (user.name, user.gid.as_raw()))
}

/// The UID and the primary group of the user with this name.
pub fn uid_and_gid(name: &str) -> Option<(u32, u32)> {
    User::from_name(name).ok()?.map(|user| (user.uid.as_raw(), user.gid.as_raw()))
}

fn entry(uid: u32) -> Option<User> {
    // nix replaces bytes that are not UTF-8, which could give two users the same name.
    User::from_uid(uid.into()).ok()?.filter(|user| !user.name.contains(char::REPLACEMENT_CHARACTER))
}

/// The groups of a user whose primary group is `gid`, including that one.
pub fn groups_of(user: &str, gid: u32) -> Vec<u32> {
    let groups = CString::new(user).ok().and_then(|user| getgrouplist(&user, gid.into()).ok());
    groups.map_or_else(|| vec![gid], |groups| groups.into_iter().map(u32::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_found_and_an_unknown_user_has_only_the_primary_group() {
        assert_eq!((name_and_gid(0), uid_and_gid("root")), (Some(("root".into(), 0)), Some((0, 0))));
        for unknown in ["no such user", "ro\0ot"] {
            assert_eq!((uid_and_gid(unknown), groups_of(unknown, 7)), (None, vec![7]));
        }
    }
}
