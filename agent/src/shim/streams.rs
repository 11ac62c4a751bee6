//! The way of a rank's output: from its pipes or terminal to the job's log, its output files and the attached command.

use super::attachment::Attachment;
use super::output::{Pipe, now_lines};
use super::output_file::{DefaultFile, OutputFile};
use super::poll_for;
use crate::files::Prepare;
use crate::spool::Writer;
use crate::sys::Credentials;
use rustix::event::{PollFd, PollFlags};
use scheduler_job::{DETACHED_NOTICE, Masker, OutputMode};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// The wait for the end of the pipes, once the rank and its descendants have been killed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// While a command is attached, the log gets at most this much standard output, and more with each second. Bulk data
/// would only slow the scheduler down, and displace the rest of the log.
const LOG_BURST_BYTES: u64 = 8 << 20;
const LOG_BYTES_PER_SECOND: u64 = 256 << 10;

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
    pub(super) attachment: Option<Attachment>,
    /// `None` if the job has none, or once it is in use.
    default_file: Option<DefaultFile>,
    started: Instant,
}

impl Streams {
    pub(super) fn new(rank_dir: &Path, prepare: &Prepare) -> Self {
        let log = Writer::new(rank_dir).shared_by(prepare.local_world_size);
        Self {
            log,
            pipes: [None, None],
            files: [None, None],
            masker: Masker::for_text(&BTreeMap::new()),
            attachment: (prepare.output_mode == Some(OutputMode::Attached)).then(Attachment::new),
            default_file: None,
            started: Instant::now(),
        }
    }

    /// Call it before the working directory is replaced by a code snapshot.
    pub(super) fn set_default_file(&mut self, prepare: &Prepare, user: Option<Credentials>) {
        let is_needed = prepare.output_mode.is_some() && prepare.output.is_empty();
        self.default_file = is_needed.then(|| DefaultFile::new(prepare, user));
    }

    /// Gives the default file `earlier` output, and from now on the streams that have no file.
    fn use_default_file(&mut self, earlier: &[u8]) {
        match self.default_file.take().map(OutputFile::default_of) {
            Some(Ok(file)) => {
                file.write(earlier);
                for (slot, pipe) in self.files.iter_mut().zip(&mut self.pipes) {
                    let file = slot.get_or_insert_with(|| file.clone());
                    pipe.iter_mut().for_each(|pipe| pipe.copy = Some(file.clone()));
                }
            }
            Some(Err(error)) => {
                self.log(&format!("ff: warning: cannot write the job's output file: {error}"))
            }
            None => {}
        }
    }

    /// Lets the rank continue without the attached command. A file gets the output that the command lacks.
    pub(super) fn detach(&mut self) {
        let without_file = [0, 1].map(|stream| self.files[stream].is_none());
        let Some(missing) = self.attachment.as_mut().and_then(|attachment| attachment.detach(without_file))
        else {
            return;
        };
        let name = self.default_file.as_ref().map_or("the job's output file", |file| &file.name);
        self.log.append(&now_lines(&format!("{DETACHED_NOTICE}; the rest of its output is in {name}"), true));
        let mut masker = self.masker.clone();
        self.use_default_file(&[masker.push(&missing), masker.finish()].concat());
    }

    /// Tells the attached command that no output follows.
    pub(super) fn end_attachment(&mut self) {
        self.pipes = [None, None];
        self.attachment.iter_mut().for_each(Attachment::end);
    }

    pub(super) fn awaits_reader(&self) -> bool {
        self.attachment.as_ref().is_some_and(Attachment::is_pending)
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
        match &mut self.attachment {
            Some(attachment) => attachment.mask(env),
            None => self.use_default_file(&[]),
        }
        let [out, err] = self.files.clone();
        let is_shared = prepare.world_size > 1 && !prepare.batch;
        self.pipes = match output {
            Output::Pipes(stdout, stderr) => {
                let is_single_srun = prepare.slurm && !prepare.batch && prepare.world_size == 1;
                let stderr =
                    stderr.map(|stderr| Pipe::new(stderr, true, err, self.masker.clone())).transpose()?;
                let stdout = Pipe::new(stdout, false, out, self.masker.clone())?.exact(is_single_srun);
                [Some(stdout.shared(is_shared)), stderr.map(|stderr| stderr.shared(is_shared))]
            }
            Output::Terminal(ours) => [Some(Pipe::terminal(ours, out, self.masker.clone())?), None],
        };
        Ok(())
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = PollFd<'_>> {
        let is_ready = self.attachment.as_ref().is_none_or(Attachment::is_ready);
        let ready = self.pipes.iter().flatten().filter(move |pipe| is_ready && pipe.is_ready());
        let attachment = self.attachment.as_ref().and_then(Attachment::descriptor);
        ready.map(|pipe| PollFd::new(pipe.file(), PollFlags::IN)).chain(attachment)
    }

    pub(super) fn log_end(&self) -> u64 {
        self.log.end()
    }

    pub(super) fn mask(&self, message: &str) -> String {
        self.masker.clone().mask(message)
    }

    /// Adds a message of Firefly's to the job's log, and sends it to the attached command.
    pub(super) fn log(&mut self, message: &str) {
        let message = self.mask(message);
        self.log.append(&now_lines(&message, true));
        self.attachment.iter_mut().for_each(|attachment| attachment.push_message(&message));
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

    /// Moves output to its destinations.
    pub(super) fn pump(&mut self) {
        if let (Some(attachment), Some(stdout)) = (&self.attachment, &mut self.pipes[0]) {
            let allowed = LOG_BURST_BYTES + LOG_BYTES_PER_SECOND * self.started.elapsed().as_secs();
            stdout.skips_log = attachment.is_connected() && self.log.end() > allowed;
        }
        let mut lines = Vec::new();
        // Decided once for both pipes, because standard output alone could keep the attachment full.
        if self.attachment.as_ref().is_none_or(Attachment::is_ready) {
            for slot in &mut self.pipes {
                slot.take_if(|pipe| !pipe.read(&mut lines, self.attachment.as_mut()));
            }
        }
        self.attachment.iter_mut().for_each(Attachment::exchange);
        self.log.append(&lines);
        self.log_file_errors();
    }

    /// Takes what is left in the pipes after the rank's end. The files get until `deadline` to accept it.
    pub(super) fn drain(&mut self, deadline: Instant) {
        self.flush_files(deadline);
        self.attachment.iter_mut().for_each(|attachment| attachment.is_draining = true);
        let until = Instant::now() + DRAIN_TIMEOUT;
        self.pump();
        while self.pipes.iter().any(Option::is_some) && Instant::now() < until {
            let _ = poll_for(self.descriptors().collect(), DRAIN_POLL_TIMEOUT);
            self.pump();
        }
        let mut lines = Vec::new();
        self.pipes.iter_mut().flatten().for_each(|pipe| pipe.finish(&mut lines));
        self.log.append(&lines);
    }

    /// Returns whether the files have all output by `deadline`.
    pub(super) fn flush_files(&self, deadline: Instant) -> bool {
        self.files.iter().flatten().all(|file| file.flush(deadline))
    }

    /// Whether the files on fs3 have all output so far.
    pub(super) fn is_written_to_fs3(&self) -> bool {
        self.files.iter().flatten().all(|file| !file.is_on_fs3() || file.flush(Instant::now()))
    }

    /// As [`OutputFile::error`].
    pub(super) fn file_error(&self) -> Option<(String, bool)> {
        self.files.iter().flatten().find_map(OutputFile::error)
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
