//! The fuzzing entry point for RPC messages over RDMA.

use super::wire::{Kind, PART_HEADER, decode_message, decode_part, message_header, part_header};
use crate::fuzzing::request;
use crate::link::Window;
use firefly_types::fuzzing::{Decoder, round_trip};

pub(crate) const SEND: Decoder = Decoder {
    name: "RDMA SEND",
    check: |bytes| {
        let Ok((kind, grant)) = decode_part(bytes) else { return false };
        assert_eq!(part_header(kind, grant), bytes[..PART_HEADER]);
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
