//! The fuzzing entry point for FUSE requests.

use super::decode::{Operation, forgotten, header, operation};
use firefly_types::fuzzing::Decoder;

/// The size of `fuse_in_header`.
const HEADER_BYTES: usize = 40;
/// The highest opcode that has a decoder.
const MAX_OPCODE: u32 = 53;

/// The decoders of this module.
pub const DECODERS: &[Decoder] = &[Decoder { name: "FUSE request", check: request, seeds: requests }];

fn request(bytes: &[u8]) -> bool {
    assert!(header(bytes).is_err() || bytes.len() >= HEADER_BYTES);
    // With a valid length, every insertion and deletion gets past the header.
    let mut bytes = bytes.to_vec();
    let length = (bytes.len() as u32).to_ne_bytes();
    if let Some(field) = bytes.first_chunk_mut() {
        *field = length;
    }
    let Ok((_, opcode, body)) = header(&bytes) else { return false };
    let Ok(decoded) = operation(opcode, body) else { return false };
    if let Operation::BatchForget { nodes } = decoded {
        assert_eq!(forgotten(nodes).count() * 16, nodes.len());
    }
    // Newer kernels append fields, which must not change the result.
    assert_eq!(operation(opcode, &[body, &[0xff; 8]].concat()), Ok(decoded));
    true
}

/// A request of each opcode. Zeros are valid in every field, and form empty names.
fn requests() -> Vec<Vec<u8>> {
    let request = |opcode: u32| [&[0; 4], &opcode.to_ne_bytes()[..], &[0; 128]].concat();
    (1..=MAX_OPCODE).map(request).collect()
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}
