//! restic's locks, which keep pruning apart from all other operations, also from those of restic itself.
//!
//! A process writes its lock and then reads the others. So at least one of two conflicting processes sees the conflict.

use crate::backend::object_name;
use crate::repository::Operation;
use anyhow::{Result, bail};
use firefly_types::procfs::host_name;
use firefly_types::{clock::unix_ms, lock};
use rustic_core::Id;
use rustic_core::jiff::Timestamp;
use rustix::process::{Pid, getgid, getuid, test_kill_process};
use serde::{Deserialize, Serialize};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

const DIRECTORY: &str = "locks";
/// An object whose removal frees the space for an exclusive lock, so that a full destination can be pruned.
const RESERVE: &str = "reserve";
const RESERVE_BYTES: usize = 256 << 10;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// restic's limit on the age of a lock.
const STALE_MS: u64 = 30 * 60_000;
/// The owner stops this long after its last renewal. The rest of [`STALE_MS`] covers clock skew and requests in flight.
const VALID_MS: u64 = STALE_MS / 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Shared,
    Exclusive,
}

/// The error of an operation that another process excludes.
#[derive(Debug)]
pub struct Locked(String);

impl std::fmt::Display for Locked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}; try again when it has ended (the lock of a killed process expires after 30 minutes)",
            self.0
        )
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    time: Timestamp,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: i32,
    uid: u32,
    gid: u32,
    /// The boot and the PID namespace in which `pid` is valid. restic writes none.
    pid_scope: String,
    /// The ID of the run that this process is a part of.
    run: String,
}

fn pid_scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

impl Record {
    /// A lock with a date far in the future would otherwise stay for as long.
    fn age_ms(&self) -> u64 {
        unix_ms().abs_diff(self.time.as_millisecond().max(0) as u64)
    }

    fn is_stale(&self) -> bool {
        let has_exited = |pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH);
        let is_local = pid_scope().is_some_and(|scope| scope == self.pid_scope);
        self.age_ms() > STALE_MS || is_local && Pid::from_raw(self.pid.max(0)).is_some_and(has_exited)
    }
}

/// The locks that are not stale. Stale ones are removed, so that restic does not stop at them.
fn live_locks(operation: &Operation) -> Result<Vec<(Id, Record)>> {
    let mut live: Vec<(Id, Record)> = Vec::new();
    // A renewal replaces a lock with one of another name, so a single listing can miss both.
    for _ in 0..2 {
        // restic leaves an empty file if its disk is full.
        for (id, _) in operation.location().list(DIRECTORY)?.into_iter().filter(|(_, size)| *size > 0) {
            if live.iter().all(|(known, _)| *known != id) {
                match operation.read_record::<Record>(DIRECTORY, &id) {
                    Ok(Some(record)) if record.is_stale() => {
                        // The repository may be read-only.
                        let _ = operation.location().remove(&object_name(DIRECTORY, &id));
                    }
                    Ok(record) => live.extend(record.map(|record| (id, record))),
                    Err(error) => {
                        bail!("cannot check a lock: {error:#}; remove it if no other program is running")
                    }
                }
            }
        }
    }
    Ok(live)
}

/// Fails if a lock other than `own` excludes this access.
fn refuse_conflict(operation: &Operation, own: Option<Id>, access: Access) -> Result<()> {
    let conflicts =
        |(id, other): &(Id, Record)| Some(*id) != own && (other.exclusive || access == Access::Exclusive);
    if let Some((_, Record { pid, hostname, .. })) = live_locks(operation)?.into_iter().find(conflicts) {
        bail!(Locked(format!("{} is locked by process {pid} on {hostname}", operation.location().name)));
    }
    Ok(())
}

/// Creates the reserve if it is missing. A backup that finds no space for it reports that itself.
pub(crate) fn reserve_space(operation: &Operation) {
    if operation.location().read(RESERVE, 0, 1).is_err() {
        // The destination may compress its files.
        let bytes = Vec::from_iter(rand::random_iter::<u8>().take(RESERVE_BYTES));
        let _ = operation.location().write(RESERVE, &bytes);
    }
}

struct Held {
    operation: Operation,
    record: Record,
    id: Mutex<Id>,
}

impl Held {
    fn write(operation: &Operation, record: &Record) -> Result<Id> {
        let time = Timestamp::now();
        let write = || operation.write_record(DIRECTORY, None, &Record { time, ..record.clone() });
        let id = match write() {
            Err(_) if record.exclusive && operation.location().remove(RESERVE).is_ok() => write()?,
            id => id?,
        };
        // A lock that has expired in the meantime stays expired.
        let _ = operation.health.check();
        operation.health.set_lock_deadline(time.as_millisecond() as u64 + VALID_MS);
        Ok(id)
    }

    fn renew(&self) -> Result<()> {
        let (operation, mut id) = (&self.operation, lock(&self.id));
        let old = object_name(DIRECTORY, &id);
        if operation.location().read_optional(&old)?.is_none() {
            let name = &operation.location().name;
            operation.health.fail(format!("the lock on {name} has disappeared; run the command again"));
        }
        operation.health.check()?;
        *id = Self::write(operation, &self.record)?;
        operation.location().remove(&old)
    }
}

/// A lock that is renewed until it is dropped. If it is lost, the operation fails.
pub(crate) struct Lock {
    held: Arc<Held>,
    renewal: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Lock {
    /// `run` is the ID of a run in several parts, or empty.
    pub(crate) fn acquire(operation: &Operation, access: Access, run: &str) -> Result<Self> {
        let record = Record {
            time: Timestamp::now(),
            exclusive: access == Access::Exclusive,
            hostname: host_name().unwrap_or_default(),
            username: "firefly".into(),
            pid: std::process::id() as i32,
            uid: getuid().as_raw(),
            gid: getgid().as_raw(),
            pid_scope: pid_scope().unwrap_or_default(),
            run: run.into(),
        };
        let own = Held::write(operation, &record)?;
        let held = Arc::new(Held { operation: operation.clone(), record, id: Mutex::new(own) });
        let mut lock = Self { held: held.clone(), renewal: None };
        refuse_conflict(operation, Some(own), access)?;
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = held.renew() {
                    tracing::warn!("cannot renew the repository's lock: {error:#}");
                }
            }
        });
        lock.renewal = Some((stop, thread));
        Ok(lock)
    }

    /// A reader verifies what it reads, so it may also use a repository that is read-only, full or locked.
    pub(crate) fn for_reading(operation: &Operation, run: &str) -> Option<Self> {
        if operation.location().is_read_only {
            return None;
        }
        Self::acquire(operation, Access::Shared, run)
            .inspect_err(|error| {
                operation.health.set_lock_deadline(u64::MAX);
                tracing::warn!("continuing without a lock: {error:#}");
            })
            .ok()
    }

    /// As [`Lock::for_reading`], but it fails during pruning, which would look like damage.
    pub(crate) fn for_checking(operation: &Operation) -> Result<Option<Self>> {
        match Self::for_reading(operation, "") {
            None => refuse_conflict(operation, None, Access::Shared).map(|()| None),
            lock => Ok(lock),
        }
    }

    /// Fails unless the lock has existed without interruption.
    pub(crate) fn confirm(&self) -> Result<()> {
        self.held.renew()?;
        self.held.operation.health.check()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewal.take() {
            drop(stop);
            let _ = thread.join();
        }
        let name = object_name(DIRECTORY, &lock(&self.held.id));
        if let Err(error) = self.held.operation.location().remove(&name) {
            tracing::warn!("cannot release the repository's lock: {error:#}");
        }
    }
}

/// Whether a process with this `run` has renewed its lock lately.
pub(crate) fn is_active(operation: &Operation, run: &str) -> Result<bool> {
    let is_recent = |record: &Record| u128::from(record.age_ms()) < 5 * RENEWAL_INTERVAL.as_millis();
    Ok(live_locks(operation)?.iter().any(|(_, record)| record.run == run && is_recent(record)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Destination, Repository};
    use firefly_store::BackupPlace;

    #[tokio::test]
    async fn locks_conflict_until_they_are_stale_and_a_lost_one_stops_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let place = BackupPlace::Folder(dir.path().into());
        let destination = Destination {
            place,
            password: "x".into(),
            s3_access: None,
            bytes_per_second: None,
            is_read_only: false,
        };
        let repository = Repository::init(&destination).await.unwrap();
        let conflicts = repository.operate(|operation| {
            let acquire = |access| Lock::acquire(operation, access, "");
            let shared = [acquire(Access::Shared)?, acquire(Access::Shared)?];
            assert!(
                acquire(Access::Exclusive).is_err_and(|error| error.to_string().contains("is locked by"))
            );
            drop(shared);
            let exclusive = acquire(Access::Exclusive)?;
            assert!(acquire(Access::Shared).is_err());
            // Only a local process is known to have exited.
            let exited = Record { pid: i32::MAX, ..exclusive.held.record.clone() };
            let remote = Record { pid_scope: String::new(), ..exited.clone() };
            let old = Record { time: Timestamp::UNIX_EPOCH, ..remote.clone() };
            let future = Record { time: Timestamp::MAX, ..remote.clone() };
            assert!(Lock::for_checking(operation).is_err());
            drop(exclusive);
            for (record, is_stale) in [(exited, true), (old, true), (future, true), (remote, false)] {
                let id = operation.write_record(DIRECTORY, None, &record)?;
                assert_eq!(acquire(Access::Shared).is_ok(), is_stale, "{record:?}");
                operation.location().remove(&object_name(DIRECTORY, &id))?;
            }
            Ok(())
        });
        conflicts.await.unwrap();
        for is_removed in [true, false] {
            let lost = repository.operate(move |operation| {
                let own = Lock::acquire(operation, Access::Shared, "")?;
                own.confirm()?;
                match is_removed {
                    true => operation.location().remove(&object_name(DIRECTORY, &lock(&own.held.id)))?,
                    false => operation.health.set_lock_deadline(unix_ms() - 1),
                }
                own.confirm()
            });
            let expected = if is_removed { "has disappeared" } else { "not renewed in time" };
            assert!(lost.await.unwrap_err().to_string().contains(expected));
        }
    }
}
