//! The contents of a schedule.

use crate::sealing::seal;
use anyhow::Result;
use firefly_recovery_core::Timetable;
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use fs3_backup::Destination;
use serde::{Deserialize, Serialize};

/// The tag of scheduled backups. Scheduled retention considers no others.
pub(crate) const TAG: &str = "scheduled";

/// The location of the repository and its credentials. It has no `Debug`, so that they cannot reach a log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    pub(crate) location: BackupPlace,
    pub(crate) password: String,
    /// In the format of `~/.aws/credentials`.
    pub(crate) s3_credentials: Option<String>,
}

impl Access {
    pub(crate) fn destination(&self, bytes_per_second: Option<u64>) -> Destination {
        let Self { location, password, s3_credentials } = self.clone();
        Destination {
            place: location,
            password,
            s3_access: s3_credentials,
            bytes_per_second,
            is_read_only: false,
        }
    }
}

/// The numbers of backups that retention keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    pub last: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

/// The settings of scheduled backups that are not secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub interval_s: u64,
    pub check_interval_s: u64,
    pub keep: Keep,
    /// For all nodes together.
    pub bytes_per_second: Option<u64>,
    pub exclude: Vec<String>,
    pub nodes: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            interval_s: 6 * 3600,
            check_interval_s: 24 * 3600,
            keep: Keep { last: 4, daily: 7, weekly: 4, monthly: 6 },
            bytes_per_second: None,
            exclude: Vec::new(),
            nodes: 1,
        }
    }
}

/// The recovery from which a cluster came.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The ID and the time of the file backup.
    pub(crate) backup: String,
    pub(crate) backup_ms: u64,
    /// Its sequence number, if it was recorded.
    pub(crate) sequence: Option<u64>,
    /// The ID of the cluster that made that backup.
    #[serde(default)]
    pub(crate) cluster: String,
    /// The control plane's backup of the lost cluster, if it was used.
    pub(crate) control_plane: Option<BackupPlace>,
    /// The start of the recovery. Jobs that were submitted later are the successor's own.
    pub(crate) started_ms: u64,
    pub(crate) has_files: bool,
    /// The original may be running, so this cluster never releases its jobs or writes to the repository.
    #[serde(default)]
    pub(crate) is_rehearsal: bool,
    /// The losses that were known at the start.
    pub(crate) notes: Vec<String>,
}

/// Everything that [`Timetable::sealed`] holds.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Schedule {
    pub(crate) generation: u64,
    pub(crate) access: Access,
    pub(crate) settings: Settings,
    pub(crate) origin: Option<Origin>,
}

impl Schedule {
    pub(crate) fn is_recovering(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| !origin.has_files)
    }

    /// The repository, without a limit on the rate.
    pub(crate) fn destination(&self) -> Destination {
        let is_read_only = self.origin.as_ref().is_some_and(|origin| origin.is_rehearsal);
        Destination { is_read_only, ..self.access.destination(None) }
    }

    /// The repository, with one node's share of the rate.
    pub(crate) fn part_destination(&self) -> Destination {
        let Settings { bytes_per_second, nodes, .. } = self.settings;
        self.access.destination(bytes_per_second.map(|rate| rate.div_ceil(nodes.max(1).into())))
    }

    /// The value of the root directory's attribute.
    pub(crate) fn encode(&self, secret: &ClusterSecret) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec(&Timetable {
            generation: self.generation,
            location: self.access.location.to_string(),
            interval_s: self.settings.interval_s,
            check_interval_s: self.settings.check_interval_s,
            is_recovering: self.is_recovering(),
            sealed: seal(secret, self)?,
        })?)
    }
}

/// Other processes have other working directories.
pub(crate) fn absolute(location: &BackupPlace) -> Result<BackupPlace> {
    Ok(match location {
        BackupPlace::Folder(dir) => BackupPlace::Folder(std::path::absolute(dir)?),
        bucket => bucket.clone(),
    })
}
