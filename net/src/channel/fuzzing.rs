//! Fuzzing entry points for the frames of a channel.

use super::negotiate::{Endpoint, Frame, Wishes};
use super::wire::{Place, WireHeader};
use crate::fabric::Transport;
use crate::fuzzing::{end, negotiation};
use crate::verbs::negotiate::PREFIX;
use firefly_types::fuzzing::{Decoder, round_trip};

pub(crate) use super::rdma::fuzzing::CONTROL_MESSAGE;

const PLACES: [Place; 4] = [Place::Follows, Place::Offered, Place::Late, Place::Striped];

pub(crate) const HEADER: Decoder = Decoder {
    name: "channel header",
    check: |bytes| {
        round_trip(bytes, |b| WireHeader::decode(b.first_chunk()?, &PLACES).ok(), |h| h.encode().into())
    },
    seeds: || PLACES.map(|place| WireHeader { place, len: 5, header: [0; _] }.encode().into()).into(),
};

pub(crate) const NEGOTIATION: Decoder = Decoder {
    name: "channel negotiation",
    check: |bytes| negotiation(bytes, |b| Frame::decode(b).ok(), Frame::encode),
    seeds: || {
        let (rails, why_none) = (vec![end().place], String::new());
        let wishes = Wishes { policy: Transport::Auto, sockets: 2, rails, suits: vec![1], why_none };
        let frames = [
            Frame::Offer { id: [9; _], wishes },
            Frame::Tcp { sockets: 4, why: "no device".into() },
            Frame::Rdma { sockets: 1, rail: 1, endpoint: Endpoint { end: end(), ring: (4096, 9) } },
            Frame::Lane { id: [3; _], index: 2 },
        ];
        frames.map(|frame| frame.encode().split_off(PREFIX)).into()
    },
};
