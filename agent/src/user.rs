//! Whom a rank runs as.

use crate::files::Prepare;
use crate::sys::Credentials;

/// The user to change to; `None`: stay who we are.
pub(crate) fn credentials(prepare: &Prepare) -> Result<Option<Credentials>, String> {
    let ours = rustix::process::geteuid().as_raw();
    if prepare.user.is_empty() || (prepare.uid == ours && ours != 0) {
        return Ok(None);
    }
    if ours != 0 {
        return Err(format!(
            "the agent runs as uid {ours} and cannot run a job as {} (uid {}): run the agent \
             as root, or submit the job as the agent's user",
            prepare.user, prepare.uid
        ));
    }
    if prepare.user.contains('\0') {
        return Err("the user's name contains a NUL".to_owned());
    }
    check_name(&prepare.user, prepare.uid, prepare.node_id)?;
    let groups = if prepare.uid == 0 {
        vec![0]
    } else {
        firefly_types::account::groups_of(&prepare.user, prepare.gid)
    };
    Ok(Some(Credentials { uid: prepare.uid, gid: prepare.gid, groups }))
}

/// The user and group that own the rank's files.
pub(crate) fn ids(prepare: &Prepare) -> (u32, u32) {
    let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
    if uid.is_root() && !prepare.user.is_empty() {
        (prepare.uid, prepare.gid)
    } else {
        (uid.as_raw(), gid.as_raw())
    }
}

/// Refuses a UID that is another person's on this node. UID 0 means root everywhere, and a name may be an alias.
fn check_name(name: &str, uid: u32, node: u32) -> Result<(), String> {
    match firefly_types::account::user_name(uid) {
        Some(owner)
            if uid != 0
                && owner != name
                && firefly_types::account::uid_and_gid(name).is_none_or(|(own, _)| own != uid) =>
        {
            Err(format!(
                "cannot run the job as {name} with UID {uid}: on n{node}, that UID belongs to {owner}; \
             an administrator must give each user the same UID on all machines"
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uid_of_another_name_is_refused() {
        let (nobody, _) = firefly_types::account::uid_and_gid("nobody").unwrap();
        for (name, uid) in [("nobody", nobody), ("no-account", 3_456_789), ("no-account", 0), ("root", 0)] {
            assert_eq!(check_name(name, uid, 2), Ok(()), "{name}");
        }
        for name in ["root", "no-account"] {
            assert!(check_name(name, nobody, 2).unwrap_err().contains("on n2, that UID belongs to nobody"));
        }
    }
}
