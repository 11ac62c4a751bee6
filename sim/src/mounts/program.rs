//! Random programs on a few shared files, and the record of their calls.

use super::time::{elapsed, moment};
use crate::posix::{Call, Errno, Fd, History, Hold, OpenFlags, Operation, Reply, Time};
use firefly_types::lock;
use futures::future::LocalBoxFuture;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The contended paths. The directory is also created and removed at random.
const FILES: [&str; 3] = ["a", "b", "d/c"];
const DIRECTORY: &str = "d";

/// A file of fixed length that is never renamed or removed, so that it can be read through `mmap`.
const MAPPED: &str = "m";
const MAPPED_LENGTH: u64 = 8192;

/// No message of a call is in flight after this time.
const MAX_IN_FLIGHT_TIME: Duration = Duration::from_secs(10);

/// The maximum number of open descriptors per program.
const MAX_OPEN: usize = 3;

/// The file is gone.
pub(super) const STALE: Errno = Errno(116);

/// The call had no effect, and implies nothing about the file system's state.
pub(super) const AGAIN: Errno = Errno(11);

/// Errors that guarantee that the call had no effect. Any other error leaves its result unknown.
const DEFINITE: [Errno; 8] = [
    Errno::NOENT,
    Errno::EXIST,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::INVAL,
    Errno::NOSPC,
    Errno::NOTEMPTY,
    Errno::DQUOT,
];

/// A node's system call interface.
pub(super) trait System {
    /// Whether it can copy files by sharing their data.
    fn clones(&self) -> bool {
        false
    }

    /// Makes a system call. `flags` are those of the descriptor that it uses or opens.
    fn call<'a>(&'a self, call: &'a Call, flags: Flags) -> LocalBoxFuture<'a, Result<Reply, Errno>>;

    /// Takes or releases a file's exclusive lock. A release fails if the lock was lost meanwhile.
    fn lock<'a>(&'a self, fd: Fd, call: LockCall) -> LocalBoxFuture<'a, Result<(), Errno>>;
}

/// A lock or unlock request.
#[derive(Clone, Copy)]
pub(super) struct LockCall {
    pub(super) takes: bool,
    /// Blocks until the lock is free.
    pub(super) waits: bool,
    /// By fcntl(2); otherwise by flock(2).
    pub(super) is_record: bool,
}

/// How a descriptor is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Flags {
    /// O_APPEND.
    pub(super) appends: bool,
    /// O_SYNC.
    pub(super) synced: bool,
    /// Reads go through a mapping.
    pub(super) maps: bool,
    /// O_RDONLY.
    pub(super) only_reads: bool,
}

/// A period in which other nodes did not wait for this one.
pub(super) struct Absence {
    pub(super) node: u32,
    pub(super) begin: u64,
    pub(super) end: u64,
}

/// The descriptor that an operation has opened, and the inode behind it.
fn opened(operation: &Operation) -> Option<(Fd, u64)> {
    match (&operation.call, &operation.reply) {
        (Call::Open { fd, .. }, Reply::Opened(Some(inode))) => Some((*fd, *inode)),
        _ => None,
    }
}

#[derive(Default)]
struct Recorded {
    operations: Vec<Operation>,
    holds: Vec<Hold>,
    numbers: u64,
}

/// The shared record of all calls and locks.
#[derive(Clone, Default)]
pub(super) struct Record(Arc<Mutex<Recorded>>);

/// Files are locked by fcntl(2) or by flock(2), half of them each.
fn is_by_record(inode: u64) -> bool {
    inode.is_multiple_of(2)
}

impl Record {
    pub(super) fn push(&self, operation: Operation) {
        lock(&self.0).operations.push(operation);
    }

    /// The locks that programs have held.
    pub(super) fn holds(&self) -> Vec<Hold> {
        lock(&self.0).holds.clone()
    }

    /// Records that a node may have lost its unsynced writes at some moment of this period.
    pub(super) fn death(&self, node: u32, begin: u64, end: u64) {
        let (call, reply) = (Call::Death, Reply::Done);
        self.push(Operation { node, program: 0, begin, end, call, reply });
    }

    /// Takes the history. While others do not wait for a node, its unflushed writes are invisible, and they
    /// appear later if the file is unchanged. Reads of such files by other nodes in that period are therefore
    /// removed.
    pub(super) fn take(&self, piece: u64, away: &[Absence]) -> History {
        let mut operations = std::mem::take(&mut lock(&self.0).operations);
        let inodes: BTreeMap<Fd, u64> = operations.iter().filter_map(opened).collect();
        let is_excluded = |one: &Operation, away: &Absence| {
            let inode = match (&one.call, &one.reply) {
                (Call::Stat { .. }, Reply::File(found)) => found.inode,
                (Call::Read { fd, .. } | Call::StatOpen { fd }, _) => inodes[fd],
                _ => return false,
            };
            let mut holders = operations.iter().filter(|o| o.node == away.node).filter_map(opened);
            one.node != away.node
                && one.end > away.begin
                && one.begin < away.end
                && holders.any(|(_, held)| held == inode)
        };
        let excluded: Vec<bool> =
            operations.iter().map(|one| away.iter().any(|away| is_excluded(one, away))).collect();
        let mut excluded = excluded.into_iter();
        operations.retain(|_| excluded.next() == Some(false));
        History { operations, piece }
    }

    /// A unique number.
    fn next(&self) -> u64 {
        let mut recorded = lock(&self.0);
        recorded.numbers += 1;
        recorded.numbers
    }
}

/// An open file.
#[derive(Clone, Copy)]
struct Open {
    fd: Fd,
    flags: Flags,
    inode: u64,
    /// It is [`MAPPED`].
    is_mapped: bool,
    /// When the descriptor acquired its file's lock.
    locked: Option<Time>,
}

/// The operation mix of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mix {
    /// Mostly appends to one file.
    Log,
    /// Creates, renames, writes and removals of a few files.
    Files,
    /// Also directories, locks, mappings and holes.
    All,
    /// As `All`, but mostly names. With `Watch` on the other nodes, this one keeps its delegations.
    Names,
    /// Almost only reads, so that caches last.
    Watch,
}

/// One program on one node.
pub(super) struct Program {
    system: Arc<dyn System>,
    node: u32,
    number: u32,
    record: Record,
    /// Ends the program at once.
    killed: CancellationToken,
    rng: ChaCha8Rng,
    open: Vec<Open>,
    mix: Mix,
    clones: bool,
}

impl Program {
    pub(super) fn new(
        system: Arc<dyn System>,
        (node, number): (u32, u32),
        record: Record,
        killed: CancellationToken,
        (seed, mix, clones): (u64, Mix, bool),
    ) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        Self { system, node, number, record, killed, rng, open: Vec::new(), mix, clones }
    }

    /// Makes calls until `until`, then closes everything.
    pub(super) async fn run(mut self, calls: usize, until: Duration) {
        // Some programs barely pause, and others pause until caches expire.
        let pauses: [u64; 3] = [[0, 3, 50], [0, 40, 900], [5, 300, 2500]][self.rng.random_range(0..3)];
        for _ in 0..calls {
            let pause = pauses[[0, 0, 0, 0, 1, 1, 2][self.rng.random_range(0..7)]];
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..=pause))).await;
            if elapsed() >= until || self.killed.is_cancelled() {
                break;
            }
            self.step().await;
        }
        while !self.open.is_empty() && !self.killed.is_cancelled() {
            self.close(0).await;
        }
    }

    /// Creates the directory and the mapped file, before the other programs start.
    pub(super) async fn prepare(mut self) {
        self.execute(Call::MakeDir { path: DIRECTORY.into() }, Flags::default()).await;
        let how = OpenFlags { create: true, ..OpenFlags::default() };
        self.open(MAPPED.into(), how, Flags { synced: true, ..Flags::default() }).await;
        if let Some(Open { fd, flags, .. }) = self.open.first().copied() {
            let data = vec![b'.'; MAPPED_LENGTH as usize];
            self.execute(Call::Write { fd, at: 0, data, durable: true }, flags).await;
            self.close(0).await;
        }
    }

    /// Lists, stats and reads everything once.
    pub(super) async fn read_all(mut self) {
        for path in ["", DIRECTORY] {
            self.execute(Call::List { path: path.into() }, Flags::default()).await;
        }
        for path in FILES.into_iter().chain([MAPPED]) {
            self.execute(Call::Stat { path: path.into() }, Flags::default()).await;
            self.open(path.into(), OpenFlags::default(), Flags::default()).await;
            if let Some(Open { fd, flags, .. }) = self.open.first().copied() {
                self.execute(Call::Read { fd, at: 0, want: 20_000 }, flags).await;
                self.close(0).await;
            }
        }
    }

    fn file(&mut self) -> String {
        let odds = if self.mix == Mix::Log { [0, 0, 0, 0, 0, 1] } else { [0, 0, 0, 1, 1, 2] };
        FILES[odds[self.rng.random_range(0..6)]].to_owned()
    }

    /// A file, or the directory.
    fn name(&mut self) -> String {
        if matches!(self.mix, Mix::All | Mix::Names) && self.rng.random_bool(0.1) {
            DIRECTORY.to_owned()
        } else {
            self.file()
        }
    }

    /// An offset near the start of a file, or around the end of its first chunk.
    fn offset(&mut self) -> u64 {
        match self.rng.random_range(0..8) {
            0..5 => 8 * self.rng.random_range(0..6),
            5 => 4096 - 8 * self.rng.random_range(0..4),
            _ => 4096 + 8 * self.rng.random_range(0..4),
        }
    }

    /// Opens, reads and examines files without changing anything.
    async fn watch(&mut self) {
        let call = match self.rng.random_range(0..8) {
            0..=1 if self.open.len() < MAX_OPEN => {
                let path = self.file();
                return self
                    .open(path, OpenFlags::default(), Flags { only_reads: true, ..Flags::default() })
                    .await;
            }
            0..=3 if !self.open.is_empty() => return self.use_descriptor().await,
            0..=4 => Call::List { path: if self.rng.random() { DIRECTORY.into() } else { String::new() } },
            _ => Call::Stat { path: if self.rng.random_bool(0.2) { DIRECTORY.into() } else { self.file() } },
        };
        self.execute(call, Flags::default()).await;
    }

    /// Creates, renames or removes a name.
    async fn change_name(&mut self) {
        let path = self.file();
        let call = match self.rng.random_range(0..10) {
            0..=3 if self.open.len() < MAX_OPEN => {
                let before = self.open.len();
                self.open(path, OpenFlags { create: true, ..OpenFlags::default() }, Flags::default()).await;
                if let Some(Open { fd, flags, .. }) = self.open.get(before).copied() {
                    let data = format!("{:07}\n", self.record.next()).into_bytes();
                    self.execute(Call::Write { fd, at: 0, data, durable: false }, flags).await;
                    self.close(before).await;
                }
                return;
            }
            0..=5 => Call::Rename { from: path, to: self.file() },
            6..=7 => Call::Unlink { path },
            8 => Call::MakeDir { path: DIRECTORY.into() },
            _ => Call::RemoveDir { path: DIRECTORY.into() },
        };
        self.execute(call, Flags::default()).await;
    }

    async fn step(&mut self) {
        match self.mix {
            Mix::Watch if self.rng.random_bool(0.98) => return self.watch().await,
            Mix::Names if self.rng.random_bool(0.6) => return self.change_name().await,
            Mix::Log => {}
            _ if self.rng.random_bool(0.1) => return self.watch().await,
            _ => {}
        }
        if self.clones && self.system.clones() && self.rng.random_bool(0.2) {
            let (from, to) = (self.file(), self.file());
            if from != to {
                self.execute(Call::Unlink { path: to.clone() }, Flags::default()).await;
                self.execute(Call::Clone { from, to }, Flags::default()).await;
            }
            return;
        }
        if !self.open.is_empty() && self.rng.random_bool(0.65) {
            return self.use_descriptor().await;
        }
        let path = self.file();
        let does_all = self.mix == Mix::All;
        let call = match self.rng.random_range(0..if does_all { 23 } else { 20 }) {
            0 if does_all && self.open.len() < MAX_OPEN => {
                let flags = Flags { synced: self.rng.random_bool(0.15), ..Flags::default() };
                return self.open(MAPPED.into(), OpenFlags::default(), flags).await;
            }
            0..=8 if self.open.len() < MAX_OPEN => {
                let create = self.rng.random_bool(0.7);
                let exclusive = create && self.rng.random_bool(0.2);
                let how = OpenFlags { create, exclusive, truncate: self.rng.random_bool(0.3) };
                let appends = self.rng.random_bool(if self.mix == Mix::Log { 0.8 } else { 0.3 });
                let flags = Flags { appends, synced: self.rng.random_bool(0.15), ..Flags::default() };
                return self.open(path, how, flags).await;
            }
            0..=12 => Call::Stat { path: self.name() },
            // Never rename the directory: the model does not cover a path lookup that continues inside a
            // moved directory.
            13..=14 => Call::Rename { from: path, to: self.name() },
            15..=16 => Call::Unlink { path: self.name() },
            17 => Call::Link { from: path, to: self.file() },
            18 => Call::Truncate { path, length: self.offset() },
            19 => Call::List {
                path: if does_all && self.rng.random() { DIRECTORY.into() } else { String::new() },
            },
            20..=21 => Call::MakeDir { path: DIRECTORY.into() },
            _ => Call::RemoveDir { path: DIRECTORY.into() },
        };
        self.execute(call, Flags::default()).await;
    }

    async fn use_descriptor(&mut self) {
        let which = self.rng.random_range(0..self.open.len());
        let (Open { fd, flags, is_mapped, .. }, at) = (self.open[which], self.offset());
        let does_all = self.mix == Mix::All;
        let choice = match flags.only_reads {
            true => [9, 9, 9, 18, 27][self.rng.random_range(0..5)],
            false => self.rng.random_range(0..if does_all { 27 } else { 24 }),
        };
        let call = match choice {
            0..=8 => {
                // A unique payload, so that the checker can identify the write.
                let mark = format!("{:07}\n", self.record.next()).into_bytes();
                let data = mark.repeat([1, 1, 1, 3][self.rng.random_range(0..4)]);
                match flags.appends {
                    true => Call::Append { fd, data, durable: flags.synced },
                    false => Call::Write { fd, at, data, durable: flags.synced },
                }
            }
            9..=14 if is_mapped && self.rng.random() => {
                let call = Call::Read { fd, at, want: MAPPED_LENGTH - at };
                self.execute(call, Flags { maps: true, ..flags }).await;
                return;
            }
            9..=14 if self.rng.random_bool(0.3) => Call::Read { fd, at, want: 16 },
            9..=14 => Call::Read { fd, at: 0, want: 20_000 },
            15..=16 => Call::Sync { fd },
            17 if !is_mapped => Call::SetLength { fd, length: at },
            17..=20 => Call::StatOpen { fd },
            21..=22 if does_all => return self.lock_or_unlock(which).await,
            23 if does_all => Call::Punch { fd, at, length: [8, 24, 5000][self.rng.random_range(0..3)] },
            _ => return self.close(which).await,
        };
        // An invalidated descriptor would fail on every further call.
        if self.execute(call, flags).await == Reply::Unknown {
            self.close(which).await;
        }
    }

    async fn open(&mut self, path: String, how: OpenFlags, flags: Flags) {
        let (fd, is_mapped) = (self.record.next(), path == MAPPED);
        if let Reply::Opened(Some(inode)) = self.execute(Call::Open { path, fd, how }, flags).await {
            self.open.push(Open { fd, flags, inode, is_mapped, locked: None });
        }
    }

    async fn close(&mut self, which: usize) {
        // Any close of a file releases the program's fcntl(2) locks on it, without reporting that they had
        // been lost.
        let inode = self.open[which].inode;
        for other in 0..self.open.len() {
            if other == which || (self.open[other].inode == inode && is_by_record(inode)) {
                self.unlock(other).await;
            }
        }
        let Open { fd, flags, .. } = self.open.swap_remove(which);
        self.execute(Call::Close { fd }, flags).await;
    }

    /// Takes or releases the file's lock.
    async fn lock_or_unlock(&mut self, which: usize) {
        if self.open[which].locked.is_some() {
            return self.unlock(which).await;
        }
        // Waiting while holding another lock could deadlock.
        let waits = self.open.iter().all(|open| open.locked.is_none()) && self.rng.random();
        if self.set_lock(which, true, waits).await {
            self.open[which].locked = Some(moment());
        }
    }

    async fn unlock(&mut self, which: usize) {
        let Some(from) = self.open[which].locked.take() else { return };
        let (to, inode) = (moment(), self.open[which].inode);
        if self.set_lock(which, false, false).await {
            let hold = Hold { inode, node: self.node, program: self.number, from, to };
            lock(&self.record.0).holds.push(hold);
        }
    }

    async fn set_lock(&self, which: usize, takes: bool, waits: bool) -> bool {
        let Open { fd, inode, .. } = self.open[which];
        tokio::select! {
            biased;
            () = self.killed.cancelled() => false,
            result = self.system.lock(fd, LockCall { takes, waits, is_record: is_by_record(inode) }) => result.is_ok(),
        }
    }

    /// Makes a call and records its result.
    async fn execute(&mut self, call: Call, flags: Flags) -> Reply {
        let begin = moment();
        let reply = tokio::select! {
            biased;
            () = self.killed.cancelled() => Reply::Unknown,
            reply = self.system.call(&call, flags) => match reply {
                Ok(reply) => reply,
                // This node's session expired, and another node removed the file.
                Err(STALE) if call.is_on_descriptor() => Reply::Unknown,
                // The file was replaced repeatedly during the lookup. Linux gives up after one retry.
                Err(STALE | AGAIN) => Reply::Failed(AGAIN),
                Err(errno) if DEFINITE.contains(&errno) => Reply::Failed(errno),
                Err(_) => Reply::Unknown,
            },
        };
        let end = match reply {
            Reply::Unknown => moment() + MAX_IN_FLIGHT_TIME.as_nanos() as u64,
            _ => moment(),
        };
        let (node, program) = (self.node, self.number);
        self.record.push(Operation { node, program, begin, end, call, reply: reply.clone() });
        reply
    }
}
