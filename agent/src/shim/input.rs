//! A rank's standard input and terminal size. The agent appends incoming data to a file in the
//! rank's directory, and the shim forwards it as fast as the program reads.

use crate::sys;
use rustix::fs::FallocateFlags;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Files in the rank's directory: the data, the bytes consumed, the total length, and the terminal
/// size.
pub(crate) const DATA: &str = "input";
pub(crate) const READ: &str = "input.read";
pub(crate) const END: &str = "input.end";
pub(crate) const SIZE: &str = "input.size";
/// The terminal's end-of-file character.
const END_OF_TEXT: &[u8] = b"\x04";
/// The agent accepts more input while less than this is stored.
pub(crate) const MAX_UNREAD_BYTES: u64 = 1 << 20;
const PIPE_BYTES: usize = 1 << 20;

/// Forwards input to the program.
pub(crate) struct InputForwarder {
    dir: PathBuf,
    /// The pipe or terminal. `None` once all input has been forwarded.
    program: Option<File>,
    terminal: bool,
    data: Option<File>,
    /// The file [`READ`]. It is overwritten in place, because ext4 writes a file to disk before it replaces another.
    consumed: File,
    at: u64,
    /// The last write would have blocked.
    full: bool,
    size: String,
}

impl InputForwarder {
    pub(crate) fn new(dir: &Path, program: OwnedFd, terminal: bool) -> io::Result<Self> {
        sys::set_nonblocking(&program)?;
        // Each round of forwarding has a fixed cost. A terminal has no such size, and a refusal only costs speed.
        let _ = rustix::pipe::fcntl_setpipe_size(&program, PIPE_BYTES);
        let program = Some(program.into());
        let consumed =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(READ))?;
        Ok(Self {
            dir: dir.to_owned(),
            program,
            terminal,
            data: None,
            consumed,
            at: 0,
            full: false,
            size: String::new(),
        })
    }

    /// The file to poll while the program is not reading.
    pub(crate) fn blocked(&self) -> Option<&File> {
        self.program.as_ref().filter(|_| self.full)
    }

    /// Forwards the available input. Returns true if the agent may have been waiting for that.
    pub(crate) fn forward(&mut self) -> io::Result<bool> {
        let Some(program) = &mut self.program else { return Ok(false) };
        if self.terminal
            && let Ok(size) = fs::read_to_string(self.dir.join(SIZE))
            && size != self.size
        {
            let mut numbers = size.split(' ').map_while(|n| n.trim().parse().ok());
            if let (Some(rows), Some(columns)) = (numbers.next(), numbers.next()) {
                sys::set_terminal_size(program.as_raw_fd(), rows, columns);
            }
            self.size = size;
        }
        if self.data.is_none() {
            self.data = File::open(self.dir.join(DATA)).ok();
        }
        // Read before the data, because nothing is appended once this file exists.
        let end: Option<u64> =
            fs::read_to_string(self.dir.join(END)).ok().and_then(|end| end.trim().parse().ok());
        let (before, mut buffer) = (self.at, [0; 64 << 10]);
        self.full = false;
        let mut closed = false;
        while let Some(data) = &self.data {
            let n = data.read_at(&mut buffer, self.at)?;
            if n == 0 {
                break;
            }
            match program.write(&buffer[..n]) {
                Ok(n) => self.at += n as u64,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.full = true;
                    break;
                }
                // The program has closed its input, so the rest is discarded.
                Err(_) => {
                    self.at = data.metadata()?.len();
                    closed = true;
                    break;
                }
            }
        }
        let mut was_limited = false;
        if let Some(data) = self.data.as_ref().filter(|_| self.at > before) {
            // Free the disk space of consumed input. Without hole punching, it is freed with the
            // directory.
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = rustix::fs::fallocate(data, flags, before, self.at - before);
            self.consumed.write_all_at(format!("{:20}", self.at).as_bytes(), 0)?;
            // The size is read last. An agent that appends later sees the new count.
            was_limited = data.metadata()?.len().saturating_sub(before) >= MAX_UNREAD_BYTES;
        }
        if !closed && end.is_some_and(|end| self.at >= end) {
            if self.terminal {
                let _ = program.write_all(END_OF_TEXT);
            }
            self.program = None;
        }
        Ok(was_limited)
    }
}
