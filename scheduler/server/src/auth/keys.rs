//! The scheduler's use of fs3 access keys: agents attach with node keys, and users exchange tokens for keys.

use super::{Kind, Token, Tokens};
use crate::convert::status;
use firefly_control::{Link, check_key, follow_routing, list_keys};
use firefly_proto::mgmtd::{KeyInfo, RevokeKeyRequest, RoutingTable};
use firefly_proto::scheduler::ClusterInfo;
use firefly_proto::status::to_status;
use firefly_types::key::{KeyGrant, KeyUsers, MAX_KEY_GROUPS};
use firefly_types::{ClusterSecret, ErrorKind, InodeId};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

const MANAGER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an attached agent's key is checked for expiry, and a failed revocation is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection to the fs3 manager, which keeps the keys.
pub(crate) struct Keys {
    manager: Link,
    /// Only its version, its keys and its first node.
    table: watch::Receiver<RoutingTable>,
}

/// The start of the names of all keys of a token. The hash tells tokens of a restored scheduler apart.
fn name_prefix(token: &Token) -> String {
    if token.kind == Kind::Unix {
        return token.hash.clone();
    }
    format!("token-{}-{}", token.id, token.hash.get(..8).unwrap_or_default())
}

/// Whether this is a result of [`name_prefix`] for some user token.
fn is_token_prefix(prefix: &str) -> bool {
    let parts = prefix.strip_prefix("token-").and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(id, hash)| {
        id.parse::<u32>().is_ok() && hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// A test for the keys that must be revoked. With `includes_orphans`, those of unknown tokens are among them.
fn ended_keys(tokens: &Tokens, includes_orphans: bool) -> impl Fn(&str, &KeyGrant) -> bool {
    let has_epoch_ended = tokens.access.ended_epochs();
    let is_revoked: HashMap<String, bool> =
        tokens.tokens().map(|token| (name_prefix(token), token.revoked_unix_ms > 0)).collect();
    let accounts = tokens.access.accounts();
    let left: HashSet<(u32, u32)> =
        accounts.flat_map(|((_, uid), it)| it.left_groups.iter().map(move |gid| (uid, *gid))).collect();
    move |name, grant| {
        let (Some((prefix, _)), KeyUsers::One { uid, gid, groups }) = (name.rsplit_once('-'), &grant.users)
        else {
            return false;
        };
        // The primary group is the credential's own, so the next key would have it again.
        let has_left_group = groups.iter().any(|group| group != gid && left.contains(&(*uid, *group)));
        match is_revoked.get(prefix) {
            Some(is_revoked) => *is_revoked || has_left_group,
            None if prefix.starts_with("unix-") => has_epoch_ended(prefix) || has_left_group,
            None => includes_orphans && is_token_prefix(prefix),
        }
    }
}

async fn within_timeout<T>(request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || status(ErrorKind::Unavailable, "the fs3 manager does not respond: check `ff status`");
    tokio::time::timeout(MANAGER_TIMEOUT, request).await.map_err(|_| late())?
}

impl Keys {
    /// Follows the manager's keys, and revokes those that have lost their token, account or group, until `stop`.
    pub(crate) fn start(
        manager: Link,
        tokens: watch::Receiver<Arc<Tokens>>,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let (sender, table) = watch::channel(RoutingTable::default());
        let publish = move |RoutingTable { version, key_ids, mut nodes, .. }| {
            nodes.truncate(1);
            sender.send_replace(RoutingTable { version, key_ids, nodes, ..RoutingTable::default() });
            std::future::ready(())
        };
        tokio::spawn(follow_routing(
            Arc::new(manager.clone()),
            RoutingTable::default(),
            publish,
            stop.clone(),
        ));
        let keys = Arc::new(Self { manager, table });
        tokio::spawn(stop.clone().run_until_cancelled_owned(keys.clone().reconcile(tokens)));
        keys
    }

    /// Adds the managers' addresses, and whether they have a file system.
    pub(crate) fn describe_files(&self, cluster: &mut ClusterInfo) {
        cluster.managers = self.manager.addresses();
        cluster.without_fs3 = self.lacks_file_system();
    }

    /// Whether the manager is known to have no file system.
    pub(crate) fn lacks_file_system(&self) -> bool {
        let table = self.table.borrow();
        table.version > 0 && table.nodes.is_empty()
    }

    /// Fails unless the key is valid.
    pub(crate) fn check(&self, key: &KeyGrant) -> Result<(), Status> {
        check_key(&self.table.borrow(), key).map_err(|error| to_status(&error))
    }

    /// Completes when the key is revoked or expires.
    pub(crate) async fn ended(&self, key: &KeyGrant) -> Status {
        loop {
            if let Err(status) = self.check(key) {
                return status;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The text of the key for a token's user. It is the same for as long as the user's groups are.
    pub(crate) async fn for_token(&self, token: &Token, groups: Vec<u32>) -> Result<String, Status> {
        let denied = |message: String| status(ErrorKind::PermissionDenied, message);
        let (uid, gid) = token.runs_as.ok_or_else(|| {
            denied(format!(
                "this token has no uid for {}: create one with `ff token create --uid`",
                token.user
            ))
        })?;
        if groups.len() > MAX_KEY_GROUPS {
            return Err(denied(format!(
                "{} has {} groups; the limit is {MAX_KEY_GROUPS}",
                token.user,
                groups.len()
            )));
        }
        let users = KeyUsers::One { uid, gid, groups };
        // A client cannot change its key, so that of a Unix account ends only by revocation.
        let expires_unix_s = if token.kind == Kind::Unix { 0 } else { token.expires_unix_ms / 1000 };
        let grant = KeyGrant { id: 0, root: InodeId(1), expires_unix_s, read_only: false, node: None, users }
            .encode();
        let digest = ClusterSecret::from_bytes([0; _]).prove(&[&grant]);
        let name = format!("{}-{:08x}", name_prefix(token), u32::from_le_bytes(digest.as_chunks().0[0]));
        let created =
            within_timeout(self.manager.operator().create_key(KeyInfo { name, path: "/".into(), grant }))
                .await;
        Ok(created?.into_inner().secret)
    }

    /// The UIDs for which Unix authentication has created keys. Waits for the manager.
    pub(crate) async fn unix_uids(&self) -> BTreeSet<u32> {
        let uid = |(info, grant): (KeyInfo, KeyGrant)| match grant.users {
            KeyUsers::One { uid, .. } if info.name.starts_with("unix-") => Some(uid),
            _ => None,
        };
        loop {
            match within_timeout(list_keys(&self.manager)).await {
                Ok(keys) => return keys.into_iter().filter_map(uid).collect(),
                Err(_) => tokio::time::sleep(CHECK_INTERVAL).await,
            }
        }
    }

    /// Runs after each change of the tokens or the keys. A restore of the manager can bring a revoked key back.
    async fn reconcile(self: Arc<Self>, mut tokens: watch::Receiver<Arc<Tokens>>) {
        // A restore of the scheduler can lose a token. Later in a term, an unknown token may be that of a newer leader.
        let (mut table, mut includes_orphans) = (self.table.clone(), true);
        loop {
            tokens.mark_unchanged();
            let ids = table.borrow_and_update().key_ids.clone();
            if let Err(error) = self.revoke(&tokens, includes_orphans).await {
                tracing::debug!(
                    error = error.message(),
                    "cannot revoke the file keys that have ended; retrying"
                );
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            includes_orphans = false;
            let is_open = tokio::select! {
                changed = tokens.changed() => changed.is_ok(),
                changed = table.wait_for(|table| table.key_ids != ids) => changed.is_ok(),
            };
            if !is_open {
                return;
            }
        }
    }

    async fn revoke(
        &self,
        tokens: &watch::Receiver<Arc<Tokens>>,
        includes_orphans: bool,
    ) -> Result<(), Status> {
        let keys = within_timeout(list_keys(&self.manager)).await?;
        // After the listing, so that the token of a key that has just been created is known.
        let current = tokens.borrow().clone();
        let has_ended = ended_keys(&current, includes_orphans);
        for (KeyInfo { name, .. }, grant) in keys {
            if has_ended(&name, &grant) {
                within_timeout(self.manager.operator().revoke_key(RevokeKeyRequest { name })).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Caller, Role};
    use super::*;

    #[test]
    fn keys_of_revoked_and_lost_tokens_end_but_those_of_administrators_stay() {
        let token = |id, revoked_unix_ms| {
            let token = Caller::person("ann", Role::User).token.unwrap();
            Token { id, revoked_unix_ms, hash: format!("0000000{id}"), ..(*token).clone() }
        };
        let tokens = Tokens::of(vec![token(1, 0), token(2, 9)]);
        let users = KeyUsers::One { uid: 7, gid: 7, groups: vec![7] };
        let grant =
            KeyGrant { id: 1, root: InodeId(1), expires_unix_s: 0, read_only: false, node: None, users };
        let names = ["token-1-00000001-a", "token-2-00000002-a", "token-3-00000003-a", "token-3-for-ann"];
        let ended = |includes_orphans| names.map(|name| ended_keys(&tokens, includes_orphans)(name, &grant));
        assert_eq!(ended(true), [false, true, true, false]);
        assert_eq!(ended(false), [false, true, false, false]);
    }
}
