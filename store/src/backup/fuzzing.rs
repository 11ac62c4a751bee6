//! The fuzzing entry point for backup files.

use super::file::{Head, Reader, Writer};
use firefly_types::fuzzing::{Decoder, round_trip};

type Contents = (Head, Vec<(Vec<u8>, Option<Vec<u8>>)>);

pub(crate) const FILE: Decoder = Decoder {
    name: "backup file",
    check: |bytes| {
        let mut bytes = bytes.to_vec();
        if let Some((body, crc)) = bytes.split_last_chunk_mut() {
            *crc = crc32c::crc32c(body).to_le_bytes();
        }
        round_trip(&bytes, decode, encode)
    },
    seeds: || {
        let changes = vec![(b"a".into(), Some(b"value".into())), (b"b".into(), None)];
        vec![encode(&(Head { run: 1, number: 2, moment: 3 }, changes))]
    },
};

fn decode(bytes: &[u8]) -> Option<Contents> {
    let mut reader = Reader::new(bytes).ok()?;
    let changes = std::iter::from_fn(|| reader.next().transpose()).collect::<Result<_, _>>().ok()?;
    Some((reader.head, changes))
}

fn encode((head, changes): &Contents) -> Vec<u8> {
    let mut writer = Writer::new();
    for (key, value) in changes {
        writer.put(key, value.as_deref());
    }
    writer.end(*head)
}
