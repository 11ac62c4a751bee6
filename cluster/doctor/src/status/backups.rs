//! The age and health of backups, for `ff status` and `ff store status`.

use super::network::MYSELF;
use bytes::Bytes;
use firefly_context::Context;
use firefly_control::{Link, unix_seconds};
use firefly_net::{Call, Client, ClientOptions, Fabric};
use firefly_proto::methods::meta::GET_BACKUP;
use firefly_proto::mgmtd::{NodeInfo, NodeRole};
use firefly_proto::store::backups_client::BackupsClient;
use firefly_proto::store::{Backup, GetBackupReply, GetBackupRequest};
use firefly_recovery_core::{Attributes, Health, State};
use firefly_store::BackupStatus;
use prost::Message;
use std::time::Duration;

/// Longest wait for a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A role's backup.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct RoleBackup {
    /// The role's name.
    pub role: &'static str,
    pub place: String,
    /// The backup has everything that was committed this long ago. `None` until the first backup completes.
    pub age_ms: Option<u64>,
    /// The reason, if it is unhealthy.
    pub why: Option<String>,
    /// It is complete, current, and passed its last verification.
    pub healthy: bool,
}

fn is_old(age_ms: u64) -> bool {
    Duration::from_millis(age_ms) > BackupStatus::MAX_HEALTHY_AGE
}

/// The age of a backup or a check as text.
pub fn describe_age(seconds: Option<u64>) -> String {
    match seconds {
        None => "none yet".to_owned(),
        Some(s @ 0..100) => format!("{s} s old"),
        Some(s @ 100..6_000) => format!("{} min old", s / 60),
        Some(s @ 6_000..172_800) => format!("{} h old", s / 3_600),
        Some(s) => format!("{} days old", s / 86_400),
    }
}

impl RoleBackup {
    fn new(role: &'static str, Backup { place, age_ms, why }: Backup) -> Self {
        let healthy = why.is_empty() && age_ms.is_some_and(|ms| !is_old(ms));
        Self { role, place, age_ms, why: Some(why).filter(|why| !why.is_empty()), healthy }
    }

    /// Whether the backup is too old. A first backup that is still in progress does not lag.
    pub fn lags(&self) -> bool {
        self.age_ms.map_or(self.why.is_some(), is_old)
    }

    /// Whether it is stale or failing. The full copy at a role's start is neither, until the backup is too old.
    pub(super) fn needs_attention(&self) -> bool {
        let is_failing = self.why.as_ref().is_some_and(|why| !why.starts_with("a full copy is in progress"));
        is_failing || self.age_ms.is_some_and(is_old)
    }

    /// The age as text, with the reason if the backup is unhealthy.
    pub fn describe(&self) -> String {
        let age = describe_age(self.age_ms.map(|ms| ms / 1000));
        match &self.why {
            Some(why) => format!("{age}: {why}"),
            None => age,
        }
    }
}

/// A role's reply: its backup, or `None` if it has none.
pub(super) type Reply = (&'static str, Option<RoleBackup>);

fn reply(role: &'static str, reply: GetBackupReply) -> Reply {
    (role, reply.backup.map(|backup| RoleBackup::new(role, backup)))
}

/// Asks the manager or the scheduler. `None` if it does not reply.
pub(super) async fn query_role(role: &'static str, link: Option<&Link>) -> Option<Reply> {
    let mut server = BackupsClient::new(link?.authenticated());
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, server.get_backup(GetBackupRequest {})).await;
    Some(reply(role, answer.ok()?.ok()?.into_inner()))
}

/// Sends an empty request to the live metadata server among `nodes`. `None` if it does not reply.
pub(super) async fn call_meta(context: &Context, nodes: &[NodeInfo], method: u16) -> Option<Bytes> {
    let node = nodes.iter().find(|node| node.role() == NodeRole::Meta && node.alive)?;
    // It may be open already.
    let _ = context.open_network();
    let options = ClientOptions {
        pool_bytes: 1 << 20,
        connect_time: REQUEST_TIMEOUT,
        fabric: Fabric::shared(),
        ..ClientOptions::default()
    };
    let client = Client::with_options(context.identity(MYSELF).ok()?, options);
    let call = Call { method, head: Bytes::new(), send: None, recv: None, timeout: REQUEST_TIMEOUT };
    Some(client.call(&node.address, call).await.ok()?.head)
}

/// Asks the live metadata server among `nodes`, also for the scheduled file backup. `None` if it does not reply.
pub(super) async fn query_meta(context: &Context, nodes: &[NodeInfo]) -> Option<(Reply, Option<Health>)> {
    let head = call_meta(context, nodes, GET_BACKUP).await?;
    let (answer, files) = (GetBackupReply::decode(head.clone()).ok()?, Attributes::decode(head).ok()?);
    let files = State::decode(&files.timetable, &files.history);
    Some((reply("meta", answer), files.map(|state| state.health(unix_seconds()))))
}

/// Queries every role. `nodes` comes from the routing table. Omits roles that have no backup or do not reply.
pub async fn query_all(context: &Context, nodes: &[NodeInfo]) -> Vec<RoleBackup> {
    let queries = async {
        tokio::join!(
            async { query_role("manager", context.manager_link().await.as_ref().ok()).await },
            query_meta(context, nodes),
            async { query_role("scheduler", context.scheduler_link().await.as_ref().ok()).await }
        )
    };
    let (manager, meta, scheduler) =
        tokio::time::timeout(2 * REQUEST_TIMEOUT, queries).await.unwrap_or_default();
    [manager, meta.map(|(reply, _)| reply), scheduler].into_iter().filter_map(|reply| reply?.1).collect()
}
