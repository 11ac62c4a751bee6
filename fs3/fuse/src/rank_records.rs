//! The files in `/run` through which a mount tells shims about their ranks. They outlast the mount's process.

use firefly_types::attempts::{
    CHANGED_RECORD, LOSS_RECORD, PRESENCE_DIR, RECORDS_DIR, REPLACED, UNMOUNTED, UNSENT_RECORD, USED_RECORD,
    is_held, presence_file, presence_id, record_dir,
};
use firefly_types::lock;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, openat, unlinkat};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The mount's [`presence_file`].
pub(crate) struct Presence {
    file: File,
    id: u64,
    path: Mutex<PathBuf>,
}

impl Presence {
    /// Continues the file of the previous process in a handover. A new one has a provisional name, because the mount
    /// serves its first requests before its device number is known.
    pub(crate) fn open(inherited: Option<&Path>) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).mode(0o600);
        let (file, path) = match inherited.and_then(|path| Some((options.open(path).ok()?, path.to_owned())))
        {
            Some(opened) => opened,
            None => {
                for (dir, mode) in Path::new(PRESENCE_DIR)
                    .parent()
                    .map(|top| (top, 0o711))
                    .into_iter()
                    .chain([(Path::new(PRESENCE_DIR), 0o700)])
                {
                    if fs::DirBuilder::new().mode(mode).create(dir).is_ok() {
                        // The umask must not keep ranks from their directories beside it.
                        fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
                    }
                }
                let path = presence_file(&format!("new-{:x}", rand::random::<u64>()));
                (options.create_new(true).open(&path)?, path)
            }
        };
        file.lock_shared()?;
        Ok(Self { id: presence_id(&file)?, file, path: Mutex::new(path) })
    }

    pub(crate) fn path(&self) -> PathBuf {
        lock(&self.path).clone()
    }

    /// Gives the file the name under which shims look for it.
    pub(crate) fn publish(&self, device: &str) -> io::Result<()> {
        let mut path = lock(&self.path);
        fs::rename(&*path, presence_file(device))?;
        *path = presence_file(device);
        Ok(())
    }

    /// Records that the mount's process has not crashed.
    pub(crate) fn end(&self, is_replaced: bool) {
        let _ = (&self.file).write_all(if is_replaced { REPLACED } else { UNMOUNTED }.as_bytes());
        self.remove();
    }

    /// A newer mount may have got the device number, and with it the name.
    fn remove(&self) {
        let path = lock(&self.path);
        if fs::metadata(&*path).is_ok_and(|file| file.ino() == self.id) {
            let _ = fs::remove_file(&*path);
        }
    }

    /// The shims whose ranks have a record of unsent changes on this mount.
    pub(crate) fn shims_with_unsent_changes(&self) -> Vec<u32> {
        let dirs = fs::read_dir(RECORDS_DIR).into_iter().flatten().flatten().map(|entry| entry.path());
        let has_record = |dir: &PathBuf| dir.join(self.record(UNSENT_RECORD)).exists();
        dirs.filter(has_record).filter_map(|dir| shim_of(&dir)).collect()
    }

    fn record(&self, kind: &str) -> String {
        format!("{kind}{}", self.id)
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        // The mount has failed to start.
        if !lock(&self.path).to_string_lossy().contains(':') {
            self.remove();
        }
    }
}

/// The shim of a [`record_dir`]. `None`: it is in another PID namespace.
pub(crate) fn shim_of(dir: &Path) -> Option<u32> {
    dir.to_str()?.rsplit_once('-')?.1.parse().ok().filter(|shim| record_dir(*shim) == dir)
}

/// The [`record_dir`] of one rank. The descriptor keeps records from a later shim with the same process ID.
pub(crate) struct Records {
    dir: File,
    /// Unique among the open ones.
    pub(crate) id: u64,
}

impl Records {
    /// `None`: the process is no shim.
    pub(crate) fn open(process: u32) -> Option<Self> {
        let dir = File::open(record_dir(process)).ok().filter(is_held)?;
        Some(Self { id: dir.metadata().ok()?.ino(), dir })
    }

    pub(crate) fn note_use(&self, presence: &Presence) {
        self.link(presence, USED_RECORD);
    }

    /// Returns whether the record exists.
    pub(crate) fn note_unsent(&self, presence: &Presence) -> bool {
        self.link(presence, CHANGED_RECORD) && self.link(presence, UNSENT_RECORD)
    }

    pub(crate) fn note_sent(&self, presence: &Presence) {
        let _ = unlinkat(&self.dir, presence.record(UNSENT_RECORD), AtFlags::empty());
    }

    /// Keeps the first description. Even an empty record, as on a full disk, counts as a loss.
    pub(crate) fn note_loss(&self, loss: &str) {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        if let Ok(file) = openat(&self.dir, LOSS_RECORD, flags, Mode::RUSR) {
            let _ = File::from(file).write_all(loss.as_bytes());
        }
    }

    fn link(&self, presence: &Presence, kind: &str) -> bool {
        match linkat(CWD, &*lock(&presence.path), &self.dir, presence.record(kind), AtFlags::empty()) {
            // ENOENT: the shim has ended.
            Ok(()) | Err(rustix::io::Errno::EXIST | rustix::io::Errno::NOENT) => true,
            Err(error) => {
                tracing::warn!(%error, "cannot record a job's changes in {RECORDS_DIR}; free space there");
                false
            }
        }
    }
}
