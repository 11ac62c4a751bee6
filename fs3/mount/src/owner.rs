//! The local user who may use a mount with a user's key or token. On such a mount, every request has that user's rights.

use firefly_context::Context;
use firefly_types::key::KeyUsers;
use std::os::unix::fs::MetadataExt;

/// The variable in which sudo names the user who has run it.
pub(crate) const SUDO_UID: &str = "SUDO_UID";

/// The user who has run this command through sudo.
pub(crate) fn sudo_user() -> Option<u32> {
    std::env::var(SUDO_UID).ok()?.parse().ok()
}

/// The user who has started a running process through sudo.
pub(crate) fn sudo_user_of(pid: i32) -> Option<String> {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok());
    variables.find_map(|variable| Some(variable.strip_prefix(SUDO_UID)?.strip_prefix('=')?.to_owned()))
}

/// The owner of a mount with the credential of `context`, or `None` if each local user has their own rights on it.
///
/// The key's own UID comes last, because it may be somebody else's on a machine outside the cluster.
pub(crate) fn owner(context: &Context, sudo_user: Option<u32>) -> Option<u32> {
    let KeyUsers::One { uid, .. } = context.secret.grant()?.users else { return None };
    let file = context.state.join(if context.has_token { "token" } else { "secret" });
    let holder = std::fs::metadata(file).ok().map(|file| file.uid());
    Some([holder, sudo_user].into_iter().flatten().find(|uid| *uid != 0).unwrap_or(uid))
}
