//! A client's payload memory as a server on its machine reaches it (`link::local`).
//!
//! Payloads are read and written with system calls. A disk can also fill the client's memory itself, for
//! which it has to be mapped ([`Landing`]). Nothing in this process looks at such a mapping or writes to it,
//! only the kernel does: to it a page that cannot be had is an error, and to a process it would be the end.

use crate::buf::BUF_ALIGN;
use crate::huge_pages::{HUGE_PAGE_BYTES, map_aligned};
use crate::link::Window;
use firefly_types::lock;
use rustix::fd::OwnedFd;
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex};

/// Bytes of one client's memory that stay mapped for its next calls: a client uses the same buffers again.
/// They are the client's, but count as this process's resident memory, too.
const MOST_MAPPED: usize = 64 << 20;

/// What a client on this machine has shared.
pub(crate) struct ClientMemory {
    pub(crate) file: OwnedFd,
    maps: Mutex<Maps>,
}

#[derive(Default)]
struct Maps {
    /// By their places in the file.
    known: HashMap<u64, Arc<Map>>,
    bytes: usize,
}

/// A mapped piece.
struct Map {
    at: NonNull<u8>,
    len: usize,
}

// SAFETY: this process never reads or writes through the pointer.
unsafe impl Send for Map {}
// SAFETY: as above.
unsafe impl Sync for Map {}

impl ClientMemory {
    pub(crate) fn new(file: OwnedFd) -> ClientMemory {
        ClientMemory { file, maps: Mutex::default() }
    }

    /// The mapping that contains `window`, and the window's offset in it. Mappings are aligned and larger than most
    /// windows, because a client's buffers move within its segments.
    fn map(&self, window: Window) -> io::Result<(Arc<Map>, usize)> {
        let offset = (window.address % HUGE_PAGE_BYTES as u64) as usize;
        if !offset.is_multiple_of(BUF_ALIGN) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the buffer is not page-aligned"));
        }
        let start = window.address - offset as u64;
        let len = (offset + window.len as usize).next_multiple_of(HUGE_PAGE_BYTES);
        let mut maps = lock(&self.maps);
        if let Some(map) = maps.known.get(&start).filter(|map| map.len >= len) {
            return Ok((map.clone(), offset));
        }
        let map = Arc::new(Map::new(&self.file, start, len)?);
        // Those that are in use last until they are not.
        let dropped =
            if maps.bytes + len > MOST_MAPPED { std::mem::take(&mut *maps) } else { Maps::default() };
        maps.bytes += len;
        if let Some(shorter) = maps.known.insert(start, map.clone()) {
            maps.bytes -= shorter.len;
        }
        drop(maps);
        drop(dropped);
        Ok((map, offset))
    }
}

impl Map {
    fn new(file: &OwnedFd, offset: u64, len: usize) -> io::Result<Map> {
        Ok(Map { at: map_aligned(file, offset, len)?, len })
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: mapped in `new`, and whoever had the kernel write there held this.
        if let Err(error) = unsafe { rustix::mm::munmap(self.at.as_ptr().cast(), self.len) } {
            tracing::warn!(%error, "cannot unmap a client's memory");
        }
    }
}

/// Where a caller on this machine wants the reply's payload.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) memory: Arc<ClientMemory>,
    pub(crate) window: Window,
}

impl Place {
    /// Room for `len` bytes there, if it can be had.
    pub(crate) fn land(&self, len: usize) -> Option<Landing> {
        if len == 0 || len > self.window.len as usize {
            return None;
        }
        let map = self.memory.map(self.window);
        let map = map.inspect_err(|error| tracing::debug!(%error, "cannot map a client's memory"));
        let (map, offset) = map.ok()?;
        Some(Landing { map, offset, address: self.window.address, len })
    }
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Place({:?})", self.window)
    }
}

/// The caller's own memory, for the kernel to fill: what lies there when the reply is sent is its payload.
/// The caller may change it at any time, so nothing here reads it.
pub struct Landing {
    map: Arc<Map>,
    offset: usize,
    address: u64,
    len: usize,
}

impl Landing {
    /// Where it begins, at a page's beginning. For system calls only: whoever touches it from this process
    /// can be killed by the client.
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.map.at.as_ptr().wrapping_add(self.offset)
    }

    /// Bytes of the payload.
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it is where this call's reply shall land.
    pub(crate) fn is_at(&self, window: Option<Window>) -> bool {
        window.is_some_and(|window| window.address == self.address)
    }
}

impl fmt::Debug for Landing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Landing({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_buffers_share_a_mapping() {
        let file = rustix::fs::memfd_create("client", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let memory = Arc::new(ClientMemory::new(file));
        let land = |address, len| {
            Place { memory: memory.clone(), window: Window { address, key: 0, len } }.land(len as usize)
        };
        let (mut first, mut second) = (land(2 << 20, 4096).unwrap(), land(3 << 20, 1 << 20).unwrap());
        assert_eq!(second.as_mut_ptr().addr() - first.as_mut_ptr().addr(), 1 << 20);
        assert_eq!(lock(&memory.maps).bytes, 2 << 20);
        assert_eq!(land(3 << 20, 2 << 20).unwrap().map.len, 4 << 20);
        assert!(land(100, 4096).is_none() && land(u64::MAX - 4095, 8192).is_none());
    }
}
