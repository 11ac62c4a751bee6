//! A reader that needs only the storage servers.
//!
//! A real client stops reading when it loses the metadata server. That would hide a storage server that still answers after
//! it was cut off.

use firefly_proto::meta::Inode;
use firefly_types::{ChainId, ChunkId, DataId, Generation};
use fs3_chunks::chunkio::Wanted;
use fs3_chunks::{ChunkClient, FsError};
use fs3_core::layout::Layout;

/// Reads a range of a file that shares no data and is not truncated meanwhile. Missing bytes read as zeros.
pub(crate) async fn read(
    storage: &ChunkClient,
    file: &Inode,
    offset: u64,
    len: usize,
) -> Result<Vec<u8>, FsError> {
    let stored = file.layout.as_ref().expect("a file has a layout");
    let layout = Layout::new(stored.chunk_bytes, stored.chains.iter().copied().map(ChainId).collect());
    let (layout, mut bytes) = (layout.expect("the layout is valid"), vec![0; len]);
    for piece in layout.pieces(offset, len as u64).expect("the range is valid") {
        let wanted = Wanted {
            chunk: ChunkId {
                data: DataId(file.data_id),
                generation: Generation(file.generation),
                index: piece.index,
            },
            chain: piece.chain,
            offset: piece.chunk_offset,
            length: piece.len,
            coded: None,
            is_deferrable: false,
        };
        let data = storage.read(&wanted).await?;
        bytes[(piece.file_offset - offset) as usize..][..data.len()].copy_from_slice(&data);
    }
    Ok(bytes)
}
