//! The way of a rank's output: from its pipes or terminal to the job's log and output files.

use super::output::{Pipe, now_lines};
use super::output_file::OutputFile;
use crate::files::Prepare;
use crate::spool::Writer;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use scheduler_job::Masker;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// The wait for the end of the pipes, once the rank and its descendants have been killed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Where the rank writes.
pub(crate) enum Output {
    /// The second is for standard error, unless that goes the same way.
    Pipes(OwnedFd, Option<OwnedFd>),
    Terminal(OwnedFd),
}

pub(super) struct Streams {
    log: Writer,
    /// Both are for standard output and standard error.
    pipes: [Option<Pipe>; 2],
    files: [Option<OutputFile>; 2],
    /// Each stream and each message starts with a copy of it.
    masker: Masker,
}

impl Streams {
    pub(super) fn new(rank_dir: &Path, prepare: &Prepare) -> Self {
        let log = Writer::new(rank_dir).shared_by(prepare.local_world_size);
        Self { log, pipes: [None, None], files: [None, None], masker: Masker::for_text(&BTreeMap::new()) }
    }

    /// Makes `file` the file of standard output, of standard error, or of both.
    pub(super) fn add_file(&mut self, targets: [bool; 2], file: &OutputFile) {
        for (slot, _) in self.files.iter_mut().zip(targets).filter(|(_, is_target)| *is_target) {
            *slot = Some(file.clone());
        }
    }

    /// `env` is the command's environment, whose secrets are masked from now on.
    pub(super) fn connect(
        &mut self,
        output: Output,
        prepare: &Prepare,
        env: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        self.masker = Masker::for_text(env);
        let [out, err] = self.files.clone();
        self.pipes = match output {
            Output::Pipes(stdout, stderr) => {
                let is_single_srun = prepare.slurm && !prepare.batch && prepare.world_size == 1;
                let stderr =
                    stderr.map(|stderr| Pipe::new(stderr, true, err, self.masker.clone())).transpose()?;
                [Some(Pipe::new(stdout, false, out, self.masker.clone())?.exact(is_single_srun)), stderr]
            }
            Output::Terminal(ours) => [Some(Pipe::terminal(ours, out, self.masker.clone())?), None],
        };
        Ok(())
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = PollFd<'_>> {
        let ready = self.pipes.iter().flatten().filter(|pipe| pipe.is_ready());
        ready.map(|pipe| PollFd::new(pipe.file(), PollFlags::IN))
    }

    pub(super) fn log_end(&self) -> u64 {
        self.log.end()
    }

    pub(super) fn mask(&self, message: &str) -> String {
        self.masker.clone().mask(message)
    }

    /// Adds a message of Firefly's to the job's log.
    pub(super) fn log(&mut self, message: &str) {
        self.log.append(&now_lines(&self.mask(message), true));
    }

    /// Adds a message to the job's error file, if it has one.
    pub(super) fn write_to_error_file(&self, message: &str) {
        self.files[1].iter().for_each(|file| file.write((self.mask(message) + "\n").as_bytes()));
    }

    /// Adds a message to both.
    pub(super) fn announce(&mut self, message: &str) {
        self.log(message);
        self.write_to_error_file(message);
    }

    /// Moves output to the log.
    pub(super) fn pump(&mut self) {
        let mut lines = Vec::new();
        for slot in &mut self.pipes {
            slot.take_if(|pipe| !pipe.read(&mut lines));
        }
        self.log.append(&lines);
        self.log_file_errors();
    }

    /// Takes what is left in the pipes after the rank's end. The files get until `deadline` to accept it.
    pub(super) fn drain(&mut self, deadline: Instant) {
        self.flush_files(deadline);
        let until = Instant::now() + DRAIN_TIMEOUT;
        self.pump();
        while self.pipes.iter().any(Option::is_some) && Instant::now() < until {
            let _ = poll(&mut self.descriptors().collect::<Vec<_>>(), Some(&DRAIN_POLL_TIMEOUT));
            self.pump();
        }
        let mut lines = Vec::new();
        self.pipes.iter_mut().flatten().for_each(|pipe| pipe.finish(&mut lines));
        self.log.append(&lines);
    }

    /// Returns whether the files have all output by `deadline`.
    fn flush_files(&self, deadline: Instant) -> bool {
        self.files.iter().flatten().all(|file| file.flush(deadline))
    }

    /// Whether the files on fs3 have all output so far.
    pub(super) fn is_written_to_fs3(&self) -> bool {
        self.files.iter().flatten().all(|file| !file.is_on_fs3 || file.flush(Instant::now()))
    }

    /// As [`OutputFile::error`], for the files on fs3.
    pub(super) fn error_on_fs3(&self) -> Option<(String, bool)> {
        self.files.iter().flatten().filter(|file| file.is_on_fs3).find_map(OutputFile::error)
    }

    /// Waits until the files have all output, at most until `deadline`.
    pub(super) fn close_files(&mut self, deadline: Instant) {
        if !self.flush_files(deadline) {
            self.log("ff: warning: the job's output file is incomplete, because writing to it is blocked");
        }
        self.log_file_errors();
    }

    fn log_file_errors(&mut self) {
        let errors: Vec<_> = self.files.iter().flatten().filter_map(OutputFile::take_error).collect();
        errors.iter().for_each(|error| self.log(error));
    }
}
