//! Quotas, which fs3 keeps apart from the inodes. Snapshots do not have them, so each backup records the present ones.

use crate::content::Client;
use anyhow::{Context as _, Result};
use fs3_client::{FsError, Quota};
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

/// Directories are identified by the inode numbers in the backup's nodes. Those outside the backup match none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    quotas: Vec<QuotaRecord>,
}

impl Limits {
    /// The quotas of users belong to the whole file system, so only a backup of `/` has them.
    pub(crate) async fn read(client: &Client, path: &str) -> Result<Self> {
        let quotas = client.fs.quotas(&client.who).await.context("cannot list the quotas")?;
        let quotas = quotas.into_iter().filter(|quota| quota.inode_id != 0 || path == "/");
        let record =
            |Quota { inode_id, uid, bytes, inodes, .. }| QuotaRecord { inode: inode_id, uid, bytes, inodes };
        Ok(Self { quotas: quotas.map(record).collect() })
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
        failures
    }
}
