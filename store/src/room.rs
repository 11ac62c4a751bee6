//! Disk space for the operations that must always work: removals, shutdown and startup.
//!
//! Even a removal adds to the log before it frees anything. So a caller that adds data checks
//! [`crate::Kv::is_short`] first and refuses while little is left. If others fill the disk all the same,
//! the log continues in the space of a reserve file.

use firefly_types::left::{Left, left, root_reserve};
use firefly_types::lock;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const FILE: &str = "reserve";
/// Bytes of that file, many thousand removals; on a small disk 1/32 of it.
const RESERVE: u64 = 8 << 20;
/// Bytes that must be free for additions; on a small disk 1/16 of it.
const SHORT: u64 = 64 << 20;
/// Bytes that must be free for data that could be stored elsewhere: a million directory entries; on a small disk 1/4 of it.
const PLENTY: u64 = 1 << 30;

/// The free space is cached for this long: a disk that is written at 4 GB/s fills half of the reserve meanwhile.
const CACHE_TIME: Duration = Duration::from_millis(1);

/// The free space on the disk of a store.
pub(crate) struct Room {
    dir: PathBuf,
    found: Mutex<Option<(Instant, Left)>>,
}

impl Room {
    pub(crate) fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), found: Mutex::default() }
    }

    /// `None`: the file system does not say.
    fn left(&self) -> Option<Left> {
        let mut found = lock(&self.found);
        if let Some((at, left)) = *found
            && at.elapsed() < CACHE_TIME
        {
            return Some(left);
        }
        let left = room(&self.dir).ok();
        *found = left.map(|left| (Instant::now(), left));
        left
    }

    /// Whether the disk has too little space for additions.
    pub(crate) fn is_short(&self) -> bool {
        self.left().is_some_and(|disk| {
            // A job that fills a shared disk must not stop the whole cluster's metadata.
            let missing = SHORT.min(disk.total / 16).saturating_sub(disk.free);
            missing > 0 && root_reserve(&self.dir) < missing
        })
    }

    /// Whether the disk has space for data that could be stored elsewhere.
    pub(crate) fn has_plenty(&self) -> bool {
        self.left().is_some_and(|disk| disk.free >= PLENTY.min(disk.total / 4))
    }

    /// Gives the reserve up if the disk is full. Called before each write.
    pub(crate) fn release(&self) {
        let Some(disk) = self.left() else { return };
        if disk.free < RESERVE.min(disk.total / 32) && std::fs::remove_file(self.dir.join(FILE)).is_ok() {
            tracing::warn!(dir = %self.dir.display(), "the disk is full: the store is using its reserve; free some space");
        }
    }
}

fn room(dir: &Path) -> io::Result<Left> {
    left(File::open(dir)?)
}

/// Makes the reserve if there is none and the disk has space for several.
pub(crate) fn keep(dir: &Path) -> io::Result<()> {
    let (path, disk) = (dir.join(FILE), room(dir)?);
    let reserve = RESERVE.min(disk.total / 32);
    if disk.free < 4 * reserve || std::fs::metadata(&path).is_ok_and(|file| file.len() >= reserve) {
        return Ok(());
    }
    if let Err(error) = fallocate(File::create(&path)?, FallocateFlags::empty(), 0, reserve) {
        // A quota, or a file system that reserves nothing: the store works without.
        tracing::info!(dir = %dir.display(), %error, "cannot reserve disk space for the store");
        std::fs::remove_file(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_is_kept_until_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for _ in 0..2 {
            keep(dir.path()).unwrap();
            let reserve = std::fs::metadata(&path).unwrap().len();
            assert!(reserve > 0 && reserve <= RESERVE, "{reserve}");
        }
        let room = Room::of(dir.path());
        assert!(room.has_plenty() && !room.is_short(), "tests need a disk with some free space");
        room.release();
        assert!(path.exists(), "there is free space");
    }
}
