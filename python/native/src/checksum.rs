//! CRC-32C of pieces whose ranges are summed by several threads, in any order.

use firefly_types::crc::shift;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The checksums of pieces. A CRC is linear, so each range adds its term without a lock.
pub(crate) struct Checksums(Vec<(usize, AtomicU32)>);

impl Checksums {
    pub(crate) fn new(lengths: impl Iterator<Item = usize>) -> Checksums {
        Checksums(lengths.map(|length| (length, AtomicU32::new(0))).collect())
    }

    /// Adds the CRC of the range of a piece that ends at `end`. Each byte must be added exactly once.
    pub(crate) fn add(&self, piece: usize, end: usize, crc: u32) {
        let (length, sum) = &self.0[piece];
        sum.fetch_xor(shift(crc, (length - end) as u64), Relaxed);
    }

    pub(crate) fn finish(self) -> Vec<u32> {
        self.0.into_iter().map(|(_, sum)| sum.into_inner()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_term_equals_that_of_the_crc32c_crate(first: u32, second: u32, following in 1..1usize << 40) {
            let checksums = Checksums::new([7 + following].into_iter());
            checksums.add(0, 7 + following, second);
            checksums.add(0, 7, first);
            prop_assert_eq!(checksums.finish(), [crc32c::crc32c_combine(first, second, following)]);
        }
    }
}
