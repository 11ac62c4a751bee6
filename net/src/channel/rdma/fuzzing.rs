//! The fuzzing entry point for the control messages of an RDMA channel.

use super::credit::Credit;
use super::note::Note;
use firefly_types::fuzzing::{Decoder, round_trip};

pub(crate) const CONTROL_MESSAGE: Decoder = Decoder {
    name: "channel control message",
    check: |bytes| round_trip(bytes, |b| Note::decode(b).ok(), |(note, credit)| note.encode(*credit).into()),
    seeds: || {
        [Note::Probe, Note::Clear { offer: 1, address: 4096, key: 9, len: 10 }, Note::Ring { offer: 1 }]
            .map(|note| note.encode(Credit::decode(3)).into())
            .into()
    },
};
