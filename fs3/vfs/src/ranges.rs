//! Batched reads into the caller's buffers.

use crate::error::Context as _;
use crate::{File, Result, Vfs};
use fs3_client::path::COPY_BYTES;
use fs3_client::{FileRange, FsError, RangeSink};

/// A range of an open file, and its destination.
pub struct ReadRange<'a> {
    /// The file, opened through the same connection.
    pub file: &'a File,
    /// The position in the file.
    pub offset: u64,
    /// Its length is that of the range.
    pub buffer: &'a mut [u8],
}

/// The client limits the size of a range, so each is split into parts.
struct Sink<'a, 'b> {
    ranges: &'a mut [ReadRange<'b>],
    /// For each part: the index of its range, its position in that range, and its length.
    parts: Vec<(usize, usize, usize)>,
    results: Vec<Result<usize>>,
}

impl RangeSink for Sink<'_, '_> {
    fn write(&mut self, part: usize, at: usize, bytes: &[u8]) {
        let (range, start, _) = self.parts[part];
        self.ranges[range].buffer[start + at..][..bytes.len()].copy_from_slice(bytes);
    }

    fn complete(&mut self, part: usize, result: Result<usize, FsError>) {
        let (range, start, len) = self.parts[part];
        match (result.context("read", &self.ranges[range].file.path), &mut self.results[range]) {
            (Ok(read), Ok(valid)) if read < len => *valid = (*valid).min(start + read),
            (Ok(_), _) => {}
            (error, result) => *result = error,
        }
    }
}

impl Vfs {
    /// Reads many ranges of one or more files at once, without read-ahead. Small ones share requests.
    ///
    /// Returns the number of bytes or the error of each range. A range is short only at the end of its file, and the
    /// rest of its buffer is then unspecified.
    pub async fn read_ranges(&self, ranges: &mut [ReadRange<'_>]) -> Vec<Result<usize>> {
        let (mut wanted, mut parts) = (Vec::with_capacity(ranges.len()), Vec::with_capacity(ranges.len()));
        for (index, range) in ranges.iter().enumerate() {
            for start in (0..range.buffer.len()).step_by(COPY_BYTES) {
                let len = COPY_BYTES.min(range.buffer.len() - start);
                let offset = range.offset.saturating_add(start as u64);
                wanted.push(FileRange { file: &range.file.inner, offset, len });
                parts.push((index, start, len));
            }
        }
        let results = ranges.iter().map(|range| Ok(range.buffer.len())).collect();
        let mut sink = Sink { ranges, parts, results };
        self.client.read_ranges_into(&wanted, &mut sink).await;
        sink.results
    }
}
