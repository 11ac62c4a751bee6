//! The removal of backups, and of the data that only they used.

use crate::backend::{View, io_kind};
use crate::catalog::{Backup, Listing};
use crate::lock::{Access, Lock};
use crate::parts;
use crate::repository::{Concise as _, Operation, REPAIR_ADVICE, Repository, Session};
use crate::selection::ForgetOptions;
use anyhow::{Result, anyhow, bail};
use firefly_store::ObjectStore;
use rustic_core::jiff::Span;
use rustic_core::{LimitOption, PruneOptions, PrunePlan};
use serde::Serialize;
use std::io::ErrorKind;

/// The result of [`Repository::forget`].
#[derive(Clone, Debug, Serialize)]
pub struct ForgetReport {
    /// The considered backups that stay.
    pub kept: Vec<Backup>,
    /// The others.
    pub removed: Vec<Backup>,
}

/// The space that pruning may use before it frees any.
#[derive(Clone, Copy)]
enum Space {
    /// For a new index, and for the used parts of up to a tenth of the packs.
    Ample,
    /// For a new index, and for this many bytes of packs.
    Repack(u64),
    /// The old index is removed first. After an interruption, the next backup rebuilds it from the packs.
    None,
}

fn is_full(error: &anyhow::Error) -> bool {
    matches!(io_kind(error), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The removal of unused data. It holds the exclusive lock.
struct Pruning {
    session: Session,
    options: PruneOptions,
    plan: PrunePlan,
    _lock: Lock,
}

impl Pruning {
    /// Returns the bytes of the wholly unused packs.
    fn run(self, operation: &Operation) -> Result<u64> {
        let freed = self.plan.stats.size_sum().remove + self.plan.stats.size_unref;
        operation.with_cause(self.session.prune(&self.options, self.plan).concise())?;
        Ok(freed)
    }
}

/// Removes the backups, and plans the removal of their data.
fn prepare(operation: &Operation, lock: Lock, removed: &[Backup], space: Space) -> Result<Pruning> {
    let (session, location) =
        (operation.session(View { verifies_packs: true, ..View::default() })?, operation.location());
    let mut options = PruneOptions::default();
    // The library's delayed deletion replaces locks, and restic does not understand its marks.
    (options.instant_delete, options.keep_delete) = (true, Span::new());
    // It would keep packs whose date came from a wrong clock.
    options.keep_pack = Span::new().years(-1000);
    // Otherwise it buffers two chunks for each CPU.
    options.fast_repack = true;
    match space {
        Space::Ample => {}
        Space::Repack(bytes) => options.max_repack = bytes.to_string().parse().concise()?,
        Space::None => (options.max_repack, options.early_delete_index) = (LimitOption::Percentage(0), true),
    }
    // The plan comes first: it fails if a backup that stays lacks data, and the older ones are then needed.
    options.ignore_snaps = removed.iter().map(|backup| backup.file.id).collect();
    let plan = session.prune_plan(&options).concise().map_err(|error| {
        anyhow!(
            "cannot prune {}: {error}; run `ff backup check`, and forget damaged backups by their IDs",
            location.name
        )
    })?;
    for directory in ["data", "index", "snapshots", parts::DIRECTORY] {
        for (name, _) in location.objects.list(directory)? {
            if directory == parts::DIRECTORY || name.ends_with(ObjectStore::UNFINISHED) {
                operation.health.check()?;
                location.remove(&name)?;
            }
        }
    }
    lock.confirm()?;
    session.delete_snapshots(&options.ignore_snaps).concise()?;
    Ok(Pruning { session, options, plan, _lock: lock })
}

/// Also returns the error of pruning, which the caller can repeat with less space.
fn forget(operation: &Operation, options: &ForgetOptions) -> Result<(ForgetReport, Option<anyhow::Error>)> {
    let lock = (!options.dry_run).then(|| Lock::acquire(operation, Access::Exclusive, "")).transpose()?;
    let listing = Listing::read(operation)?;
    if let Some(error) = listing.damaged.first() {
        bail!("cannot apply the retention rules: {error}; {REPAIR_ADVICE}");
    }
    let (expired, considered) =
        (listing.expired(options), listing.backups.iter().filter(|backup| options.considers(backup)));
    let (removed, kept): (Vec<_>, _) = considered.cloned().partition(|backup| expired.contains(&*backup.id));
    let pruning = lock.map(|lock| prepare(operation, lock, &removed, Space::Ample)).transpose()?;
    Ok((ForgetReport { kept, removed }, pruning.and_then(|pruning| pruning.run(operation).err())))
}

impl Repository {
    /// Removes backups, and the data that no other backup uses. It fails while another operation runs.
    pub async fn forget(&self, options: &ForgetOptions) -> Result<ForgetReport> {
        let options = options.clone();
        let (report, failure) = self.operate(move |operation| forget(operation, &options)).await?;
        if let Some(error) = failure {
            // S3 servers report a full bucket in many ways, so any failure counts.
            tracing::warn!("pruning again with less space, after this failure: {error:#}");
            let within = |space| {
                self.operate(move |operation| {
                    prepare(operation, Lock::acquire(operation, Access::Exclusive, "")?, &[], space)?
                        .run(operation)
                })
            };
            let freed = match within(Space::Repack(0)).await {
                Err(error) if is_full(&error) => within(Space::None).await?,
                freed => freed?,
            };
            match within(Space::Repack(freed / 2)).await {
                Err(error) if is_full(&error) => within(Space::Repack(0)).await?,
                repacked => repacked?,
            };
        }
        Ok(report)
    }
}
