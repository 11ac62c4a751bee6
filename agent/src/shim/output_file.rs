//! The job's output file (`--output`), which receives the ranks' unmodified output in addition to
//! the job log.
//! A separate thread with the user's credentials opens and writes the file. The user therefore
//! cannot create files without permission, and a hung file system cannot block the shim.

use crate::files::Prepare;
use crate::sys::{self, Credentials};
use scheduler_job::{OutputNames, OutputSource};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Maximum buffered output. Beyond it the rank blocks, as if it wrote to the file itself.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

/// A handle to the output file's writer thread.
#[derive(Clone)]
pub(crate) struct OutputFile {
    bytes: mpsc::Sender<Vec<u8>>,
    buffered: Arc<AtomicUsize>,
    failure: Arc<std::sync::Mutex<Option<String>>>,
}

impl OutputFile {
    /// Opens the file. The first attempt truncates it, and later attempts append.
    pub(crate) fn open(path: PathBuf, truncate: bool, user: Option<Credentials>) -> Result<Self, String> {
        let (bytes, inbox) = mpsc::channel::<Vec<u8>>();
        let (opened, answer) = mpsc::channel();
        let buffered = Arc::new(AtomicUsize::new(0));
        let failure = Arc::new(std::sync::Mutex::new(None));
        let output = Self { bytes, buffered: buffered.clone(), failure: failure.clone() };
        let shown = path.display().to_string();
        std::thread::spawn(move || {
            let file = user.map_or(Ok(()), |user| sys::become_user_here(&user)).and_then(|()| {
                let mut options = OpenOptions::new();
                options.create(true).mode(0o666);
                // The ranks share the file, so each must append, even after truncating it.
                options.append(true);
                let file = options.open(&path)?;
                if truncate && file.metadata()?.is_file() {
                    file.set_len(0)?;
                }
                Ok(file)
            });
            let mut file: File = match file {
                Ok(file) => {
                    let _ = opened.send(Ok(()));
                    file
                }
                Err(e) => return drop(opened.send(Err(e))),
            };
            for bytes in inbox {
                if firefly_types::lock(&failure).is_none()
                    && let Err(e) = file.write_all(&bytes)
                {
                    *firefly_types::lock(&failure) = Some(format!(
                        "cannot write to {}: {e}; the remaining output is in the job log",
                        path.display()
                    ));
                }
                buffered.fetch_sub(bytes.len(), Ordering::Release);
            }
        });
        let opened: Result<(), io::Error> =
            answer.recv().unwrap_or_else(|_| Err(io::Error::other("the writer thread exited")));
        opened.map_err(|e| format!("cannot write to {shown}: {e}"))?;
        Ok(output)
    }

    /// Whether the buffer can accept more output.
    pub(crate) fn is_ready(&self) -> bool {
        self.buffered.load(Ordering::Acquire) < MAX_BUFFERED_BYTES
    }

    pub(crate) fn write(&self, bytes: &[u8]) {
        self.buffered.fetch_add(bytes.len(), Ordering::Release);
        // Fails only if the writer thread has exited, and then nothing can be written.
        let _ = self.bytes.send(bytes.to_vec());
    }

    /// The write error, if any. It is returned only once.
    pub(crate) fn take_error(&self) -> Option<String> {
        let mut failure = firefly_types::lock(&self.failure);
        let error = failure.clone().filter(|text| !text.is_empty());
        if error.is_some() {
            *failure = Some(String::new());
        }
        error
    }

    /// Waits until all output is written, or until the timeout.
    pub(crate) fn flush(&self, timeout: Duration) {
        let until = Instant::now() + timeout;
        while self.buffered.load(Ordering::Acquire) > 0 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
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
    fn first_attempt_truncates_and_later_attempts_append() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        std::fs::write(&path, "of yesterday").unwrap();
        for (truncate, text, all) in [(true, "one\n", "one\n"), (false, "two\n", "one\ntwo\n")] {
            let output = OutputFile::open(path.clone(), truncate, None).unwrap();
            output.write(text.as_bytes());
            output.flush(Duration::from_secs(60));
            assert_eq!(std::fs::read_to_string(&path).unwrap(), all);
            assert_eq!(output.take_error(), None);
        }
        let wrong = OutputFile::open(dir.path().join("no/out"), true, None).err().unwrap();
        assert!(wrong.contains("no/out: No such file"), "{wrong}");
        let full = OutputFile::open("/dev/full".into(), true, None).unwrap();
        full.write(b"x");
        full.flush(Duration::from_secs(60));
        assert!(full.take_error().is_some_and(|c| c.contains("/dev/full")));
        assert_eq!(full.take_error(), None, "reported only once");
    }
}
