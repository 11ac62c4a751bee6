//! The files that may have dirty pages of shared mappings.
//!
//! The kernel does not report `mmap`. But a writable shared mapping needs a handle that is open for reading and writing.
//! If that handle is direct, the kernel also drops the file's pages when it is mapped, and must read them again.

use firefly_types::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct MappableFile {
    handles: usize,
    may_have_pages: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Mappings(Arc<Mutex<HashMap<u64, MappableFile>>>);

/// The registration of a handle that is open for reading and writing.
pub(crate) struct Mappable {
    mappings: Mappings,
    inode: u64,
}

impl Mappings {
    /// `may_have_pages`: the handle is not direct, or may have been mapped already.
    pub(crate) fn register(&self, inode: u64, may_have_pages: bool) -> Mappable {
        let mut files = lock(&self.0);
        let file = files.entry(inode).or_default();
        file.handles += 1;
        file.may_have_pages |= may_have_pages;
        Mappable { mappings: self.clone(), inode }
    }

    /// Records a read into the page cache, through any handle. Call it before the reply.
    pub(crate) fn record_page_read(&self, inode: u64) {
        lock(&self.0).entry(inode).and_modify(|file| file.may_have_pages = true);
    }

    pub(crate) fn may_have_dirty_pages(&self, inode: u64) -> bool {
        lock(&self.0).get(&inode).is_some_and(|file| file.may_have_pages)
    }
}

impl Drop for Mappable {
    fn drop(&mut self) {
        let mut files = lock(&self.mappings.0);
        let Some(file) = files.get_mut(&self.inode) else { return };
        file.handles -= 1;
        if file.handles == 0 {
            files.remove(&self.inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_pages_need_a_mappable_handle_and_a_later_page_read() {
        let mappings = Mappings::default();
        mappings.record_page_read(5);
        let (first, second) = (mappings.register(5, false), mappings.register(5, false));
        assert!(!mappings.may_have_dirty_pages(5));
        mappings.record_page_read(5);
        drop(first);
        assert!(mappings.may_have_dirty_pages(5) && !mappings.may_have_dirty_pages(6));
        drop(second);
        assert!(lock(&mappings.0).is_empty());
        let _handles = [true, false].map(|may_have_pages| mappings.register(5, may_have_pages));
        assert!(mappings.may_have_dirty_pages(5));
    }
}
