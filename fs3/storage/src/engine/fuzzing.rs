//! Fuzzing entry points for a target's on-disk format, and for recovery from it.

use super::checkpoint::ROOT_PAYLOAD;
use super::format::{PageKind, SUPER_BYTES, frame, frame_at, page_crc};
use super::index::decode_page;
use super::leaf::Leaf;
use super::log::Log;
use super::{BLOCK_BYTES, Core, EngineOptions, Header, LogRecord, MemDisk, Superblock};
use firefly_types::bugs::Injected;
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::{ClusterId, TargetId};
use std::sync::LazyLock;

const HEADER: Header = Header { cluster: ClusterId(0xfeed), target: TargetId(7) };
/// A small volume, because each input gets a copy.
const OPTIONS: EngineOptions = EngineOptions {
    capacity_bytes: 4 << 20,
    grow_bytes: 256 << 10,
    log_bytes: 64 << 10,
    first_log_bytes: 24 << 10,
    cache_bytes: 16 << 10,
    group_bytes: 1 << 20,
    plant: Injected::NONE,
};

/// The decoders of single structures.
pub const DECODERS: &[Decoder] = &[
    Decoder {
        name: "superblock",
        check: |bytes| round_trip(&with_checksum(bytes), |b| Superblock::decode(b).ok()?, Superblock::encode),
        seeds: || golden("superblock"),
    },
    Decoder {
        name: "log records",
        check: |bytes| round_trip(bytes, |b| LogRecord::decode_all(b).ok(), |records| encode_all(records)),
        seeds: || golden("record"),
    },
    Decoder {
        name: "log frame",
        check: |bytes| {
            let decode =
                |b: &[u8]| frame_at(b, HEADER.seed()).map(|(sequence, body)| (sequence, body.to_vec()));
            round_trip(bytes, decode, |(sequence, body)| frame(HEADER.seed(), *sequence, body))
        },
        seeds: || vec![frame(HEADER.seed(), 3, b"body")],
    },
    Decoder {
        name: "leaf",
        check: |bytes| round_trip(bytes, |b| Leaf::decode(b).ok(), Leaf::encode),
        seeds: || golden("leaf"),
    },
    Decoder { name: "index page", check: |bytes| decode_page(bytes).is_ok(), seeds: || golden("page") },
];

/// Each of these opens a volume in which the input, with a valid checksum, replaces one structure.
pub const RECOVERY: &[Decoder] = &[
    Decoder {
        name: "volume superblock",
        check: open_with_superblock,
        seeds: || vec![EMPTY.superblock.encode()],
    },
    Decoder { name: "checkpoint root", check: open_with_root, seeds: || vec![EMPTY.root()] },
    Decoder { name: "log replay", check: open_with_log, seeds: log_seeds },
];

/// The golden samples whose title starts with `prefix`.
fn golden(prefix: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &str, at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
    let samples = include_str!("golden/format.hex").split("# ").filter_map(|sample| sample.split_once('\n'));
    samples
        .filter(|(title, _)| title.starts_with(prefix))
        .map(|(_, hex)| (0..hex.trim_end().len()).step_by(2).map(|at| byte(hex, at)).collect())
        .collect()
}

fn encode_all(records: &[LogRecord]) -> Vec<u8> {
    let mut bytes = Vec::new();
    records.iter().for_each(|record| record.encode(&mut bytes));
    bytes
}

/// The input as a superblock with a valid checksum.
fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes.resize(SUPER_BYTES - 4, 0);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// A newly created volume.
struct Volume {
    disk: MemDisk,
    superblock: Superblock,
    log: Log,
}

static EMPTY: LazyLock<Volume> = LazyLock::new(|| {
    let disk = MemDisk::default();
    let (engine, _) = Core::<Vec<u8>>::open(&disk, HEADER, OPTIONS).expect("a volume in memory");
    let log = firefly_types::lock(&engine.writer).log;
    let bytes = disk.snapshot();
    let slots = bytes.chunks(BLOCK_BYTES).take(2).filter_map(|slot| Superblock::decode(slot).ok()?);
    let superblock = slots.max_by_key(|superblock| superblock.generation).expect("a superblock");
    Volume { disk, superblock, log }
});

impl Volume {
    fn root_offset(&self) -> usize {
        self.superblock.root.block as usize * BLOCK_BYTES
    }

    fn root(&self) -> Vec<u8> {
        let start = self.root_offset() + BLOCK_BYTES - ROOT_PAYLOAD;
        self.disk.snapshot()[start..][..self.superblock.root_bytes as usize].to_vec()
    }

    /// Whether a copy opens after these writes, each an offset and its bytes.
    fn opens_with(&self, writes: &[(usize, &[u8])]) -> bool {
        let disk = self.disk.duplicate();
        for (offset, bytes) in writes {
            disk.edit(|volume| volume[*offset..][..bytes.len()].copy_from_slice(bytes));
        }
        Core::<Vec<u8>>::open(&disk, HEADER, OPTIONS).is_ok()
    }
}

fn open_with_superblock(bytes: &[u8]) -> bool {
    let superblock = with_checksum(bytes);
    EMPTY.opens_with(&[(0, &superblock), (BLOCK_BYTES, &superblock)])
}

fn open_with_root(bytes: &[u8]) -> bool {
    let bytes = &bytes[..bytes.len().min(ROOT_PAYLOAD)];
    let mut page = vec![0; BLOCK_BYTES];
    page[BLOCK_BYTES - ROOT_PAYLOAD..][..bytes.len()].copy_from_slice(bytes);
    let mut superblock = Superblock { root_bytes: bytes.len() as u64, ..EMPTY.superblock };
    superblock.root.crc = page_crc(PageKind::Root, &page);
    let superblock = superblock.encode();
    EMPTY.opens_with(&[(0, &superblock), (BLOCK_BYTES, &superblock), (EMPTY.root_offset(), &page)])
}

fn open_with_log(bytes: &[u8]) -> bool {
    let mut log = EMPTY.log;
    let mut append = |body: &[u8]| {
        let frame = frame(HEADER.seed(), log.sequence, body);
        let at = log.place(frame.len() as u64, 0)?;
        log.advance(at, frame.len() as u64);
        Some((log.offset(at) as usize, frame))
    };
    // Recovery discards the last frame if its data blocks are missing, so another frame follows the input.
    let (Some(input), Some(mark)) = (append(bytes), append(&encode_all(&[LogRecord::Mark]))) else {
        return false;
    };
    EMPTY.opens_with(&[(input.0, &input.1), (mark.0, &mark.1)])
}

/// The golden records, with the update changed so that it creates its chunk in free blocks.
fn log_seeds() -> Vec<Vec<u8>> {
    let mut records = LogRecord::decode_all(&golden("record").concat()).expect("golden records");
    for record in &mut records {
        if let LogRecord::Pending(update) = record {
            update.base = 0;
            for change in update.changes.iter_mut().filter(|change| !change.crcs.is_empty()) {
                change.block = EMPTY.superblock.root.block + 8 + change.first;
            }
        }
    }
    (1..=records.len()).map(|count| encode_all(&records[..count])).collect()
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(&[DECODERS, RECOVERY].concat());
}

#[test]
fn recovery_rejects_sizes_and_blocks_at_the_limits_of_their_types() {
    assert!(!open_with_superblock(&Superblock { log_blocks: u32::MAX - 2, ..EMPTY.superblock }.encode()));
    // The root starts with two page counts, the size of its records, and the first page's block.
    for field in [8..16, 16..20] {
        let mut root = EMPTY.root();
        root[field].fill(0xff);
        assert!(!open_with_root(&root));
    }
}
