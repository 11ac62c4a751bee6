//! Detection of lost data: chunks that are absent or short outside the file's holes ([`fs3_core::sparse`]).

use crate::chunkio::Wanted;
use crate::data::state::State;
use crate::inode::OpenInode;
use crate::stats::add;
use crate::{FsError, Inode};
use firefly_proto::meta as wire;
use firefly_proto::methods::meta::DAMAGE;
use firefly_types::{ChainId, ChunkId, ErrorKind};
use fs3_core::sparse::{ByteRanges, HoleMap};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Reads of a file that keeps changing, after which its data count as lost all the same.
const MAX_MISSES: u32 = 16;

/// The pause between those reads, in which a concurrent change can finish.
const MISS_PAUSE: Duration = Duration::from_millis(20);

/// The byte ranges of a file that may be absent on storage. Where the server sends no valid map, that is all of them.
pub fn hole_map(inode: &Inode) -> HoleMap {
    let sent = inode.hole_map.as_ref().and_then(|map| HoleMap::from_bounds(&map.bounds));
    sent.unwrap_or_else(|| HoleMap::unknown(inode.length))
}

pub(crate) fn to_wire(ranges: &ByteRanges) -> wire::ByteRanges {
    wire::ByteRanges { bounds: ranges.bounds() }
}

/// The ranges that this client has stored in holes or beyond the committed size, since the last
/// truncation or punch.
///
/// They are kept after they were reported: a server whose map is full records them later, when
/// holes have closed.
#[derive(Default)]
pub(crate) struct Filled {
    ranges: ByteRanges,
    /// Counts additions.
    serial: u64,
    /// The value of `serial` that the server has acknowledged.
    reported: u64,
    /// The value of `serial` at the last write that created a chunk.
    created: u64,
}

impl Filled {
    pub(crate) fn serial(&self) -> u64 {
        self.serial
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.reported < self.serial
    }

    /// Whether the server would take the loss of a whole new chunk for a hole.
    pub(crate) fn has_unreported_chunk(&self) -> bool {
        self.reported < self.created
    }

    pub(crate) fn acknowledge(&mut self, serial: u64) {
        self.reported = self.reported.max(serial);
    }

    /// Forgets the ranges from `offset` on: storage may not keep them.
    pub(crate) fn truncate(&mut self, offset: u64) {
        self.ranges.remove(offset..u64::MAX);
        if self.ranges.is_empty() {
            self.reported = self.serial;
        }
    }
}

impl State {
    /// The end of the last byte of `range` that storage must have, or its start if there is none.
    pub(crate) fn required(&self, range: Range<u64>) -> u64 {
        let published = self.hole_map.required(range.start..range.end.min(self.attr.length));
        let own = self.filled.ranges.within(range).next_back();
        own.map_or(published, |own| own.end.max(published))
    }

    /// A write that ends at `end` is durable, so its chunk reaches at least that far.
    pub(crate) fn note_filled(&mut self, chunk_start: u64, end: u64) {
        let required = self.required(chunk_start..end);
        // Bytes after a failed write are truncated later.
        if required == end || self.failed_from.is_some_and(|lost| end > lost) {
            return;
        }
        self.filled.ranges.insert(chunk_start..end);
        self.filled.serial += 1;
        if required == chunk_start {
            self.filled.created = self.filled.serial;
        }
    }

    /// The filled ranges for the next commit.
    pub(crate) fn unrecorded(&self) -> ByteRanges {
        self.hole_map.unrecorded(&self.filled.ranges, self.attr.length)
    }
}

/// A chunk that ended before a byte that it must have.
pub(crate) struct Miss {
    pub(crate) chunk: ChunkId,
    pub(crate) chain: ChainId,
    /// In the file.
    pub(crate) offset: u64,
}

/// Why a read has no result.
pub(crate) enum ReadFailure {
    /// Either data are lost, or the file was truncated or punched after the read was planned under this inode version.
    Miss(Miss, u64),
    Error(FsError),
}

impl From<FsError> for ReadFailure {
    fn from(error: FsError) -> Self {
        Self::Error(error)
    }
}

impl OpenInode {
    /// Decides what follows the `misses`-th miss of one read: it is repeated with current attributes, or fails. The
    /// caller does not hold the gate, and repeats the read without read-ahead.
    pub(crate) async fn after_miss(&self, miss: &Miss, version: u64, misses: u32) -> Result<(), FsError> {
        let attr = self.settled_attributes(false).await?;
        self.learn(&attr);
        self.state().blocks.clear();
        if misses == 1 {
            // It may have come from an old block of read-ahead.
            return Ok(());
        }
        // Every removal of chunks is preceded by a new version of the inode.
        if (attr.version == version && !attr.shared) || misses >= MAX_MISSES {
            return Err(self.data_lost("read", miss));
        }
        tokio::time::sleep(MISS_PAUSE).await;
        Ok(())
    }

    /// Counts and logs the loss, and returns the error for the program.
    pub(crate) fn data_lost(&self, operation: &str, miss: &Miss) -> FsError {
        let Miss { chunk, chain, offset } = miss;
        let message = format!(
            "cannot {operation} inode {} at offset {offset}: data of chunk {chunk} are missing on chain {chain}; \
             run `ff fs fsck` to list the damaged files",
            self.id
        );
        add(&self.shared.stats.missing_chunks, 1);
        tracing::error!("{message}");
        self.report_damage(FsError::invalid(ErrorKind::Corrupt, message))
    }

    /// If the error means damage, has the metadata server examine the file for its list. Returns the error.
    pub(crate) fn report_damage(&self, error: FsError) -> FsError {
        if error.kind() == ErrorKind::Corrupt && !self.has_reported_damage.swap(true, Ordering::Relaxed) {
            let (connection, id) = (self.shared.meta.connection.clone(), self.id);
            self.shared.meta.connection.spawn(async move {
                let request =
                    |caller| wire::DamageRequest { caller: Some(caller), suspects: vec![id], check: false };
                let reply = connection.ask::<_, wire::DamageReply>("reporting damage", DAMAGE, request).await;
                if let Err(error) = reply {
                    tracing::debug!(%error, inode = id, "cannot report the damage; the next periodic check finds it");
                }
            });
        }
        error
    }

    /// The ranges of these chunks that have no content on storage although they must have. `content` is sorted.
    ///
    /// Programs that skip holes, as `cp` does, must read these ranges and get the error.
    pub(crate) async fn lost_ranges(
        &self,
        chunks: Range<u32>,
        content: &[Range<u64>],
    ) -> Result<Vec<Range<u64>>, FsError> {
        let mut suspects = Vec::new();
        {
            let state = self.state();
            let bytes = u64::from(state.layout.chunk_bytes());
            let range = u64::from(chunks.start) * bytes..u64::from(chunks.end) * bytes;
            if state.required(range.clone()) <= range.start {
                return Ok(Vec::new());
            }
            for index in chunks {
                let start = u64::from(index) * bytes;
                let required = state.required(start..start + bytes);
                let before = &content[..content.partition_point(|extent| extent.start < required)];
                let found = before.last().map_or(start, |extent| extent.end.max(start));
                if found < required {
                    let (chunk, chain) = (state.source(index), state.layout.chain_of(index));
                    let last_byte = Wanted::new(chunk, chain, ((required - 1 - start) as u32, 1), None);
                    suspects.push((found..required, last_byte));
                }
            }
        }
        // Blocks that were punched inside a chunk have no content either, but the chunk keeps its length.
        let (ranges, probes): (Vec<_>, Vec<_>) = suspects.into_iter().unzip();
        let (mut lost, mut result) = (Vec::new(), Ok(()));
        let mut collect = |nth: usize, probe: Result<firefly_net::Buf, FsError>| match probe {
            Ok(byte) if byte.is_empty() => lost.push(ranges[nth].clone()),
            Ok(_) => {}
            Err(error) => result = Err(error),
        };
        self.shared.io.read_many(&probes, &mut collect).await;
        result.map(|()| lost)
    }
}
