//! The bytes of a write that the engine copies before the disk gets them.

use super::*;
use std::sync::Arc;

/// A payload in page-aligned memory, as it comes from the network.
#[derive(Clone, Debug)]
struct Aligned(Arc<AlignedBuf>);

impl AsRef<[u8]> for Aligned {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Payload for Aligned {}

/// Writes a new chunk, and reads it back after a restart. Returns the blocks that were written from the payload's memory.
fn blocks_without_copy(length: usize) -> usize {
    let (disk, mut bytes) = (MemDisk::default(), AlignedBuf::zeroed(length));
    bytes.iter_mut().enumerate().for_each(|(at, byte)| *byte = (at % 251) as u8);
    let payload = Aligned(Arc::new(bytes));
    let (engine, _) = Core::<Aligned>::open(&disk, HEADER, SMALL).unwrap();
    let Update { context, chunk, kind, offset, crc, chunk_bytes, expected_length, .. } =
        update(chunk(0), Kind::Write, 0, 0, None);
    let (length, sent) = (length as u32, Some(payload.clone()));
    let update =
        Update { context, chunk, kind, offset, length, crc, chunk_bytes, expected_length, payload: sent };
    engine.write(1, 0, 1, update, true);
    let mut blocks = 0;
    for io in std::iter::repeat_with(|| engine.poll(false)).take_while(|ios| !ios.is_empty()).flatten() {
        if let IoKind::Write { buf, .. } = &io.kind
            && payload.0.as_ptr_range().contains(&buf.as_ptr())
        {
            blocks += buf.len() / BLOCK_BYTES;
        }
        engine.complete(io.perform(&disk));
    }
    drop(engine);
    assert!(content(&open(&disk, SMALL).0, &disk, chunk).unwrap() == payload.as_ref(), "{length} bytes");
    blocks
}

#[test]
fn only_the_partial_last_block_of_a_large_write_is_copied() {
    let lengths = [110_000, 27 * BLOCK_BYTES, (1 << 20) - 1, 16 * BLOCK_BYTES + 1, 16 * BLOCK_BYTES - 1];
    assert_eq!(lengths.map(blocks_without_copy), [26, 27, 255, 16, 0]);
}
