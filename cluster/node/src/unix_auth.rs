//! The socket on which the daemon vouches for this machine's users. The scheduler decides whether to admit them.

use firefly_control::unix_auth::{SOCKET, UnixIdentity};
use firefly_control::{unix_seconds, with_server_key};
use firefly_types::{ClusterSecret, account, bugs};
use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

/// Long enough for a clock that is set to the wrong time zone. A revocation does not wait for the expiry.
const CREDENTIAL_LIFETIME_S: u64 = 86_400;
const DEFAULT_UID_MIN: u32 = 1000;
/// systemd's dynamic users, and `nobody`, which also stands for every unmapped UID.
const SERVICE_UIDS: RangeInclusive<u32> = 61_184..=65_535;
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves until the process ends, if `cluster_dir` is the machine's and has the cluster secret.
pub(crate) fn start(cluster_dir: &Path, secret: ClusterSecret) -> io::Result<()> {
    if cluster_dir != Path::new(firefly_context::MACHINE_STATE) || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    if secret.grant().is_some() {
        // The machine may have had the secret before, and commands would wait for its socket.
        let _ = fs::remove_file(SOCKET);
        return Ok(());
    }
    // The name service may block, and a flood of connections must not delay the roles.
    let run = move || {
        if let Err(error) = serve(Path::new(SOCKET), &secret) {
            tracing::warn!(%error, "cannot listen on {SOCKET}, so this machine's users need tokens");
        }
    };
    std::thread::Builder::new().name("unix-auth".into()).spawn(run).map(drop)
}

fn serve(socket: &Path, secret: &ClusterSecret) -> io::Result<()> {
    let (dir, temporary) = (socket.with_file_name(""), socket.with_extension("new"));
    fs::create_dir_all(&dir)?;
    fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
    // Of several daemons on a machine, one serves and the others wait here.
    let lock = File::options().create(true).append(true).mode(0o600).open(socket.with_extension("lock"))?;
    lock.lock()?;
    // Commands wait for a restart only while the socket exists, so it is replaced atomically.
    let _ = fs::remove_file(&temporary);
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
    fs::rename(&temporary, socket)?;
    let mut remote = RemoteAccounts::default();
    loop {
        let Ok((mut stream, _)) = listener.accept() else {
            std::thread::sleep(ACCEPT_RETRY_INTERVAL);
            continue;
        };
        let Ok(peer) = rustix::net::sockopt::socket_peercred(&stream) else { continue };
        let login_defs = fs::read_to_string("/etc/login.defs").unwrap_or_default();
        let (uid, passwd) = (peer.uid.as_raw(), fs::read("/etc/passwd").unwrap_or_default());
        let found = identify(uid, &login_defs);
        let reply = match remote.complete(uid, found, &String::from_utf8_lossy(&passwd), unix_seconds()) {
            Ok(identity) => with_server_key(&identity.sign(secret), secret),
            Err(refusal) => refusal,
        };
        // Nothing is read, and the reply fits into the socket's buffer, so no client can block this loop.
        let _ = stream.write_all(reply.as_bytes());
    }
}

/// The last identities of the accounts that come from a directory service, such as LDAP.
#[derive(Default)]
struct RemoteAccounts(HashMap<u32, UnixIdentity>);

impl RemoteAccounts {
    /// Repeats the last identity of such an account if the lookup has failed, because the service may be down. That
    /// extends nothing: the user could have kept the credential, and the scheduler refuses a deleted account.
    fn complete(
        &mut self,
        uid: u32,
        found: Result<UnixIdentity, String>,
        passwd: &str,
        unix_s: u64,
    ) -> Result<UnixIdentity, String> {
        self.0.retain(|_, identity| identity.expires_unix_s > unix_s);
        let Ok(identity) = found else { return self.0.get(&uid).cloned().map_or(found, Ok) };
        if passwd.lines().any(|line| line.split(':').next() == Some(&identity.user)) {
            self.0.remove(&uid);
        } else {
            self.0.insert(uid, identity.clone());
        }
        Ok(identity)
    }
}

fn identify(uid: u32, login_defs: &str) -> Result<UnixIdentity, String> {
    let uid_min =
        login_defs.lines().find_map(|line| line.trim().strip_prefix("UID_MIN")?.trim().parse().ok());
    // Such a UID belongs to another service on each machine, and that service may be able to read the secret.
    if uid < uid_min.unwrap_or(DEFAULT_UID_MIN) || SERVICE_UIDS.contains(&uid) {
        return Err(format!("UID {uid} is a system account (see UID_MIN in /etc/login.defs)"));
    }
    let (user, gid) =
        account::name_and_gid(uid).ok_or_else(|| format!("UID {uid} has no account on this machine"))?;
    let injected = std::env::var("FIREFLY_CREDENTIAL_SECONDS").ok().filter(|_| bugs::ENABLED);
    let lifetime = injected.and_then(|seconds| seconds.parse().ok()).unwrap_or(CREDENTIAL_LIFETIME_S);
    Ok(UnixIdentity { user, uid, gid, expires_unix_s: unix_seconds() + lifetime })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_account_of_a_directory_service_outlasts_a_failed_lookup() {
        let ann = UnixIdentity { user: "ann".into(), uid: 2001, gid: 100, expires_unix_s: 10 };
        for (passwd, unix_s, is_admitted) in
            [("", 9, true), ("", 10, false), ("ann:x:2001:100:::\n", 9, false)]
        {
            let mut remote = RemoteAccounts::default();
            remote.complete(2001, Ok(ann.clone()), passwd, 0).unwrap();
            assert_eq!(remote.complete(2001, Err(String::new()), "", unix_s).is_ok(), is_admitted);
            assert!(remote.complete(2002, Err(String::new()), "", unix_s).is_err());
        }
    }

    #[test]
    fn system_accounts_and_unknown_uids_are_refused() {
        for uid in [0, 1, 999, 61_184, 65_534] {
            assert!(
                identify(uid, "#UID_MIN 1\nSYS_UID_MIN 1").unwrap_err().contains("system account"),
                "{uid}"
            );
        }
        assert!(identify(3_456_789, "").unwrap_err().contains("no account"));
        assert_eq!(identify(1, "UID_MIN\t 1\n").ok().map(|identity| identity.user), account::user_name(1));
    }
}
