//! The description of the cluster that a recoverable backup carries.

use crate::branches::BranchPoint;
use crate::cluster::Cluster;
use crate::schedule::{Schedule, Settings};
use anyhow::{Context as _, Result};
use firefly_context::{Context, StateDir, routing, visit_jobs};
use firefly_node::{NodeConfig, RoleSettings};
use firefly_proto::scheduler::{Job, ListJobsRequest, PolicyRequest};
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use firefly_types::secret::to_hex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Files are backed up even while the scheduler is down.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(30);

/// What a recovery needs besides the files and the control plane's stores. It has no secrets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Manifest {
    /// The same for a cluster and its successors, and different for other clusters in the repository.
    pub(crate) lineage: String,
    /// `None` if the cluster was not created by a recovery.
    pub(crate) source: Option<BranchPoint>,
    pub(crate) schedule: Settings,
    pub(crate) managers: String,
    /// Empty in a cluster without a scheduler.
    pub(crate) schedulers: String,
    /// The root of the control plane's backups.
    pub(crate) control_plane: Option<BackupPlace>,
    pub(crate) mount_point: Option<PathBuf>,
    pub(crate) shared_dir: Option<PathBuf>,
    pub(crate) tls: bool,
    pub(crate) snapshot_code: bool,
    pub(crate) replication: u32,
    /// [`RoleSettings`] as TOML.
    pub(crate) role_settings: String,
    /// The step and the path of each job's last checkpoint before the backup's snapshot.
    pub(crate) checkpoints: BTreeMap<u64, (u64, String)>,
}

pub(crate) fn lineage(secret: &ClusterSecret) -> String {
    to_hex(&secret.prove(&[b"firefly backup lineage v1"])[..16])
}

/// This machine's node configurations: those of `ff up`, or those beside `cluster.toml`.
fn configurations(context: &Context) -> Vec<NodeConfig> {
    let local = StateDir::at(&context.state);
    let roles = local.roles().unwrap_or_default().into_iter().map(|name| local.config_path(&name));
    let beside = std::fs::read_dir(&context.state).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = roles.chain(beside.filter(|path| path.extension().is_some_and(|it| it == "toml")));
    let configs = files.filter_map(|file| NodeConfig::load(&file).ok());
    configs.filter(|config| config.cluster_id == context.cluster.cluster_id).collect()
}

impl Manifest {
    /// Call it before the snapshot is taken, so that the snapshot has the checkpoints.
    pub(crate) async fn collect(context: &Context, schedule: &Schedule) -> Result<Self> {
        let (cluster, configs) = (&context.cluster, configurations(context));
        let meta = configs.iter().find_map(|config| config.meta.as_ref()).context(
            "cannot read the cluster's settings: run this on a machine with a metadata server, whose configuration \
             is beside cluster.toml",
        )?;
        let policy = configs.iter().find_map(|config| Some(config.scheduler.as_ref()?.policy.clone()));
        let mut roles = RoleSettings { meta: meta.settings.clone(), policy: policy.unwrap_or_default() };
        let (mut checkpoints, mut schedulers) = (BTreeMap::new(), String::new());
        if cluster.has_scheduler() {
            schedulers.clone_from(&cluster.scheduler);
            let ask = async {
                let mut scheduler = context.scheduler().await?;
                let reply = scheduler.policy(PolicyRequest { reload: false }).await?;
                let policy = reply.into_inner().policy;
                roles.policy =
                    firefly_types::migrate::policy(&mut serde_json::Deserializer::from_str(&policy))?;
                let note = |job: Job, _: &_| {
                    if job.saved_step > 0 || !job.saved_path.is_empty() {
                        checkpoints.insert(job.job_id, (job.saved_step, job.saved_path));
                    }
                };
                let request = ListJobsRequest { brief: true, ..Default::default() };
                anyhow::Ok(visit_jobs(&mut scheduler, request, note).await?)
            };
            if let Err(error) =
                tokio::time::timeout(SCHEDULER_TIMEOUT, ask).await.context("timed out").flatten()
            {
                tracing::warn!(
                    "cannot ask the scheduler, so this backup lacks the jobs' checkpoint steps: {error:#}"
                );
            }
        }
        Ok(Self {
            lineage: lineage(&context.secret),
            source: schedule.origin.as_ref().map(|origin| BranchPoint {
                backup: origin.backup.clone(),
                cluster: origin.cluster.clone(),
                time_ms: origin.backup_ms,
                sequence: origin.sequence,
            }),
            schedule: schedule.settings.clone(),
            managers: context.manager_link().await?.addresses().join(","),
            schedulers,
            control_plane: configs.iter().find_map(|config| config.backup.clone()),
            mount_point: fs3_mount::mounts_at_boot(&cluster.mount_source()).into_iter().next(),
            shared_dir: cluster.shared_dir.clone(),
            tls: cluster.net.tls || configs.iter().any(|config| config.net.tls),
            snapshot_code: cluster.snapshot_code,
            replication: routing(&mut context.manager().await?).await?.replication,
            role_settings: toml::to_string(&roles)?,
            checkpoints,
        })
    }
}

/// The description that makes a manual backup of `/` recoverable. It is empty if no recovery file can exist for it.
pub async fn describe_cluster(cluster: &Cluster) -> Result<String> {
    match cluster.state().await?.filter(|state| !state.timetable.is_recovering) {
        Some(state) => {
            Ok(serde_json::to_string(&Manifest::collect(&cluster.context, &cluster.unseal(&state)?).await?)?)
        }
        None => Ok(String::new()),
    }
}
