//! An administrator's connection to a running cluster, and the schedule that is stored there.

use crate::schedule::{Schedule, Settings};
use crate::sealing::unseal;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_context::{Context, Global};
use firefly_recovery_core::{HISTORY_ATTRIBUTE, History, State, TIMETABLE_ATTRIBUTE};
use firefly_types::ErrorKind;
use fs3_backup::{Client, Destination};
use fs3_client::{
    Credentials, FileLock, LockError, LockFamily, LockMode, LockOwner, LockRange, LockSession, ROOT,
};
use fs3_vfs::Vfs;
use std::sync::Arc;

pub(crate) const NO_SCHEDULE: &str = "no file backups are scheduled: see `ff backup schedule set --help`";
pub(crate) const UNFINISHED: &str = "this cluster's recovery is not finished: run `ff backup recover` first";

/// The kernel keeps locks on directories to itself, so no program on a mount can hold this one.
const LOCK_OWNER: LockOwner = LockOwner { inode: ROOT, family: LockFamily::Posix, owner: 1 };

/// The same connection and user, for `fs3-backup`.
pub fn backup_client(fs: &Vfs) -> Client {
    Client { fs: fs.client().clone(), who: fs.credentials().clone() }
}

/// A cluster, with root's rights on its file system.
pub struct Cluster {
    pub(crate) context: Context,
    pub(crate) fs: Vfs,
}

impl Cluster {
    /// Runs `work` with a connection. Its end releases the locks at once.
    pub async fn with<T>(global: &Global, work: impl AsyncFnOnce(&Self) -> Result<T>) -> Result<T> {
        let context = global.open()?;
        ensure!(
            !context.has_token && context.secret.grant().is_none(),
            "permission denied: scheduled backups need the cluster secret; run this as an administrator, on a machine \
             that has it"
        );
        let (context, fs) = Vfs::connect_command(global, "ff backup").await?;
        let cluster = Self { context, fs: Vfs::new(fs.client().clone(), Credentials::ROOT) };
        let outcome = work(&cluster).await;
        // A failure only delays the next runner until the lock expires.
        let _ = fs.client().release_owner(LOCK_OWNER).await;
        let closed = fs.shutdown().await;
        outcome.and_then(|value| Ok(closed.map(|()| value)?))
    }

    pub fn client(&self) -> Client {
        backup_client(&self.fs)
    }

    async fn attribute(&self, name: &[u8]) -> Result<Vec<u8>> {
        match self.fs.client().getxattr(&Credentials::ROOT, ROOT, name).await {
            Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(Vec::new()),
            value => value.context("cannot read the backup schedule"),
        }
    }

    async fn set_attribute(&self, name: &[u8], value: &[u8]) -> Result<()> {
        let stored = self.fs.client().setxattr(&Credentials::ROOT, ROOT, name, value, 0).await;
        stored.context("cannot store the state of the backup schedule")
    }

    /// `None` without a schedule.
    pub async fn state(&self) -> Result<Option<State>> {
        let timetable = self.attribute(TIMETABLE_ATTRIBUTE).await?;
        Ok(State::decode(&timetable, &self.attribute(HISTORY_ATTRIBUTE).await?))
    }

    pub(crate) fn unseal(&self, state: &State) -> Result<Schedule> {
        unseal(&self.context.secret, &state.timetable.sealed).context(
            "cannot decrypt the backup schedule, because it was set with another cluster secret: run `ff backup \
             schedule set` again, or `ff backup schedule off` in a copy of a cluster",
        )
    }

    pub(crate) async fn schedule(&self) -> Result<Schedule> {
        self.unseal(&self.state().await?.context(NO_SCHEDULE)?)
    }

    pub async fn settings(&self) -> Result<Settings> {
        Ok(self.schedule().await?.settings)
    }

    /// The repository of the scheduled backups.
    pub async fn destination(&self) -> Result<Destination> {
        Ok(self.schedule().await?.destination())
    }

    pub(crate) async fn store(&self, schedule: &Schedule) -> Result<()> {
        self.set_attribute(TIMETABLE_ATTRIBUTE, &schedule.encode(&self.context.secret)?).await
    }

    pub(crate) async fn record(&self, history: &History) -> Result<()> {
        self.set_attribute(HISTORY_ATTRIBUTE, &serde_json::to_vec(history)?).await
    }

    /// Removes the schedule. Its backups stay. False: there was none.
    pub async fn remove_schedule(&self) -> Result<bool> {
        match self.state().await? {
            None => Ok(false),
            Some(state) if state.timetable.is_recovering => bail!("cannot remove the schedule: {UNFINISHED}"),
            Some(_) => {
                self.fs.client().removexattr(&Credentials::ROOT, ROOT, TIMETABLE_ATTRIBUTE).await?;
                self.client().release_bases(ROOT).await.map(|()| true)
            }
        }
    }

    /// Excludes other runners and recoveries. `None` if one is at work, unless this `waits`.
    pub(crate) async fn lock(&self, waits: bool) -> Result<Option<Arc<LockSession>>> {
        let lock = FileLock { range: LockRange::ALL, mode: LockMode::Exclusive, pid: std::process::id() };
        match self.fs.client().lock(LOCK_OWNER, lock, waits, std::future::pending()).await {
            Err(LockError::Conflict) => Ok(None),
            locked => Ok(Some(locked.context("cannot take the lock of scheduled backups")?)),
        }
    }
}
