//! The status pages ([`firefly_types::rank_status`]) of a job's processes, read with root's rights.
//!
//! A job can give any file the name of a page. Opening a FIFO would block, and opening a device can have effects.

use crate::worker::Worker;
use firefly_types::RankStatus;
use firefly_types::rank_status::{PAGE_BYTES, PAGE_NAME};
use rustix::fs::{AtFlags, MemfdFlags, Mode, OFlags, StatxFlags, memfd_create, open, statx};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAX_PAGES_PER_PROCESS: usize = 1024;
/// A writer may have been stopped in the middle of an update.
const MAX_READ_ATTEMPTS: usize = 1000;

pub(crate) fn of_process(worker: &Worker, pid: u32) -> Vec<RankStatus> {
    let prefix = format!("/memfd:{PAGE_NAME}");
    let is_named =
        |path: &Path| fs::read_link(path).is_ok_and(|name| name.to_string_lossy().starts_with(&prefix));
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let named =
        descriptors.take_while(|_| worker.has_time()).map(|entry| entry.path()).filter(|path| is_named(path));
    named.take(MAX_PAGES_PER_PROCESS).filter_map(|path| read(&open_memory_file(&path)?)).collect()
}

/// Opens `path` only if it is a memory file. All of those are on one internal file system, which has nothing else.
fn open_memory_file(path: &Path) -> Option<File> {
    let device = |fd: &OwnedFd| {
        // A network file system is not asked.
        let file = statx(fd, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        Some((file.stx_dev_major, file.stx_dev_minor))
    };
    let pinned = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    if device(&pinned)? != device(&memfd_create("reference", MemfdFlags::CLOEXEC).ok()?)? {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    open(format!("/proc/self/fd/{}", pinned.as_raw_fd()), flags, Mode::empty()).ok().map(File::from)
}

/// Two equal reads show that no update came between them.
fn read(file: &File) -> Option<RankStatus> {
    let mut pages = [[0; PAGE_BYTES]; 2];
    for _ in 0..MAX_READ_ATTEMPTS {
        pages.iter_mut().try_for_each(|page| file.read_exact_at(page, 0)).ok()?;
        if let Some(status) = RankStatus::decode(&pages[0]).filter(|_| pages[0] == pages[1]) {
            return Some(status);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_files_are_opened() {
        let status = RankStatus { rank: 3, ..RankStatus::default() };
        let page = File::from(memfd_create(PAGE_NAME, MemfdFlags::CLOEXEC).unwrap());
        page.write_all_at(&status.encode(2), 0).unwrap();
        assert_eq!(of_process(&Worker::for_test(), std::process::id()), [status]);

        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (fifo, file) = (dir.path().join("fifo"), dir.path().join("file"));
        crate::files::mkfifo(&fifo).unwrap();
        fs::write(&file, "").unwrap();
        for path in [&*fifo, &file, Path::new("/dev/null")] {
            assert!(open_memory_file(path).is_none(), "{}", path.display());
        }
    }
}
