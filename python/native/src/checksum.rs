//! CRC-32C of pieces whose ranges are summed by several threads, in any order.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The CRC-32C polynomial. As in a CRC, the highest bit is the coefficient of x⁰.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Entry `n` is the factor that moves a CRC past 2ⁿ bytes.
const SHIFTS: [u32; 64] = {
    let mut shifts = [1 << (31 - 8); 64];
    let mut n = 1;
    while n < shifts.len() {
        shifts[n] = multiply(shifts[n - 1], shifts[n - 1]);
        n += 1;
    }
    shifts
};

/// The product of two polynomials, modulo the CRC's.
const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right * (left >> 31);
        left <<= 1;
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

/// The checksums of pieces. A CRC is linear, so each range adds its term without a lock.
pub(crate) struct Checksums(Vec<(usize, AtomicU32)>);

impl Checksums {
    pub(crate) fn new(lengths: impl Iterator<Item = usize>) -> Checksums {
        Checksums(lengths.map(|length| (length, AtomicU32::new(0))).collect())
    }

    /// Adds the CRC of the range of a piece that ends at `end`. Each byte must be added exactly once.
    pub(crate) fn add(&self, piece: usize, end: usize, mut crc: u32) {
        let (length, sum) = &self.0[piece];
        let mut following = length - end;
        while following != 0 {
            crc = multiply(crc, SHIFTS[following.trailing_zeros() as usize]);
            following &= following - 1;
        }
        sum.fetch_xor(crc, Relaxed);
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
