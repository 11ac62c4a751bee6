//! The fuzzing entry point for RPC messages over RDMA.

use super::wire::{Kind, PART_HEADER, decode_message, decode_part, message_header, part_header};
use super::wire::{MESSAGE_HEADER, check_extents, encode_extents, extents};
use crate::fuzzing::request;
use crate::link::Window;
use firefly_types::fuzzing::{Decoder, round_trip};

pub(crate) const SEND: Decoder = Decoder {
    name: "RDMA SEND",
    check: |bytes| {
        let Ok((kind, grant)) = decode_part(bytes) else { return false };
        assert_eq!(part_header(kind, grant), bytes[..PART_HEADER]);
        if let Ok((header, _, window)) = decode_message(&bytes[PART_HEADER..]) {
            let list = &bytes[PART_HEADER + MESSAGE_HEADER..];
            if check_extents(list, window, header.aux).is_ok() {
                assert!(list.starts_with(&encode_extents(extents(list))));
            }
        }
        round_trip(
            &bytes[PART_HEADER..],
            |b| decode_message(b).ok(),
            |(header, source, window)| message_header(header, *source, *window).into(),
        )
    },
    seeds: || {
        let window = Some(Window { address: 4096, key: 9, len: request().payload_len });
        vec![[&part_header(Kind::Part, 1)[..], &message_header(&request(), window, window)].concat()]
    },
};
