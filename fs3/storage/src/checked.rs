//! Payloads with the checksums of their blocks, taken once, while the bytes that came are still in the
//! cache of the processor that received them.

use crate::engine::{BLOCK_BYTES, Payload};
use firefly_net::Buf;
use fs3_core::target::{Digest, payload_crc};
use std::sync::Arc;

/// The payload of an update.
#[derive(Clone, Debug)]
pub(crate) struct Checked {
    bytes: Buf,
    /// CRC-32C of each whole block, in order; of none for what is only passed on.
    blocks: Arc<[u32]>,
    /// Blocks whose content is lost, by their places, and its checksums. Zeros stand for them.
    lost: Arc<[(u32, u32)]>,
}

impl Checked {
    /// Takes the checksums; gives that of all bytes too.
    pub(crate) fn new(bytes: Buf) -> (Self, u32) {
        let (whole, rest) = bytes.as_chunks::<BLOCK_BYTES>();
        let blocks: Arc<[u32]> = whole.iter().map(|block| payload_crc(block)).collect();
        let mut digest = Digest::default();
        blocks.iter().for_each(|crc| digest.push(*crc));
        let crc = crc32c::crc32c_append(digest.finish(), rest);
        (Self { bytes, blocks, lost: Arc::default() }, crc)
    }

    /// Bytes that are not written here.
    pub(crate) fn passed_on(bytes: Buf, lost: Vec<(u32, u32)>) -> Self {
        Self { bytes, blocks: Arc::default(), lost: lost.into() }
    }

    /// The same without the content of these blocks.
    pub(crate) fn without(self, lost: Vec<(u32, u32)>) -> Self {
        Self { lost: lost.into(), ..self }
    }

    pub(crate) fn lost_blocks(&self) -> &[(u32, u32)] {
        &self.lost
    }

    pub(crate) fn into_bytes(self) -> Buf {
        self.bytes
    }
}

impl AsRef<[u8]> for Checked {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Payload for Checked {
    fn block_crc(&self, from: usize) -> Option<u32> {
        let at = from.is_multiple_of(BLOCK_BYTES).then_some(from / BLOCK_BYTES)?;
        self.blocks.get(at).copied()
    }

    fn lost(&self, from: usize) -> Option<u32> {
        let find = |index: u32| self.lost.iter().find(|(lost, _)| *lost == index).map(|(_, crc)| *crc);
        find((from / BLOCK_BYTES) as u32).filter(|_| from.is_multiple_of(BLOCK_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_net::BufPool;

    #[test]
    fn checksums_of_blocks_add_up_to_that_of_the_payload() {
        for len in [1, BLOCK_BYTES - 1, BLOCK_BYTES, 3 * BLOCK_BYTES, 3 * BLOCK_BYTES + 77] {
            let mut bytes = BufPool::new(1 << 20).try_alloc(len).unwrap();
            (0..len).for_each(|i| bytes[i] = (i * 7 % 251) as u8);
            let bytes = bytes.freeze();
            let (checked, crc) = Checked::new(bytes.clone());
            assert_eq!(crc, payload_crc(&bytes), "{len} bytes");
            for at in 0..len / BLOCK_BYTES {
                let block = at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES;
                assert_eq!(checked.block_crc(block.start), Some(payload_crc(&bytes[block])));
            }
            assert_eq!(checked.block_crc(len / BLOCK_BYTES * BLOCK_BYTES), None, "not a whole block");
            assert_eq!(checked.block_crc(1), None);
        }
    }
}
