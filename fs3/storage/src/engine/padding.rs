//! The CRC-32C of bytes from that of the same bytes with trailing zeros, as a chunk's last block has them.

/// Polynomials over GF(2) in the CRC's reflected bit order.
const MODULUS: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
const INVERSE_OF_X: u32 = (MODULUS ^ ONE) << 1 | 1;

fn multiply(a: u32, b: u32) -> u32 {
    (0..32).fold(0, |sum, bit| (sum >> 1) ^ ((sum & 1) * MODULUS) ^ ((b >> bit & 1) * a))
}

/// Each zero bit has multiplied the CRC's register by x, so this divides again.
pub(super) fn remove_zeros(crc: u32, zero_bytes: usize) -> u32 {
    let (mut register, mut factor, mut exponent) = (!crc, INVERSE_OF_X, 8 * zero_bytes);
    while exponent > 0 {
        if exponent & 1 == 1 {
            register = multiply(register, factor);
        }
        (factor, exponent) = (multiply(factor, factor), exponent >> 1);
    }
    !register
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs3_core::target::payload_crc;

    #[test]
    fn any_padding_is_removed() {
        let mut block: Vec<u8> = (0..4096).map(|at| (at % 251) as u8 + 1).collect();
        for length in (0..=4096).rev() {
            block[length..].fill(0);
            assert_eq!(remove_zeros(payload_crc(&block), 4096 - length), payload_crc(&block[..length]));
        }
    }
}
