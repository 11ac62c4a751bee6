//! The place of each directory in the kernel's entry cache, and its correction after a move on another node.
//!
//! The kernel resolves `..` and `getcwd` from its cached entries alone, and no notification moves an entry. Only a lookup
//! of the new name does (`d_splice_alias`). So the mount looks the new path up itself, through the kernel.
//!
//! Before the kernel follows `..`, it checks the permission to search the directory. A move has ended the lease on those
//! attributes, so the kernel asks for them. The mount answers only once the entry has moved ([`Locations::relocate`]).
//! `getcwd` sends no request, and neither does that check on a mount without `default_permissions`. They depend on the
//! recall of the old name ([`Locations::follow`]).
//!
//! A lookup or a rename of an alias ([`crate::rename_race`]) leaves the real entry in place.

use crate::kernel::MountPoint;
use crate::known::Name;
use firefly_types::{ErrorKind, lock};
use fs3_client::{Credentials, Fs3, FsError, Inode, InodeKind, ROOT};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::ErrorKind::{NotFound, StaleNetworkFileHandle};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The kernel refuses to move an entry while the old parent is being changed, or during a rename between directories.
const MAX_ATTEMPTS: u32 = 200;
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The lookup may need a lock of the thread that waits for it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks for the commit of a recalled move. Their delay doubles, so they outlast the recall at an unresponsive node.
const MAX_COMMIT_CHECKS: u32 = 9;

/// Records may form a cycle while directories move.
const MAX_DEPTH: usize = 4096;

struct Location {
    parent: u64,
    /// Empty after a handover, until the next lookup.
    name: Vec<u8>,
    /// The kernel's references, which it returns with `FUSE_FORGET`.
    lookups: u64,
    /// False: the kernel was sent a new parent, and may have failed to move the entry.
    is_confirmed: bool,
    /// The lookups that returned an alias.
    aliases: u64,
}

impl Location {
    fn new(parent: u64, lookups: u64) -> Self {
        Self { parent, name: Vec::new(), lookups, is_confirmed: true, aliases: 0 }
    }
}

#[derive(Default)]
struct State {
    directories: HashMap<u64, Location>,
    /// By [`Name::hash`], because a rename names no inode.
    by_name: HashMap<u64, u64>,
}

impl State {
    fn unindex(&mut self, id: u64) {
        let key = self.directories.get(&id).map(|at| Name { parent: at.parent, name: &at.name }.hash());
        if let Some(key) = key.filter(|key| self.by_name.get(key) == Some(&id)) {
            self.by_name.remove(&key);
        }
    }

    fn set_name(&mut self, id: u64, name: Name<'_>) {
        self.unindex(id);
        if let Some(location) = self.directories.get_mut(&id) {
            (location.parent, location.name) = (name.parent, name.name.to_vec());
            self.by_name.insert(name.hash(), id);
        }
    }
}

#[derive(Default)]
pub(crate) struct Locations {
    /// A simulated kernel has none, and no `..` either.
    mount_point: OnceLock<MountPoint>,
    state: Mutex<State>,
}

impl Locations {
    pub(crate) fn set_mount_point(&self, mount_point: MountPoint) {
        // Set once, when this process starts serving.
        let _ = self.mount_point.set(mount_point);
    }

    pub(crate) fn mount_point(&self) -> Option<&MountPoint> {
        self.mount_point.get()
    }

    /// Whether the kernel has the directory in another parent, so that a lookup in this one must move its entry.
    pub(crate) fn is_elsewhere(&self, inode: &Inode, parent: u64) -> bool {
        inode.kind() == InodeKind::Directory
            && self.mount_point.get().is_some()
            && lock(&self.state).directories.get(&inode.inode_id).is_some_and(|at| at.parent != parent)
    }

    pub(crate) fn record_alias(&self, id: u64) {
        lock(&self.state).directories.entry(id).and_modify(|at| at.aliases += 1);
    }

    /// Records that a rename may have moved an alias instead of the entry. False: the inode is no known directory.
    pub(crate) fn unconfirm(&self, id: u64) -> bool {
        lock(&self.state).directories.get_mut(&id).map(|at| at.is_confirmed = false).is_some()
    }

    /// Records a reply that gives the kernel the inode under this name.
    pub(crate) fn record_lookup(&self, inode: &Inode, name: Name<'_>) {
        if inode.kind() != InodeKind::Directory {
            return;
        }
        let mut state = lock(&self.state);
        let location =
            state.directories.entry(inode.inode_id).or_insert_with(|| Location::new(name.parent, 0));
        location.lookups += 1;
        location.is_confirmed &= location.parent == name.parent;
        if location.parent != name.parent || location.name != name.name {
            state.set_name(inode.inode_id, name);
        }
    }

    /// Records a rename through this mount, after which the kernel moves its entries itself.
    pub(crate) fn record_rename(&self, from: Name<'_>, to: Name<'_>, is_exchange: bool) {
        let mut state = lock(&self.state);
        let [source, target] = [from, to].map(|name| state.by_name.remove(&name.hash()));
        source.into_iter().for_each(|id| state.set_name(id, to));
        target.into_iter().filter(|_| is_exchange).for_each(|id| state.set_name(id, from));
    }

    pub(crate) fn forget(&self, id: u64, lookups: u64) {
        let mut state = lock(&self.state);
        let Some(location) = state.directories.get_mut(&id) else { return };
        location.lookups = location.lookups.saturating_sub(lookups);
        if location.lookups == 0 {
            state.unindex(id);
            state.directories.remove(&id);
        }
    }

    /// Records a directory of the previous process. Its references are not known, so the record stays.
    pub(crate) fn inherit(&self, dir: &Inode) {
        lock(&self.state).directories.insert(dir.inode_id, Location::new(dir.parent, u64::MAX / 2));
    }

    /// Whether `..` may lead to the wrong directory. The kernel must then not cache the attributes.
    pub(crate) fn is_misplaced(&self, inode: &Inode) -> bool {
        let is_wrong = |at: &Location| !at.is_confirmed || at.parent != inode.parent;
        inode.kind() == InodeKind::Directory
            && self.mount_point.get().is_some()
            && lock(&self.state).directories.get(&inode.inode_id).is_some_and(is_wrong)
    }

    /// The parent and the name under which the kernel has the directory.
    pub(crate) fn entry(&self, id: u64) -> Option<(u64, Vec<u8>)> {
        self.mount_point.get()?;
        lock(&self.state).directories.get(&id).map(|at| (at.parent, at.name.clone()))
    }

    /// The path under which programs know the directory.
    pub(crate) fn path(&self, mut id: u64) -> Option<PathBuf> {
        let (mut path, mut names) = (self.mount_point.get()?.path().to_owned(), Vec::new());
        while id != ROOT {
            let (parent, name) =
                self.entry(id).filter(|(_, name)| !name.is_empty() && names.len() < MAX_DEPTH)?;
            names.push(name);
            id = parent;
        }
        path.extend(names.iter().rev().map(|name| OsStr::from_bytes(name)));
        Some(path)
    }

    /// Makes the kernel move the directory's entry to its current place. False: `..` may still be wrong.
    pub(crate) async fn relocate(&self, fs: &Fs3, dir: &Inode) -> bool {
        let (id, Some(mount_point)) = (dir.inode_id, self.mount_point.get()) else { return true };
        let aliases = || lock(&self.state).directories.get(&id).map(|at| at.aliases);
        for _ in 0..MAX_ATTEMPTS {
            let aliases_before = aliases();
            match self.current_path(fs, id).await {
                Ok((parent, names)) => match timeout(LOOKUP_TIMEOUT, mount_point.look_up(names)).await {
                    Ok(Ok(())) if aliases() == aliases_before && self.confirm(id, parent) => return true,
                    Ok(Err(error)) if !matches!(error.kind(), StaleNetworkFileHandle | NotFound) => {
                        tracing::debug!(inode = id, %error, "cannot look up the new path of a moved directory");
                        // A program's lookup may have moved the entry, and nothing can check that.
                        return self.confirm(id, parent);
                    }
                    Ok(_) => {}
                    Err(_) => return false,
                },
                // It has moved again, or was removed. A removed directory keeps its last parent.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    if fs.getattr(id).await.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                        return true;
                    }
                }
                Err(_) => return self.confirm(id, dir.parent),
            }
            sleep(RETRY_DELAY).await;
        }
        false
    }

    /// Relocates the directory once its recalled name is gone, unless the kernel has dropped or moved its entry by then.
    pub(crate) async fn follow(&self, fs: &Fs3, id: u64, name: Name<'_>) {
        let entry = self.entry(id);
        for nth in 0..MAX_COMMIT_CHECKS {
            sleep(RETRY_DELAY * (1 << nth)).await;
            if entry.is_none() || self.entry(id) != entry {
                return;
            }
            if !has_name(fs, id, name).await {
                break;
            }
        }
        if let Ok(dir) = fs.getattr(id).await {
            self.relocate(fs, &dir).await;
        }
    }

    /// False: the kernel's last lookup of the directory was in another parent.
    fn confirm(&self, id: u64, parent: u64) -> bool {
        lock(&self.state).directories.get_mut(&id).is_none_or(|location| {
            location.is_confirmed = location.parent == parent;
            location.is_confirmed
        })
    }

    /// The directory's parent on the server, and the names from the root down.
    async fn current_path(&self, fs: &Fs3, mut id: u64) -> Result<(u64, Vec<Vec<u8>>), FsError> {
        let (mut first_parent, mut names) = (None, Vec::new());
        while id != ROOT && names.len() < MAX_DEPTH {
            let parent = fs.getattr(id).await?.parent;
            names.push(match self.entry(id) {
                Some((_, name)) if has_name(fs, id, Name { parent, name: &name }).await => name,
                _ => fs.name_in(&Credentials::ROOT, parent, id).await?,
            });
            (first_parent, id) = (first_parent.or(Some(parent)), parent);
        }
        names.reverse();
        Ok((first_parent.unwrap_or(ROOT), names))
    }
}

async fn has_name(fs: &Fs3, id: u64, name: Name<'_>) -> bool {
    fs.lookup(&Credentials::ROOT, name.parent, name.name).await.is_ok_and(|found| found.inode_id == id)
}
