//! One program's ring, as the mount serves it.
//!
//! All that stands in the shared memory is the program's to change at any time, and may be nonsense. So every number is
//! copied out once and then checked; what the mount needs to know later it keeps in its own memory. What a program has on
//! its way is limited by what it has shared, and it is never waited for.

use crate::attr::errno;
use crate::fs::Core;
use crate::handles::Opened;
use crate::kernel::{Errno, Notifier, RING_READ, RING_WRITE};
use firefly_metrics::Call;
use fs3_client::{Durability, FileRange, FsError};
use fs3ring::layout::{Completion, MOST_READ, READ, Submission, WRITE};
use fs3ring::memory::Shared;
use futures::future::join_all;
use rustix::process::{Pid, PidfdFlags};
use std::collections::HashSet;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Longer reads go alone: see `fs3_client`'s batches.
const MOST_TOGETHER: u64 = 64 << 10;

/// What a read or write counts beside its bytes, so that a program cannot have any number of empty ones on their way.
const EACH: u64 = 4096;

pub(crate) struct Ring {
    shared: Shared,
    pub(crate) stream: UnixStream,
    pub(crate) user: u32,
    /// Readable when the program is over. Its children may have the socket, too. None: it cannot be seen from here.
    process: Option<AsyncFd<OwnedFd>>,
    /// The open files that the program has shown, by the kernel's numbers.
    files: Mutex<HashSet<u64>>,
    completed: Mutex<u32>,
    /// Bytes that may be on their way.
    room: Arc<Semaphore>,
}

/// A read or write that may begin.
struct Wanted {
    file: Arc<Opened>,
    submission: Submission,
}

fn completion(submission: &Submission, result: Result<usize, Errno>) -> Completion {
    let result = result.map_or_else(|errno| -i64::from(errno.code()), |bytes| bytes as i64);
    Completion { tag: submission.tag, result }
}

/// Counts reads or writes that came together.
fn count(core: &Core, kind: u64, came: Instant, done: &[Completion]) {
    let Some(calls) = core.notifier().map(Notifier::calls) else { return };
    let took = came.elapsed();
    for Completion { result, .. } in done {
        let failed = i32::try_from(-result).is_ok_and(|errno| errno > 0 && Errno::from_i32(errno).is_fault());
        let bytes = u64::try_from(*result).unwrap_or(0);
        let (operation, received, sent) =
            if kind == WRITE { (RING_WRITE, bytes, 0) } else { (RING_READ, 0, bytes) };
        calls.ended(operation, Call { took, failed, received, sent });
    }
}

impl Ring {
    pub(crate) fn new(shared: Shared, stream: UnixStream, user: u32, process: Option<i32>) -> Self {
        let process = process.and_then(Pid::from_raw);
        let process =
            process.and_then(|process| rustix::process::pidfd_open(process, PidfdFlags::empty()).ok());
        let layout = shared.layout();
        let room = layout.data().len() as u64 + u64::from(layout.entries()) * EACH;
        Self {
            shared,
            stream,
            user,
            // SAFETY: the descriptor is open, and `AsyncFd` owns it.
            process: process.and_then(|process| unsafe { AsyncFd::register(process) }.ok()),
            files: Mutex::default(),
            completed: Mutex::default(),
            room: Arc::new(Semaphore::new(room as usize)),
        }
    }

    /// Of the memory that the program may fill.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.layout().data().len() as u64
    }

    /// The program may use this open file. `is_open` is asked now and then about all others.
    pub(crate) fn admit(&self, file: u64, is_open: impl Fn(u64) -> bool) {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if files.len() == files.capacity() {
            files.retain(|file| is_open(*file));
        }
        files.insert(file);
    }

    /// Does what the program submits until it is over.
    pub(crate) async fn serve(self: &Arc<Self>, core: &Arc<Core>) {
        let entries = self.shared.layout().entries();
        let most = self.bytes() + u64::from(entries) * EACH;
        let mut taken = 0_u32;
        loop {
            let new = self.shared.submitted().wrapping_sub(taken);
            if new == 0 {
                if !self.sleep(taken).await {
                    return;
                }
                continue;
            }
            if new > entries {
                return tracing::warn!(
                    user = self.user,
                    "closing a ring: its program submitted more requests than the ring has entries"
                );
            }
            let (mut batch, mut cost) = (Vec::with_capacity(new as usize), 0);
            for _ in 0..new {
                let submission = self.shared.submission(taken);
                let costs = EACH + submission.length.min(self.bytes());
                if cost + costs > most {
                    break;
                }
                cost += costs;
                taken = taken.wrapping_add(1);
                batch.push(submission);
            }
            // Only those wait here that use one place twice at the same time.
            let Ok(room) = self.room.clone().acquire_many_owned(cost as u32).await else { return };
            self.begin(core, batch, room);
        }
    }

    /// Until the program has submitted more than `taken`, or for no reason. False: it is over.
    async fn sleep(&self, taken: u32) -> bool {
        self.shared.sleeps(true);
        let lives = self.shared.submitted() != taken || self.woken().await;
        self.shared.sleeps(false);
        lives
    }

    async fn woken(&self) -> bool {
        let over = async {
            match &self.process {
                Some(process) => drop(process.readable().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            ready = self.stream.readable() => ready.is_ok(),
            () = over => return false,
        };
        match self.stream.try_read(&mut [0; 256]) {
            Ok(bytes) => bytes > 0,
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        }
    }

    /// The file that a submission is about, if it may be carried out.
    fn check(&self, core: &Core, submission: &Submission) -> Result<Arc<Opened>, Errno> {
        let &Submission { kind, file, place, length, .. } = submission;
        if kind != READ && kind != WRITE {
            return Err(Errno::EOPNOTSUPP);
        }
        if length > MOST_READ || place.checked_add(length).is_none_or(|end| end > self.bytes()) {
            return Err(Errno::EINVAL);
        }
        let is_shown = self.files.lock().unwrap_or_else(PoisonError::into_inner).contains(&file);
        let opened = if is_shown { core.files.get(file) } else { None };
        let may_use = |opened: &Arc<Opened>| if kind == WRITE { opened.writable() } else { opened.may_read };
        opened.filter(may_use).ok_or(Errno::EBADF)
    }

    /// Small reads travel together; each of the others, writes, and what may have to wait for a lock, for itself.
    fn begin(self: &Arc<Self>, core: &Arc<Core>, batch: Vec<Submission>, mut room: OwnedSemaphorePermit) {
        let (mut together, mut refused) = (Vec::with_capacity(batch.len()), Vec::new());
        let came = Instant::now();
        for submission in batch {
            let file = match self.check(core, &submission) {
                Ok(file) => file,
                Err(errno) => {
                    refused.push(completion(&submission, Err(errno)));
                    continue;
                }
            };
            let is_doubted = core.locked.doubt(file.inode_id(), submission.file).is_some();
            let wanted = Wanted { file, submission };
            if submission.kind == READ && submission.length <= MOST_TOGETHER && !is_doubted {
                together.push(wanted);
                continue;
            }
            let (ring, on, room) =
                (self.clone(), core.clone(), room.split((EACH + submission.length) as usize));
            core.run(async move {
                let kind = wanted.submission.kind;
                let done = match kind {
                    WRITE => ring.write(&on, &wanted).await,
                    _ => ring.read_alone(&on, &wanted).await,
                };
                drop(room);
                count(&on, kind, came, &[done]);
                ring.complete([done]);
            });
        }
        if !refused.is_empty() {
            self.complete(refused);
        }
        if !together.is_empty() {
            let (ring, on) = (self.clone(), core.clone());
            core.run(async move {
                let done = ring.read_together(&on, &together).await;
                drop(room);
                count(&on, READ, came, &done);
                ring.complete(done);
            });
        }
    }

    async fn read_alone(&self, core: &Core, wanted: &Wanted) -> Completion {
        let Wanted { file, submission } = wanted;
        let &Submission { offset, place, length, .. } = submission;
        if !core.may_use(file.inode_id(), submission.file).await {
            return completion(submission, Err(Errno::EIO));
        }
        let read = file.read_at(offset, length as usize, true).await;
        completion(
            submission,
            match read {
                Ok(data) => {
                    self.shared.put(place as usize, &data);
                    Ok(data.len())
                }
                Err(error) => {
                    tracing::warn!(inode = file.inode_id(), offset, length, %error, "read failed");
                    Err(errno(&error))
                }
            },
        )
    }

    async fn write(&self, core: &Core, wanted: &Wanted) -> Completion {
        let Wanted { file, submission } = wanted;
        let &Submission { offset, place, length, .. } = submission;
        let id = file.inode_id();
        if !core.may_use(id, submission.file).await {
            return completion(submission, Err(Errno::EIO));
        }
        let mut data = core.fs.buffer(length as usize).await;
        self.shared.get(place as usize, &mut data);
        let data = data.freeze();
        // As the kernel has it done for whoever is not root.
        if self.user != 0 {
            core.drop_privilege(id, file).await;
        }
        let _writing = core.changing(id);
        let written: Result<(), FsError> = match file.appends {
            true => file.append(&data, Durability::Direct).await.map(drop),
            false => file.write_buf(offset, &data, Durability::Direct).await,
        };
        // The kernel may have kept what was there before.
        core.drop_pages(id).await;
        completion(
            submission,
            match written {
                Ok(()) => Ok(data.len()),
                Err(error) => {
                    tracing::warn!(inode = id, offset, length, %error, "write failed");
                    Err(errno(&error))
                }
            },
        )
    }

    async fn read_together(&self, core: &Core, wanted: &[Wanted]) -> Vec<Completion> {
        if let [one] = wanted {
            return vec![self.read_alone(core, one).await];
        }
        let ranges = wanted.iter().map(|Wanted { file, submission }| FileRange {
            file,
            offset: submission.offset,
            len: submission.length as usize,
        });
        let ranges: Vec<FileRange<'_>> = ranges.collect();
        let read = core.fs.read_ranges(&ranges).await;
        let (mut done, mut failed) = (Vec::with_capacity(wanted.len()), Vec::new());
        for (wanted, read) in wanted.iter().zip(read) {
            match read {
                Ok(data) => {
                    self.shared.put(wanted.submission.place as usize, &data);
                    done.push(completion(&wanted.submission, Ok(data.len())));
                }
                // Alone, since the error may be another file's.
                Err(_) => failed.push(self.read_alone(core, wanted)),
            }
        }
        done.extend(join_all(failed).await);
        done
    }

    /// Tells the program, and wakes it if it sleeps for that.
    fn complete(&self, done: impl IntoIterator<Item = Completion>) {
        let mut completed = self.completed.lock().unwrap_or_else(PoisonError::into_inner);
        for completion in done {
            self.shared.set_completion(*completed, completion);
            *completed = completed.wrapping_add(1);
        }
        if self.shared.complete(*completed) {
            // Full: there is enough to wake it.
            let _ = self.stream.try_write(&[1]);
        }
    }
}
