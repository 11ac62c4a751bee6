//! Quotas and snapshot schedules, which fs3 keeps apart from the inodes. Snapshots do not have them, so each backup records
//! the present ones.

use crate::content::Client;
use anyhow::{Context as _, Result};
use fs3_client::{FsError, Quota, SnapshotRule, SnapshotSchedule};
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
}

impl From<SnapshotSchedule> for ScheduleRecord {
    fn from(SnapshotSchedule { inode_id, rules, exclude, .. }: SnapshotSchedule) -> Self {
        let rules = rules.into_iter().map(|rule| (rule.name, rule.interval_s, rule.keep)).collect();
        Self { inode: inode_id, rules, exclude }
    }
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
    ) -> Vec<(&'a Path, FsError)> {
        let (Client { fs, who }, mut failures) = (client, Vec::new());
        let users = with_users.then_some((0, Path::new("/")));
        // Only root may set quotas.
        for &QuotaRecord { inode, uid, bytes, inodes } in self.quotas.iter().filter(|_| who.uid == 0) {
            let Some((inode_id, path)) = (if inode == 0 { users } else { restored.get(&inode).copied() })
            else {
                continue;
            };
            let set =
                fs.set_quota(who, Quota { inode_id, uid, bytes, inodes, ..Quota::default() }, false).await;
            failures.extend(set.err().map(|error| (path, error)));
        }
        for ScheduleRecord { inode, rules, exclude } in self.schedules.clone() {
            let Some(&(inode_id, path)) = restored.get(&inode) else { continue };
            let rules =
                rules.into_iter().map(|(name, interval_s, keep)| SnapshotRule { name, interval_s, keep });
            let schedule =
                SnapshotSchedule { inode_id, rules: rules.collect(), exclude, ..Default::default() };
            failures.extend(fs.set_snapshot_schedule(who, &schedule).await.err().map(|error| (path, error)));
        }
        failures
    }
}
