//! Access to the control plane's backup of a lost cluster.

use crate::schedule::Access;
use anyhow::{Context as _, Result};
use firefly_store::{Backup, BackupPlace, Store, StoreOptions};
use firefly_types::ClusterSecret;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tempfile::NamedTempFile;

/// The age up to which the control plane's backup is healthy.
pub(crate) const MAX_CONTROL_PLANE_LAG_MS: u64 =
    firefly_store::BackupStatus::MAX_HEALTHY_AGE.as_millis() as u64;

/// One role's backup.
pub(crate) struct RoleBackup {
    backup: Backup,
    /// The S3 credentials, which the backup reads again after a failure.
    _credentials: Option<NamedTempFile>,
}

impl RoleBackup {
    /// `location` is the lost cluster's own. The recovery file's S3 credentials are tried before the standard sources.
    pub(crate) async fn find(location: &BackupPlace, role: &str, access: &Access) -> Result<Self> {
        let (place, text) = (location.join(role), access.s3_credentials.clone());
        let find = move || {
            let attempt = |credentials: Option<NamedTempFile>| {
                let place =
                    credentials.iter().fold(place.clone(), |place, file| place.with_keys(file.path()));
                let backup =
                    Backup::find_intact(&place)?.with_context(|| format!("{place} holds no backup"))?;
                anyhow::Ok(Self { backup, _credentials: credentials })
            };
            let Some(text) = text else { return attempt(None) };
            let mut file = NamedTempFile::new()?;
            file.write_all(text.as_bytes())?;
            attempt(Some(file)).or_else(|first| attempt(None).map_err(|_| first))
        };
        tokio::task::spawn_blocking(find).await?
    }

    /// It has everything from before this time.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.backup.moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }

    /// The damage because of which newer parts of it are not used.
    pub(crate) fn skipped(&self) -> &[String] {
        &self.backup.skipped
    }

    /// Restores it into an empty directory, as the first member of its role.
    pub(crate) async fn open(&self, dir: &Path, secret: &ClusterSecret) -> Result<Arc<Store>> {
        self.backup.restore(dir, 1, secret).await?;
        Ok(Store::open_alone(dir, StoreOptions::default(), 1)?)
    }
}

/// Closing writes a checkpoint, which blocks.
pub(crate) async fn close(store: Arc<Store>) -> Result<()> {
    Ok(tokio::task::spawn_blocking(move || drop(store)).await?)
}
