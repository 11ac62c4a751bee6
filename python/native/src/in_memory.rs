//! In-memory checkpoints: a rank's part is copied from its tensors to shared memory during the next
//! training step.
//! The memory has the same format as a file on disk. Its first 8 bytes, the header length, are
//! zeroed first to invalidate the old content, and written last to publish the new.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::data::{Memory, copy_and_sum};
use crate::error::{Result, at};
use crate::link::Target;
use crate::save::{Save, seal};

/// A copy request.
pub(crate) struct Request {
    /// The whole file. Its header is already in place, except for the first 8 bytes.
    pub(crate) file: Memory,
    pub(crate) header: usize,
    /// As in `save::Request`.
    pub(crate) check_at: usize,
    pub(crate) checksums_at: usize,
    /// Each piece's source (`None` if it is already in place), and its offset and length in the
    /// file.
    pub(crate) pieces: Vec<(Option<Memory>, usize, usize)>,
    pub(crate) threads: usize,
    /// The rank on another node that stores a replica.
    pub(crate) target: Option<Target>,
}

/// The size of the header length field.
const LENGTH: usize = 8;

/// Begins to copy, and returns at once.
///
/// # Safety
/// All memory is valid. Nobody writes to it until the copy is written, nor to the file until the
/// save is over.
pub(crate) unsafe fn start(place: &Path, request: Request) -> Result<Save> {
    let path = place.to_owned();
    Save::with(place, move |shared| {
        // SAFETY: the caller's promise.
        unsafe { copy(&request) };
        if let Some(target) = &request.target {
            shared.written();
            // SAFETY: as above.
            unsafe { target.send(request.file, || shared.is_cancelled()) }.map_err(at(&path))?;
        }
        Ok(None)
    })
}

/// # Safety
/// As `start`.
unsafe fn copy(request: &Request) {
    let Request { file, header, check_at, checksums_at, .. } = *request;
    let pieces: Vec<_> =
        request.pieces.iter().map(|&(from, offset, bytes)| (from, file.slice(offset, bytes))).collect();
    // SAFETY: the caller's promise.
    let checksums = unsafe { copy_and_sum(&pieces, request.threads) };
    // SAFETY: as above.
    let text = unsafe { file.slice(LENGTH, header - LENGTH).bytes_mut() };
    let length = (text.len() as u64).to_le_bytes();
    let mut sealed = [&length, &*text].concat();
    seal(&mut sealed, check_at, checksums_at, &checksums);
    text.copy_from_slice(&sealed[LENGTH..]);
    // SAFETY: the file is page-aligned and longer than 8 bytes.
    let first = unsafe { AtomicU64::from_ptr(file.at.cast()) };
    first.store(u64::from_ne_bytes(length), Ordering::Release);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::ALIGNMENT;
    use crate::save::Stage;

    #[test]
    fn a_copy_is_published_when_complete() {
        let source = vec![7u8; 300_000];
        let mut storage = vec![0u64; (ALIGNMENT + source.len() + 8) / 8];
        let file = Memory { at: storage.as_mut_ptr().cast(), bytes: ALIGNMENT + source.len() + 5 };
        // SAFETY: all of it is ours.
        unsafe { file.bytes_mut()[ALIGNMENT + source.len()..].copy_from_slice(b"there") };
        let from = Memory { at: source.as_ptr().cast_mut(), bytes: source.len() };
        let pieces = vec![(Some(from), ALIGNMENT, source.len()), (None, ALIGNMENT + source.len(), 5)];
        let request = Request {
            file,
            header: ALIGNMENT,
            check_at: 20,
            checksums_at: 40,
            pieces,
            threads: 2,
            target: None,
        };
        // SAFETY: nobody else uses it.
        let save = unsafe { start(Path::new("memory"), request) }.unwrap();
        save.wait(Stage::Committed).unwrap();
        assert!(save.is_over());
        // SAFETY: as above.
        let bytes = unsafe { file.bytes() };
        assert_eq!(bytes[..8], (ALIGNMENT as u64 - 8).to_le_bytes());
        assert_eq!(bytes[ALIGNMENT..][..source.len()], source);
        let expected = format!("{:08x}{:08x}", crc32c::crc32c(&source), crc32c::crc32c(b"there"));
        assert_eq!(&bytes[40..56], expected.as_bytes());
        let mut unsealed = bytes[..ALIGNMENT].to_vec();
        unsealed[20..28].fill(0);
        assert_eq!(&bytes[20..28], format!("{:08x}", crc32c::crc32c(&unsealed)).as_bytes());
    }
}
