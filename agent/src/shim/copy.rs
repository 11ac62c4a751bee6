//! The file of a job's own (`--output`): what its ranks write goes there as it is, beside the job's log.
//!
//! A thread with the rights of the job's user opens the file and writes to it, so that nobody gets a file where
//! the user could make none, and a file system that hangs keeps the shim from nothing.

use crate::files::Prepare;
use crate::sys::{self, Credentials};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Output that waits for the file: beyond it the rank waits, as if it wrote to the file itself.
const MOST_WAITING: usize = 4 << 20;

/// Where output goes.
#[derive(Clone)]
pub(crate) struct Copy {
    bytes: mpsc::Sender<Vec<u8>>,
    waiting: Arc<AtomicUsize>,
    failure: Arc<std::sync::Mutex<Option<String>>>,
}

impl Copy {
    /// Opens the file: anew for the first attempt, at its end for later ones.
    pub(crate) fn open(path: PathBuf, anew: bool, who: Option<Credentials>) -> Result<Self, String> {
        let (bytes, inbox) = mpsc::channel::<Vec<u8>>();
        let (opened, answer) = mpsc::channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let failure = Arc::new(std::sync::Mutex::new(None));
        let copy = Self { bytes, waiting: waiting.clone(), failure: failure.clone() };
        let shown = path.display().to_string();
        std::thread::spawn(move || {
            let file = who.map_or(Ok(()), |who| sys::become_user_here(&who)).and_then(|()| {
                let mut options = OpenOptions::new();
                options.create(true).mode(0o666);
                // The ranks of a job share the file: each writes at its end, also after it was emptied.
                options.append(true);
                let file = options.open(&path)?;
                if anew && file.metadata()?.is_file() {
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
                waiting.fetch_sub(bytes.len(), Ordering::Release);
            }
        });
        let opened: Result<(), io::Error> =
            answer.recv().unwrap_or_else(|_| Err(io::Error::other("the writer thread exited")));
        opened.map_err(|e| format!("cannot write to {shown}: {e}"))?;
        Ok(copy)
    }

    /// Whether it takes more.
    pub(crate) fn is_ready(&self) -> bool {
        self.waiting.load(Ordering::Acquire) < MOST_WAITING
    }

    pub(crate) fn write(&self, bytes: &[u8]) {
        self.waiting.fetch_add(bytes.len(), Ordering::Release);
        // Fails only if the thread has gone, and then nothing is kept any more.
        let _ = self.bytes.send(bytes.to_vec());
    }

    /// What went wrong, told once.
    pub(crate) fn complaint(&self) -> Option<String> {
        let mut failure = firefly_types::lock(&self.failure);
        let told = failure.clone().filter(|text| !text.is_empty());
        if told.is_some() {
            *failure = Some(String::new());
        }
        told
    }

    /// Waits until all is written, but not for ever.
    pub(crate) fn flush(&self, most: Duration) {
        let until = Instant::now() + most;
        while self.waiting.load(Ordering::Acquire) > 0 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The file that a pattern means, with Slurm's signs: `%j` job, `%A` array, `%a` number in it, `%x` name, `%u` user,
/// `%t` rank, `%n` node of the job, `%N` host, `%%`. A number after `%` fills up with zeros.
pub(crate) fn file_name(pattern: &str, prepare: &Prepare, host: &str) -> PathBuf {
    let mut name = String::with_capacity(pattern.len());
    let mut rest = pattern;
    while let Some(at) = rest.find('%') {
        name.push_str(&rest[..at]);
        let sign = &rest[at + 1..];
        let digits = sign.find(|c: char| !c.is_ascii_digit()).unwrap_or(sign.len());
        let width = sign[..digits].parse::<usize>().unwrap_or(0).min(10);
        let number = |n: u64| format!("{n:0width$}");
        let value = match sign[digits..].chars().next() {
            Some('%') => "%".to_owned(),
            Some('j' | 'J') => number(prepare.job),
            Some('A') => number(prepare.array.unwrap_or(prepare.job)),
            Some('a') => number(prepare.array_index.unwrap_or(0).into()),
            Some('t') => number(prepare.rank.into()),
            Some('n') => number(prepare.node_rank.into()),
            // A name is one part of a path.
            Some('x') => prepare.name.replace('/', "_"),
            Some('u') => prepare.user.clone(),
            Some('N') => host.split('.').next().unwrap_or(host).to_owned(),
            _ => {
                name.push('%');
                rest = sign;
                continue;
            }
        };
        name.push_str(&value);
        rest = &sign[digits + 1..];
    }
    name.push_str(rest);
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_as_slurm_makes_them() {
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
    fn a_first_attempt_begins_the_file_and_a_later_one_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        std::fs::write(&path, "of yesterday").unwrap();
        for (anew, text, all) in [(true, "one\n", "one\n"), (false, "two\n", "one\ntwo\n")] {
            let copy = Copy::open(path.clone(), anew, None).unwrap();
            copy.write(text.as_bytes());
            copy.flush(Duration::from_secs(60));
            assert_eq!(std::fs::read_to_string(&path).unwrap(), all);
            assert_eq!(copy.complaint(), None);
        }
        let wrong = Copy::open(dir.path().join("no/out"), true, None).err().unwrap();
        assert!(wrong.contains("no/out: No such file"), "{wrong}");
        let full = Copy::open("/dev/full".into(), true, None).unwrap();
        full.write(b"x");
        full.flush(Duration::from_secs(60));
        assert!(full.complaint().is_some_and(|c| c.contains("/dev/full")));
        assert_eq!(full.complaint(), None, "reported only once");
    }
}
