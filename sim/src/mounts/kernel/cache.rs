//! The kernel's dentry, attribute and page caches, and the effect of the mount's messages on them.

use super::super::bugs::Bug;
use super::super::protocol::{Attributes, Fields, notice};
use super::{Handle, Result};
use crate::posix::{Errno, Fd};
use firefly_types::lock;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{RwLock, oneshot};
use tokio::time::Instant;

/// `sizeof(struct fuse_entry_out)`.
const ENTRY_BYTES: usize = 128;

/// A directory and a name in it.
pub(super) type DentryKey<'a> = (u64, &'a str);

/// A name in the cache.
#[derive(Clone, Copy)]
pub(super) struct Dentry {
    pub(super) inode: u64,
    pub(super) until: Instant,
    /// Distinguishes this entry from a later one with the same name.
    pub(super) serial: u64,
    pub(super) epoch: u64,
}

/// An inode in the cache.
pub(super) struct Cached {
    pub(super) attributes: Attributes,
    /// When the cached attributes expire.
    pub(super) until: Option<Instant>,
    pub(super) version: u64,
    /// An extending write or a truncation is in progress.
    pub(super) is_unstable: bool,
    pub(super) pages: BTreeMap<u64, Vec<u8>>,
    /// Counts invalidations. A page that was requested before one is not cached.
    pub(super) invalidations: u64,
}

#[derive(Default)]
pub(super) struct State {
    /// Requests that await their replies.
    pub(super) asked: BTreeMap<u64, oneshot::Sender<Result<Vec<u8>>>>,
    pub(super) requests: u64,
    pub(super) threads: u32,
    /// Keyed by directory and name.
    pub(super) names: BTreeMap<(u64, String), Dentry>,
    pub(super) inodes: BTreeMap<u64, Cached>,
    /// Inode locks. Writes and truncations hold a file's lock. A directory's lock is shared for lookups and
    /// exclusive for changes.
    locks: BTreeMap<u64, Arc<RwLock<()>>>,
    /// The attribute version counter. It starts at 1, because 0 marks an unconditional update.
    pub(super) versions: u64,
    serials: u64,
    pub(super) epoch: u64,
    pub(super) open: BTreeMap<Fd, Handle>,
    /// The factor applied to cache timeouts. It is 1 unless a bug is injected.
    timeout_factor: u32,
}

impl State {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        let timeout_factor = if bug == Some(Bug::LongBelief) { 20 } else { 1 };
        Self { versions: 1, timeout_factor, ..Self::default() }
    }

    pub(super) fn lock_of(&mut self, inode: u64) -> Arc<RwLock<()>> {
        self.locks.entry(inode).or_default().clone()
    }

    /// `fuse_change_attributes`. `asked` is the version at the time of the request, or 0 for an unconditional
    /// update.
    pub(super) fn apply(&mut self, attributes: &Attributes, asked: u64) {
        self.versions += 1;
        let (version, until) = (self.versions, Instant::now() + attributes.valid * self.timeout_factor);
        let cached = self.inodes.entry(attributes.inode).or_insert_with(|| Cached {
            attributes: *attributes,
            until: None,
            version: 0,
            is_unstable: false,
            pages: BTreeMap::new(),
            invalidations: 0,
        });
        if (asked != 0 && cached.version > asked) || cached.is_unstable {
            return;
        }
        let known = cached.attributes;
        if known.size != attributes.size || known.mtime != attributes.mtime {
            cached.drop_pages();
        }
        (cached.attributes, cached.version, cached.until) = (*attributes, version, Some(until));
    }

    /// Invalidates the cached attributes.
    pub(super) fn invalidate_attributes(&mut self, inode: u64) {
        self.versions += 1;
        let version = self.versions;
        if let Some(cached) = self.inodes.get_mut(&inode) {
            (cached.version, cached.until) = (version, None);
        }
    }

    pub(super) fn has_valid_attributes(&self, inode: u64) -> bool {
        let until = self.inodes.get(&inode).and_then(|cached| cached.until);
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Caches a dentry from a request that was sent in `epoch`.
    pub(super) fn enter(
        &mut self,
        (directory, name): DentryKey<'_>,
        inode: u64,
        valid: Duration,
        epoch: u64,
    ) {
        self.serials += 1;
        let until = Instant::now() + valid * self.timeout_factor;
        let entry = Dentry { inode, until, serial: self.serials, epoch };
        self.names.insert((directory, name.to_owned()), entry);
    }

    pub(super) fn name(&self, (directory, name): DentryKey<'_>) -> Option<Dentry> {
        self.names.get(&(directory, name.to_owned())).copied()
    }

    /// Forgets a name, and those below it (`d_invalidate`).
    pub(super) fn drop_name(&mut self, (directory, name): DentryKey<'_>) -> Option<Dentry> {
        let known = self.names.remove(&(directory, name.to_owned()))?;
        self.names.retain(|(directory, _), _| *directory != known.inode);
        Some(known)
    }

    pub(super) fn size(&self, inode: u64) -> u64 {
        self.inodes.get(&inode).map_or(0, |cached| cached.attributes.size)
    }
}

impl Cached {
    /// Drops all cached pages.
    pub(super) fn drop_pages(&mut self) {
        self.pages.clear();
        self.invalidations += 1;
    }
}

/// ENOENT.
pub(super) fn missing() -> io::Error {
    io::Error::from_raw_os_error(Errno::NOENT.0)
}

/// Handles a reply or a notification from the mount.
pub(super) fn take(bug: Option<Bug>, state: &Mutex<State>, message: &[u8]) -> io::Result<()> {
    let mut fields = Fields(message);
    let (_length, error, unique) = (fields.u32(), fields.u32() as i32, fields.u64());
    let mut state = lock(state);
    if unique != 0 {
        let reply = state.asked.remove(&unique).ok_or_else(missing)?;
        let mut found = fields.0.to_vec();
        if bug == Some(Bug::OneNumber) && found.len() == ENTRY_BYTES {
            // The highest bits of the inode's number.
            found[7] = 0;
        }
        // The requester may be dead.
        let _ = reply.send(if error == 0 { Ok(found) } else { Err(Errno(-error)) });
        return Ok(());
    }
    match error {
        notice::INVAL_INODE if bug == Some(Bug::StaleInode) => {}
        notice::INVAL_ENTRY | notice::INC_EPOCH if bug == Some(Bug::StaleName) => {}
        notice::INVAL_INODE => {
            let (inode, offset) = (fields.u64(), fields.u64() as i64);
            state.invalidate_attributes(inode);
            match state.inodes.get_mut(&inode) {
                Some(cached) if offset >= 0 && bug != Some(Bug::StalePages) => cached.drop_pages(),
                None if bug != Some(Bug::EarlyRecall) => return Err(missing()),
                _ => {}
            }
        }
        notice::INVAL_ENTRY => {
            let (directory, length) = (fields.u64(), fields.u32() as usize);
            let directory_lock = state.lock_of(directory);
            let Ok(_exclusive) = directory_lock.try_write() else {
                return Err(io::ErrorKind::WouldBlock.into());
            };
            fields.u32();
            let name = String::from_utf8_lossy(fields.bytes(length)).into_owned();
            state.drop_name((directory, &name)).ok_or_else(missing)?;
        }
        notice::STORE if bug == Some(Bug::StaleSize) => {}
        notice::STORE => {
            let (inode, offset, length) = (fields.u64(), fields.u64(), fields.u32());
            let size = offset + u64::from(length);
            let attributes = &mut state.inodes.get_mut(&inode).ok_or_else(missing)?.attributes;
            if length > 0 && size > attributes.size {
                attributes.size = size;
                state.invalidate_attributes(inode);
            }
        }
        notice::INC_EPOCH => state.epoch += 1,
        other => panic!("notification {other} is not known"),
    }
    Ok(())
}
