//! What user code says of its progress: one line each, written to the fifo `say` in
//! `FIREFLY_CONTROL`. The fifo belongs to the rank's user, so that the kernel keeps others out; a
//! shell can use it as well as a library.
//!
//! ```text
//! step 120                 it has come to this step
//! received 120             it has seen the request to give way, at this step
//! saved 120 /ckpt/120      this step is saved (and where): nothing before it can be lost
//! leave 120                asked to give way, the job is ready: all of its ranks may be ended now
//! ```

use crate::files::{self, Phase, Said};
use crate::observe::StepTimes;
use crate::state_file;
use crate::sys::{self, Credentials};
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What a fifo takes in one piece (PIPE_BUF): longer lines could mix with others'.
const MOST_LINE_BYTES: usize = 4096;
/// Steps alone are passed on this often: they only have to prove that the job goes on.
const STEPS: Duration = Duration::from_secs(1);
/// Complaints about lines that mean nothing before they are passed over in silence.
const COMPLAINTS: u32 = 10;

/// The shim's end of the fifo.
pub(crate) struct Ear {
    fifo: File,
    dir: PathBuf,
    /// Exists once the rank shall give way.
    asked: PathBuf,
    /// Steps and checkpoints count from rank 0 only: ranks of one job go in step.
    first: bool,
    partial: Vec<u8>,
    said: Said,
    times: StepTimes,
    written: Said,
    written_at: Option<Instant>,
    complaints: u32,
}

impl Ear {
    /// Gives the fifo to the rank's user and listens.
    pub(crate) fn open(dir: &Path, rank: u32, user: Option<&Credentials>) -> io::Result<Self> {
        let path = files::of_user(dir).join("control").join("say");
        if let Some(who) = user {
            std::os::unix::fs::chown(&path, Some(who.uid), Some(who.gid))?;
        }
        // For both ends: without a writer it would be at its end all the time.
        let fifo = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path)?;
        Ok(Self::new(fifo, dir, rank))
    }

    fn new(fifo: File, dir: &Path, rank: u32) -> Self {
        Self {
            fifo,
            dir: dir.to_owned(),
            asked: files::of_user(dir).join("control").join("suspend"),
            first: rank == 0,
            partial: Vec::new(),
            said: Said::default(),
            times: StepTimes::default(),
            written: Said::default(),
            written_at: None,
            complaints: 0,
        }
    }

    pub(crate) fn file(&self) -> &File {
        &self.fifo
    }

    pub(crate) fn has_reports(&self) -> bool {
        self.said != Said::default()
    }

    pub(crate) fn has_acknowledged(&self) -> bool {
        self.said.suspend != Phase::None
    }

    /// Takes what was said. Returns complaints about what means nothing, for the rank's own log.
    pub(crate) fn listen(&mut self) -> Vec<String> {
        let mut buffer = [0; 64 << 10];
        let Ok(n) = self.fifo.read(&mut buffer) else { return Vec::new() };
        self.partial.extend_from_slice(&buffer[..n]);
        // Looked at after the read: what was said of a request was said after it.
        let asked = self.asked.exists();
        let mut complaints = Vec::new();
        while let Some(end) = self.partial.iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = self.partial.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line[..end]);
            if !self.take(&line, asked) && self.complaints < COMPLAINTS {
                self.complaints += 1;
                let shown: String = line.chars().take(100).collect();
                complaints.push(format!(
                    "firefly: invalid status report {shown:?}: expected `step N`, `received \
                     N`, `saved N [PATH]` or `leave N`"
                ));
            }
        }
        if self.partial.len() > MOST_LINE_BYTES {
            self.partial.clear();
            complaints.push(format!("firefly: a line of more than {MOST_LINE_BYTES} bytes was dropped"));
        }
        complaints
    }

    fn take(&mut self, line: &str, asked: bool) -> bool {
        let mut words = line.trim().splitn(3, ' ');
        let (Some(word), Some(Ok(step))) = (words.next(), words.next().map(str::parse::<u64>)) else {
            return false;
        };
        let rest = words.next();
        let phase = match (word, rest) {
            ("step", None) => Phase::None,
            ("received", None) => Phase::Received,
            ("leave", None) => {
                self.said.leaves |= asked;
                Phase::Received
            }
            ("saved", path) => {
                if self.first {
                    self.said.saved = Some((step, path.unwrap_or_default().to_owned()));
                }
                // Of another rank it says no more than that it takes part.
                if self.first { Phase::Saved } else { Phase::Received }
            }
            _ => return false,
        };
        if self.first {
            self.said.step = self.said.step.max(step);
            let record = if word == "saved" { StepTimes::saved } else { StepTimes::step };
            record(&mut self.times, step, sys::boottime());
        }
        if asked {
            self.said.suspend = self.said.suspend.max(phase);
        }
        true
    }

    /// Passes on what is new. Steps alone wait a little unless `all` is wanted. Returns whether the
    /// agent should look.
    pub(crate) fn forward(&mut self, all: bool) -> io::Result<bool> {
        if self.said == self.written {
            return Ok(false);
        }
        let steps_only = Said { step: self.said.step, ..self.written.clone() } == self.said;
        if steps_only && !all && self.written_at.is_some_and(|at| at.elapsed() < STEPS) {
            return Ok(false);
        }
        // Not synced: a machine that goes down takes the rank along.
        let bytes = serde_json::to_vec(&self.said).map_err(io::Error::other)?;
        state_file::replace(&self.dir.join("said.json"), &bytes, 0o600)?;
        // Only statistics need the times, so a full disk may lose them.
        let _ = state_file::write(&self.dir.join(StepTimes::FILE), &self.times, 0o600);
        self.written.clone_from(&self.said);
        self.written_at = Some(Instant::now());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn ear(dir: &Path, rank: u32) -> Ear {
        std::fs::create_dir_all(dir.join("control")).unwrap();
        files::mkfifo(&dir.join("control/say")).unwrap();
        Ear::open(dir, rank, None).unwrap()
    }

    fn say(ear: &mut Ear, text: &str) -> Vec<String> {
        ear.fifo.write_all(text.as_bytes()).unwrap();
        ear.listen()
    }

    #[test]
    fn words_become_progress_and_what_means_nothing_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let mut ear = ear(dir.path(), 0);
        assert!(say(&mut ear, "step 3\nsaved 3 /my ckpt/3\nste").is_empty());
        assert!(say(&mut ear, "p 4\n").is_empty(), "a line in two pieces is one line");
        let saved = Some((3, "/my ckpt/3".to_owned()));
        assert_eq!(ear.said, Said { step: 4, saved: saved.clone(), ..Said::default() });
        for wrong in ["save 3", "step", "step x", "step -1", "step 3 4", "received 3 4", ""] {
            let complaints = say(&mut ear, &format!("{wrong}\n"));
            assert!(complaints[0].contains(&format!("{wrong:?}")), "{complaints:?}");
        }
        assert_eq!(ear.said.saved, saved);
        assert!(say(&mut ear, &"x".repeat(5_000))[0].contains("dropped"));
        assert!(say(&mut ear, "step 9\n").is_empty());
        assert!(ear.forward(true).unwrap());
        assert_eq!(state_file::read::<Said>(&dir.path().join("said.json")).unwrap().unwrap(), ear.said);
        assert!(!ear.forward(true).unwrap(), "nothing new");
    }

    #[test]
    fn only_after_the_request_words_answer_it() {
        let dir = tempfile::tempdir().unwrap();
        let (mut first, other) = (ear(dir.path(), 0), tempfile::tempdir().unwrap());
        say(&mut first, "received 1\nsaved 1\nleave 1\n");
        assert_eq!((first.said.suspend, first.said.leaves), (Phase::None, false));
        std::fs::write(dir.path().join("control/suspend"), "").unwrap();
        say(&mut first, "received 2\n");
        assert_eq!(first.said.suspend, Phase::Received);
        say(&mut first, "saved 2\nstep 2\n");
        assert_eq!(first.said.suspend, Phase::Saved);
        // Another rank's steps do not count, its answer does.
        let mut second = ear(other.path(), 1);
        std::fs::write(other.path().join("control/suspend"), "").unwrap();
        say(&mut second, "saved 7 /x\n");
        assert_eq!(second.said, Said { suspend: Phase::Received, ..Said::default() });
        say(&mut second, "leave 7\n");
        assert!(second.said.leaves);
    }
}
