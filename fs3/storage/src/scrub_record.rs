//! The progress and the findings of a target's scrub, and their file `t<ID>.scrub`. `docs/formats.md` has the format.

use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::{ChunkId, DataId, Generation, TargetId};
use std::path::{Path, PathBuf};

/// The progress of one target in its current or last pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Progress {
    /// The last pass that an operator has ordered.
    pub(crate) pass: u64,
    pub(crate) done: bool,
    /// Everything up to this chunk has been verified.
    pub(crate) after: Option<ChunkId>,
    pub(crate) chunks: u64,
    pub(crate) total: u64,
    pub(crate) bytes: u64,
    pub(crate) repaired: u64,
    /// When this pass began, in seconds since 1970.
    pub(crate) started: u64,
    /// When the last pass ended, or else when the target was first seen. 0 if it is unknown.
    pub(crate) completed: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Record {
    pub(crate) progress: Progress,
    pub(crate) corrupt: Vec<ChunkId>,
}

fn file(data_dir: &Path, target: TargetId) -> PathBuf {
    data_dir.join(format!("{target}.scrub"))
}

fn chunk_text(chunk: &ChunkId) -> String {
    format!("{} {} {}", chunk.data.0, chunk.generation.0, chunk.index)
}

fn parse_chunk(numbers: &[u64]) -> Option<ChunkId> {
    let &[data, generation, index] = numbers else { return None };
    let (generation, index) = (Generation(generation.try_into().ok()?), index.try_into().ok()?);
    Some(ChunkId { data: DataId(data), generation, index })
}

impl Record {
    fn text(&self) -> String {
        let Progress { pass, done, after, chunks, total, bytes, repaired, started, completed } =
            self.progress;
        let after = after.map(|chunk| format!(" {}", chunk_text(&chunk))).unwrap_or_default();
        let (done, bad) = (u8::from(done), self.corrupt.len());
        let mut text = format!(
            "{pass} {done} {chunks} {total} {bytes} {repaired} {bad}{after}\n{started} {completed}\n"
        );
        text.extend(self.corrupt.iter().map(|chunk| chunk_text(chunk) + "\n"));
        text
    }

    fn parse(text: &str) -> Option<Self> {
        let numbers =
            |line: &str| line.split(' ').map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>();
        let text = crate::migrate::scrub_record(text);
        let mut lines = text.lines().map(numbers);
        let first = lines.next()??;
        let (&[pass, done, chunks, total, bytes, repaired, _], rest) = first.split_first_chunk()?;
        let after = if rest.is_empty() { None } else { Some(parse_chunk(rest)?) };
        let [started, completed] = <[u64; 2]>::try_from(lines.next()??).ok()?;
        let done = done == 1;
        Some(Self {
            progress: Progress { pass, done, after, chunks, total, bytes, repaired, started, completed },
            corrupt: lines.map(|line| parse_chunk(&line?)).collect::<Option<_>>()?,
        })
    }

    /// `None` if the file is absent or damaged.
    pub(crate) fn load(data_dir: &Path, target: TargetId) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(file(data_dir, target)).ok()?)
    }

    /// The file is not flushed, because its loss only repeats a pass.
    pub(crate) fn save(&self, data_dir: &Path, target: TargetId) -> std::io::Result<()> {
        atomic_file::replace(&file(data_dir, target), self.text(), Mode::DEFAULT, Durability::Unsynced)
    }

    pub(crate) fn remove(data_dir: &Path, target: TargetId) {
        let _ = std::fs::remove_file(file(data_dir, target));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_records_survive_a_restart_and_damaged_ones_are_refused() {
        let (dir, target) = (tempfile::tempdir().unwrap(), TargetId(12));
        let chunk = |index| ChunkId { data: DataId(7), generation: Generation(2), index };
        let after = Some(chunk(3));
        let old =
            Progress { pass: 4, after, chunks: 5, total: 9, bytes: 6, repaired: 1, ..Progress::default() };
        assert_eq!(Record::parse("4 0 5 9 6 1 0 7 2 3\n"), Some(Record { progress: old, corrupt: vec![] }));

        let progress = Progress { started: 200, completed: 100, ..old };
        let record = Record { progress, corrupt: vec![chunk(0), chunk(1)] };
        assert_eq!(record.text(), "4 0 5 9 6 1 2 7 2 3\n200 100\n7 2 0\n7 2 1\n");
        record.save(dir.path(), target).unwrap();
        assert_eq!(Record::load(dir.path(), target), Some(record));
        Record::remove(dir.path(), target);
        assert_eq!(Record::load(dir.path(), target), None);

        let line = "4 0 5 9 6 1 0";
        for end in [" 7", " 7 99999999999 3", "x", "\n200", "\n200 100\n7 2"] {
            assert_eq!(Record::parse(&format!("{line}{end}")), None, "{end:?}");
        }
        assert_eq!([Record::parse(""), Record::parse("4")], [None, None]);
    }
}
