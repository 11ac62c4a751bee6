//! The thread that serves the requests of one processor.
//!
//! A program that waits for a file lock keeps its entry for as long as it waits, so a queue makes more entries before they run
//! out. Requests that come while none is free stay in the kernel, and a new entry does not fetch them: only an answer does. If
//! all others wait for one of these, no answer would ever come. So after it has made entries, the thread has the kernel send
//! requests that mean nothing (probes), and answers them until an answer fetches nothing.

use super::answers::{Answer, Answers};
use super::entry::Entry;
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

/// Place of `len` in `io_uring_sqe`, which the crate's commands cannot set.
const SQE_LEN: usize = 24;

/// `FUSE_NOTIFY_RETRIEVE`, which the kernel follows with [`code::NOTIFY_REPLY`].
const RETRIEVE: i32 = 5;
/// Probes have even names from here on, which the kernel's own never reach.
const FIRST_PROBE: u64 = 1 << 62;

/// Entries that a queue begins with and makes at a time, when fewer than half as many are free.
const SPARE: usize = 8;

const SUBMISSIONS: u32 = 64;
/// More wait in the kernel until there is room.
const COMPLETIONS: u32 = 512;

/// An entry that had no request for so long gives its memory back.
const RESTS: Duration = Duration::from_secs(2);

/// In place of an entry's number: the bell has rung.
const BELL: u64 = u64::MAX;

/// What an entry is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// It has a request, about this file if about any.
    Taken(Option<INodeNo>),
    /// The kernel has it, since the last look for memory to give back.
    Offered,
    /// The same since before that look.
    Rests,
    /// The same, and it takes no memory.
    Empty,
}

struct Place {
    entry: Arc<Entry>,
    /// Name of the last request.
    unique: u64,
    usage: Use,
}

pub(crate) struct Queue {
    // First: it ends before the memory that the kernel writes to.
    ring: IoUring<squeue::Entry128, cqueue::Entry>,
    processor: u16,
    longest: usize,
    answers: Arc<Answers>,
    places: Vec<Place>,
    /// Entries that have a request.
    taken: usize,
    /// Requests may wait in the kernel though entries are free.
    may_hide: bool,
    probes: u64,
    /// Entries whose probes are answered with the next system call.
    probed: Vec<usize>,
    /// A request that is not used in place.
    copy: Vec<u8>,
}

impl Queue {
    pub(super) fn new(processor: u16, longest: usize) -> io::Result<Self> {
        // Deferred: the kernel writes requests only while the thread asks for them. Disabled: the thread is not this one.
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
            processor,
            longest,
            answers: Arc::new(Answers::new()?),
            places: Vec::new(),
            taken: 0,
            may_hide: false,
            probes: 0,
            probed: Vec::new(),
            copy: Vec::new(),
        };
        queue.make_entries()?;
        Ok(queue)
    }

    pub(crate) fn processor(&self) -> u16 {
        self.processor
    }

    pub(crate) fn answers(&self) -> Arc<Answers> {
        self.answers.clone()
    }

    /// Passes requests to `accept` until the mount ends. After an error, programs on this processor wait in vain.
    pub(crate) fn serve(mut self, channel: &Channel, accept: impl Fn(&[u8])) -> io::Result<()> {
        let result = self.run(channel, &accept);
        self.answers.end();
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
        let (mut answers, mut completed) = (Vec::new(), Vec::new());
        let (mut looked, mut has_memory, mut has_grown) = (Instant::now(), false, false);
        loop {
            self.answers.take(&mut answers);
            answers.drain(..).try_for_each(|answer| self.commit(channel, answer))?;
            self.enter(!has_grown && self.probed.is_empty(), has_memory)?;
            self.answers.awake();
            completed.extend(self.ring.completion().map(|done| (done.user_data(), done.result())));
            let probed = std::mem::take(&mut self.probed);
            for (place, result) in completed.drain(..) {
                if result < 0 {
                    return Err(io::Error::from_raw_os_error(-result));
                } else if place == BELL {
                    self.listen()?;
                } else {
                    self.may_hide |= probed.contains(&(place as usize));
                    self.take(place as usize, accept);
                    has_memory = true;
                }
            }
            if self.may_hide {
                self.probe(channel);
            }
            has_grown = self.places.len() - self.taken < SPARE / 2 && self.grow(channel)?;
            // An answer that is not submitted needs its memory.
            if looked.elapsed() >= RESTS && self.ring.submission().is_empty() {
                (looked, has_memory) = (Instant::now(), self.shrink());
            }
        }
    }

    /// A processor that is off has no programs. Whether the thread runs on its own.
    fn bind(&self) -> bool {
        let (mut own, processor) = (CpuSet::new(), usize::from(self.processor));
        processor < CpuSet::MAX_CPU && {
            own.set(processor);
            sched_setaffinity(None, &own).is_ok()
        }
    }

    fn make_entries(&mut self) -> io::Result<()> {
        let entries: io::Result<Vec<Entry>> = (0..SPARE).map(|_| Entry::new(self.longest)).collect();
        let place = |entry| Place { entry: Arc::new(entry), unique: 0, usage: Use::Empty };
        self.places.extend(entries?.into_iter().map(place));
        Ok(())
    }

    /// False: there is no memory, and requests wait for the entries that there are.
    fn grow(&mut self, channel: &Channel) -> io::Result<bool> {
        let before = self.places.len();
        if let Err(error) = self.make_entries() {
            tracing::debug!(%error, entries = before, "cannot allocate more io_uring entries; further requests wait in the kernel");
            return Ok(false);
        }
        self.may_hide = true;
        self.register(channel, before).map(|()| true)
    }

    fn register(&mut self, channel: &Channel, from: usize) -> io::Result<()> {
        (from..self.places.len()).try_for_each(|place| self.command(channel, REGISTER, place))
    }

    fn commit(&mut self, channel: &Channel, Answer { place, head, data }: Answer) -> io::Result<()> {
        // SAFETY: `take` has returned, and whoever answered has done with the entry.
        unsafe { self.places[place].entry.put_head(head.bytes(), data) };
        self.places[place].usage = Use::Offered;
        self.taken -= 1;
        self.command(channel, COMMIT_AND_FETCH, place)
    }

    fn command(&mut self, channel: &Channel, command: u32, place: usize) -> io::Result<()> {
        let Place { entry, unique, .. } = &self.places[place];
        // `fuse_uring_cmd_req`.
        let mut request = [0; 80];
        request[8..16].copy_from_slice(&unique.to_ne_bytes());
        request[16..18].copy_from_slice(&self.processor.to_ne_bytes());
        let mut submission = opcode::UringCmd80::new(Fd(channel.as_fd().as_raw_fd()), command)
            .cmd(request)
            .addr(Some(entry.vectors()))
            .build()
            .user_data(place as u64);
        // SAFETY: the type is `repr(C)` and begins with the kernel's `io_uring_sqe`.
        unsafe { (&raw mut submission).byte_add(SQE_LEN).cast::<u32>().write(2) };
        self.push(&submission)
    }

    /// Has the bell end the next wait.
    fn listen(&mut self) -> io::Result<()> {
        let read = opcode::Read::new(Fd(self.answers.bell.as_raw_fd()), self.places[0].entry.spare_word(), 8);
        self.push(&read.build().user_data(BELL).into())
    }

    fn push(&mut self, submission: &squeue::Entry128) -> io::Result<()> {
        // SAFETY: submissions point into entries, which outlive the ring.
        while unsafe { self.ring.submission().push(submission) }.is_err() {
            go_on(self.ring.submit())?;
        }
        Ok(())
    }

    /// Submits, and lets the kernel hand over what it has. `waits`: until that is something, or with `has_memory` until it is time
    /// to give that back.
    fn enter(&mut self, waits: bool, has_memory: bool) -> io::Result<()> {
        let limit = Timespec::from(if waits { RESTS } else { Duration::ZERO });
        let arguments =
            if waits && !has_memory { SubmitArgs::new() } else { SubmitArgs::new().timespec(&limit) };
        go_on(self.ring.submitter().submit_with_args(1, &arguments))
    }

    fn take(&mut self, place: usize, accept: &impl Fn(&[u8])) {
        let Place { entry, unique, usage } = &mut self.places[place];
        (*unique, *usage) = (entry.unique(), Use::Taken(None));
        self.taken += 1;
        self.answers.expect(*unique, place, entry.clone());
        // SAFETY: the kernel has handed it over. The answer to a write has no data; all others are copied before anybody can answer.
        let request = unsafe { entry.request() };
        let refusal = match request.and_then(|request| Ok((request, decode::header(request)?))) {
            Ok((_, (_, code::NOTIFY_REPLY, _))) => {
                self.probed.push(place);
                libc::ENODATA
            }
            Ok((request, (header, opcode, _))) => {
                // A probe must be about a regular file.
                *usage = Use::Taken(code::is_about_file(opcode).then_some(header.node));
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
        let _ = self.answers.give(*unique, Message::new().finish(*unique, -refusal, 0), &[]);
    }

    /// Asks for no bytes of a file's pages: the kernel's answer is a request, in the queue of the processor that asks.
    fn probe(&mut self, channel: &Channel) {
        // Without any request the last answer has fetched nothing.
        self.may_hide = self.taken > 0;
        let about = |place: &Place| if let Use::Taken(file) = place.usage { file } else { None };
        // Requests about names do not wait for other programs: their answers will do.
        let Some(file) = self.places.iter().find_map(about) else { return };
        self.probes += 2;
        let retrieve = Message::new().u64(FIRST_PROBE + self.probes).u64(file.0).u64(0).u64(0);
        self.may_hide = !self.bind() || channel.notify(RETRIEVE, retrieve, &[]).is_err();
    }

    /// Gives the memory of entries back that rest. Whether others still have some.
    fn shrink(&mut self) -> bool {
        for Place { entry, unique, usage } in &mut self.places {
            match usage {
                Use::Offered => *usage = Use::Rests,
                // Otherwise the kernel has written a request, of which the thread is about to hear.
                Use::Rests if entry.unique() == *unique => {
                    // SAFETY: its last answer was submitted before the last look, and no request has come since.
                    unsafe { entry.shrink() };
                    *usage = Use::Empty;
                }
                _ => {}
            }
        }
        self.places.iter().any(|place| place.usage != Use::Empty)
    }
}

/// What only asks for another try is no error: the time is over, a signal, or the kernel wants completions taken first.
fn go_on(entered: io::Result<usize>) -> io::Result<()> {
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
    fn an_entry_gives_its_memory_back_after_a_rest_and_never_with_a_request_in_it() {
        let Ok(mut queue) = Queue::new(0, 1 << 20) else { return eprintln!("SKIPPED: no io_uring") };
        let head = Message::new().finish(2, 0, 0);
        for (place, usage) in [Use::Offered, Use::Offered, Use::Taken(None)].into_iter().enumerate() {
            // SAFETY: the kernel does not know the entry.
            unsafe { queue.places[place].entry.put_data(head.bytes(), &[7]) };
            queue.places[place].usage = usage;
        }
        // As if the kernel had written another request there.
        queue.places[1].unique = 2;
        let kept = |queue: &Queue| [0, 1, 2].map(|place| queue.places[place].entry.first_byte() == 7);
        assert!(queue.shrink());
        assert_eq!(kept(&queue), [true; 3]);
        assert!(queue.shrink());
        assert_eq!(kept(&queue), [false, true, true]);
    }
}
