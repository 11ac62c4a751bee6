//! The first step of a recovery: the choice of backups, and the stores of the successor.

use crate::choice::{Choice, Selected, select};
use crate::control_plane::{MAX_CONTROL_PLANE_LAG_MS, RoleBackup, close};
use crate::jobs::HOLD_REASON;
use crate::manifest::Manifest;
use crate::recovery_file;
use crate::schedule::{Access, Origin, Schedule, absolute};
use anyhow::{Context as _, Result, bail};
use firefly_context::ClusterDescription;
use firefly_control::Link;
use firefly_node::members::Role;
use firefly_node::{RoleSettings, order_founding};
use firefly_proto::mgmtd::GetRoutingRequest;
use firefly_recovery_core::TIMETABLE_ATTRIBUTE;
use firefly_store::{BackupPlace, Kv, Store, StoreOptions};
use firefly_types::clock::unix_ms;
use firefly_types::text::visible;
use firefly_types::{ClusterSecret, InodeId};
use fs3_backup::{Backup, Browser};
use fs3_client::InodeKind;
use fs3_meta::offline::NumberedDirectory;
use fs3_meta::{ROOT, RootOwner};
use fs3_mgmtd::KeyEntry;
use scheduler_server::Succession;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The notes must fit in an extended attribute.
const MAX_NAMED_KEYS: usize = 100;

/// The options of a recovery from total loss.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct RecoverArgs {
    /// Recover a lost cluster from its backups, with this recovery file. Then run `ff backup recover`
    #[arg(long, value_name = "FILE", help_heading = "Recovery")]
    pub recover: Option<PathBuf>,
    /// Location of the file backup, if it has moved [default: the one in the recovery file]
    #[arg(long, value_name = "LOCATION", requires = "recover", help_heading = "Recovery")]
    pub repo: Option<BackupPlace>,
    /// Use this file backup [default: the newest one of all files]
    #[arg(long, value_name = "ID", requires = "recover", help_heading = "Recovery")]
    pub backup_id: Option<String>,
    /// Recover without the control plane's backup. Tokens, access keys and jobs are then lost
    #[arg(long, requires = "recover", help_heading = "Recovery")]
    pub files_only: bool,
    /// The original cluster may be running, and the successor must not affect it.
    #[arg(skip)]
    pub is_rehearsal: bool,
}

struct ControlPlane {
    /// The root of all clusters' backups.
    root: BackupPlace,
    manager: RoleBackup,
    scheduler: Option<RoleBackup>,
}

/// The backups of a lost cluster.
pub struct Source {
    secret: ClusterSecret,
    access: Access,
    browser: Arc<Browser>,
    backup: Backup,
    manifest: Manifest,
    notes: Vec<String>,
    is_rehearsal: bool,
    control_plane: Option<ControlPlane>,
}

/// Fails if a manager at the lost cluster's addresses accepts its secret. Two clusters would run the same jobs.
async fn refuse_living(managers: &str, secret: &ClusterSecret) -> Result<()> {
    let probe = async {
        let link = Link::connect(managers, secret, false).await.ok()?.ok()?;
        link.manager().get_routing(GetRoutingRequest::default()).await.ok()
    };
    if tokio::time::timeout(PROBE_TIMEOUT, probe).await.ok().flatten().is_some() {
        bail!(
            "cannot recover the cluster: it is running, with a manager at {managers}. To get files back, use `ff \
             backup restore` or `ff backup repair` there. To try a recovery, use `ff backup rehearse`. To replace the \
             cluster, stop all its machines first"
        );
    }
    Ok(())
}

impl ControlPlane {
    async fn find(root: BackupPlace, backup: &Backup, manifest: &Manifest, access: &Access) -> Result<Self> {
        let own = root.join(&backup.cluster);
        let manager = RoleBackup::find(&own, "manager", access).await?;
        let scheduler = match manifest.schedulers.is_empty() {
            true => None,
            false => Some(RoleBackup::find(&own, "scheduler", access).await?),
        };
        Ok(Self { root, manager, scheduler })
    }
}

impl Source {
    /// Finds the backups, and changes nothing. `moved` is a further location to search for the control plane's backup.
    pub async fn open(file: &Path, args: &RecoverArgs, moved: Option<&BackupPlace>) -> Result<Self> {
        let (secret, access) = recovery_file::read_at(file, args.repo.as_ref())?;
        let repository = recovery_file::open_repository(&access.destination(None)).await?;
        let choice = args.backup_id.as_deref().map_or(Choice::Newest, Choice::Id);
        let Selected { backup, manifest, notes, .. } = select(&repository.list().await?, &secret, choice)?;
        if !args.is_rehearsal && !manifest.managers.is_empty() {
            refuse_living(&manifest.managers, &secret).await?;
        }
        let mut control_plane = Ok(None);
        // A recovery may name a new location for the successor's own backup. A rehearsal names the one to try.
        let is_tried = args.is_rehearsal && moved.is_some();
        let recorded = manifest.control_plane.iter().filter(|_| !is_tried);
        for root in moved.into_iter().chain(recorded).filter(|_| !args.files_only) {
            match ControlPlane::find(absolute(root)?, &backup, &manifest, &access).await {
                Ok(found) => {
                    eprintln!("ff: using the control plane's backup in {}", found.root);
                    control_plane = Ok(Some(found));
                    break;
                }
                Err(error) if manifest.control_plane.is_some() || is_tried => control_plane = Err(error),
                Err(_) => {}
            }
        }
        let control_plane = control_plane.context(
            "cannot use the control plane's backup. Give its location with --backup, or give up tokens, access keys \
             and jobs with --files-only",
        )?;
        let browser = repository.browse(&backup).await.context("choose an older backup with --backup-id")?;
        let (size, browser) =
            tokio::task::spawn_blocking(move || (browser.size(), Arc::new(browser))).await?;
        eprintln!("ff: using {}; each replica of all its files needs {size}", backup.describe());
        notes.iter().for_each(|note| eprintln!("ff: warning: {}", visible(note)));
        Ok(Self {
            secret,
            access,
            browser,
            backup,
            manifest,
            notes,
            is_rehearsal: args.is_rehearsal,
            control_plane,
        })
    }

    pub fn secret(&self) -> &ClusterSecret {
        &self.secret
    }

    pub fn backup(&self) -> &Backup {
        &self.backup
    }

    /// The location in which the control plane's backup continues.
    pub fn control_plane_location(&self) -> Option<&BackupPlace> {
        self.control_plane.as_ref().map(|found| &found.root).filter(|_| !self.is_rehearsal)
    }

    pub fn mount_point(&self) -> Option<&Path> {
        self.manifest.mount_point.as_deref()
    }

    /// Copies the lost cluster's settings.
    pub fn describe(&self, description: &mut ClusterDescription) {
        let Manifest { tls, snapshot_code, role_settings, shared_dir, .. } = self.manifest.clone();
        (description.net.tls, description.snapshot_code) = (tls, snapshot_code);
        description.role_settings = role_settings;
        description.shared_dir =
            description.shared_dir.take().or(shared_dir.filter(|dir| dir.is_dir() && !self.is_rehearsal));
    }

    /// Creates the stores of the first members in these directories. One that exists is from an interrupted attempt.
    pub async fn seed(&self, stores: impl IntoIterator<Item = (Role, PathBuf)>) -> Result<()> {
        let (keys, directories, notes) = self.keys().await?;
        for (role, dir) in stores.into_iter().filter(|(_, dir)| !dir.join("state.redb").exists()) {
            let staging = dir.with_extension("restored");
            let seed = async {
                if staging.exists() {
                    fs::remove_dir_all(&staging)?;
                }
                let empty = || Store::open(&staging, StoreOptions::default());
                let store = match role {
                    Role::Manager => {
                        let store = empty()?;
                        fs3_mgmtd::persist::seed(&*store, &keys).await?;
                        store
                    }
                    Role::Meta => self.seed_meta(empty()?, &directories, notes.clone()).await?,
                    Role::Scheduler => match self.control_plane.as_ref().and_then(|it| it.scheduler.as_ref())
                    {
                        Some(backup) => self.seed_scheduler(backup, &staging).await?,
                        None => empty()?,
                    },
                };
                close(store).await?;
                order_founding(&staging, None)?;
                // It holds at most an order to found the store.
                if dir.exists() {
                    fs::remove_dir_all(&dir)?;
                }
                fs::rename(&staging, &dir)?;
                anyhow::Ok(File::open(dir.parent().unwrap_or(&dir))?.sync_all()?)
            };
            let (role, dir) = (role.name(), dir.display());
            seed.await
                .with_context(|| format!("cannot create the {role}'s store in {dir}; repeat this command"))?;
        }
        Ok(())
    }

    /// The keys that stay valid, the directories that they need, and notes on what is lost.
    async fn keys(&self) -> Result<(Vec<KeyEntry>, Vec<NumberedDirectory>, Vec<String>)> {
        let Some(ControlPlane { manager, scheduler, .. }) = &self.control_plane else {
            let note =
                "tokens, access keys and jobs are lost, because there was no backup of the control plane";
            return Ok((Vec::new(), Vec::new(), vec![note.into()]));
        };
        let scratch = tempfile::tempdir()?;
        let store = manager.open(scratch.path(), &self.secret).await?;
        let keys = fs3_mgmtd::persist::access_keys(&mut store.begin())?;
        close(store).await?;
        let wanted = keys.iter().map(|key| key.grant.root).filter(|root| *root != ROOT).collect();
        let browser = self.browser.clone();
        let directories = tokio::task::spawn_blocking(move || locate(&browser, wanted)).await??;
        let present: BTreeSet<InodeId> = directories.iter().map(|dir| dir.id).chain([ROOT]).collect();
        // A node key would let its holder act as the new machine with that ID.
        let (of_nodes, keys): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| key.grant.node.is_some());
        let (keys, homeless): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| present.contains(&key.grant.root));
        let mut notes = Vec::new();
        for (lost, cause) in
            [(of_nodes, "nodes have new IDs"), (homeless, "their directories are not in the backup")]
        {
            let names: Vec<&str> = lost.iter().take(MAX_NAMED_KEYS).map(|key| &*key.name).collect();
            let more = if lost.len() > names.len() { " and others" } else { "" };
            if !names.is_empty() {
                notes.push(format!(
                    "these access keys are revoked, because {cause}: {}{more}",
                    names.join(", ")
                ));
            }
        }
        for (role, backup) in [("manager", Some(manager)), ("scheduler", scheduler.as_ref())] {
            let Some(backup) = backup else { continue };
            if let Some(damage) = backup.skipped().first() {
                notes.push(format!("the newest changes of the {role} are lost: {damage}"));
            }
            if backup.unix_ms() + MAX_CONTROL_PLANE_LAG_MS < self.backup.time_ms {
                notes.push(format!(
                    "the {role}'s backup has no change since before the file backup. If it had stopped, check `ff fs key \
                     ls`, `ff token ls` and `ff job ls` for entries that had ended"
                ));
            }
        }
        Ok((keys, directories, notes))
    }

    async fn seed_meta(
        &self,
        store: Arc<Store>,
        kept: &[NumberedDirectory],
        notes: Vec<String>,
    ) -> Result<Arc<Store>> {
        let origin = Origin {
            backup: self.backup.id.clone(),
            backup_ms: self.backup.time_ms,
            sequence: Some(self.backup.sequence),
            cluster: self.backup.cluster.clone(),
            control_plane: self.control_plane.as_ref().map(|found| found.root.join(&self.backup.cluster)),
            started_ms: unix_ms(),
            has_files: false,
            is_rehearsal: self.is_rehearsal,
            notes: [self.notes.clone(), notes].concat(),
        };
        let (access, settings) = (self.access.clone(), self.manifest.schedule.clone());
        let schedule = Schedule { generation: unix_ms(), access, settings, origin: Some(origin) };
        // Users stay out until the restore sets the root's own attributes.
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let attribute = (TIMETABLE_ATTRIBUTE, &*schedule.encode(&self.secret)?);
        fs3_meta::offline::seed(store.clone(), RootOwner { uid, gid, mode: 0o700 }, kept, attribute).await?;
        Ok(store)
    }

    async fn seed_scheduler(&self, backup: &RoleBackup, dir: &Path) -> Result<Arc<Store>> {
        let store = backup.open(dir, &self.secret).await?;
        let terms = Succession {
            unix_ms: backup.unix_ms(),
            hold: HOLD_REASON,
            checkpoints: &self.manifest.checkpoints,
        };
        let policy = RoleSettings::parse(&self.manifest.role_settings)?.policy;
        scheduler_server::take_over(store.clone(), policy, &terms).await?;
        scheduler_server::skip_numbers(store.clone()).await?;
        Ok(store)
    }
}

/// The directories of the backup that have the `wanted` numbers, and their ancestors. Parents come first.
fn locate(browser: &Browser, mut wanted: BTreeSet<InodeId>) -> Result<Vec<NumberedDirectory>> {
    let (mut kept, mut known) = (Vec::new(), BTreeSet::new());
    // Keys usually name directories near the root.
    let mut queue = std::collections::VecDeque::from([(PathBuf::from("/"), Vec::<NumberedDirectory>::new())]);
    while let Some((path, ancestors)) = queue.pop_front().filter(|_| !wanted.is_empty()) {
        let parent = ancestors.last().map_or(ROOT, |dir| dir.id);
        for entry in browser.entries(&path)?.into_iter().filter(|entry| entry.kind == InodeKind::Directory) {
            let dir =
                NumberedDirectory { parent, name: entry.name.as_bytes().to_vec(), id: InodeId(entry.inode) };
            let chain = [&ancestors[..], &[dir]].concat();
            if wanted.remove(&InodeId(entry.inode)) {
                kept.extend(chain.iter().filter(|dir| known.insert(dir.id)).cloned());
            }
            queue.push_back((path.join(&entry.name), chain));
        }
    }
    Ok(kept)
}
