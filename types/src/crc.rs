//! Arithmetic on CRC-32C values, which avoids reading the bytes again.
//!
//! A CRC is a polynomial over GF(2), whose highest bit is the coefficient of x⁰. Each following bit multiplies it by x.

const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
const X: u32 = ONE >> 1;
const INVERSE_OF_X: u32 = (POLYNOMIAL ^ ONE) << 1 | 1;

/// Entry `n` is the factor for 2ⁿ bytes.
type Factors = [u32; 64];
const FORWARD: Factors = byte_factors(X);
const BACKWARD: Factors = byte_factors(INVERSE_OF_X);

const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right * (left >> 31);
        left <<= 1;
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

const fn byte_factors(bit_factor: u32) -> Factors {
    let (mut factors, mut factor, mut bit_power) = ([0; 64], bit_factor, 0);
    while bit_power < 3 + factors.len() {
        if bit_power >= 3 {
            factors[bit_power - 3] = factor;
        }
        factor = multiply(factor, factor);
        bit_power += 1;
    }
    factors
}

const fn apply(factors: &Factors, mut crc: u32, mut bytes: u64) -> u32 {
    while bytes != 0 {
        crc = multiply(crc, factors[bytes.trailing_zeros() as usize]);
        bytes &= bytes - 1;
    }
    crc
}

/// The term that `crc` contributes when `bytes` more bytes follow. The CRC of the whole is the XOR of the terms.
pub const fn shift(crc: u32, bytes: u64) -> u32 {
    apply(&FORWARD, crc, bytes)
}

/// The CRC after `bytes` zeros are appended to the data.
pub const fn append_zeros(crc: u32, bytes: u64) -> u32 {
    !shift(!crc, bytes)
}

/// The inverse of [`append_zeros`].
pub const fn remove_zeros(crc: u32, bytes: u64) -> u32 {
    !apply(&BACKWARD, !crc, bytes)
}
