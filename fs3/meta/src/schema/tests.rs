//! Records byte by byte, and decoders under garbage.

use super::records::{decode_coded, encode_coded};
use super::*;
use firefly_types::{ChainId, ClientId, DataId, ErrorKind, Generation, InodeId, WireError};
use fs3_core::coding::{Coded, Codings, Scheme};
use fs3_core::shares::{Share, Shares};
use fs3_core::sparse::HoleMap;
use proptest::prelude::*;

/// Bytes from hexadecimal text with blanks.
pub(crate) fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits.chunks(2).map(|d| u8::from_str_radix(std::str::from_utf8(d).unwrap(), 16).unwrap()).collect()
}

fn layout() -> FileLayout {
    FileLayout { chunk_bytes: 1 << 20, stripe: 2, coding: None, chains: vec![7, 8] }
}

pub(crate) fn inode() -> InodeRecord {
    let at = |seconds| Stamp { seconds, nanos: 0x0a0b_0c0d };
    InodeRecord {
        id: InodeId(9),
        kind: Kind::File,
        mode: 0o4755,
        uid: 1000,
        gid: 1001,
        nlink: 2,
        length: 0x0102_0304_0506_0708,
        atime: at(1),
        mtime: at(2),
        ctime: at(3),
        btime: at(-1),
        data: DataId(0x11),
        generation: Generation(0x22),
        truncates: 0x33,
        rdev: 0x44,
        parent: InodeId(0x55),
        version: 0x66,
        layout: layout(),
        target: b"to".to_vec(),
        quota: 0,
        lists: Lists::default(),
        shares: Shares::default(),
        holes: HoleMap::default(),
        has_unknown_holes: false,
        codings: Codings::new(),
        access: None,
    }
}

pub(crate) fn shares() -> Shares {
    let share = |first, last, data| Share { span: (first, last), data: (DataId(data), Generation(1)) };
    Shares::new(vec![share(2, 3, 0x88), share(5, 5, 0x99)]).unwrap()
}

const LAYOUT: &str = "00001000 02000000 02000000 07000000 08000000";

/// The fields of [`inode`], from its kind to its target.
pub(crate) const INODE_FIELDS: &str = "01 ed090000 e8030000 e9030000 02000000 0807060504030201
    0100000000000000 0d0c0b0a 0200000000000000 0d0c0b0a
    0300000000000000 0d0c0b0a ffffffffffffffff 0d0c0b0a
    1100000000000000 22000000 3300000000000000 44000000 5500000000000000 6600000000000000
    00001000 02000000 02000000 07000000 08000000 02000000 746f";

/// The encoding of [`shares`].
pub(crate) const INODE_SHARES: &str =
    "02000000 01 02000000 03000000 8800000000000000 01000000 01 05000000 05000000 9900000000000000 01000000";

#[test]
fn golden_inode() {
    let bytes = hex(&format!("04 {INODE_FIELDS} 0000000000000000 00 00000000 00000000"));
    assert_eq!((inode().encode(), InodeRecord::decode(InodeId(9), &bytes)), (bytes, Ok(inode())));
    let (lists, holes) =
        (Lists { access: true, default: true }, HoleMap::from_bounds(&[0x10, 0x20]).unwrap());
    let full = InodeRecord { quota: 0x77, lists, shares: shares(), holes, ..inode() };
    let bytes = hex(&format!(
        "04 {INODE_FIELDS} 7700000000000000 03 {INODE_SHARES} 01000000 1000000000000000 2000000000000000"
    ));
    assert_eq!((full.encode(), InodeRecord::decode(InodeId(9), &bytes)), (bytes, Ok(full)));
}

#[test]
fn golden_small_records() {
    let stamp = Stamp { seconds: 5, nanos: 6 };
    let times = DirTimes { mtime: stamp, ctime: Stamp { seconds: 7, nanos: 8 }, version: 9 };
    let bytes = hex("01 0500000000000000 06000000 0700000000000000 08000000 0900000000000000");
    assert_eq!((times.encode(), DirTimes::decode(&bytes)), (bytes, Ok(times)));

    let dentry = DentryRecord { inode: InodeId(0x0102), kind: Kind::Symlink };
    let bytes = hex("01 03 0201000000000000");
    assert_eq!((dentry.encode(), DentryRecord::decode(&bytes)), (bytes, Ok(dentry)));

    let session = SessionRecord { client: ClientId(1), epoch: 2, write: true, uid: 3, truncates: 4 };
    let bytes = hex("01 0100000000000000 0200000000000000 01 03000000 0400000000000000");
    assert_eq!((session.encode(), SessionRecord::decode(&bytes)), (bytes, Ok(session)));

    let client = ClientRecord { epoch: 1, expired_through: 2, drained_through: 3 };
    let bytes = hex("01 0100000000000000 0200000000000000 0300000000000000");
    assert_eq!((client.encode(), ClientRecord::decode(&bytes)), (bytes, Ok(client)));

    let garbage = GarbageRecord { since: stamp, layout: layout() };
    let bytes = hex(&format!("01 0500000000000000 06000000 {LAYOUT}"));
    assert_eq!((garbage.encode(), GarbageRecord::decode(&bytes)), (bytes, Ok(garbage)));

    let dropped = DroppedRecord { layout: layout(), spans: vec![(2, 3)] };
    let bytes = hex(&format!("01 {LAYOUT} 01000000 02000000 03000000"));
    assert_eq!((dropped.encode(), DroppedRecord::decode(&bytes)), (bytes, Ok(dropped)));

    let coding = FileLayout { coding: Scheme::new(6, 2), ..layout() };
    let dropped = DroppedRecord { layout: coding, spans: Vec::new() };
    let bytes = hex("01 00001000 02000602 02000000 07000000 08000000 00000000");
    assert_eq!((dropped.encode(), DroppedRecord::decode(&bytes)), (bytes, Ok(dropped)));

    let coded =
        Coded::new(Scheme::new(2, 1).unwrap(), 4096, 2, 12_289, vec![ChainId(7), ChainId(8), ChainId(9)])
            .unwrap();
    let bytes = hex("01 02 01 00100000 02000000 0130000000000000 03000000 07000000 08000000 09000000");
    assert_eq!((encode_coded(&coded), decode_coded(&bytes)), (bytes, Ok(coded)));

    let small = SmallRecord::new(b"123456789".to_vec());
    let bytes = hex("01 839206e3 09000000 313233343536373839");
    assert_eq!((small.encode(), SmallRecord::decode(&bytes)), (bytes.clone(), Ok(small)));
    let damaged = [&bytes[..bytes.len() - 1], b"8"].concat();
    assert!(SmallRecord::decode(&damaged).is_err_and(|error| error.kind() == ErrorKind::Corrupt));

    let kept = KeptRecord { inode: InodeId(2), kind: Kind::File, expires: 3, directory: None };
    let bytes = hex("01 01 0200000000000000 0300000000000000");
    assert_eq!((kept.encode(), KeptRecord::decode(&bytes)), (bytes, Ok(kept.clone())));
    let directory = Some(KeptDirectory { since: 4, is_whole: true, inode: vec![0xaa, 0xbb] });
    let kept = KeptRecord { kind: Kind::Directory, directory, ..kept };
    let bytes = hex("01 02 0200000000000000 0300000000000000 0400000000000000 01 02000000 aabb");
    assert_eq!((kept.encode(), KeptRecord::decode(&bytes)), (bytes, Ok(kept)));

    for (of, work, bytes) in [
        (Limited::Directory(InodeId(2)), Work::Join(5), "01 0200000000000000"),
        (Limited::User(2), Work::Count(5), "02 0200000000000000"),
        (Limited::User(2), Work::Done, "02 0200000000000000"),
        (Limited::Directory(InodeId(2)), Work::Leave(5), "01 0200000000000000"),
    ] {
        let (kind, number) = match work {
            Work::Done => ("00", "00"),
            Work::Count(_) => ("01", "05"),
            Work::Join(_) => ("02", "05"),
            Work::Leave(_) => ("03", "05"),
        };
        let quota = QuotaRecord { of, bytes: 3, inodes: 4, work };
        let limits = "0300000000000000 0400000000000000";
        let bytes = hex(&format!("01 {bytes} {limits} {kind} {number}00000000000000"));
        assert_eq!((quota.encode(), QuotaRecord::decode(&bytes)), (bytes, Ok(quota)));
    }
    let mut tally = Tally { all: Usage { inodes: 1, bytes: -2 }, ..Tally::default() };
    assert_eq!(tally.encode(), tally.all.encode());
    tally.charge(7, Usage { inodes: 3, bytes: 4 });
    let bytes = hex(
        "02 0100000000000000 feffffffffffffff 01000000 0700000000000000 0300000000000000 0400000000000000",
    );
    assert_eq!((tally.encode(), Tally::decode(&bytes)), (bytes, Ok(tally)));

    let usage = Usage { inodes: 1, bytes: -2 };
    let bytes = hex("01 0100000000000000 feffffffffffffff");
    assert_eq!((usage.encode(), Usage::decode(&bytes)), (bytes, Ok(usage)));
}

#[test]
fn golden_exactly_once_records() {
    let head = "01 0100000000000000 0200000000000000 04010000";
    let with = |reply| LaneRecord { epoch: 1, sequence: 2, method: 0x0104, reply };
    let done = with(LaneReply::Done(vec![0xaa, 0xbb]));
    let bytes = hex(&format!("{head} 00 02000000 aabb"));
    assert_eq!((done.encode(), LaneRecord::decode(&bytes)), (bytes, Ok(done)));
    let refused = with(LaneReply::Refused(WireError::new(ErrorKind::NotEmpty, "no")));
    let bytes = hex(&format!("{head} 01 0c000000 02000000 6e6f"));
    assert_eq!((refused.encode(), LaneRecord::decode(&bytes)), (bytes, Ok(refused)));
}

#[test]
fn another_format_or_a_cut_record_is_an_error() {
    let good = inode().encode();
    for len in 0..good.len() {
        assert!(InodeRecord::decode(InodeId(9), &good[..len]).is_err(), "{len}");
    }
    let longer = [good.as_slice(), &[0]].concat();
    assert!(InodeRecord::decode(InodeId(9), &longer).is_err());
    let mut newer = good.clone();
    newer[0] = 5;
    let error = InodeRecord::decode(InodeId(9), &newer).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("format 5"), "{error}");
}

proptest! {
    /// Whatever decodes is exactly what would be written.
    #[test]
    fn decoders_survive_anything(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), first in 0u8..5) {
        if let Some(version) = bytes.first_mut() {
            *version = first;
        }
        if let Ok(inode) = InodeRecord::decode(InodeId(9), &bytes) && first == 4 {
            prop_assert_eq!(inode.encode(), bytes.clone());
        }
        if let Ok(times) = DirTimes::decode(&bytes) {
            prop_assert_eq!(times.encode(), bytes.clone());
        }
        if let Ok(dentry) = DentryRecord::decode(&bytes) {
            prop_assert_eq!(dentry.encode(), bytes.clone());
        }
        if let Ok(garbage) = GarbageRecord::decode(&bytes) {
            prop_assert_eq!(garbage.encode(), bytes.clone());
        }
        if let Ok(coded) = decode_coded(&bytes) {
            prop_assert_eq!(encode_coded(&coded), bytes.clone());
        }
        if let Ok(quota) = QuotaRecord::decode(&bytes) {
            prop_assert_eq!(quota.encode(), bytes.clone());
        }
        if let Ok(tally) = Tally::decode(&bytes) {
            prop_assert_eq!(tally.encode(), bytes.clone());
        }
        if let Ok(kept) = KeptRecord::decode(&bytes) {
            prop_assert_eq!(kept.encode(), bytes.clone());
        }
        if let Ok(dropped) = DroppedRecord::decode(&bytes) {
            prop_assert_eq!(dropped.encode(), bytes.clone());
        }
        if let Ok(small) = SmallRecord::decode(&bytes) {
            prop_assert_eq!(small.encode(), bytes.clone());
        }
        let _ = (SessionRecord::decode(&bytes), ClientRecord::decode(&bytes));
        let _ = (LaneRecord::decode(&bytes), Usage::decode(&bytes));
    }

    /// One flipped byte of a real record is read as something else or refused, never a panic.
    #[test]
    fn decoders_survive_damage(at in 0usize..220, to: u8) {
        let mut bytes = InodeRecord { shares: shares(), ..inode() }.encode();
        let at = at % bytes.len();
        bytes[at] = to;
        let _ = InodeRecord::decode(InodeId(9), &bytes);
    }
}

#[test]
fn a_staging_slot_has_its_documented_key() {
    let key = keys::staging_slot(DataId(0x0102), ClientId(3));
    assert_eq!(key, b"mg\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03");
    assert_eq!(keys::staging_data(&key).unwrap(), DataId(0x0102));
}

#[test]
fn golden_snapshot_records() {
    let snapshot = SnapshotRecord {
        id: 1,
        slot: 2,
        root: InodeId(3),
        path: b"/a".to_vec(),
        name: "n".into(),
        created: Stamp { seconds: 4, nanos: 5 },
        uid: 6,
        exclude: vec!["x/".into()],
        excluded: vec![InodeId(7)],
        rule: "r".into(),
        is_temporary: true,
        is_deleted: true,
        holds: vec![HoldRecord { name: "h".into(), uid: 8, expires: 9 }],
        ..SnapshotRecord::default()
    };
    let bytes = hex("01 0100000000000000 02000000 0300000000000000 02000000 2f61 01000000 6e \
         0400000000000000 05000000 06000000 01000000 02000000 782f 01000000 0700000000000000 \
         01000000 72 05 01000000 01000000 68 08000000 0900000000000000");
    assert_eq!((snapshot.encode(), SnapshotRecord::decode(&bytes)), (bytes, Ok(snapshot)));

    for (record, text) in
        [(HistoryRecord(None), "01 00"), (HistoryRecord(Some(vec![7])), "01 01 01000000 07")]
    {
        assert_eq!((record.encode(), HistoryRecord::decode(&hex(text))), (hex(text), Ok(record)));
    }

    let rules = vec![fs3_core::schedule::Rule { name: "r".into(), interval_s: 3600, keep: 24 }];
    let schedule = ScheduleRecord { uid: 6, path: b"/a".to_vec(), rules, exclude: vec!["x".into()] };
    let bytes =
        hex("01 06000000 02000000 2f61 01000000 01000000 72 100e000000000000 18000000 01000000 01000000 78");
    assert_eq!((schedule.encode(), ScheduleRecord::decode(&bytes)), (bytes, Ok(schedule)));
}
