//! Assembly of whole lines, for output that shares its destination with that of other tasks.

use std::time::Duration;

/// A longer line is passed on in pieces, so that output without newlines cannot use up the memory.
const MAX_LINE_BYTES: usize = 16 << 20;

/// The unfinished line of one stream.
#[derive(Debug, Default)]
pub struct LineBuffer {
    pending: Vec<u8>,
    /// The line was already unfinished at the last call of [`Self::take_stale`].
    is_stale: bool,
}

impl LineBuffer {
    /// The interval between calls of [`Self::take_stale`].
    pub const STALE_INTERVAL: Duration = Duration::from_millis(500);

    /// Returns the lines that `bytes` complete.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        let before = self.pending.len();
        self.pending.extend_from_slice(bytes);
        match memchr::memrchr(b'\n', bytes) {
            Some(at) => self.take(before + at + 1),
            None if self.pending.len() > MAX_LINE_BYTES => self.finish(),
            None => Vec::new(),
        }
    }

    /// Returns the part of an unfinished line that should not wait. A terminal shows all of it, because it may be a
    /// prompt. Any other destination may be parsed, so it gets only the replaced states of a progress bar.
    pub fn take_stale(&mut self, is_terminal: bool) -> Vec<u8> {
        if !std::mem::replace(&mut self.is_stale, !self.pending.is_empty()) {
            return Vec::new();
        }
        // A newline may follow the last byte.
        let replaced = memchr::memrchr(b'\r', &self.pending[..self.pending.len().saturating_sub(1)]);
        self.take(if is_terminal { self.pending.len() } else { replaced.map_or(0, |at| at + 1) })
    }

    /// Returns the unfinished line.
    pub fn finish(&mut self) -> Vec<u8> {
        self.take(self.pending.len())
    }

    fn take(&mut self, length: usize) -> Vec<u8> {
        if length == 0 {
            return Vec::new();
        }
        self.is_stale = false;
        let rest = self.pending.split_off(length);
        std::mem::replace(&mut self.pending, rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_half_of_a_line() {
        let mut buffer = LineBuffer::default();
        assert_eq!(buffer.push(b"one\r\ntwo\r"), b"one\r\n");
        for _ in 0..3 {
            assert_eq!(buffer.take_stale(false), b"");
        }
        assert_eq!(buffer.push(b"\n1%\r2%"), b"two\r\n");
        assert_eq!([buffer.take_stale(false), buffer.take_stale(false)], [&b""[..], b"1%\r"]);
        assert_eq!([buffer.take_stale(true), buffer.take_stale(true)], [&b""[..], b"2%"]);
    }

    #[test]
    fn an_endless_line_is_passed_on() {
        let mut buffer = LineBuffer::default();
        assert!(buffer.push(&vec![0; MAX_LINE_BYTES]).is_empty());
        assert_eq!(buffer.push(b"x").len(), MAX_LINE_BYTES + 1);
    }
}
