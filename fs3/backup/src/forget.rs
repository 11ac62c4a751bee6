//! The removal of backups, and of the data that only they used.

use crate::backend::{View, io_kind};
use crate::catalog::{Backup, Listing};
use crate::lock::{Access, Lock};
use crate::parts;
use crate::repository::{Concise as _, Operation, PACK_BYTES, REPAIR_ADVICE, Repository, Session};
use crate::selection::ForgetOptions;
use anyhow::{Result, anyhow, bail};
use firefly_store::ObjectStore;
use firefly_types::ByteSize;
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

/// Pruning leaves this percentage of a repository unused, because a nearly full pack is not worth its copy.
const MAX_UNUSED_PERCENT: u64 = 5;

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
    space: Space,
    _lock: Lock,
}

/// The result of one pass of pruning.
#[derive(Clone, Copy)]
struct Pass {
    freed_bytes: u64,
    /// A further pass would not be worth its copies.
    is_last: bool,
}

impl Pruning {
    fn run(self, operation: &Operation) -> Result<Pass> {
        let sizes = self.plan.stats.size_sum();
        let is_lean = sizes.unused_after_prune() * 100 <= sizes.total_after_prune() * MAX_UNUSED_PERCENT;
        let is_unlimited = matches!(self.space, Space::Repack(bytes) if bytes > sizes.total());
        operation.with_cause(self.session.prune(&self.options, self.plan).concise())?;
        Ok(Pass { freed_bytes: sizes.remove + sizes.repackrm, is_last: is_lean || is_unlimited })
    }
}

/// Removes the backups, and plans the removal of their data.
fn prepare(operation: &Operation, lock: Lock, removed: &[Backup], space: Space) -> Result<Pruning> {
    let (session, location) =
        (operation.session(View { verifies_packs: true, ..View::default() })?, operation.location());
    let mut options = PruneOptions::default();
    // The library's delayed deletion replaces locks, and restic does not understand its marks.
    (options.instant_delete, options.keep_marked) = (true, Span::new());
    // It would keep packs whose date came from a wrong clock.
    options.keep_pack = Span::new().years(-1000);
    // Otherwise it buffers two chunks for each CPU.
    options.fast_repack = true;
    options.max_unused = LimitOption::Percentage(MAX_UNUSED_PERCENT);
    // Merging small packs takes space, and frees none.
    options.no_resize = !matches!(space, Space::Ample);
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
    Ok(Pruning { session, options, plan, space, _lock: lock })
}

/// Also returns the outcome of the first pass of pruning, unless this is a dry run.
fn forget(operation: &Operation, options: &ForgetOptions) -> Result<(ForgetReport, Option<Result<Pass>>)> {
    let lock = (!options.dry_run).then(|| Lock::acquire(operation, Access::Exclusive, "")).transpose()?;
    let listing = Listing::read(operation)?;
    if let Some(error) = listing.damaged.first() {
        bail!("cannot apply the retention rules: {error}; {REPAIR_ADVICE}");
    }
    let (expired, considered) =
        (listing.expired(options), listing.backups.iter().filter(|backup| options.considers(backup)));
    let (removed, kept): (Vec<_>, _) = considered.cloned().partition(|backup| expired.contains(&*backup.id));
    let pruning = lock.map(|lock| prepare(operation, lock, &removed, Space::Ample)).transpose()?;
    Ok((ForgetReport { kept, removed }, pruning.map(|pruning| pruning.run(operation))))
}

impl Repository {
    /// Removes backups, and the data that no other backup uses. It fails while another operation runs.
    pub async fn forget(&self, options: &ForgetOptions) -> Result<ForgetReport> {
        let options = options.clone();
        let (report, first_pass) = self.operate(move |operation| forget(operation, &options)).await?;
        let pass = match first_pass {
            None => return Ok(report),
            Some(Ok(pass)) => pass,
            // S3 servers report a full bucket in many ways, so any failure counts.
            Some(Err(error)) => {
                tracing::warn!("pruning again with less space, after this failure: {error:#}");
                self.prune_without_copies().await?
            }
        };
        if !pass.is_last {
            self.repack(pass.freed_bytes + PACK_BYTES).await?;
        }
        Ok(report)
    }

    async fn prune(&self, space: Space) -> Result<Pass> {
        self.operate(move |operation| {
            prepare(operation, Lock::acquire(operation, Access::Exclusive, "")?, &[], space)?.run(operation)
        })
        .await
    }

    /// Removes the wholly unused packs, including those that a failed pass has written.
    async fn prune_without_copies(&self) -> Result<Pass> {
        match self.prune(Space::Repack(0)).await {
            Err(error) if is_full(&error) => self.prune(Space::None).await,
            pass => pass,
        }
    }

    /// Frees the partly used packs, in passes that copy up to `budget` bytes. A location does not tell its free space, so
    /// the budget grows with what is freed, and is halved after a failure.
    async fn repack(&self, mut budget: u64) -> Result<()> {
        let mut failure = None;
        let error = loop {
            match (self.prune(Space::Repack(budget)).await, failure.take()) {
                (Ok(Pass { is_last: true, .. }), _) => return Ok(()),
                (Ok(Pass { freed_bytes: 0, .. }), Some(error)) => break error,
                (Ok(Pass { freed_bytes: 0, .. }), None) => budget *= 2,
                (Ok(Pass { freed_bytes, .. }), _) => budget += freed_bytes,
                (Err(error), _) if budget <= 1 => break error,
                (Err(error), _) => {
                    self.prune_without_copies().await?;
                    (budget, failure) = (budget / 2, Some(error));
                }
            }
        };
        Err(error.context(format!(
            "the backups are removed, but their space cannot be freed without copying the data that share their \
             packs; if the destination is full, free {} there and repeat the command",
            ByteSize(2 * PACK_BYTES)
        )))
    }
}
