//! Replies to io_uring requests from any thread. The replying thread writes the data into the
//! request's entry, and the queue's thread submits it.

use super::entry::Entry;
use crate::kernel::encode::Message;
use firefly_types::lock;
use rustix::event::{EventfdFlags, eventfd};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// A reply that is not submitted yet.
pub(super) struct Reply {
    /// Index of the entry in its queue.
    pub(super) slot: usize,
    pub(super) head: Message,
    /// Data bytes that are already in the entry.
    pub(super) data: usize,
}

#[derive(Default)]
struct State {
    /// Unanswered requests by id. The thread that removes one may write to its entry.
    pending: HashMap<u64, (usize, Arc<Entry>)>,
    ready: Vec<Reply>,
    /// The queue's thread waits in the kernel, or is about to.
    is_sleeping: bool,
}

pub(crate) struct Replies {
    state: Mutex<State>,
    /// An eventfd that wakes the queue's thread.
    pub(super) wakeup: OwnedFd,
}

impl Replies {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { state: Mutex::default(), wakeup: eventfd(0, EventfdFlags::CLOEXEC)? })
    }

    pub(super) fn expect(&self, unique: u64, slot: usize, entry: Arc<Entry>) {
        lock(&self.state).pending.insert(unique, (slot, entry));
    }

    /// `head` must be finished. The errors are those of a write to /dev/fuse.
    pub(crate) fn send(&self, unique: u64, mut head: Message, data: &[u8]) -> io::Result<()> {
        let (slot, entry) = lock(&self.state).pending.remove(&unique).ok_or(rustix::io::Errno::NOENT)?;
        let fits = entry.fits(head.bytes().len() + data.len());
        if fits {
            // SAFETY: this thread removed the request. Only a write is used in place, and its reply
            // has no data.
            unsafe { entry.put_data(head.bytes(), data) };
        } else {
            head = Message::new().finish(unique, -libc::EIO, 0);
        }
        let is_sleeping = {
            let mut state = lock(&self.state);
            state.ready.push(Reply { slot, head, data: if fits { data.len() } else { 0 } });
            std::mem::take(&mut state.is_sleeping)
        };
        if is_sleeping {
            rustix::io::write(&self.wakeup, &1u64.to_ne_bytes())?;
        }
        if fits { Ok(()) } else { Err(rustix::io::Errno::INVAL.into()) }
    }

    /// Moves the ready replies into the empty `replies`. The next reply wakes the queue's thread.
    pub(super) fn take(&self, replies: &mut Vec<Reply>) {
        let mut state = lock(&self.state);
        std::mem::swap(&mut state.ready, replies);
        state.is_sleeping = true;
    }

    /// Suppresses wakeups: the queue's thread collects replies before it waits again.
    pub(super) fn awake(&self) {
        lock(&self.state).is_sleeping = false;
    }

    /// Drops all requests, because the mount has ended.
    pub(super) fn end(&self) {
        *lock(&self.state) = State::default();
    }
}
