//! This machine's disks and data directories: whose data they hold, and how they are cleared.

use crate::files::{self, DATA_DIR};
use anyhow::{Context as _, Result, bail};
use firefly_mountinfo::MountEntry;
use firefly_proto::cluster::Disk;
use std::path::{Path, PathBuf};

/// The roles' directories in the data directory.
const ROLE_DIRS: [&str; 4] = ["manager", "meta", "scheduler", "agent"];
/// The prefixes of the files in which the node and commands save what they have learned.
const STATE_FILES: [&str; 7] =
    [crate::journal::MARKER, "servers-", "founding-", "address-", "redirect-", "host-n", "accepted"];
/// The prefix of a directory with data of a former membership.
const FORMER_DATA_PREFIX: &str = "former-";
const LOST_AND_FOUND: &str = "lost+found";

/// The disk of a machine that names none.
pub(crate) fn default_disk() -> PathBuf {
    Path::new(DATA_DIR).join("storage")
}

/// The disks `dirs` as the registry wants them. Fails for one that does not exist or is another cluster's.
pub(crate) fn inspect(dirs: &[PathBuf], cluster_id: &str) -> Result<Vec<Disk>> {
    let mut disks: Vec<Disk> = Vec::new();
    for dir in dirs {
        let shown = dir.display();
        let real = match dir.canonicalize() {
            Ok(real) if real.is_dir() => real,
            Ok(_) => bail!(
                "cannot use {shown} as a disk: it is not a directory. Firefly formats nothing: create an ext4 or XFS file \
                 system, mount it through /etc/fstab, and pass its mount point"
            ),
            Err(_) if *dir == default_disk() => dir.clone(),
            Err(error) => {
                bail!("cannot use {shown} as a disk: {error}; mount the disk, or create the directory")
            }
        };
        if let Some(other) = disks
            .iter()
            .find(|other| real.starts_with(&other.path) || Path::new(&other.path).starts_with(&real))
        {
            bail!("cannot use {shown} as a disk: it overlaps with {}", other.path);
        }
        let label =
            fs3_storage::read_label(&real).with_context(|| format!("cannot use {shown} as a disk"))?;
        let node_id = match label {
            Some((cluster, node)) if cluster.to_string() == cluster_id => node.0,
            Some((cluster, _)) => bail!(
                "cannot use {shown} as a disk: it holds data of another cluster ({cluster}). To return this machine to that \
                 cluster, use `ff cluster join --replace`. Otherwise choose another disk, or empty this one"
            ),
            None if files::names_in(&real)?.iter().any(|name| fs3_storage::is_own_entry(name)) => bail!(
                "cannot use {shown} as a disk: it has no label, but files with names that a storage server uses. Pass an \
                 empty directory on that disk"
            ),
            None => 0,
        };
        let path =
            real.to_str().with_context(|| format!("cannot use {shown} as a disk: its name is not UTF-8"))?;
        disks.push(Disk { node_id, path: path.to_owned(), is_inherited: false });
    }
    Ok(disks)
}

/// The disks of a replaced machine. A reinstallation loses `/etc/fstab`, and a bare mount point must not become a disk.
pub(crate) fn inherit(previous: &[Disk]) -> Result<Vec<PathBuf>> {
    let mounts = firefly_mountinfo::read().unwrap_or_default();
    let dirs: Vec<PathBuf> = previous.iter().map(|disk| PathBuf::from(&disk.path)).collect();
    let is_there = |dir: &&PathBuf| {
        let has_label = fs3_storage::read_label(dir).is_ok_and(|label| label.is_some());
        **dir == default_disk() || has_label || mounts.iter().any(|mount| mount.mountpoint == **dir)
    };
    if let Some(missing) = dirs.iter().find(|dir| !is_there(dir)) {
        bail!(
            "the machine had the disk {}, which is not mounted: mount it through /etc/fstab, or list the disks that it has \
             now with --disks",
            missing.display()
        );
    }
    Ok(dirs)
}

/// Tells the operator about empty disks that the default leaves unused.
pub(crate) fn advise() {
    let is_candidate = |mount: &MountEntry| {
        let is_empty = || {
            files::names_in(&mount.mountpoint)
                .is_ok_and(|names| names.iter().all(|name| name == LOST_AND_FOUND))
        };
        let is_system = ["/boot", "/home", "/run", "/tmp", "/var", "/usr"]
            .iter()
            .any(|dir| mount.mountpoint.starts_with(dir));
        ["ext4", "xfs"].contains(&mount.fs_type.as_str()) && !is_system && is_empty()
    };
    let mounts = firefly_mountinfo::read().unwrap_or_default();
    let unused: Vec<String> = mounts
        .iter()
        .filter(|mount| is_candidate(mount))
        .map(|mount| mount.mountpoint.display().to_string())
        .collect();
    let advice = if unused.is_empty() { "DIRS".to_owned() } else { unused.join(",") };
    eprintln!(
        "ff: without --disks, file data is stored in {}; add disks with `ff cluster enable fs3 --disks {advice}`",
        default_disk().display()
    );
}

/// Fails if earlier roles have left data, unless it is of the cluster `replaceable`.
pub(crate) fn check_data_dir(replaceable: Option<&str>) -> Result<()> {
    for dir in ROLE_DIRS.map(|role| Path::new(DATA_DIR).join(role)) {
        if files::names_in(&dir)?.is_empty() {
            continue;
        }
        let owner = files::read(&dir.join("cluster"))?.map(|owner| owner.trim().to_owned());
        if replaceable.is_none_or(|ours| owner.as_ref().is_some_and(|owner| owner != ours)) {
            bail!(
                "{} holds data of {}. To return this machine to that cluster, use `ff cluster join --replace`. Otherwise \
                 move the content of {DATA_DIR} away",
                dir.display(),
                owner.map_or("an earlier cluster".to_owned(), |owner| format!("cluster {owner}"))
            );
        }
    }
    Ok(())
}

pub(crate) fn is_state_file(name: &str) -> bool {
    STATE_FILES.iter().any(|prefix| name.starts_with(prefix))
}

/// Takes the roles' data out of the data directory.
pub(crate) fn clear_data_dir(keeps_data: bool) -> Result<Option<PathBuf>> {
    let is_own = |name: &str| {
        let role = name.split('.').next().unwrap_or_default();
        ROLE_DIRS.contains(&role) || is_state_file(name)
    };
    clear(Path::new(DATA_DIR), is_own, keeps_data)
}

/// Takes the storage server's files off a disk.
pub(crate) fn clear_disk(dir: &Path, keeps_data: bool) -> Result<Option<PathBuf>> {
    clear(dir, fs3_storage::is_own_entry, keeps_data)
}

/// Deletes the entries of `dir` that `is_own` selects, or moves them into a new directory there, which it returns.
pub(crate) fn clear(dir: &Path, is_own: impl Fn(&str) -> bool, keeps_data: bool) -> Result<Option<PathBuf>> {
    let names: Vec<String> = files::names_in(dir)?.into_iter().filter(|name| is_own(name)).collect();
    if names.is_empty() {
        return Ok(None);
    }
    let unused =
        (1..).map(|number| dir.join(format!("{FORMER_DATA_PREFIX}{number}"))).find(|path| !path.exists());
    let aside = unused.context("no directory name is left")?;
    let create =
        std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(&aside);
    create.with_context(|| format!("cannot create {}", aside.display()))?;
    for name in names {
        let from = dir.join(&name);
        std::fs::rename(&from, aside.join(name))
            .with_context(|| format!("cannot move {} aside", from.display()))?;
    }
    if !keeps_data {
        match scheduler_job::remove_tree(&aside) {
            Ok(()) => return Ok(None),
            Err(error) => eprintln!("ff: cannot delete {}: {error}", aside.display()),
        }
    }
    Ok(Some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_storage_servers_files_are_refused_and_cleared() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        let refusal = |dirs: &[PathBuf]| inspect(dirs, "").unwrap_err().to_string();
        std::fs::write(dir.join("thesis"), "").unwrap();
        assert_eq!(inspect(std::slice::from_ref(&dir), "").unwrap()[0].node_id, 0);
        assert!(refusal(&[dir.join("thesis")]).contains("formats nothing"));
        assert!(refusal(&[dir.join("absent")]).contains("mount the disk"));
        assert!(refusal(&[dir.clone(), dir.join(".")]).contains("overlaps"));
        assert!(
            inherit(&inspect(std::slice::from_ref(&dir), "").unwrap())
                .unwrap_err()
                .to_string()
                .contains("not mounted")
        );
        for keeps_data in [true, false] {
            std::fs::create_dir(dir.join("t7")).unwrap();
            assert!(refusal(std::slice::from_ref(&dir)).contains("no label"));
            assert_eq!(clear_disk(&dir, keeps_data).unwrap(), keeps_data.then(|| dir.join("former-1")));
        }
        assert!(
            dir.join("thesis").exists() && dir.join("former-1/t7").exists() && !dir.join("former-2").exists()
        );
    }
}
