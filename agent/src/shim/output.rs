//! Output of a rank, cut into lines.

use super::attachment::Attachment;
use super::output_file::OutputFile;
use crate::spool::{Line, MOST_LINE_BYTES};
use crate::sys;
use scheduler_job::{LineBuffer, Masker};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// An unfinished line (a prompt, a progress bar) is shown after this time.
const PARTIAL: Duration = Duration::from_secs(1);
/// Most bytes taken from a pipe at a time, so that the other one and the control get their turn.
const READ_BYTES: usize = 256 << 10;

/// One of the rank's output pipes.
pub(crate) struct Pipe {
    file: File,
    stderr: bool,
    partial: Vec<u8>,
    since: Instant,
    pub(super) copy: Option<OutputFile>,
    /// The unfinished line, if other ranks may write to the same file, and the time of its last check.
    unwritten: Option<(LineBuffer, Instant)>,
    /// The log gets no output for now, because an attached command gets more than the log could keep.
    pub(super) skips_log: bool,
    skipped_bytes: usize,
    masker: Masker,
    /// It is a terminal: somebody reads along, and every byte matters.
    raw: bool,
    /// The log must reproduce the bytes exactly, because `srun` may be part of a pipeline.
    exact: bool,
}

impl Pipe {
    /// `copy`: also gets all of it.
    pub(crate) fn new(
        fd: OwnedFd,
        stderr: bool,
        copy: Option<OutputFile>,
        masker: Masker,
    ) -> io::Result<Self> {
        sys::set_nonblocking(&fd)?;
        Ok(Self {
            file: fd.into(),
            stderr,
            partial: Vec::new(),
            since: Instant::now(),
            copy,
            unwritten: None,
            skips_log: false,
            skipped_bytes: 0,
            masker,
            raw: false,
            exact: false,
        })
    }

    pub(crate) fn exact(self, exact: bool) -> Self {
        Self { exact, ..self }
    }

    /// With `is_shared`, the file gets only whole lines.
    pub(super) fn shared(self, is_shared: bool) -> Self {
        Self { unwritten: is_shared.then(|| (LineBuffer::default(), Instant::now())), ..self }
    }

    /// The other end of a rank's terminal.
    pub(crate) fn terminal(fd: OwnedFd, copy: Option<OutputFile>, masker: Masker) -> io::Result<Self> {
        Ok(Self { raw: true, ..Self::new(fd, false, copy, masker)? })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Whether there is room for more; a rank that writes faster than its file takes it has to wait.
    pub(crate) fn is_ready(&self) -> bool {
        self.copy.as_ref().is_none_or(OutputFile::is_ready)
    }

    /// Takes what is there. False at the end of the pipe.
    pub(super) fn read(&mut self, lines: &mut Vec<Line>, mut attachment: Option<&mut Attachment>) -> bool {
        let mut buffer = [0; 64 << 10];
        let mut taken = 0;
        // A blocked file must not cost the attached command the last bytes in the pipe.
        let is_draining = attachment.as_deref().is_some_and(|attachment| attachment.is_draining);
        while taken < READ_BYTES && (is_draining || self.is_ready()) {
            match self.file.read(&mut buffer) {
                Ok(0) => {
                    self.finish(lines);
                    return false;
                }
                Ok(n) => {
                    taken += n;
                    attachment.iter_mut().for_each(|attachment| attachment.push(self.stderr, &buffer[..n]));
                    let masked = self.masker.push(&buffer[..n]);
                    self.pass_on(&masked, lines);
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    self.finish(lines);
                    return false;
                }
            }
        }
        if !self.partial.is_empty() && self.since.elapsed() >= PARTIAL {
            self.flush(lines);
        }
        if let (Some(copy), Some((line, checked))) = (&self.copy, &mut self.unwritten)
            && checked.elapsed() >= LineBuffer::STALE_INTERVAL
        {
            copy.write(&line.take_stale(false));
            *checked = Instant::now();
        }
        true
    }

    /// Writes masked output to the file and the log.
    fn pass_on(&mut self, bytes: &[u8], lines: &mut Vec<Line>) {
        match (&self.copy, &mut self.unwritten) {
            (Some(copy), Some((line, _))) => copy.write(&line.push(bytes)),
            (Some(copy), None) => copy.write(bytes),
            (None, _) => {}
        }
        if self.skips_log {
            self.skipped_bytes += bytes.len();
            return;
        }
        if self.skipped_bytes > 0 {
            self.flush(lines);
            let skipped = std::mem::take(&mut self.skipped_bytes);
            lines.extend(now_lines(
                &format!("[{skipped} bytes of output went only to the attached command]"),
                true,
            ));
        }
        if self.raw {
            let piece = |bytes: &[u8]| Line {
                stderr: false,
                raw: true,
                unix_ms: sys::unix_ms(),
                bytes: bytes.to_vec(),
            };
            lines.extend(bytes.chunks(MOST_LINE_BYTES).map(piece));
        } else if self.exact {
            let pieces = bytes.split_inclusive(|byte| *byte == b'\n');
            lines.extend(pieces.flat_map(|piece| piece.chunks(MOST_LINE_BYTES)).map(exact_line));
        } else {
            self.take(bytes, lines);
        }
    }

    /// Passes on the withheld output and the unfinished line, at the end of the output.
    pub(crate) fn finish(&mut self, lines: &mut Vec<Line>) {
        let withheld = self.masker.finish();
        self.skips_log = false;
        self.pass_on(&withheld, lines);
        if let (Some(copy), Some((line, _))) = (&self.copy, &mut self.unwritten) {
            copy.write(&line.finish());
        }
        self.flush(lines);
    }

    fn take(&mut self, bytes: &[u8], lines: &mut Vec<Line>) {
        for piece in bytes.split_inclusive(|b| *b == b'\n') {
            if self.partial.is_empty() {
                self.since = Instant::now();
            }
            let (body, ended) = match piece.split_last() {
                Some((b'\n', body)) => (body, true),
                _ => (piece, false),
            };
            self.partial.extend_from_slice(body);
            if ended {
                emit(&mut self.partial, self.stderr, true, lines);
            } else {
                // Of a progress bar that redraws itself only the newest picture matters.
                if let Some(at) = self.partial.iter().rposition(|b| *b == b'\r')
                    && at + 1 < self.partial.len()
                {
                    self.partial.drain(..=at);
                }
            }
            while self.partial.len() > MOST_LINE_BYTES {
                let rest = self.partial.split_off(MOST_LINE_BYTES);
                emit(&mut self.partial, self.stderr, false, lines);
                self.partial = rest;
            }
        }
    }

    /// Gives out an unfinished line.
    fn flush(&mut self, lines: &mut Vec<Line>) {
        if !self.partial.is_empty() {
            emit(&mut self.partial, self.stderr, false, lines);
            self.since = Instant::now();
        }
    }
}

/// A piece of standard output as an ordinary line if that loses nothing, and otherwise as raw bytes.
fn exact_line(piece: &[u8]) -> Line {
    let line = piece.strip_suffix(b"\n").filter(|line| !line.contains(&b'\r'));
    Line {
        stderr: false,
        raw: line.is_none(),
        unix_ms: sys::unix_ms(),
        bytes: line.unwrap_or(piece).to_vec(),
    }
}

/// One line, or several if it is longer than allowed. Of pictures drawn over each other with
/// carriage returns the last is kept.
fn emit(line: &mut Vec<u8>, stderr: bool, ended: bool, lines: &mut Vec<Line>) {
    let bytes = std::mem::take(line);
    let end = bytes.iter().rposition(|b| *b != b'\r').map_or(0, |i| i + 1);
    let start = bytes[..end].iter().rposition(|b| *b == b'\r').map_or(0, |i| i + 1);
    let shown = &bytes[start..end];
    if shown.is_empty() {
        // An empty line is a line; the flush of nothing is not.
        if ended {
            lines.push(Line { stderr, raw: false, unix_ms: sys::unix_ms(), bytes: Vec::new() });
        }
        return;
    }
    for piece in shown.chunks(MOST_LINE_BYTES) {
        lines.push(Line { stderr, raw: false, unix_ms: sys::unix_ms(), bytes: piece.to_vec() });
    }
}

/// A text of ours as lines.
pub(crate) fn now_lines(text: &str, stderr: bool) -> Vec<Line> {
    text.lines()
        .map(|l| Line { stderr, raw: false, unix_ms: sys::unix_ms(), bytes: l.as_bytes().to_vec() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn lines_of(writes: &[&[u8]]) -> Vec<String> {
        let (read, write) = rustix::pipe::pipe().unwrap();
        let mut pipe = Pipe::new(read, false, None, Masker::for_text(&[].into())).unwrap();
        let mut write = File::from(write);
        let mut lines = Vec::new();
        for bytes in writes {
            write.write_all(bytes).unwrap();
            assert!(pipe.read(&mut lines, None));
        }
        drop(write);
        assert!(!pipe.read(&mut lines, None));
        lines.iter().map(|l| String::from_utf8(l.bytes.clone()).unwrap()).collect()
    }

    #[test]
    fn lines_are_whole_however_they_are_written() {
        assert_eq!(lines_of(&[b"a\nb", b"c\n", b"\n", b"end"]), ["a", "bc", "", "end"]);
        assert_eq!(lines_of(&[b"dos\r\n"]), ["dos"]);
    }

    #[test]
    fn of_a_progress_bar_the_last_picture_stays() {
        assert_eq!(lines_of(&[b"1%\r2%\r", b"50%", b"\r100%\n", b"done\n"]), ["100%", "done"]);
    }

    #[test]
    fn an_endless_line_is_cut() {
        let long = vec![b'x'; 2 * MOST_LINE_BYTES + 5];
        let lines = lines_of(&[&long[..30_000], &long[30_000..]]);
        assert_eq!(lines.iter().map(String::len).collect::<Vec<_>>(), [MOST_LINE_BYTES, MOST_LINE_BYTES, 5]);
    }
}
