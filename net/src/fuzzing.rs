//! Fuzzing entry points for network frames.

use crate::handshake::{Initiator, Purpose, Responder, Terms};
use crate::rpc::frame::{FrameKind, Header};
use crate::verbs::negotiate::{End, Frame, PREFIX, Place};
use crate::verbs::port::LinkLayer;
use crate::verbs::queue::Address;
use crate::{channel, link};
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::{ClusterId, ClusterSecret};

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    Decoder {
        name: "RPC header",
        check: |bytes| round_trip(bytes, |b| Header::decode(b.first_chunk()?).ok(), |h| h.encode().into()),
        seeds: || vec![request().encode().into()],
    },
    Decoder { name: "handshake server", check: handshake_server, seeds: || vec![handshake_streams().0] },
    Decoder { name: "handshake client", check: handshake_client, seeds: || vec![handshake_streams().1] },
    Decoder {
        name: "RDMA negotiation",
        check: |bytes| negotiation(bytes, |b| Frame::decode(b).ok(), Frame::encode),
        seeds: || {
            [
                Frame::Offer(end().place),
                Frame::Accept(end()),
                Frame::Trial(end()),
                Frame::Refuse("no device".into()),
            ]
            .map(|frame| frame.encode().split_off(PREFIX))
            .into()
        },
    },
    link::verbs::fuzzing::SEND,
    channel::fuzzing::HEADER,
    channel::fuzzing::NEGOTIATION,
    channel::fuzzing::CONTROL_MESSAGE,
];

pub(crate) fn request() -> Header {
    Header {
        kind: FrameKind::Request,
        call: 7,
        method: 1,
        head_len: 3,
        payload_len: 10,
        aux: 0,
        ask: true,
        extents: 0,
    }
}

pub(crate) fn end() -> End {
    let place = Place { link: LinkLayer::Ethernet, gid: [1; 16], rail: 1, name: "rxe1".into() };
    let address = Address { qp: 17, psn: 5, gid: place.gid, lid: 0, mtu: 5, reads: 16 };
    End { place, address, receives: 64, bytes: 4096, windows: true }
}

/// Checks a negotiation frame. `encode` adds the length prefix, which `decode` does not expect.
pub(crate) fn negotiation<T: PartialEq + std::fmt::Debug>(
    bytes: &[u8],
    decode: fn(&[u8]) -> Option<T>,
    encode: fn(&T) -> Vec<u8>,
) -> bool {
    let encode = |frame: &T| encode(frame).split_off(PREFIX);
    let Some(frame) = decode(bytes) else { return false };
    // Replacing invalid UTF-8 lengthens a text, so the first encoding may truncate it.
    assert!(round_trip(&encode(&frame), decode, encode), "the encoding of {frame:?} is rejected");
    true
}

/// Both sides of a handshake, and the client's first message. Fixed nonces keep the recorded proofs valid.
fn handshake() -> (Responder, Initiator, Vec<u8>) {
    let terms = Terms::new(ClusterId(1), &ClusterSecret::from_bytes([2; _]), Purpose::Rpc);
    let (client, hello) = Initiator::start(terms.clone(), "client", [3; _], [4; _]);
    (Responder::new(terms, [5; _]), client, hello)
}

/// The bytes that the client and the server send in a successful handshake.
fn handshake_streams() -> (Vec<u8>, Vec<u8>) {
    let (mut server, mut client, hello) = handshake();
    let challenge = server.feed(&hello).send;
    let proof = client.feed(&challenge).send;
    let verdict = server.feed(&proof).send;
    ([hello, proof].concat(), [challenge, verdict].concat())
}

fn handshake_server(mut bytes: &[u8]) -> bool {
    let (mut server, ..) = handshake();
    while let Some(message) = bytes.split_off(..server.wants()) {
        if let Some(result) = server.feed(message).done {
            return result.is_ok();
        }
    }
    false
}

fn handshake_client(mut bytes: &[u8]) -> bool {
    let (_, mut client, _) = handshake();
    while let Some(message) = bytes.split_off(..client.wants()) {
        if let Some(result) = client.feed(message).done {
            return result.is_ok();
        }
    }
    false
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
