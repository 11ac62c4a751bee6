//! Quotas and snapshot schedules, which fs3 keeps apart from the inodes. Snapshots do not have them, so each backup records
//! the present ones.

use crate::content::Client;
use anyhow::{Context as _, Result};
use firefly_types::ByteSize;
use fs3_client::{Credentials, FsError, Quota, SnapshotRule, SnapshotSchedule};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::Path;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct QuotaRecord {
    /// The directory's inode number, or 0 for the quota of the user.
    inode: u64,
    uid: u32,
    bytes: u64,
    inodes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ScheduleRecord {
    inode: u64,
    /// The name, the interval in seconds, and the number of snapshots to keep.
    rules: Vec<(String, u64, u32)>,
    exclude: Vec<String>,
    /// The owner.
    #[serde(default)]
    uid: u32,
}

impl From<SnapshotSchedule> for ScheduleRecord {
    fn from(SnapshotSchedule { inode_id, rules, exclude, uid, .. }: SnapshotSchedule) -> Self {
        let rules = rules.into_iter().map(|rule| (rule.name, rule.interval_s, rule.keep)).collect();
        Self { inode: inode_id, rules, exclude, uid }
    }
}

impl ScheduleRecord {
    fn describe(&self) -> String {
        let rules = self.rules.iter().map(|(name, _, keep)| format!("{keep} {name}"));
        let exclusions = self.exclude.iter().map(|pattern| format!("without {pattern}"));
        rules.chain(exclusions).collect::<Vec<_>>().join(", ")
    }
}

fn describe_quota((bytes, inodes): (u64, u64)) -> String {
    let bytes = if bytes == 0 { "unlimited bytes".into() } else { ByteSize(bytes).to_string() };
    let files = if inodes == 0 { "unlimited".into() } else { inodes.to_string() };
    format!("{bytes} and {files} files")
}

/// The result of [`Limits::apply`].
#[derive(Default)]
pub(crate) struct Applied<'a> {
    /// One line for each quota or schedule that has changed.
    pub(crate) changes: Vec<String>,
    pub(crate) failures: Vec<(&'a Path, FsError)>,
}

/// Directories are identified by the inode numbers in the backup's nodes. Those outside the backup match none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    quotas: Vec<QuotaRecord>,
    schedules: Vec<ScheduleRecord>,
}

impl Limits {
    /// The quotas of users belong to the whole file system, so only a backup of `/` has them.
    pub(crate) async fn read(client: &Client, path: &str) -> Result<Self> {
        let quotas = client.fs.quotas(&client.who).await.context("cannot list the quotas")?;
        let quotas = quotas.into_iter().filter(|quota| quota.inode_id != 0 || path == "/");
        let record =
            |Quota { inode_id, uid, bytes, inodes, .. }| QuotaRecord { inode: inode_id, uid, bytes, inodes };
        let schedules = client.fs.snapshot_schedules(&client.who).await;
        let schedules = schedules.context("cannot list the snapshot schedules")?.into_iter().map(Into::into);
        Ok(Self { quotas: quotas.map(record).collect(), schedules: schedules.collect() })
    }

    /// `restored` has the new number and the path of each restored directory, by its number in the backup.
    pub(crate) async fn apply<'a>(
        &self,
        client: &Client,
        restored: &HashMap<u64, (u64, &'a Path)>,
        with_users: bool,
    ) -> Result<Applied<'a>> {
        let (Client { fs, who }, mut applied) = (client, Applied::default());
        if restored.is_empty() {
            return Ok(applied);
        }
        let (users, present) = (with_users.then_some((0, Path::new("/"))), Self::read(client, "/").await?);
        // Only root may set quotas.
        for &QuotaRecord { inode, uid, bytes, inodes } in self.quotas.iter().filter(|_| who.uid == 0) {
            let Some((inode_id, path)) = (if inode == 0 { users } else { restored.get(&inode).copied() })
            else {
                continue;
            };
            let old =
                present.quotas.iter().find(|old| old.inode == inode_id && (inode != 0 || old.uid == uid));
            let old = old.map(|old| (old.bytes, old.inodes));
            if old == Some((bytes, inodes)) {
                continue;
            }
            let subject = if inode == 0 { format!("user {uid}") } else { path.display().to_string() };
            let (old, new) = (old.map_or("none".into(), describe_quota), describe_quota((bytes, inodes)));
            match fs.set_quota(who, Quota { inode_id, uid, bytes, inodes, ..Quota::default() }, false).await {
                Ok(()) => applied.changes.push(format!("the quota of {subject} from {old} to {new}")),
                Err(error) => applied.failures.push((path, error)),
            }
        }
        for record in &self.schedules {
            let Some(&(inode_id, path)) = restored.get(&record.inode) else { continue };
            let old = present.schedules.iter().find(|old| old.inode == inode_id);
            if old.is_some_and(|old| (&old.rules, &old.exclude) == (&record.rules, &record.exclude)) {
                continue;
            }
            let (old, new) = (old.map_or("none".into(), ScheduleRecord::describe), record.describe());
            let ScheduleRecord { rules, exclude, uid, .. } = record.clone();
            let rules =
                rules.into_iter().map(|(name, interval_s, keep)| SnapshotRule { name, interval_s, keep });
            let schedule =
                SnapshotSchedule { inode_id, rules: rules.collect(), exclude, ..Default::default() };
            let change = format!("the snapshot schedule of {} from {old} to {new}", path.display());
            // A schedule belongs to whoever sets it. The owner may have lost the directory since, and root then keeps it.
            let as_owner = who.uid == 0
                && fs.set_snapshot_schedule(&Credentials::user(uid, uid), &schedule).await.is_ok();
            match if as_owner { Ok(()) } else { fs.set_snapshot_schedule(who, &schedule).await.map(drop) } {
                Ok(()) => applied.changes.push(change),
                Err(error) => applied.failures.push((path, error)),
            }
        }
        Ok(applied)
    }
}
