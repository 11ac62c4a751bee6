//! A client's payload memory as a server on its machine reaches it (`link::local`).
//!
//! Payloads are read and written with system calls. A disk can also fill the client's memory itself, for
//! which it has to be mapped ([`Landing`]). Nothing in this process looks at such a mapping or writes to it,
//! only the kernel does: to it a page that cannot be had is an error, and to a process it would be the end.

use crate::link::Window;
use firefly_types::costs::{Cost, count};
use firefly_types::lock;
use rustix::fd::OwnedFd;
use rustix::mm::{MapFlags, ProtFlags};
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

    fn map(&self, window: Window) -> io::Result<Arc<Map>> {
        let len = window.len as usize;
        let mut maps = lock(&self.maps);
        if let Some(map) = maps.known.get(&window.address).filter(|map| map.len >= len) {
            return Ok(map.clone());
        }
        let map = Arc::new(Map::new(&self.file, window.address, len)?);
        // Those that are in use last until they are not.
        let dropped =
            if maps.bytes + len > MOST_MAPPED { std::mem::take(&mut *maps) } else { Maps::default() };
        maps.bytes += len;
        if let Some(shorter) = maps.known.insert(window.address, map.clone()) {
            maps.bytes -= shorter.len;
        }
        drop(maps);
        drop(dropped);
        Ok(map)
    }
}

impl Map {
    fn new(file: &OwnedFd, offset: u64, len: usize) -> io::Result<Map> {
        count(Cost::Mapping, 1);
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address of the kernel's choice touches nothing that exists.
        let at =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, access, MapFlags::SHARED, file, offset) }?;
        let at = NonNull::new(at.cast()).ok_or_else(|| io::Error::from(io::ErrorKind::OutOfMemory))?;
        Ok(Map { at, len })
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
        Some(Landing { map: map.ok()?, address: self.window.address, len })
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
    address: u64,
    len: usize,
}

impl Landing {
    /// Where it begins, at a page's beginning. For system calls only: whoever touches it from this process
    /// can be killed by the client.
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.map.at.as_ptr()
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
