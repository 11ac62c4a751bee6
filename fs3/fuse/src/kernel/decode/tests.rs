//! Golden requests and random input for the decoder.

use super::*;
use crate::kernel::channel::OPERATIONS;
use rand::{Rng, RngExt, SeedableRng};

/// A request as this machine's kernel sends it.
fn request(opcode: u32, fields: &[&[u8]]) -> Vec<u8> {
    let body = fields.concat();
    let head = [40 + body.len() as u32, opcode, 6, 0, 9, 0, 1000, 100, 77, 0];
    [head.map(u32::to_ne_bytes).concat(), body].concat()
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

fn decoded(bytes: &[u8]) -> Operation<'_> {
    let (header, opcode, body) = header(bytes).unwrap();
    assert_eq!(header, Header { unique: 6, node: INodeNo(9), uid: 1000, gid: 100, pid: 77 });
    operation(opcode, body).unwrap()
}

/// One request of each layout, with its decoded form. 64-bit fields are written low word first, as
/// on the supported little-endian machines.
fn golden() -> Vec<(Vec<u8>, Operation<'static>)> {
    let (fh, name) = (FileHandle(3), OsStr::new("name"));
    let lock =
        |flock| Lock { owner: LockOwner(8), start: 10, end: 19, kind: LockKind::Write, pid: 70, flock };
    let copy = |is_wide| {
        let (ino, to) = (INodeNo(4), FileHandle(5));
        Operation::CopyFileRange(CopyRange {
            from: fh,
            offset: 10,
            ino,
            to,
            offset_to: 11,
            length: 12,
            is_wide,
        })
    };
    vec![
        (request(1, &[b"name\0"]), Operation::Lookup { name }),
        (request(3, &[&words(&[1, 0, 3, 0])]), Operation::GetAttr { fh: Some(fh) }),
        (request(3, &[&words(&[0, 0, 3, 0])]), Operation::GetAttr { fh: None }),
        (
            // Sets size, an explicit atime, mtime to now, and mode.
            request(
                4,
                &[&words(&[
                    0x139,
                    0,
                    3,
                    0,
                    500,
                    0,
                    0,
                    0,
                    0xffff_fffe,
                    0xffff_ffff,
                    0,
                    0,
                    0,
                    0,
                    5,
                    6,
                    7,
                    0o640,
                    0,
                    1,
                    2,
                    0,
                ])],
            ),
            Operation::SetAttr(SetAttr {
                mode: Some(0o640),
                uid: None,
                gid: None,
                size: Some(500),
                atime: Some(TimeOrNow::SpecificTime(Timestamp { seconds: -2, nanos: 5 })),
                mtime: Some(TimeOrNow::Now),
                fh: None,
            }),
        ),
        (request(6, &[b"name\0to\0"]), Operation::SymLink { name, target: OsStr::new("to") }),
        (
            request(45, &[&words(&[4, 0, 1, 0]), b"name\0new\0"]),
            Operation::Rename {
                name,
                parent: INodeNo(4),
                newname: OsStr::new("new"),
                flags: RenameFlags::NOREPLACE,
            },
        ),
        (
            request(35, &[&words(&[0o101, 0o644, 0o22, 0]), b"name\0"]),
            Operation::Create { name, mode: 0o644, umask: 0o22, flags: OpenFlags(0o101) },
        ),
        (
            request(51, &[&words(&[0o101, 0o644, 0o22, 0]), b"/\0"]),
            Operation::Create { name: OsStr::new(""), mode: 0o644, umask: 0o22, flags: OpenFlags(0o101) },
        ),
        (
            request(16, &[&words(&[3, 0, 4096, 0, 5, 1, 8, 0, 1, 0]), b"bytes"]),
            Operation::Write(Write {
                fh,
                offset: 4096,
                write_flags: WriteFlags::FUSE_WRITE_CACHE,
                flags: OpenFlags(1),
                data: b"bytes",
            }),
        ),
        (request(25, &[&words(&[3, 0, 0, 0, 8, 0])]), Operation::Flush { fh, owner: LockOwner(8) }),
        (request(18, &[&words(&[3, 0, 2, 2, 8, 0])]), Operation::Release(fh)),
        (
            request(21, &[&words(&[5, 1]), b"name\0value"]),
            Operation::SetXAttr { name, value: b"value", flags: 1 },
        ),
        (
            request(32, &[&words(&[3, 0, 8, 0, 10, 0, 19, 0, 1, 70, 1, 0])]),
            Operation::SetLk { fh, lock: lock(true), wait: false },
        ),
        (
            request(33, &[&words(&[3, 0, 8, 0, 10, 0, 19, 0, 1, 70, 0, 0])]),
            Operation::SetLk { fh, lock: lock(false), wait: true },
        ),
        (request(36, &[&words(&[4, 0])]), Operation::Interrupt { unique: 4 }),
        (
            request(26, &[&words(&[7, 45, 131_072, 1 << 30 | 1, 1 << 3]), &[0; 44]]),
            Operation::Init(Init {
                major: 7,
                minor: 45,
                max_readahead: 131_072,
                flags: InitFlags::FUSE_ASYNC_READ
                    | InitFlags::FUSE_INIT_EXT
                    | InitFlags::FUSE_HAS_EXPIRE_ONLY,
            }),
        ),
        (
            request(39, &[&words(&[3, 0, 0, 0x5401, 9, 0, 5, 60]), b"bytes"]),
            Operation::IoCtl(IoCtl { fh: Some(fh), command: 0x5401, data: b"bytes" }),
        ),
        (
            request(39, &[&words(&[3, 0, 1 << 4, 0x5401, 9, 0, 0, 60])]),
            Operation::IoCtl(IoCtl { fh: None, command: 0x5401, data: b"" }),
        ),
        (request(47, &[&words(&[3, 0, 10, 0, 4, 0, 5, 0, 11, 0, 12, 0, 0, 0])]), copy(false)),
        (request(53, &[&words(&[3, 0, 10, 0, 4, 0, 5, 0, 11, 0, 12, 0, 0, 0])]), copy(true)),
        (request(34, &[&words(&[6, 0])]), Operation::Access { rights: 6 }),
        (request(52, &[]), Operation::Other { opcode: 52 }),
    ]
}

#[test]
fn golden_requests_decode_correctly() {
    for (bytes, operation) in golden() {
        assert_eq!(decoded(&bytes), operation);
    }
    let batch = request(42, &[&words(&[2, 0, 5, 0, 1, 0, 6, 0, 3, 0])]);
    let Operation::BatchForget { nodes } = decoded(&batch) else { panic!("not a batch") };
    assert_eq!(forgotten(nodes).collect::<Vec<_>>(), [(INodeNo(5), 1), (INodeNo(6), 3)]);
}

#[test]
fn every_blocking_operation_has_a_metric_name() {
    for (bytes, operation) in golden() {
        let opcode = u32::from_ne_bytes(*bytes[4..].first_chunk().unwrap()) as usize;
        let is_named = OPERATIONS.get(opcode).is_some_and(|name| !name.is_empty());
        let nobody_waits = matches!(
            operation,
            Operation::Init(_)
                | Operation::Forget { .. }
                | Operation::Interrupt { .. }
                | Operation::Release(_)
                | Operation::ReleaseDir(_)
                | Operation::Destroy
                | Operation::Other { .. }
        );
        assert_eq!(is_named, !nobody_waits, "{operation:?}");
    }
}

#[test]
fn truncated_requests_are_rejected() {
    for (bytes, operation) in golden() {
        if matches!(operation, Operation::Other { .. }) {
            continue;
        }
        // The kernel always sends the meaningful fields; only reserved ones may be absent.
        assert_eq!(
            super::operation(u32::from_ne_bytes(*bytes[4..].first_chunk().unwrap()), &[]),
            Err(Malformed)
        );
        assert_eq!(header(&bytes[..bytes.len() - 1]), Err(Malformed));
    }
}

#[test]
fn arbitrary_bytes_never_cause_a_panic() {
    let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let golden = golden();
    for _ in 0..200_000 {
        let mut bytes = match random.random_range(0..4) {
            0 => {
                let mut bytes = vec![0; random.random_range(0..300)];
                random.fill_bytes(&mut bytes);
                bytes
            }
            _ => golden[random.random_range(0..golden.len())].0.clone(),
        };
        for _ in 0..random.random_range(0..4) {
            if let Some(last) = bytes.len().checked_sub(1) {
                bytes[random.random_range(0..=last)] = random.random();
            }
        }
        if random.random() {
            bytes.truncate(random.random_range(0..=bytes.len()));
        }
        // With a valid length, the decoder gets past the header.
        let length = (bytes.len() as u32).to_ne_bytes();
        bytes.iter_mut().zip(length).for_each(|(byte, right)| *byte = right);
        if let Ok((_, _, body)) = header(&bytes)
            && let Ok(Operation::BatchForget { nodes }) = operation(random.random_range(0..60), body)
        {
            assert_eq!(forgotten(nodes).count(), nodes.len() / 16);
        }
    }
}
