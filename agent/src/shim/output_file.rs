//! The job's output file (`--output`, or the default one), which receives the ranks' masked output in addition to
//! the job log.
//! A separate thread with the user's rights writes the file, so that a hung file system cannot block the shim.

use crate::files::Prepare;
use crate::sys::{self, Credentials};
use rustix::process::geteuid;
use scheduler_job::{OutputNames, OutputSource, default_output_name, mount_points};
use std::cell::LazyCell;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

/// Maximum buffered output. Beyond it the rank blocks, as if it wrote to the file itself.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// If a user may create the default file nowhere, the job's log stands in for this much output of all its ranks.
const MAX_LOG_ONLY_BYTES: usize = 1 << 20;

/// A handle to the output file's writer thread.
#[derive(Clone)]
pub(crate) struct OutputFile {
    bytes: mpsc::Sender<Vec<u8>>,
    buffered: Arc<AtomicUsize>,
    failure: Arc<OnceLock<Failure>>,
    /// All bytes that it has been given.
    total: Arc<AtomicUsize>,
    is_on_fs3: Arc<AtomicBool>,
    /// The output that the rank may have if its user has no place for the file.
    max_log_only_bytes: usize,
}

/// The file that keeps the output of a job without `--output`. It is in the user's home directory if the job's working
/// directory does not allow it.
pub(super) struct DefaultFile {
    pub(super) name: String,
    directory: PathBuf,
    user: Option<Credentials>,
    is_on_fs3: bool,
    ranks: usize,
}

impl DefaultFile {
    pub(super) fn new(prepare: &Prepare, user: Option<Credentials>) -> Self {
        let name = default_output_name(prepare.job, prepare.array.zip(prepare.array_index));
        let directory = PathBuf::from(&prepare.working_directory);
        let is_on_fs3 = mount_points(&prepare.mount_source).iter().any(|root| directory.starts_with(root));
        Self { name, directory, user, is_on_fs3, ranks: prepare.world_size.max(1) as usize }
    }
}

/// Opens a file that only its user can read, like the job log. Its name is predictable, so in a shared directory
/// another user may have put something in its place.
fn open_private(path: &Path) -> io::Result<File> {
    if path.is_relative() {
        return Err(io::Error::other("the job has no working directory"));
    }
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = File::options().create(true).append(true).mode(0o600).custom_flags(flags).open(path)?;
    let found = file.metadata()?;
    if !found.is_file() || found.uid() != geteuid().as_raw() {
        return Err(io::Error::other("it is not a regular file of the job's user"));
    }
    Ok(file)
}

/// The error that has ended the writing.
struct Failure {
    message: String,
    kind: io::ErrorKind,
    was_open: bool,
    is_reported: AtomicBool,
}

impl OutputFile {
    /// `file` is open at `path`. The user's quota applies to the writes.
    pub(crate) fn new(
        file: File,
        path: PathBuf,
        user: Option<Credentials>,
        is_on_fs3: bool,
    ) -> io::Result<Self> {
        Self::start(user, Arc::new(is_on_fs3.into()), move || (path, Ok(file)))
    }

    /// The job's default output file. It is created at the first write, so that a silent job leaves nothing behind.
    pub(super) fn default_of(job: DefaultFile) -> io::Result<Self> {
        let DefaultFile { name, directory, user, is_on_fs3, ranks } = job;
        let is_on_fs3 = Arc::new(AtomicBool::new(is_on_fs3));
        let file = Self::start(user, is_on_fs3.clone(), move || {
            let path = directory.join(&name);
            let opened = open_private(&path);
            let fallback =
                opened.is_err().then(|| sys::home_of(geteuid().as_raw())).flatten().and_then(|home| {
                    let path = Path::new(&home).join(&name);
                    open_private(&path).ok().map(|file| (path, Ok(file)))
                });
            is_on_fs3.fetch_and(fallback.is_none(), Ordering::Relaxed);
            fallback.unwrap_or((path, opened))
        })?;
        Ok(Self { max_log_only_bytes: MAX_LOG_ONLY_BYTES / ranks, ..file })
    }

    fn start(
        user: Option<Credentials>,
        is_on_fs3: Arc<AtomicBool>,
        open: impl FnOnce() -> (PathBuf, io::Result<File>) + Send + 'static,
    ) -> io::Result<Self> {
        let (bytes, inbox) = mpsc::channel::<Vec<u8>>();
        let (started, answer) = mpsc::channel();
        let buffered = Arc::new(AtomicUsize::new(0));
        let failure = Arc::new(OnceLock::new());
        let output = Self {
            bytes,
            buffered: buffered.clone(),
            failure: failure.clone(),
            total: Arc::default(),
            is_on_fs3,
            max_log_only_bytes: 0,
        };
        std::thread::Builder::new().spawn(move || {
            let _ = started.send(user.map_or(Ok(()), |user| sys::become_user_here(&user)));
            let target = LazyCell::new(open);
            for bytes in inbox {
                let (path, file) = &*target;
                let fail = |e: &io::Error| {
                    let message = format!(
                        "cannot write to {}: {e}; the job log keeps a limited part of the output; choose another file with --output",
                        path.display()
                    );
                    let (kind, was_open) = (e.kind(), file.is_ok());
                    failure.get_or_init(|| Failure { message, kind, was_open, is_reported: false.into() });
                };
                match file.as_ref() {
                    _ if failure.get().is_some() => {}
                    Ok(mut file) => file.write_all(&bytes).unwrap_or_else(|e| fail(&e)),
                    Err(e) => fail(e),
                }
                buffered.fetch_sub(bytes.len(), Ordering::Release);
            }
        })?;
        answer.recv().map_err(io::Error::other)??;
        Ok(output)
    }

    /// Whether the buffer can accept more output.
    pub(crate) fn is_ready(&self) -> bool {
        self.buffered.load(Ordering::Acquire) < MAX_BUFFERED_BYTES
    }

    pub(crate) fn write(&self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.total.fetch_add(bytes.len(), Ordering::Relaxed);
        self.buffered.fetch_add(bytes.len(), Ordering::Release);
        // Fails only if the writer thread has exited, and then nothing can be written.
        let _ = self.bytes.send(bytes.to_vec());
    }

    /// The write error, if any. It is returned only once.
    pub(crate) fn take_error(&self) -> Option<String> {
        let failure = self.failure.get()?;
        (!failure.is_reported.swap(true, Ordering::Relaxed)).then(|| failure.message.clone())
    }

    /// The write error that fails the job, and whether it is the cluster's fault. A FIFO's reader is free to leave.
    pub(super) fn error(&self) -> Option<(String, bool)> {
        let Failure { message, kind, was_open, .. } = self.failure.get()?;
        let is_users =
            !was_open || matches!(kind, io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge);
        let is_in_log = !was_open && self.total.load(Ordering::Relaxed) <= self.max_log_only_bytes;
        (!is_in_log && *kind != io::ErrorKind::BrokenPipe)
            .then(|| (message.clone(), self.is_on_fs3() && !is_users))
    }

    pub(super) fn is_on_fs3(&self) -> bool {
        self.is_on_fs3.load(Ordering::Relaxed)
    }

    /// Waits until all output is written. Returns false if the deadline comes first.
    pub(crate) fn flush(&self, deadline: Instant) -> bool {
        while self.buffered.load(Ordering::Acquire) > 0 {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}

/// The name of the output file of this rank.
pub(super) fn file_name(pattern: &str, prepare: &Prepare, host: &str) -> PathBuf {
    let array = Some((prepare.array.unwrap_or(prepare.job), prepare.array_index.unwrap_or(0)));
    let names = OutputNames { job: prepare.job, array, name: &prepare.name, user: &prepare.user };
    let task = prepare.layout().task_of(prepare.rank).unwrap_or(prepare.rank);
    names.expand_for(pattern, &OutputSource { is_script: prepare.batch, task, node: prepare.node_rank, host })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::path_helper::Request;

    #[test]
    fn placeholders_expand_as_in_slurm() {
        let prepare = Prepare {
            job: 15,
            array: Some(12),
            array_index: Some(3),
            rank: 7,
            node_rank: 1,
            name: "a/b é".into(),
            user: "ann".into(),
            ..Prepare::default()
        };
        for (pattern, name) in [
            ("/o/slurm-%j.out", "/o/slurm-15.out"),
            ("/o/%A_%a.out", "/o/12_3.out"),
            ("/o/%x-%u.%t.%n.%N", "/o/a_b é-ann.7.1.node7"),
            ("/o/%4j-%3a%%", "/o/0015-003%"),
            ("/o/100%é%", "/o/100%é%"),
            ("/o/%q%5", "/o/%q%5"),
        ] {
            assert_eq!(file_name(pattern, &prepare, "node7.site"), PathBuf::from(name), "{pattern}");
        }
        let alone = Prepare { job: 4, ..Prepare::default() };
        assert_eq!(file_name("%A_%a", &alone, ""), PathBuf::from("4_0"));
    }

    #[test]
    fn the_default_file_is_private_and_is_never_a_link_or_another_users() {
        let dir = tempfile::tempdir().unwrap();
        let (own, link) = (dir.path().join("ff-1.out"), dir.path().join("ff-2.out"));
        assert_eq!(open_private(&own).unwrap().metadata().unwrap().mode() & 0o777, 0o600);
        std::os::unix::fs::symlink(&own, &link).unwrap();
        assert!(open_private(&link).is_err());
        if std::os::unix::fs::chown(&own, Some(geteuid().as_raw() + 1), None).is_err() {
            return firefly_types::testing::skip("only root can create a file of another user");
        }
        assert!(open_private(&own).is_err());
    }

    #[test]
    fn first_attempt_truncates_and_later_attempts_append() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        std::fs::write(&path, "of yesterday").unwrap();
        let open = |path: PathBuf, truncate: bool| {
            let request =
                Request::Output { path: path.clone(), truncate_before: truncate.then_some(Duration::MAX) };
            OutputFile::new(request.answer()?.1.unwrap(), path, None, false)
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        for (truncate, text, all) in [(true, "one\n", "one\n"), (false, "two\n", "one\ntwo\n")] {
            let output = open(path.clone(), truncate).unwrap();
            output.write(text.as_bytes());
            output.flush(deadline);
            assert_eq!(std::fs::read_to_string(&path).unwrap(), all);
            assert_eq!(output.take_error(), None);
        }
        let wrong = open(dir.path().join("no/out"), true).err().unwrap();
        assert_eq!(wrong.kind(), io::ErrorKind::NotFound);
        let late = Request::Output { path: path.clone(), truncate_before: Some(Duration::ZERO) };
        assert_eq!(late.answer().unwrap().0, 1);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\ntwo\n", "other ranks may be writing");
        let full = open("/dev/full".into(), true).unwrap();
        full.write(b"x");
        full.flush(deadline);
        assert!(full.take_error().is_some_and(|c| c.contains("/dev/full")));
        assert_eq!(full.take_error(), None, "reported only once");
    }
}
