//! The thread that serves one CPU's io_uring queue.
//!
//! A blocked lock request occupies its entry indefinitely, so a queue adds entries before they run
//! out. Requests that arrive while no entry is free stay in the kernel, and only a reply fetches
//! them, not a new entry. If all other requests wait for one of those, no reply would ever come. So
//! after growing, the thread makes the kernel send dummy requests (probes), and answers them until
//! a reply fetches nothing.

use super::entry::Entry;
use super::replies::{Replies, Reply};
use crate::kernel::channel::Channel;
use crate::kernel::decode::{self, code};
use crate::kernel::encode::Message;
use crate::kernel::types::INodeNo;
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::thread::{CpuSet, sched_setaffinity};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

// `enum fuse_uring_cmd`.
const REGISTER: u32 = 1;
const COMMIT_AND_FETCH: u32 = 2;

/// Offset of `len` in `io_uring_sqe`, which the crate's commands cannot set.
const SQE_LEN: usize = 24;

/// `FUSE_NOTIFY_RETRIEVE`, which the kernel follows with [`code::NOTIFY_REPLY`].
const RETRIEVE: i32 = 5;
/// Probes use even ids from here on, which the kernel's own ids never reach.
const FIRST_PROBE: u64 = 1 << 62;

/// The initial number of entries, and the number added when fewer than half as many are free.
const SPARE: usize = 8;

const SUBMISSIONS: u32 = 64;
/// Further completions wait in the kernel.
const COMPLETIONS: u32 = 512;

/// An entry without a request for this long releases its memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The `user_data` of the eventfd read, instead of a slot index.
const WAKEUP: u64 = u64::MAX;

/// The state of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotState {
    /// It holds a request, with the inode if that is a regular file.
    Busy(Option<INodeNo>),
    /// It was submitted to the kernel since the last shrink pass.
    Offered,
    /// The kernel has had it since before that pass.
    Idle,
    /// The kernel has it, and its memory is released.
    Empty,
}

struct Slot {
    entry: Arc<Entry>,
    /// Id of the last request.
    unique: u64,
    state: SlotState,
}

pub(crate) struct Queue {
    // Declared first, so that it is dropped before the memory that the kernel writes to.
    ring: IoUring<squeue::Entry128, cqueue::Entry>,
    cpu: u16,
    max_payload: usize,
    replies: Arc<Replies>,
    slots: Vec<Slot>,
    /// Entries that hold a request.
    busy: usize,
    /// Requests may be waiting in the kernel although entries are free.
    may_have_backlog: bool,
    probes: u64,
    /// Entries whose probes are answered with the next system call.
    probed: Vec<usize>,
    /// Buffer for a request that is not used in place.
    copy: Vec<u8>,
}

impl Queue {
    pub(super) fn new(cpu: u16, max_payload: usize) -> io::Result<Self> {
        // Deferred task work: the kernel writes requests only inside `io_uring_enter`. The ring
        // starts disabled, because another thread will own it.
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_r_disabled()
            .setup_submit_all()
            .setup_cqsize(COMPLETIONS)
            .dontfork()
            .build(SUBMISSIONS)?;
        let mut queue = Self {
            ring,
            cpu,
            max_payload,
            replies: Arc::new(Replies::new()?),
            slots: Vec::new(),
            busy: 0,
            may_have_backlog: false,
            probes: 0,
            probed: Vec::new(),
            copy: Vec::new(),
        };
        queue.make_entries()?;
        Ok(queue)
    }

    pub(crate) fn cpu(&self) -> u16 {
        self.cpu
    }

    pub(crate) fn replies(&self) -> Arc<Replies> {
        self.replies.clone()
    }

    /// Passes requests to `accept` until the mount ends. After an error, programs on this CPU hang.
    pub(crate) fn serve(mut self, channel: &Channel, accept: impl Fn(&[u8])) -> io::Result<()> {
        let result = self.run(channel, &accept);
        self.replies.end();
        match result {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => Ok(()),
            Err(_) if !channel.is_connected() => Ok(()),
            result => result,
        }
    }

    fn run(&mut self, channel: &Channel, accept: &impl Fn(&[u8])) -> io::Result<()> {
        self.bind();
        self.ring.submitter().register_enable_rings()?;
        self.listen()?;
        self.register(channel, 0)?;
        let (mut replies, mut completed) = (Vec::new(), Vec::new());
        let (mut last_shrink, mut has_memory, mut has_grown) = (Instant::now(), false, false);
        loop {
            self.replies.take(&mut replies);
            replies.drain(..).try_for_each(|reply| self.commit(channel, reply))?;
            self.enter(!has_grown && self.probed.is_empty(), has_memory)?;
            self.replies.awake();
            completed.extend(self.ring.completion().map(|done| (done.user_data(), done.result())));
            let probed = std::mem::take(&mut self.probed);
            for (slot, result) in completed.drain(..) {
                if result < 0 {
                    return Err(io::Error::from_raw_os_error(-result));
                } else if slot == WAKEUP {
                    self.listen()?;
                } else {
                    self.may_have_backlog |= probed.contains(&(slot as usize));
                    self.take(slot as usize, accept);
                    has_memory = true;
                }
            }
            if self.may_have_backlog {
                self.probe(channel);
            }
            has_grown = self.slots.len() - self.busy < SPARE / 2 && self.grow(channel)?;
            // An unsubmitted reply still needs its memory.
            if last_shrink.elapsed() >= IDLE_TIMEOUT && self.ring.submission().is_empty() {
                (last_shrink, has_memory) = (Instant::now(), self.shrink());
            }
        }
    }

    /// Pins the thread to its CPU, and returns whether that worked. An offline CPU has no programs,
    /// so failure is harmless.
    fn bind(&self) -> bool {
        let (mut own, cpu) = (CpuSet::new(), usize::from(self.cpu));
        cpu < CpuSet::MAX_CPU && {
            own.set(cpu);
            sched_setaffinity(None, &own).is_ok()
        }
    }

    fn make_entries(&mut self) -> io::Result<()> {
        let entries: io::Result<Vec<Entry>> = (0..SPARE).map(|_| Entry::new(self.max_payload)).collect();
        let slot = |entry| Slot { entry: Arc::new(entry), unique: 0, state: SlotState::Empty };
        self.slots.extend(entries?.into_iter().map(slot));
        Ok(())
    }

    /// False: out of memory, so requests wait for the existing entries.
    fn grow(&mut self, channel: &Channel) -> io::Result<bool> {
        let before = self.slots.len();
        if let Err(error) = self.make_entries() {
            tracing::debug!(%error, entries = before, "cannot allocate more io_uring entries; further requests wait in the kernel");
            return Ok(false);
        }
        self.may_have_backlog = true;
        self.register(channel, before).map(|()| true)
    }

    fn register(&mut self, channel: &Channel, from: usize) -> io::Result<()> {
        (from..self.slots.len()).try_for_each(|slot| self.command(channel, REGISTER, slot))
    }

    fn commit(&mut self, channel: &Channel, Reply { slot, head, data }: Reply) -> io::Result<()> {
        // SAFETY: `take` has returned, and the replying thread is done with the entry.
        unsafe { self.slots[slot].entry.put_head(head.bytes(), data) };
        self.slots[slot].state = SlotState::Offered;
        self.busy -= 1;
        self.command(channel, COMMIT_AND_FETCH, slot)
    }

    fn command(&mut self, channel: &Channel, command: u32, slot: usize) -> io::Result<()> {
        let Slot { entry, unique, .. } = &self.slots[slot];
        // `fuse_uring_cmd_req`.
        let mut request = [0; 80];
        request[8..16].copy_from_slice(&unique.to_ne_bytes());
        request[16..18].copy_from_slice(&self.cpu.to_ne_bytes());
        let mut submission = opcode::UringCmd80::new(Fd(channel.as_fd().as_raw_fd()), command)
            .cmd(request)
            .addr(Some(entry.vectors()))
            .build()
            .user_data(slot as u64);
        // SAFETY: the type is `repr(C)` and begins with the kernel's `io_uring_sqe`.
        unsafe { (&raw mut submission).byte_add(SQE_LEN).cast::<u32>().write(2) };
        self.push(&submission)
    }

    /// Arms the eventfd, so that it ends the next wait.
    fn listen(&mut self) -> io::Result<()> {
        let read =
            opcode::Read::new(Fd(self.replies.wakeup.as_raw_fd()), self.slots[0].entry.spare_word(), 8);
        self.push(&read.build().user_data(WAKEUP).into())
    }

    fn push(&mut self, submission: &squeue::Entry128) -> io::Result<()> {
        // SAFETY: submissions point into entries, which outlive the ring.
        while unsafe { self.ring.submission().push(submission) }.is_err() {
            ignore_transient(self.ring.submit())?;
        }
        Ok(())
    }

    /// Submits and collects completions. With `waits`, it blocks until there is one, or with
    /// `has_memory` until the next shrink pass.
    fn enter(&mut self, waits: bool, has_memory: bool) -> io::Result<()> {
        let limit = Timespec::from(if waits { IDLE_TIMEOUT } else { Duration::ZERO });
        let arguments =
            if waits && !has_memory { SubmitArgs::new() } else { SubmitArgs::new().timespec(&limit) };
        ignore_transient(self.ring.submitter().submit_with_args(1, &arguments))
    }

    fn take(&mut self, slot: usize, accept: &impl Fn(&[u8])) {
        let Slot { entry, unique, state } = &mut self.slots[slot];
        (*unique, *state) = (entry.unique(), SlotState::Busy(None));
        self.busy += 1;
        self.replies.expect(*unique, slot, entry.clone());
        // SAFETY: the kernel has delivered it. A write's reply has no data; all other requests are
        // copied before any thread can reply.
        let request = unsafe { entry.request() };
        let refusal = match request.and_then(|request| Ok((request, decode::header(request)?))) {
            Ok((_, (_, code::NOTIFY_REPLY, _))) => {
                self.probed.push(slot);
                libc::ENODATA
            }
            Ok((request, (header, opcode, _))) => {
                // A probe needs the inode of a regular file.
                *state = SlotState::Busy(code::is_about_file(opcode).then_some(header.node));
                if opcode == code::WRITE {
                    return accept(request);
                }
                request.clone_into(&mut self.copy);
                return accept(&self.copy);
            }
            Err(error) => {
                tracing::error!(%error, "cannot decode a FUSE request; replying with EIO");
                libc::EIO
            }
        };
        // It cannot fail: the request is expected, and the thread is awake.
        let _ = self.replies.send(*unique, Message::new().finish(*unique, -refusal, 0), &[]);
    }

    /// Retrieves zero bytes of a file's page cache. The kernel responds with a request in the
    /// calling CPU's queue.
    fn probe(&mut self, channel: &Channel) {
        // If no entry is busy, the last reply fetched nothing.
        self.may_have_backlog = self.busy > 0;
        let file_of = |slot: &Slot| if let SlotState::Busy(file) = slot.state { file } else { None };
        // Directory operations do not wait for other programs, so their replies drain the backlog.
        let Some(file) = self.slots.iter().find_map(file_of) else { return };
        self.probes += 2;
        let retrieve = Message::new().u64(FIRST_PROBE + self.probes).u64(file.0).u64(0).u64(0);
        self.may_have_backlog = !self.bind() || channel.notify(RETRIEVE, retrieve, &[]).is_err();
    }

    /// Releases the memory of idle entries. Returns whether others still use memory.
    fn shrink(&mut self) -> bool {
        for Slot { entry, unique, state } in &mut self.slots {
            match state {
                SlotState::Offered => *state = SlotState::Idle,
                // A different id means that the kernel has delivered a request whose completion is
                // pending.
                SlotState::Idle if entry.unique() == *unique => {
                    // SAFETY: its last reply was submitted before the previous pass, and no request
                    // has arrived since.
                    unsafe { entry.shrink() };
                    *state = SlotState::Empty;
                }
                _ => {}
            }
        }
        self.slots.iter().any(|slot| slot.state != SlotState::Empty)
    }
}

/// Ignores errors that only call for a retry: a timeout, a signal, or a full completion queue.
fn ignore_transient(entered: io::Result<usize>) -> io::Result<()> {
    match entered {
        Err(error)
            if !matches!(
                error.raw_os_error(),
                Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY)
            ) =>
        {
            Err(error)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_entries_release_their_memory() {
        let Ok(mut queue) = Queue::new(0, 1 << 20) else {
            return firefly_types::testing::skip("io_uring is unavailable");
        };
        let head = Message::new().finish(2, 0, 0);
        for (slot, state) in
            [SlotState::Offered, SlotState::Offered, SlotState::Busy(None)].into_iter().enumerate()
        {
            // SAFETY: the kernel does not know the entry.
            unsafe { queue.slots[slot].entry.put_data(head.bytes(), &[7]) };
            queue.slots[slot].state = state;
        }
        // As if the kernel had written another request there.
        queue.slots[1].unique = 2;
        let kept = |queue: &Queue| [0, 1, 2].map(|slot| queue.slots[slot].entry.first_byte() == 7);
        assert!(queue.shrink());
        assert_eq!(kept(&queue), [true; 3]);
        assert!(queue.shrink());
        assert_eq!(kept(&queue), [false, true, true]);
    }
}
