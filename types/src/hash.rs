//! A hash that is the same in every process and release, unlike the standard library's.

use std::hash::Hasher as _;

/// The 64-bit FNV-1a hash. It is not for secrets.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_and_exchanged_hashes_keep_their_values() {
        assert_eq!([fnv1a(b""), fnv1a(b"foobar")], [0xcbf2_9ce4_8422_2325, 0x8594_4171_f739_67e8]);
    }
}
