//! How any thread answers a request of a queue: it writes the data into the request's entry, and the queue's thread tells
//! the kernel.

use super::entry::Entry;
use crate::kernel::encode::Message;
use firefly_types::lock;
use rustix::event::{EventfdFlags, eventfd};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// An answer that the kernel has not heard of.
pub(super) struct Answer {
    /// Number of the entry in its queue.
    pub(super) place: usize,
    pub(super) head: Message,
    /// Bytes that lie in the entry already.
    pub(super) data: usize,
}

#[derive(Default)]
struct State {
    /// Requests without an answer, by their names. Whoever takes one out may write to its entry.
    open: HashMap<u64, (usize, Arc<Entry>)>,
    ready: Vec<Answer>,
    /// The queue's thread waits in the kernel, or is about to.
    sleeps: bool,
}

pub(crate) struct Answers {
    state: Mutex<State>,
    /// An eventfd that wakes the queue's thread.
    pub(super) bell: OwnedFd,
}

impl Answers {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { state: Mutex::default(), bell: eventfd(0, EventfdFlags::CLOEXEC)? })
    }

    pub(super) fn expect(&self, unique: u64, place: usize, entry: Arc<Entry>) {
        lock(&self.state).open.insert(unique, (place, entry));
    }

    /// `head` is finished. Errors are those of a write to /dev/fuse.
    pub(crate) fn give(&self, unique: u64, mut head: Message, data: &[u8]) -> io::Result<()> {
        let (place, entry) = lock(&self.state).open.remove(&unique).ok_or(rustix::io::Errno::NOENT)?;
        let fits = entry.takes(head.bytes().len() + data.len());
        if fits {
            // SAFETY: the request was ours to take. Only a write is used in place, and its answer has no data.
            unsafe { entry.put_data(head.bytes(), data) };
        } else {
            head = Message::new().finish(unique, -libc::EIO, 0);
        }
        let sleeps = {
            let mut state = lock(&self.state);
            state.ready.push(Answer { place, head, data: if fits { data.len() } else { 0 } });
            std::mem::take(&mut state.sleeps)
        };
        if sleeps {
            rustix::io::write(&self.bell, &1u64.to_ne_bytes())?;
        }
        if fits { Ok(()) } else { Err(rustix::io::Errno::INVAL.into()) }
    }

    /// Moves the answers that are ready into `answers`, which is empty. The next one rings the bell.
    pub(super) fn take(&self, answers: &mut Vec<Answer>) {
        let mut state = lock(&self.state);
        std::mem::swap(&mut state.ready, answers);
        state.sleeps = true;
    }

    /// The queue's thread will take the answers before it waits again.
    pub(super) fn awake(&self) {
        lock(&self.state).sleeps = false;
    }

    /// The mount has ended: nobody waits for answers any more.
    pub(super) fn end(&self) {
        *lock(&self.state) = State::default();
    }
}
