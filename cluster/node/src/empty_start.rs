//! The check before a role with a backup starts with an empty directory. Starting empty by mistake hides all files and
//! jobs, and reuses identifiers that other servers still know.

use anyhow::{Context as _, Result, bail};
use firefly_store::{Backup, BackupPlace};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The check of one role's directory against its backup.
pub(crate) struct BackupCheck(Option<(PathBuf, PathBuf, BackupPlace)>);

impl BackupCheck {
    /// The store's directory `dir` is the role's `data_dir`, or is inside it.
    pub(crate) fn new(data_dir: &Path, dir: &Path, backup: Option<&BackupPlace>) -> Self {
        Self(backup.map(|location| (dir.to_owned(), marker(data_dir), location.clone())))
    }

    /// Refuses an empty directory unless the location is known to hold no backup of it.
    pub(crate) async fn run(&self) -> Result<()> {
        let Some((dir, marker, location)) = self.0.clone() else { return Ok(()) };
        tokio::task::spawn_blocking(move || check(&dir, &marker, &location)).await?
    }
}

/// Names the backup directory that the role has used. It is outside `data_dir`, so that it often survives its loss.
fn marker(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".backup-location");
    data_dir.with_file_name(name)
}

/// `location` is the role's own: `ROOT/CLUSTER/ROLE`.
fn check(dir: &Path, marker: &Path, location: &BackupPlace) -> Result<()> {
    if !dir.join("state.redb").exists() {
        require_no_backup(dir, marker, location)?;
    }
    if let BackupPlace::Folder(backup) = location {
        let parent = marker.parent().map_or(Ok(()), std::fs::create_dir_all);
        if let Err(error) = parent.and_then(|()| std::fs::write(marker, backup.as_os_str().as_bytes())) {
            tracing::debug!(%error, marker = %marker.display(), "cannot record the backup location");
        }
    }
    Ok(())
}

fn require_no_backup(dir: &Path, marker: &Path, location: &BackupPlace) -> Result<()> {
    let here = dir.display();
    let found = Backup::find(location).with_context(|| {
        format!("{here} is empty, and the role does not start empty while {location} may hold its backup")
    })?;
    if found.is_some() {
        bail!(
            "{here} is empty, and {location} has a backup of it: run `ff store restore`. To start empty, move the \
             backup's files away"
        );
    }
    // A bucket's listing is authoritative, but a file system that is not mounted looks like an unused location.
    let BackupPlace::Folder(backup) = location else { return Ok(()) };
    let root =
        backup.ancestors().nth(2).filter(|root| !root.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !root.is_dir() {
        bail!(
            "{here} is empty, and the backup directory {} does not exist: mount its file system and run `ff store \
             restore`. For a new cluster, create the directory",
            root.display()
        );
    }
    if !backup.is_dir() && std::fs::read(marker).is_ok_and(|used| used == backup.as_os_str().as_bytes()) {
        bail!(
            "{here} is empty, and its backup {location} has disappeared: mount its file system and run `ff store \
             restore`. To start empty, remove {}",
            marker.display()
        );
    }
    // Before the marker is written, so that a start that fails later can be repeated.
    create_backup_directory(backup)
}

/// Private, because a backup contains the environments of jobs and the names of files.
pub fn create_backup_directory(path: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("cannot create the backup directory {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_role_needs_evidence_that_its_backup_directory_is_mounted() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, root) = (temp.path().join("data/meta"), temp.path().join("mount"));
        let location = BackupPlace::Folder(root.join("cluster/meta"));
        let refusal = || check(&dir, &marker(&dir), &location).unwrap_err().to_string();
        assert!(refusal().contains("does not exist"));
        std::fs::create_dir(&root).unwrap();
        check(&dir, &marker(&dir), &location).unwrap();

        // The role has run, and the mount point is empty again.
        std::fs::remove_dir_all(root.join("cluster")).unwrap();
        assert!(refusal().contains("has disappeared"));
        std::fs::create_dir_all(root.join("cluster/meta")).unwrap();
        check(&dir, &marker(&dir), &location).unwrap();

        // A role that has its data starts without the backup directory.
        std::fs::remove_dir_all(&root).unwrap();
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("state.redb"), "").unwrap();
        check(&dir, &marker(&dir), &location).unwrap();
    }
}
