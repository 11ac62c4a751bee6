//! The paths of a machine, and writes that a crash cannot leave incomplete.

use anyhow::{Context as _, Result, bail};
use firefly_context::{Global, Usage};
use firefly_node::CONFIG_DIR;
use firefly_types::atomic_file::{self, Durability, Mode};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The directory of the roles' data.
pub(crate) const DATA_DIR: &str = "/var/lib/firefly";

pub(crate) const SECRET: &str = "secret";
pub(crate) const DESCRIPTION: &str = "cluster.toml";
pub(crate) const NODE: &str = "node.toml";

/// A file in the configuration directory.
pub(crate) fn config_path(name: &str) -> PathBuf {
    Path::new(CONFIG_DIR).join(name)
}

/// Fails unless this process may set up the machine.
pub(crate) fn require_root(global: &Global) -> Result<()> {
    if global.state.as_deref().is_some_and(|state| state != Path::new(CONFIG_DIR)) {
        let message = format!("this command sets up {CONFIG_DIR}: omit --state, and unset FIREFLY_STATE");
        return Err(Usage(message).into());
    }
    if !rustix::process::geteuid().is_root() {
        bail!("cannot change this machine's services: run the command as root, for example with sudo");
    }
    Ok(())
}

/// Excludes other `ff cluster` commands on this machine until the result is dropped. A dry run needs no lock.
pub(crate) fn lock(dry_run: bool) -> Result<Option<File>> {
    if dry_run {
        return Ok(None);
    }
    create_public_dir(Path::new(CONFIG_DIR))?;
    let dir = File::open(CONFIG_DIR).with_context(|| format!("cannot open {CONFIG_DIR}"))?;
    let locked = dir.try_lock().or_else(|_| {
        // The node takes the lock for a moment when it updates cluster.toml.
        std::thread::sleep(std::time::Duration::from_secs(1));
        dir.try_lock()
    });
    match locked {
        Ok(()) => Ok(Some(dir)),
        Err(TryLockError::WouldBlock) => {
            bail!("another `ff cluster` command is running on this machine: wait until it has ended")
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {CONFIG_DIR}")),
    }
}

/// Creates a directory that all users can enter, whatever root's umask is.
pub(crate) fn create_public_dir(dir: &Path) -> Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent().map_or(Ok(()), create_public_dir)?;
    let created =
        fs::create_dir(dir).and_then(|()| fs::set_permissions(dir, PermissionsExt::from_mode(0o755)));
    created.with_context(|| format!("cannot create {}", dir.display()))
}

/// Replaces a file atomically and durably.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    atomic_file::replace(path, text, Mode::Exact(mode), Durability::SyncAll)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// The content of a file, or `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    ignore_missing(fs::read_to_string(path)).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn remove(path: &Path) -> Result<()> {
    ignore_missing(fs::remove_file(path))
        .map(drop)
        .with_context(|| format!("cannot remove {}", path.display()))
}

/// The names in a directory, which need not exist.
pub(crate) fn names_in(dir: &Path) -> Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names = ignore_missing(fs::read_dir(dir).and_then(|entries| entries.map(name).collect()));
    Ok(names.with_context(|| format!("cannot read {}", dir.display()))?.unwrap_or_default())
}

fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
