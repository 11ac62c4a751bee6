//! The common part of the fuzz targets. An input's first byte selects a decoder, which gets the other bytes.

use firefly_types::fuzzing::Decoder;
use std::path::PathBuf;

/// The environment variable that names the directory to which a target writes its seeds when it starts.
const SEEDS_VARIABLE: &str = "FIREFLY_FUZZ_SEEDS";

/// Defines a fuzz target for the given lists of decoders.
#[macro_export]
macro_rules! target {
    ($($decoders:expr),+ $(,)?) => {
        static DECODERS: std::sync::LazyLock<Vec<firefly_types::fuzzing::Decoder>> =
            std::sync::LazyLock::new(|| [$($decoders),+].concat());

        libfuzzer_sys::fuzz_target!(init: $crate::start(&DECODERS), |input: &[u8]| {
            if let Some((selector, bytes)) = input.split_first() {
                (DECODERS[usize::from(*selector) % DECODERS.len()].check)(bytes);
            }
        });
    };
}

/// Checks the seeds and writes them. libFuzzer calls this before it reads its corpus.
pub fn start(decoders: &[Decoder]) {
    let Some(directory) = std::env::var_os(SEEDS_VARIABLE).map(PathBuf::from) else { return };
    firefly_types::fuzzing::smoke_test(decoders);
    for (selector, decoder) in (0_u8..).zip(decoders) {
        for (number, seed) in (decoder.seeds)().into_iter().enumerate() {
            let path = directory.join(format!("seed-{selector}-{number}"));
            std::fs::write(&path, [vec![selector], seed].concat())
                .unwrap_or_else(|error| panic!("cannot write the seed {}: {error}", path.display()));
        }
    }
}
