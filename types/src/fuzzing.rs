//! The interface between a crate's decoders and the fuzz targets in `tests/fuzz`.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt::Debug;

/// Mutated inputs per decoder in [`smoke_test`].
const MUTATIONS: usize = 100;

/// A decoder or parser under test.
#[derive(Clone, Copy)]
pub struct Decoder {
    /// Its name in messages.
    pub name: &'static str,
    /// Decodes arbitrary bytes and returns whether they were accepted. A panic is a bug.
    pub check: fn(&[u8]) -> bool,
    /// Valid inputs from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Whether `decode` accepts `bytes`.
///
/// # Panics
///
/// If the decoded value changes when it is encoded and decoded again.
pub fn round_trip<T: PartialEq + Debug>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> bool {
    let Some(value) = decode(bytes) else { return false };
    assert_eq!(decode(&encode(&value)), Some(value), "encoding and decoding changed the value");
    true
}

/// Runs each decoder on its seeds and on a fixed sequence of mutations of them.
///
/// # Panics
///
/// If a decoder panics, or rejects a seed. An outdated seed would leave the fuzzer stuck at the first check.
pub fn smoke_test(decoders: &[Decoder]) {
    for Decoder { name, check, seeds } in decoders {
        let seeds = seeds();
        assert!(!seeds.is_empty(), "{name} has no seeds");
        for (number, seed) in seeds.iter().enumerate() {
            assert!(check(seed), "{name} rejects its seed {number}");
        }
        let mut random = StdRng::seed_from_u64(1);
        for seed in seeds.iter().cycle().take(MUTATIONS) {
            let mut bytes = seed.clone();
            let at = random.random_range(0..bytes.len());
            match random.random_range(0..4) {
                0 => bytes.truncate(at),
                1 => bytes.insert(at, random.random()),
                _ => bytes[at] = random.random(),
            }
            check(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "changed the value")]
    fn a_lossy_encoder_fails_the_round_trip() {
        round_trip(&[3], |bytes| bytes.first().copied(), |value| vec![value & 1]);
    }

    #[test]
    #[should_panic(expected = "rejects its seed 0")]
    fn a_rejected_seed_fails_the_smoke_test() {
        smoke_test(&[Decoder { name: "strict", check: |_| false, seeds: || vec![vec![1]] }]);
    }
}
