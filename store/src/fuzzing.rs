//! Fuzzing entry points for the store's log, records, backups and messages.

use crate::log::format::{
    FRAME_HEADER_BYTES, FrameBuilder, Parsed, Record, SEGMENT_HEADER_BYTES, SegmentHeader, find_frame,
    frame_crc, parse_frame,
};
use crate::machine::Position;
use crate::members::{Introduction, Members};
use crate::record::TxnRecord;
use crate::snapshot::SnapshotHead;
use crate::window::Window;
use crate::wire::Said;
use firefly_types::fuzzing::{Decoder, round_trip};
use raft::eraftpb::{Entry, HardState, Message};

const SEGMENT: SegmentHeader = SegmentHeader { store_id: 1, segment: 2, first_frame: 3 };

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "segment header", check: segment_header, seeds: || vec![SEGMENT.encode().into()] },
    Decoder {
        name: "log frame",
        check: log_frame,
        seeds: || {
            let state = HardState { term: 2, vote: 1, commit: 4 };
            vec![encode_frame(&(3, vec![Record::Entry(entry()), Record::HardState(state)]))]
        },
    },
    Decoder {
        name: "transaction",
        check: |bytes| round_trip(bytes, TxnRecord::decode, TxnRecord::encode),
        seeds: || vec![transaction().encode()],
    },
    Decoder {
        name: "conflict window",
        check: |bytes| round_trip(bytes, Window::decode, Window::encode),
        seeds: || vec![window().encode()],
    },
    Decoder {
        name: "members",
        check: |bytes| round_trip(bytes, Members::decode, Members::encode),
        seeds: || vec![members().encode()],
    },
    Decoder {
        name: "membership change",
        check: |bytes| round_trip(bytes, Introduction::decode, Introduction::encode),
        seeds: || vec![Introduction { group: 1, id: 2, address: "node:1".into() }.encode()],
    },
    Decoder { name: "group message", check: group_message, seeds: group_messages },
    crate::backup::fuzzing::FILE,
];

fn transaction() -> TxnRecord {
    TxnRecord {
        read_version: 4,
        keys: [b"a".into()].into(),
        ranges: [(b"b".into(), b"c".into())].into(),
        writes: [(b"d".into(), Some(b"value".into())), (b"e".into(), None)].into(),
    }
}

fn entry() -> Entry {
    Entry { index: 5, term: 2, data: transaction().encode(), ..Entry::default() }
}

fn window() -> Window {
    let mut window = Window::default();
    window.record(5, transaction().writes.keys().map(Vec::as_slice));
    window
}

fn members() -> Members {
    Members { addresses: [(1, "node:1".into())].into(), ..Members::alone(7) }
}

fn segment_header(bytes: &[u8]) -> bool {
    let mut bytes = bytes.to_vec();
    if let Some((head, crc)) = bytes.get_mut(..SEGMENT_HEADER_BYTES).and_then(<[u8]>::split_last_chunk_mut) {
        *crc = crc32c::crc32c(head).to_le_bytes();
    }
    round_trip(&bytes, |b| SegmentHeader::decode(b).ok(), |header| header.encode().into())
}

fn encode_frame((sequence, records): &(u64, Vec<Record>)) -> Vec<u8> {
    let mut frame = FrameBuilder::new();
    for record in records {
        match record {
            Record::Entry(entry) => frame.entry(entry),
            Record::HardState(state) => frame.hard_state(state),
        }
    }
    frame.finish(SEGMENT.store_id, SEGMENT.segment, *sequence)
}

fn log_frame(bytes: &[u8]) -> bool {
    let SegmentHeader { store_id, segment, .. } = SEGMENT;
    let mut bytes = bytes.to_vec();
    // A valid checksum lets the fuzzer reach the records.
    if let Some((head, rest)) = bytes.split_first_chunk_mut::<FRAME_HEADER_BYTES>()
        && let Some(payload) = rest.get(..u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize)
    {
        let crc = frame_crc(store_id, segment, &head[..20], payload);
        head[20..].copy_from_slice(&crc.to_le_bytes());
    }
    let decode = |bytes: &[u8]| match parse_frame(bytes, store_id, segment) {
        Parsed::Frame(frame) => Some((frame.sequence, frame.records)),
        Parsed::End | Parsed::Bad(_) => None,
    };
    let is_accepted = round_trip(&bytes, decode, encode_frame);
    assert_eq!(find_frame(&bytes, 0, store_id, segment) == Some(0), is_accepted);
    is_accepted
}

fn group_message(bytes: &[u8]) -> bool {
    // Messages cannot be compared, so their encodings are.
    let decode = |bytes: &[u8]| {
        Said::decode(bytes).map(|((group, address), message)| message.encode((group, &address)))
    };
    round_trip(bytes, decode, Vec::clone)
}

fn group_messages() -> Vec<Vec<u8>> {
    let position = Position { applied: 5, term: 2 };
    let messages = [
        Said::Message(Message { from: 1, to: 2, entries: vec![entry()], ..Message::default() }),
        Said::Head(SnapshotHead { position, members: members(), window: window() }),
        Said::Pairs(vec![(b"key".into(), b"value".into())]),
    ];
    messages.map(|message| message.encode((7, "node:1"))).into()
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
