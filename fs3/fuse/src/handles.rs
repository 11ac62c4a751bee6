//! Open files and directories by the number that the kernel repeats.

use crate::listing::Listed;
use crate::mappings::{Mappable, Mappings};
use crate::ranks::{Claim, Ranks};
use crate::read_queue::ReadQueue;
use fs3_client::{File, FsError};
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

pub(crate) struct Handles<T> {
    next: AtomicU64,
    held: RwLock<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self { next: AtomicU64::new(1), held: RwLock::default() }
    }
}

impl<T> Handles<T> {
    pub(crate) fn add(&self, value: T) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.held.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(value));
        number
    }

    /// Under the number that the process before has given it.
    pub(crate) fn put(&self, number: u64, value: T) {
        self.next.fetch_max(number.saturating_add(1), Ordering::Relaxed);
        self.held.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(value));
    }

    pub(crate) fn all(&self) -> Vec<(u64, Arc<T>)> {
        let held = self.held.read().unwrap_or_else(PoisonError::into_inner);
        held.iter().map(|(number, value)| (*number, value.clone())).collect()
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<T>> {
        self.held.read().unwrap_or_else(PoisonError::into_inner).get(&number).cloned()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Arc<T>> {
        self.held.write().unwrap_or_else(PoisonError::into_inner).remove(&number)
    }
}

pub(crate) type Files = Handles<Opened>;

/// An open file.
pub(crate) struct Opened {
    pub(crate) file: File,
    /// The kernel sees to that for its own reads.
    pub(crate) may_read: bool,
    /// O_APPEND, which the kernel repeats with each of its own writes.
    pub(crate) appends: bool,
    pub(crate) reads: ReadQueue,
    /// It is set if a rank has opened the file for writing.
    pub(crate) claim: Option<Claim>,
    uses_pages: AtomicBool,
    _mappable: Option<Mappable>,
}

impl Opened {
    /// As [`File::announce_sync`], unless this handle only appends, which outdates no mapped byte.
    pub(crate) async fn announce_overwrites(&self) {
        if self.may_read || !self.appends {
            self.announce_sync().await;
        }
    }

    /// `flags`: of open(2). `may_have_pages`: as in [`Mappings::register`].
    pub(crate) fn new(file: File, flags: i32, mappings: &Mappings, may_have_pages: bool) -> Self {
        let may_read = flags & libc::O_ACCMODE != libc::O_WRONLY;
        let _mappable = (may_read && file.writable()).then(|| mappings.register(&file, may_have_pages));
        // A direct handle can map pages that others have read.
        let may_share_pages = !file.writable() && flags & libc::O_DIRECT == 0;
        let uses_pages = AtomicBool::new(may_read && (may_have_pages || may_share_pages));
        let appends = flags & libc::O_APPEND != 0;
        Self {
            claim: Claim::current(),
            file,
            may_read,
            appends,
            reads: ReadQueue::default(),
            uses_pages,
            _mappable,
        }
    }

    /// Takes the result of a close. An error counts as a loss, because shells and exiting programs never see it.
    pub(crate) fn note_close(&self, ranks: &Ranks, result: &Result<(), FsError>) {
        if let Err(error) = result
            && self.writable()
        {
            ranks.note_loss(self.claim.iter().map(Claim::rank), &error.to_string());
        }
    }

    /// Whether a program may read the kernel's pages through this handle.
    pub(crate) fn uses_pages(&self) -> bool {
        self.uses_pages.load(Ordering::Relaxed)
    }

    pub(crate) fn record_page_read(&self) {
        self.uses_pages.store(true, Ordering::Relaxed);
    }
}

impl Deref for Opened {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

/// An open directory.
pub(crate) struct Dir {
    pub(crate) id: u64,
    pub(crate) listed: tokio::sync::Mutex<Listed>,
}
