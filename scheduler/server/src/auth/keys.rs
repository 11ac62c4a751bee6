//! The scheduler's use of fs3 access keys: agents attach with node keys, and users exchange tokens for keys.

use super::{Access, Kind, Token, Tokens};
use crate::convert::status;
use firefly_control::{Link, check_key, follow_routing, list_keys};
use firefly_proto::mgmtd::{KeyInfo, RevokeKeyRequest, RoutingTable};
use firefly_proto::scheduler::ClusterInfo;
use firefly_proto::status::to_status;
use firefly_types::key::{KeyGrant, KeyUsers, MAX_KEY_GROUPS};
use firefly_types::{ClusterSecret, ErrorKind, InodeId, account};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

const MANAGER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an attached agent's key is checked for expiry, and a failed revocation is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A key that was being created while its token was revoked is found within this time. Its secret was not handed out.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(600);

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

async fn within_timeout<T>(request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || status(ErrorKind::Unavailable, "the fs3 manager does not respond: check `ff status`");
    tokio::time::timeout(MANAGER_TIMEOUT, request).await.map_err(|_| late())?
}

impl Keys {
    /// Follows the manager's keys, and revokes those of revoked tokens, until `stop`.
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
    pub(crate) async fn for_token(&self, token: &Token) -> Result<String, Status> {
        let denied = |message: String| status(ErrorKind::PermissionDenied, message);
        let (uid, gid) = token.runs_as.ok_or_else(|| {
            denied(format!(
                "this token has no uid for {}: create one with `ff token create --uid`",
                token.user
            ))
        })?;
        let user = token.user.clone();
        // The name service may ask a server.
        let groups = tokio::task::spawn_blocking(move || account::groups_of(&user, gid)).await;
        let groups = groups.map_err(|error| status(ErrorKind::Internal, error.to_string()))?;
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

    async fn reconcile(self: Arc<Self>, mut tokens: watch::Receiver<Arc<Tokens>>) {
        let (mut done, mut done_epoch) = (HashSet::new(), 0);
        loop {
            let now = crate::actor::now().unix_ms;
            let is_cut_short = |token: &&Arc<Token>| token.revoked_unix_ms > 0 && token.expires_unix_ms > now;
            let current = tokens.borrow_and_update().clone();
            let epoch = current.access.latest_epoch();
            let revoked: HashSet<String> =
                current.tokens().filter(is_cut_short).map(|token| name_prefix(token)).collect();
            if (!revoked.is_subset(&done) || epoch != done_epoch)
                && let Err(error) = self.revoke(&revoked, &current.access).await
            {
                tracing::debug!(
                    error = error.message(),
                    "cannot revoke the file keys of revoked tokens; retrying"
                );
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            (done, done_epoch) = match tokio::time::timeout(RECONCILE_INTERVAL, tokens.changed()).await {
                Ok(Ok(())) => (revoked, epoch),
                Ok(Err(_)) => return,
                Err(_) => (HashSet::new(), 0),
            };
        }
    }

    async fn revoke(&self, prefixes: &HashSet<String>, access: &Access) -> Result<(), Status> {
        let has_ended = access.ended_epochs();
        for (KeyInfo { name, .. }, _) in within_timeout(list_keys(&self.manager)).await? {
            if name.rsplit_once('-').is_some_and(|(prefix, _)| prefixes.contains(prefix) || has_ended(prefix))
            {
                within_timeout(self.manager.operator().revoke_key(RevokeKeyRequest { name })).await?;
            }
        }
        Ok(())
    }
}
