//! The description of the cluster that each scheduled backup carries, and the choice among those backups.

use crate::branches::{Branch, BranchPoint, competitors};
use crate::schedule::{Schedule, Settings, TAG};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, StateDir, routing, visit_jobs};
use firefly_node::{NodeConfig, RoleSettings};
use firefly_proto::scheduler::{Job, ListJobsRequest, PolicyRequest};
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use firefly_types::secret::to_hex;
use fs3_backup::{Backup, Repository};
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

fn lineage(secret: &ClusterSecret) -> String {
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
                roles.policy = serde_json::from_str(&reply.into_inner().policy)?;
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

/// The backup to select.
#[derive(Clone, Copy)]
pub(crate) enum Choice<'a> {
    /// The newest one, unless several clusters have competing histories.
    Newest,
    /// The newest one of the cluster with this ID.
    NewestOf(&'a str),
    /// The one whose ID starts with this.
    Id(&'a str),
}

/// Fails unless the newest backup continues the histories of all clusters. `backups` has the newest first.
fn refuse_competing(backups: &[(Manifest, Backup)]) -> Result<()> {
    let Some((_, newest)) = backups.first() else { return Ok(()) };
    let mut branches = BTreeMap::new();
    for (manifest, backup) in backups {
        let branch = Branch { newest_ms: backup.time_ms, source: None };
        let branch = branches.entry(backup.cluster.as_str()).or_insert(branch);
        // `ff backup schedule off` removes the record, so later backups lack it.
        branch.source = branch.source.or(manifest.source.as_ref());
    }
    let others = competitors(&branches, &newest.cluster);
    if others.is_empty() {
        return Ok(());
    }
    let describe = |cluster: &str| {
        let (_, backup) = backups.iter().find(|(_, backup)| backup.cluster == cluster)?;
        let source =
            branches[cluster].source.map(|source| format!(", recovered from backup {:.8}", source.backup));
        Some(format!(
            "\n  {}  {}  cluster {cluster}{}",
            backup.short_id(),
            backup.time(),
            source.unwrap_or_default()
        ))
    };
    let candidates: String =
        [newest.cluster.as_str()].into_iter().chain(others).filter_map(describe).collect();
    bail!(
        "cannot choose a backup: several clusters have backups with different histories, as after a rehearsal or a \
         recovery from an older backup. Choose one with --backup-id ID. The newest of each cluster:{candidates}"
    )
}

/// A complete scheduled backup of the cluster with this secret, or of one of its successors.
pub(crate) async fn select(
    repository: &Repository,
    secret: &ClusterSecret,
    choice: Choice<'_>,
) -> Result<(Backup, Manifest)> {
    let (id, cluster) = match choice {
        Choice::Newest => (None, None),
        Choice::NewestOf(cluster) => (None, Some(cluster)),
        Choice::Id(id) => (Some(id), None),
    };
    let (listing, lineage) = (repository.list().await?, lineage(secret));
    let described =
        |backup: Backup| Some((serde_json::from_str::<Manifest>(&backup.description).ok()?, backup));
    let candidates: Vec<_> = (listing.backups.into_iter().rev())
        .filter(|backup| backup.complete && backup.tags.iter().any(|tag| tag == TAG))
        .filter(|backup| id.is_none_or(|id| backup.id.starts_with(id)))
        .filter(|backup| cluster.is_none_or(|cluster| backup.cluster == cluster))
        .filter_map(described)
        .filter(|(manifest, _)| manifest.lineage == lineage)
        .collect();
    if matches!(choice, Choice::Newest) {
        refuse_competing(&candidates)?;
    }
    let Some((manifest, backup)) = candidates.into_iter().next() else {
        let wanted = id.map(|id| format!(" with the ID {id}")).unwrap_or_default();
        bail!(
            "the repository has no complete scheduled backup of this cluster{wanted}: `ff backup list` shows its \
             backups, and `ff backup restore` restores any of them"
        );
    };
    if let Some(damaged) = listing.damaged.first().filter(|_| id.is_none()) {
        bail!(
            "cannot tell which backup is the newest, because one is unreadable: {damaged}. Put an intact copy there, \
             or run `ff backup repair-repository`. A recovery can use the newest readable one with \
             `--backup-id {}`",
            backup.id
        );
    }
    Ok((backup, manifest))
}
