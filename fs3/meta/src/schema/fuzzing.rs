//! Fuzzing entry points for metadata records, their keys and ACLs.

use super::records::{decode_coded, encode_coded};
use super::*;
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::{ChainId, ClientId, DataId, ErrorKind, Generation, InodeId, WireError};
use fs3_core::acl::Acl;
use fs3_core::coding::{Coded, Codings, Scheme};
use fs3_core::shares::{Share, Shares};
use fs3_core::sparse::HoleMap;

const ID: InodeId = InodeId(9);
const STAMP: Stamp = Stamp { seconds: 5, nanos: 6 };

/// The decoder of a record type with `encode` and `decode`, seeded with the given values.
macro_rules! record {
    ($record:ident: $($seed:expr),+) => {
        Decoder {
            name: stringify!($record),
            check: |bytes| round_trip(bytes, |b| $record::decode(b).ok(), $record::encode),
            seeds: || vec![$($seed.encode()),+],
        }
    };
}

/// The decoders of this module.
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "InodeRecord", check: inode, seeds: inodes },
    record!(DirTimes: DirTimes::default()),
    record!(DentryRecord: DentryRecord { inode: ID, kind: Kind::File }),
    record!(SessionRecord: SessionRecord { client: ClientId(1), epoch: 2, write: true, uid: 3, truncates: 4 }),
    record!(ClientRecord: ClientRecord::default()),
    record!(LaneRecord:
        reply(LaneReply::Done(vec![1, 2])),
        reply(LaneReply::Refused(WireError::new(ErrorKind::NotEmpty, "not empty")))),
    record!(GarbageRecord: GarbageRecord { since: STAMP, layout: layout() }),
    record!(DroppedRecord: DroppedRecord { layout: layout(), spans: vec![(2, 3)] }),
    record!(KeptRecord: trash_entry()),
    record!(HistoryRecord: HistoryRecord(None), HistoryRecord(Some(vec![1, 2]))),
    record!(SnapshotRecord: SnapshotRecord {
        exclude: vec!["a/b".into()],
        excluded: vec![ID],
        holds: vec![HoldRecord { name: "job".into(), uid: 1, expires: 2 }],
        ..SnapshotRecord::default()
    }),
    record!(ScheduleRecord: ScheduleRecord {
        uid: 1,
        path: b"/a".to_vec(),
        rules: vec![fs3_core::schedule::Rule { name: "hourly".into(), interval_s: 3600, keep: 24 }],
        exclude: vec!["b".into()],
    }),
    record!(Usage: Usage::default()),
    record!(QuotaRecord: QuotaRecord { of: Limited::Directory(ID), bytes: 3, inodes: 4, work: Work::Join(5) }),
    record!(Tally: Tally::default(), tally()),
    record!(Settings: Settings { keep_s: Some(60), coding: Scheme::new(6, 2) }),
    Decoder {
        name: "SmallRecord",
        check: inline_data,
        seeds: || vec![SmallRecord::new(vec![1; 9]).encode()],
    },
    Decoder {
        name: "erasure coding",
        check: |bytes| round_trip(bytes, |b| decode_coded(b).ok(), encode_coded),
        seeds: || {
            let chains = vec![ChainId(7), ChainId(8), ChainId(9)];
            let coded = Scheme::new(2, 1).and_then(|scheme| Coded::new(scheme, 4096, 2, 12_289, chains));
            coded.iter().map(encode_coded).collect()
        },
    },
    Decoder { name: "key", check: key, seeds: || vec![keys::inode(ID), keys::dentry(ID, b"name")] },
    Decoder { name: "ACL", check: acl, seeds: || vec![acl_seed()] },
];

fn layout() -> FileLayout {
    FileLayout { chunk_bytes: 1 << 20, stripe: 2, coding: Scheme::new(6, 2), chains: vec![7, 8] }
}

fn reply(reply: LaneReply) -> LaneRecord {
    LaneRecord { epoch: 1, sequence: 2, method: 3, reply }
}

fn trash_entry() -> KeptRecord {
    let directory = Some(KeptDirectory { since: 4, is_whole: true, inode: vec![1, 2] });
    KeptRecord { inode: ID, kind: Kind::Directory, expires: 3, directory }
}

fn tally() -> Tally {
    let mut tally = Tally::default();
    tally.charge(7, Usage { inodes: 3, bytes: 4 });
    tally
}

fn inode(bytes: &[u8]) -> bool {
    let stored = |inode| InodeRecord { has_unknown_holes: false, ..inode };
    let decode = |bytes: &[u8]| InodeRecord::decode(ID, bytes).ok().map(stored);
    // Every lookup converts the record for its reply.
    let _ = decode(bytes).map(|inode| inode.to_wire());
    round_trip(bytes, decode, InodeRecord::encode)
}

/// Inodes with each optional part, and one that needs a migration.
fn inodes() -> Vec<Vec<u8>> {
    let plain = InodeRecord {
        id: ID,
        kind: Kind::File,
        mode: 0o644,
        uid: 1000,
        gid: 1000,
        nlink: 1,
        length: 1 << 30,
        atime: STAMP,
        mtime: STAMP,
        ctime: STAMP,
        btime: STAMP,
        data: DataId(1),
        generation: Generation(2),
        truncates: 3,
        rdev: 0,
        parent: InodeId(1),
        version: 4,
        layout: layout(),
        target: Vec::new(),
        quota: 0,
        lists: Lists::default(),
        shares: Shares::default(),
        holes: HoleMap::default(),
        has_unknown_holes: false,
        codings: Codings::new(),
        access: None,
    };
    let limited = InodeRecord { quota: 7, ..plain.clone() };
    let shares = Shares::new(vec![Share { span: (2, 3), data: (DataId(8), Generation(1)) }]);
    let cloned = InodeRecord { shares: shares.expect("one range is in order"), ..limited.clone() };
    let holes = HoleMap::from_bounds(&[16, 32]).expect("one range is in order");
    let sparse = InodeRecord { holes, ..cloned.clone() };
    let mut seeds = Vec::from([plain, limited, cloned, sparse].map(|inode| inode.encode()));
    seeds.push([&[3], &seeds[2][1..seeds[2].len() - 4]].concat());
    seeds
}

fn inline_data(bytes: &[u8]) -> bool {
    // The fuzzer cannot guess a checksum, so the input also serves as the data of a valid record.
    let decode = |bytes: &[u8]| SmallRecord::decode(bytes).ok();
    round_trip(&SmallRecord::new(bytes.into()).encode(), decode, SmallRecord::encode);
    round_trip(bytes, decode, SmallRecord::encode)
}

fn key(key: &[u8]) -> bool {
    [
        keys::inode_number(key).is_ok(),
        keys::entry_parent(key).is_ok(),
        keys::dentry_name(key).is_ok(),
        keys::xattr_name(key).is_ok(),
        keys::versioned(key).is_some(),
        keys::history_origin(key).is_ok(),
        keys::changed_origin(key).is_ok(),
        keys::session_id(key).is_ok(),
        keys::tail_inode(key).is_ok(),
        keys::client_session_id(key).is_ok(),
        keys::client_id(key).is_ok(),
        keys::data_id(key).is_ok(),
        keys::holder_inode(key).is_ok(),
        keys::dropped_at(key).is_ok(),
        keys::coded_data(key).is_ok(),
        keys::uncoded_inode(key).is_ok(),
        keys::condemned_inode(key).is_ok(),
        keys::quota_number(key).is_ok(),
        keys::kept_name(key).is_ok(),
        keys::kept_until_name(key).is_ok(),
    ]
    .contains(&true)
}

fn acl(bytes: &[u8]) -> bool {
    if let Some(mut acl) = Acl::parse(bytes) {
        assert_eq!(acl.for_new(0o640).mode(), acl.mode() & 0o640);
        acl.set_mode(0o751);
        assert_eq!(Acl::parse(&acl.encode()).map(|acl| acl.mode()), Some(0o751));
    }
    round_trip(bytes, Acl::parse, Acl::encode)
}

/// An ACL with one entry of each type, in Linux's format.
fn acl_seed() -> Vec<u8> {
    let entry = |tag: u32| [tag | 6 << 16, 1000];
    [2].into_iter()
        .chain([1, 2, 4, 8, 16, 32].into_iter().flat_map(entry))
        .flat_map(u32::to_le_bytes)
        .collect()
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
