//! External sort of references by data id and generation. Sorted runs go to one unnamed temporary file and are merged from there.

use super::compare::Reference;
use crate::FsError;
use firefly_proto::meta::ListedFile;
use firefly_types::{DataId, ErrorKind, Generation};
use fs3_core::shares::Data;
use prost::Message;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Read buffer of each run.
const READ_BUFFER_BYTES: usize = 32 << 10;

fn failed(error: io::Error) -> FsError {
    let directory = std::env::temp_dir();
    let message = format!(
        "sorting the list of files in {}: {error}; set TMPDIR to a directory with free space",
        directory.display()
    );
    FsError::invalid(ErrorKind::Internal, message)
}

pub(super) struct Sorter {
    buffer_bytes: usize,
    /// Records of the current run: data id (8 bytes), generation (4), length (4), encoded file.
    records: Vec<u8>,
    index: Vec<(Data, Range<usize>)>,
    /// Created with the first full run.
    file: Option<File>,
    runs: Vec<Range<u64>>,
    count: u64,
}

impl Sorter {
    pub(super) fn new(buffer_bytes: usize) -> Self {
        Self { buffer_bytes, records: Vec::new(), index: Vec::new(), file: None, runs: Vec::new(), count: 0 }
    }

    pub(super) fn len(&self) -> u64 {
        self.count
    }

    pub(super) fn push(&mut self, data: Data, file: &ListedFile) -> Result<(), FsError> {
        let (start, encoded) = (self.records.len(), file.encode_to_vec());
        self.records.extend(data.0.get().to_le_bytes());
        self.records.extend(data.1.get().to_le_bytes());
        self.records.extend((encoded.len() as u32).to_le_bytes());
        self.records.extend(encoded);
        self.index.push((data, start..self.records.len()));
        self.count += 1;
        if self.records.len() + size_of_val(self.index.as_slice()) >= self.buffer_bytes {
            self.spill().map_err(failed)?;
        }
        Ok(())
    }

    /// Empties the buffer and returns its records in order.
    fn take_run(&mut self) -> Vec<u8> {
        self.index.sort_by_key(|(data, _)| *data);
        let mut run = Vec::with_capacity(self.records.len());
        self.index.drain(..).for_each(|(_, record)| run.extend_from_slice(&self.records[record]));
        self.records.clear();
        run
    }

    fn spill(&mut self) -> io::Result<()> {
        let run = self.take_run();
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile()?),
        };
        file.write_all(&run)?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + run.len() as u64);
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Sorted, FsError> {
        let mut runs: Vec<Box<dyn BufRead + Send + Sync>> = vec![Box::new(io::Cursor::new(self.take_run()))];
        if let Some(file) = self.file.map(Arc::new) {
            for rest in self.runs {
                let run = SpilledRun { file: file.clone(), rest };
                runs.push(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, run)));
            }
        }
        let mut sorted = Sorted { runs, heads: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|run| sorted.read_head(run)).map_err(failed)?;
        Ok(sorted)
    }
}

/// A range of the temporary file.
struct SpilledRun {
    file: Arc<File>,
    rest: Range<u64>,
}

impl Read for SpilledRun {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.rest.end - self.rest.start).min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..length], self.rest.start)?;
        self.rest.start += length as u64;
        Ok(length)
    }
}

/// All references in order.
pub(super) struct Sorted {
    runs: Vec<Box<dyn BufRead + Send + Sync>>,
    /// The key of each run's next record, and the run.
    heads: BinaryHeap<Reverse<(Data, usize)>>,
}

impl Sorted {
    fn read<const N: usize>(&mut self, run: usize) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.runs[run].read_exact(&mut bytes).map(|()| bytes)
    }

    fn read_head(&mut self, run: usize) -> io::Result<()> {
        if !self.runs[run].fill_buf()?.is_empty() {
            let data = DataId(u64::from_le_bytes(self.read(run)?));
            let generation = Generation(u32::from_le_bytes(self.read(run)?));
            self.heads.push(Reverse(((data, generation), run)));
        }
        Ok(())
    }

    fn read_file(&mut self, run: usize) -> io::Result<ListedFile> {
        let mut encoded = vec![0; u32::from_le_bytes(self.read(run)?) as usize];
        self.runs[run].read_exact(&mut encoded)?;
        self.read_head(run)?;
        ListedFile::decode(encoded.as_slice()).map_err(io::Error::other)
    }
}

impl Iterator for Sorted {
    type Item = Result<Reference, FsError>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse((data, run)) = self.heads.pop()?;
        Some(self.read_file(run).map(|file| (data, file)).map_err(failed))
    }
}
