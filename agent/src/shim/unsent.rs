//! The changes of a rank that fs3 does not have yet, as the mounts and their records show them.
//!
//! A mount that keeps records says whether it holds changes of this rank, also after it was detached or has crashed. Any
//! other mount is flushed as a whole. That applies to an agent without root, and to a mount in another PID namespace.

use crate::fencing;
use crate::files::{self, Prepare};
use crate::mounts::{self, MountState};
use firefly_mountinfo::MountEntry;
use firefly_types::attempts::{
    CHANGED_RECORD, LOSS_RECORD, RECORDS_DIR, UNMOUNTED, UNSENT_RECORD, USED_RECORD, is_held, presence_file,
    presence_id, record_dir,
};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

const MOUNT_ENDED: &str = "its mount ended before its writes were sent";

/// The result of a flush.
#[derive(Default)]
pub(super) struct Outcome {
    /// A running mount still holds changes of the rank.
    pub(super) is_pending: bool,
    /// A mount that has ended or is out of reach may still have writes on their way.
    pub(super) needs_fence: bool,
    pub(super) loss: Option<String>,
}

struct InitialMount {
    entry: MountEntry,
    /// `None`: it keeps no records of this rank.
    presence: Option<File>,
}

impl InitialMount {
    fn is_among(&self, mounts: &[MountEntry]) -> bool {
        // A later mount can get the same numbers.
        !self.has_ended_in_order() && mounts.iter().any(|mount| self.is(mount))
    }

    fn is(&self, mount: &MountEntry) -> bool {
        (mount.id, &mount.device) == (self.entry.id, &self.entry.device)
    }

    fn has_ended_in_order(&self) -> bool {
        self.end_record_bytes() > 0
    }

    fn end_record_bytes(&self) -> usize {
        self.presence.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |file| file.len() as usize)
    }
}

pub(super) struct Unsent {
    source: String,
    started: Instant,
    working_directory: PathBuf,
    required_mounts: Vec<PathBuf>,
    /// The directory of the records, and the lock on it.
    records: Option<(PathBuf, File)>,
    initial_mounts: Vec<InitialMount>,
}

impl Unsent {
    /// Call it before the shim starts a process.
    pub(super) fn new(prepare: &Prepare) -> Self {
        let records = fencing::is_supported(&prepare.mount_source).then(create_records).and_then(|created| {
            created
                .inspect_err(|e| firefly_types::eprintln!("cannot create a directory in {RECORDS_DIR}: {e}"))
                .ok()
        });
        let (source, started) = (prepare.mount_source.clone(), Instant::now());
        let working_directory = Path::new(&prepare.working_directory).to_owned();
        let required_mounts = prepare.required_mounts.clone();
        let mut unsent =
            Self { source, started, working_directory, required_mounts, records, initial_mounts: Vec::new() };
        let initial = |entry| InitialMount { presence: unsent.presence(&entry), entry };
        unsent.initial_mounts = mounts::list(&unsent.source).into_iter().map(initial).collect();
        unsent
    }

    /// The presence file of a running mount that keeps records of this rank.
    fn presence(&self, mount: &MountEntry) -> Option<File> {
        // After a handover from 0.5.0, the records lack the files that the rank had open.
        let was_without = self.initial_mounts.iter().any(|old| old.is(mount) && old.presence.is_none());
        self.records.as_ref().filter(|_| !was_without)?;
        File::open(presence_file(&mount.device)).ok().filter(is_held)
    }

    fn record(&self, kind: &str, presence: &File) -> Option<PathBuf> {
        let path = self.records.as_ref()?.0.join(format!("{kind}{}", presence_id(presence).ok()?));
        path.exists().then_some(path)
    }

    /// The mount points of the rank's start.
    pub(super) fn initial_mount_points(&self) -> impl Iterator<Item = &PathBuf> {
        self.initial_mounts.iter().map(|mount| &mount.entry.mountpoint)
    }

    /// A mount of the rank's start whose end can explain a failure. An orderly end of one that it has not used cannot.
    pub(super) fn lost_mount(&self) -> Option<&PathBuf> {
        let current = mounts::list(&self.source);
        let is_unrelated = |mount: &InitialMount| {
            !self.required_mounts.contains(&mount.entry.mountpoint)
                && mount.presence.as_ref().is_some_and(|presence| {
                    // In this order, because the process marks the file before it exits.
                    self.record(USED_RECORD, presence).is_none()
                        && (is_held(presence) || mount.has_ended_in_order())
                })
        };
        let lost = self.initial_mounts.iter().find(|mount| !mount.is_among(&current) && !is_unrelated(mount));
        lost.map(|mount| &mount.entry.mountpoint)
    }

    /// Has the mounts send the changes of the rank, whose processes have ended. It blocks while a mount's process is stopped.
    pub(super) fn flush(&self) -> Outcome {
        let (mut outcome, mut flushed) = (Outcome::default(), BTreeSet::new());
        let current = mounts::list(&self.source);
        for (index, mount) in current.iter().enumerate() {
            // A later mount on the same path would answer instead.
            let is_covered = current[index + 1..].iter().any(|later| later.mountpoint == mount.mountpoint);
            match self.presence(mount) {
                _ if is_covered => {}
                Some(presence) => {
                    flushed
                        .extend(self.record(UNSENT_RECORD, &presence).filter(|_| mounts::flush_rank(mount)));
                }
                None => self.flush_whole(mount, &mut outcome),
            }
        }
        for old in self.initial_mounts.iter().filter(|old| old.presence.is_none() && !old.is_among(&current))
        {
            outcome.needs_fence = true;
            if current.iter().any(|mount| mount.mountpoint == old.entry.mountpoint) {
                outcome.loss = Some(format!("the mount {} was restarted", old.entry.mountpoint.display()));
            }
        }
        let Some((dir, _)) = &self.records else { return outcome };
        let records = fs::read_dir(dir).into_iter().flatten().flatten();
        let unsent = records.filter(|record| record.file_name().to_string_lossy().starts_with(UNSENT_RECORD));
        for record in unsent.map(|record| record.path()).filter(|record| !flushed.contains(record)) {
            if File::open(&record).is_ok_and(|presence| is_held(&presence)) {
                outcome.is_pending = true;
            } else if record.exists() {
                (outcome.needs_fence, outcome.loss) = (true, Some(MOUNT_ENDED.into()));
            }
        }
        if outcome.loss.is_none() {
            outcome.loss = self.initial_mounts.iter().find_map(|mount| self.interruption(mount, &current));
        }
        // Last, because a mount records a loss before it stops to report the changes as unsent.
        if let Ok(loss) = fs::read(dir.join(LOSS_RECORD)) {
            outcome.loss =
                Some(format!("fs3 has lost some of its changes: {}", String::from_utf8_lossy(&loss)));
        }
        outcome
    }

    /// Describes a time without the mount, in which the rank's writes may have missed fs3. After an unmount, they reach the
    /// local disk. After a crash they fail, which most scripts ignore, and a working directory there stays dead.
    fn interruption(&self, mount: &InitialMount, current: &[MountEntry]) -> Option<String> {
        let (presence, path) = (mount.presence.as_ref()?, &mount.entry.mountpoint);
        let has = |kind| self.record(kind, presence).is_some();
        let may_write = has(CHANGED_RECORD) || self.working_directory.starts_with(path);
        // In this order, because the process marks the file before it exits. A successor of 0.5.0 holds no file.
        let has_crashed = !is_held(presence)
            && !mount.has_ended_in_order()
            && (!mount.is_among(current) || matches!(mounts::state(path), MountState::Dead));
        let was_unmounted = mount.end_record_bytes() == UNMOUNTED.len()
            || current.iter().all(|other| other.mountpoint != *path);
        let event = match has_crashed {
            true => may_write.then_some("crashed"),
            false => (was_unmounted
                && (may_write || has(USED_RECORD) || self.required_mounts.contains(path)))
            .then_some("was unmounted"),
        };
        Some(format!("the mount {} {} while it ran, so its output may be incomplete", path.display(), event?))
    }

    fn flush_whole(&self, mount: &MountEntry, outcome: &mut Outcome) {
        outcome.is_pending |= !mounts::flush(std::slice::from_ref(mount));
        let has_had_records = self.initial_mounts.iter().any(|old| old.is(mount) && old.presence.is_some());
        match mounts::state(&mount.mountpoint) {
            MountState::Dead if !has_had_records => outcome.loss = Some(MOUNT_ENDED.into()),
            MountState::Serving(affected) => {
                if let Some((age_ms, loss)) = affected.last_loss
                    && u128::from(age_ms) < self.started.elapsed().as_millis()
                {
                    outcome.loss = Some(format!("its mount has lost changes: {loss}"));
                }
            }
            _ => {}
        }
    }

    /// Whether the mounts know all changes of the rank as its own.
    pub(super) fn is_tracked(&self) -> bool {
        self.records.is_some() && self.initial_mounts.iter().all(|mount| mount.presence.is_some())
    }

    pub(super) fn remove_records(&self) {
        self.records.iter().for_each(|(dir, _)| _ = scheduler_job::remove_tree(dir));
    }
}

fn create_records() -> io::Result<(PathBuf, File)> {
    files::outside_dir()?;
    let dir = record_dir(std::process::id());
    // A killed shim may have had this process ID.
    let _ = scheduler_job::remove_tree(&dir);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    let lock = File::open(&dir)?;
    lock.lock_shared()?;
    Ok((dir, lock))
}
