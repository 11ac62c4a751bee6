//! New files and removals that this client answers for before the meta server knows of them.
//!
//! A program that makes or removes one file after the other would wait for a durable transaction each time. Once it has
//! changed many names of one directory, this client tells the meta server that it answers for names there (`HoldNames`).
//! Removals are then carried out together a moment later, and a new file is made when it is closed or synced, with what it
//! holds. Whoever else looks at the directory or changes it has this client finish first, so nobody can tell the difference.
//! So does every other request of this client, but for those that are answered from what is known here.
//!
//! As with written data, a crash of this client loses what was not carried out, unless the directory was synced.

use crate::inode::OpenInode;
use crate::listings::{Before, Listings};
use crate::parallel::all;
use crate::reservations::{Resource, Scope};
use crate::shared::Shared;
use crate::{Credentials, FsError, lease, state};
use firefly_proto::meta::{
    CloseReply, CloseRequest, HoldNamesReply, HoldNamesRequest, Inode, InodeKind, Layout, NumbersReply,
    NumbersRequest, ReadDirReply, ReadDirRequest, RemoveNamesReply, RemoveNamesRequest, Time,
};
use firefly_proto::methods::meta as method;
use firefly_types::{Nanos, lock};
use fs3_core::fresh::{Maker, of_new};
use fs3_core::leases::LEASE;
use futures::future::BoxFuture;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Names made or removed in a directory within [`RUN`] before others are answered at once, where that was so in another
/// directory a moment ago, as when a tree is removed. Otherwise [`ClientOptions::holds_after`](crate::ClientOptions).
const FEW: u32 = 3;
const RUN: Duration = Duration::from_secs(1);

/// After another node wanted the directory, changes wait for the server for so long.
const RESTS: Duration = Duration::from_secs(10);

/// A directory in which nothing was made or removed for so long is given back.
pub(crate) const IDLE: Duration = Duration::from_secs(1);

/// Names that wait at most, over all directories, and those that travel together.
const MOST_WAITING: usize = 8192;
const AT_ONCE: usize = 512;
/// Bytes of names in one request, which has to fit in the head of a frame.
const AT_ONCE_BYTES: usize = 32 << 10;

/// Names that are known to be missing, in one directory.
const MOST_MISSING: usize = 4096;
/// In a directory that has at most so many names when this client begins to answer for them, it knows all of them, as long as
/// they do not become too many.
const FEW_NAMES: u32 = 1024;
const MOST_NAMES: usize = 65_536;

/// New numbers are asked for when so few are left.
const FEW_NUMBERS: u64 = 256;

/// How long names gather, unless somebody waits for them.
const GATHERS: Duration = Duration::from_millis(4);

/// Pause after a request that the server did not answer.
const AGAIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Names {
    dirs: Mutex<HashMap<u64, Dir>>,
    /// Names that were answered for and are not removed yet.
    waiting: AtomicUsize,
    /// Numbers them.
    taken: AtomicU64,
    /// When the last one was answered for.
    last: AtomicU64,
    /// When removals were last carried out.
    removed: AtomicU64,
    /// Somebody waits for them.
    hurry: Notify,
    done: Notify,
    /// Files that this client has made and the meta server does not know.
    unborn: Mutex<HashMap<u64, Unborn>>,
    /// Counts changes of this client by which other names come to be.
    named: AtomicU64,
    /// Those that are on their way: a directory and a name in it.
    coming: Mutex<Vec<(u64, Vec<u8>)>>,
    numbers: Mutex<Numbers>,
}

/// A file that only this client knows.
struct Unborn {
    parent: u64,
    file: Weak<OpenInode>,
}

/// Of files that this client may make.
#[derive(Default)]
struct Numbers {
    inodes: Range<u64>,
    sessions: Range<u64>,
    is_asking: bool,
}

/// How a file is to be made, as its maker was told.
#[derive(Debug)]
pub(crate) struct Birth {
    pub(crate) who: Credentials,
    pub(crate) parent: u64,
    pub(crate) name: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) session: u64,
    pub(crate) made: Time,
    /// The reservation that the file's inode was taken from, if a quota limits it.
    pub(crate) reserved: Option<Scope>,
}

/// What decides what new files are like in a directory.
#[derive(Clone, Copy)]
struct Place {
    mode: u32,
    gid: u32,
    chunk_bytes: u32,
    quota_id: u64,
}

/// A name that a request of this client may bring.
pub(crate) struct Coming<'a> {
    names: &'a Names,
    parent: u64,
    name: &'a [u8],
}

impl Drop for Coming<'_> {
    fn drop(&mut self) {
        let mut dirs = self.names.lock();
        self.names.comes(&mut dirs, self.parent, self.name);
        let mut coming = lock(&self.names.coming);
        if let Some(at) = coming.iter().position(|(dir, name)| *dir == self.parent && name == self.name) {
            coming.swap_remove(at);
        }
    }
}

enum Dir {
    Counts {
        since: Nanos,
        changed: u32,
    },
    /// With the names that have come since, as far as that is known.
    Opening(Option<HashSet<Vec<u8>>>),
    Held(Box<Held>),
    Rests {
        until: Nanos,
    },
}

struct Held {
    session: u64,
    /// Others may believe until then what they were told of names here.
    from: Nanos,
    /// As long as this is so, the server counts on us.
    lapses: u64,
    /// Attributes of the directory, but for its times; none after a change of ours.
    attr: Option<Inode>,
    /// When this client last made or removed a name.
    changed_at: Option<Time>,
    last: Nanos,
    waiting: Vec<Vec<u8>>,
    /// Those that are on their way.
    sent: Arc<Vec<Vec<u8>>>,
    /// Number of the newest one that was answered for, and up to which all are removed.
    taken: u64,
    done: u64,
    is_sending: bool,
    /// Another node wants the directory.
    ends: bool,
    /// Absent: the server makes files.
    place: Option<Place>,
    /// At least the names that are there, if that is known: nobody else makes any.
    all: Option<HashSet<Vec<u8>>>,
    /// Names that the server has said are not there.
    missing: HashSet<Vec<u8>>,
    /// Files that the server does not know.
    new: HashMap<Vec<u8>, u64>,
    /// Names that were removed in the last moments: a listing that was asked for before may still have them. Two halves.
    gone: [HashSet<Vec<u8>>; 2],
    turned: Nanos,
}

impl Held {
    fn is_gone(&self, name: &[u8]) -> bool {
        self.gone.iter().any(|half| half.contains(name))
    }

    /// Names that are removed and that the server may still have.
    fn pending(&self) -> HashSet<Vec<u8>> {
        self.waiting.iter().chain(self.sent.iter()).cloned().collect()
    }

    /// Whether the server counts on this client still: only then nobody else has changed the directory.
    fn is_ours(&self, shared: &Shared) -> bool {
        !self.ends && shared.leases.has_stayed(self.lapses)
    }

    fn is_missing(&self, name: &[u8]) -> bool {
        self.missing.contains(name) || self.all.as_ref().is_some_and(|all| !all.contains(name))
    }

    /// A name is there now, or may be.
    fn has(&mut self, name: &[u8]) {
        self.missing.remove(name);
        if let Some(all) = &mut self.all {
            all.insert(name.to_vec());
        }
        self.all.take_if(|all| all.len() > MOST_NAMES);
    }

    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && !self.is_sending && self.new.is_empty()
    }

    /// Whether this client may answer for a name now.
    fn may_answer(&self, shared: &Shared, now: Nanos) -> bool {
        now >= self.from && self.is_ours(shared)
    }
}

impl Names {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Dir>> {
        lock(&self.dirs)
    }

    /// Whether there is anything that a request of this client must come after.
    pub(crate) fn is_settled(&self) -> bool {
        self.waiting.load(Ordering::Acquire) == 0
    }

    /// Whether removals of this client may be missing in the number of links that the server has told within a lease's time.
    pub(crate) fn may_lack_removals(&self, attr: &Inode) -> bool {
        let is_recent = || match Nanos(self.removed.load(Ordering::Acquire)) {
            Nanos::ZERO => false,
            removed => lease::now().since(removed) < 2 * LEASE,
        };
        attr.nlink > 1 && attr.kind() != InodeKind::Directory && (!self.is_settled() || is_recent())
    }

    /// Waits until all that was answered for by now is carried out.
    pub(crate) async fn settle(&self) {
        self.bear(None).await;
        if self.is_settled() {
            return;
        }
        let taken = |(id, dir): (&u64, &Dir)| match dir {
            Dir::Held(held) if held.done < held.taken => Some((*id, held.taken)),
            _ => None,
        };
        let taken: Vec<(u64, u64)> = self.lock().iter().filter_map(taken).collect();
        for (id, newest) in taken {
            self.reach(id, newest).await;
        }
    }

    /// Waits until names of a directory are removed up to this number.
    async fn reach(&self, id: u64, newest: u64) {
        loop {
            let done = self.done.notified();
            tokio::pin!(done);
            done.as_mut().enable();
            if !matches!(self.lock().get(&id), Some(Dir::Held(held)) if held.done < newest) {
                return;
            }
            self.hurry.notify_waiters();
            // Whoever gathers may not have listened yet.
            let _ = tokio::time::timeout(GATHERS, done).await;
        }
    }

    /// Has the server make new files: those of a directory, or all. Where it does not want one, whoever closes that hears of it.
    // Its type has a name, since what makes files is made of requests, and those wait for this.
    fn bear(&self, parent: Option<u64>) -> BoxFuture<'_, ()> {
        let is_wanted = |unborn: &Unborn| parent.is_none_or(|parent| unborn.parent == parent);
        let files: Vec<Arc<OpenInode>> = {
            let mut all = lock(&self.unborn);
            if all.is_empty() {
                return Box::pin(std::future::ready(()));
            }
            all.retain(|_, unborn| unborn.file.strong_count() > 0);
            all.values()
                .filter(|unborn| is_wanted(unborn))
                .filter_map(|unborn| unborn.file.upgrade())
                .collect()
        };
        Box::pin(async move {
            let mut births: Vec<BoxFuture<'_, Result<(), FsError>>> = Vec::with_capacity(files.len());
            for file in &files {
                births.push(Box::pin(file.publish()));
            }
            for error in all(births).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "cannot commit a deferred create yet");
            }
        })
    }

    /// A file for a program that may make it and knows that there is no such name. `None`: ask the server.
    pub(crate) fn make(
        &self,
        shared: &Arc<Shared>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        mode: u32,
    ) -> Option<(Inode, Birth)> {
        let now = lease::now();
        let mut dirs = self.lock();
        let dir = dirs.entry(parent).or_insert(Dir::Counts { since: now, changed: 0 });
        let Dir::Held(held) = dir else {
            self.count(shared, parent, dir, now);
            return None;
        };
        held.last = now;
        let place = held.place.filter(|_| held.may_answer(shared, now) && held.is_missing(name))?;
        if shared.space_grant.is_store_low() {
            return None;
        }
        let (inode_id, session) = self.number(shared)?;
        let scope = |resource| Scope { quota_id: place.quota_id, uid: who.uid, resource };
        let reserved = shared.reserve_create(scope(Resource::Files))?;
        held.has(name);
        held.new.insert(name.to_vec(), inode_id);
        self.last.store(now.0, Ordering::Relaxed);
        let is_in = who.gid == place.gid || who.groups.contains(&place.gid);
        let maker = Maker { gid: who.gid, is_root: who.uid == 0, is_in_group: is_in };
        let (gid, permissions) = of_new((place.mode, place.gid), &maker, false, mode & !who.umask);
        let made = state::now();
        held.changed_at = Some(made);
        let attr = Inode {
            inode_id,
            kind: InodeKind::File.into(),
            mode: permissions,
            uid: who.uid,
            gid,
            nlink: 1,
            atime: Some(made),
            mtime: Some(made),
            ctime: Some(made),
            btime: Some(made),
            is_limited: shared.reservations.may_be_limited(scope(Resource::Bytes)),
            quota_id: place.quota_id,
            // The server chooses the chains when there is something to be put there.
            layout: Some(Layout { chunk_bytes: place.chunk_bytes, chains: vec![0] }),
            ..Inode::default()
        };
        Some((attr, Birth { who: who.clone(), parent, name: name.to_vec(), mode, session, made, reserved }))
    }

    /// The server is to make this file before anybody else looks for it.
    pub(crate) fn expect(&self, birth: &Birth, file: &Arc<OpenInode>) {
        let unborn = Unborn { parent: birth.parent, file: Arc::downgrade(file) };
        lock(&self.unborn).insert(file.id, unborn);
    }

    /// The server has made the file, or it is given up.
    pub(crate) fn expect_no_more(&self, birth: &Birth, id: u64) {
        lock(&self.unborn).remove(&id);
        if let Some(Dir::Held(held)) = self.lock().get_mut(&birth.parent)
            && held.new.get(&birth.name) == Some(&id)
        {
            held.new.remove(&birth.name);
        }
    }

    /// Numbers for a new file.
    fn number(&self, shared: &Arc<Shared>) -> Option<(u64, u64)> {
        let mut numbers = lock(&self.numbers);
        let left = numbers.inodes.end - numbers.inodes.start;
        if left <= FEW_NUMBERS && !std::mem::replace(&mut numbers.is_asking, true) {
            shared.runtime.spawn(ask_numbers(shared.clone()));
        }
        Some((numbers.inodes.next()?, numbers.sessions.next()?))
    }

    /// The file of this name that the server does not know.
    pub(crate) fn find_new(&self, shared: &Shared, parent: u64, name: &[u8]) -> Option<u64> {
        match self.lock().get(&parent) {
            Some(Dir::Held(held)) if held.is_ours(shared) => held.new.get(name).copied(),
            _ => None,
        }
    }

    /// Whether there is no such name, which nobody has to be asked for.
    pub(crate) fn lacks(&self, shared: &Shared, parent: u64, name: &[u8]) -> bool {
        matches!(self.lock().get(&parent), Some(Dir::Held(held)) if held.is_missing(name) && held.may_answer(shared, lease::now()))
    }

    /// Whether the server can be asked for a name that is not new, whatever else is still to be carried out. Then this is to be
    /// told to [`Names::is_missing`].
    pub(crate) fn may_look(&self, shared: &Shared, parent: u64) -> Option<u64> {
        let named = self.named.load(Ordering::Acquire);
        match self.lock().get(&parent) {
            Some(Dir::Held(held)) if held.may_answer(shared, lease::now()) => Some(named),
            _ => None,
        }
    }

    /// The server has no such name.
    pub(crate) fn is_missing(&self, shared: &Shared, (parent, name): (u64, &[u8]), since: u64) {
        if let Some(Dir::Held(held)) = self.lock().get_mut(&parent)
            && held.is_ours(shared)
            && self.named.load(Ordering::Acquire) == since
        {
            if held.missing.len() >= MOST_MISSING {
                held.missing.clear();
            }
            held.missing.insert(name.to_vec());
        }
    }

    /// The server is to give a directory this name; to be held until it has answered.
    pub(crate) fn coming<'a>(&'a self, parent: u64, name: &'a [u8]) -> Coming<'a> {
        let mut dirs = self.lock();
        self.comes(&mut dirs, parent, name);
        lock(&self.coming).push((parent, name.to_vec()));
        Coming { names: self, parent, name }
    }

    fn comes(&self, dirs: &mut HashMap<u64, Dir>, parent: u64, name: &[u8]) {
        self.named.fetch_add(1, Ordering::AcqRel);
        match dirs.get_mut(&parent) {
            Some(Dir::Held(held)) => held.has(name),
            Some(Dir::Opening(Some(names))) => {
                names.insert(name.to_vec());
            }
            _ => {}
        }
    }

    /// This client has names come that it does not know: to be called before and after.
    pub(crate) fn named(&self) {
        let mut dirs = self.lock();
        self.named.fetch_add(1, Ordering::AcqRel);
        for dir in dirs.values_mut() {
            match dir {
                Dir::Held(held) => {
                    held.missing.clear();
                    held.all = None;
                }
                Dir::Opening(names) => *names = None,
                Dir::Counts { .. } | Dir::Rests { .. } => {}
            }
        }
    }

    /// This client changes the attributes of a directory: what is new there may be different from now on.
    pub(crate) fn differs(&self, id: u64) {
        if let Some(Dir::Held(held)) = self.lock().get_mut(&id) {
            held.place = None;
        }
    }

    /// This client changes something else.
    pub(crate) fn changed(&self) {
        for dir in self.lock().values_mut() {
            if let Dir::Held(held) = dir {
                held.attr = None;
                held.gone = [held.pending(), HashSet::new()];
            }
        }
    }

    /// Whether a name is removed though a listing may still have it.
    pub(crate) fn is_removed(&self, shared: &Shared, dir: u64, name: &[u8]) -> bool {
        matches!(self.lock().get(&dir), Some(Dir::Held(held)) if held.is_ours(shared) && held.is_gone(name))
    }

    /// Attributes of a directory that nobody else changes.
    pub(crate) fn attributes(&self, shared: &Shared, dir: u64) -> Option<Inode> {
        let dirs = self.lock();
        let Some(Dir::Held(held)) = dirs.get(&dir) else { return None };
        let mut attr = held.attr.clone().filter(|_| held.is_ours(shared))?;
        let is_newer = |known: Option<Time>| time(held.changed_at) > time(known);
        if is_newer(attr.mtime) {
            attr.mtime = held.changed_at;
        }
        if is_newer(attr.ctime) {
            attr.ctime = held.changed_at;
        }
        Some(Inode { lease_ms: 0, ..attr })
    }

    /// The server has told the attributes of a directory; this client had changed nothing since `before`, if it has not now.
    pub(crate) fn learn(&self, listings: &Listings, before: Before, attr: &Inode) {
        // Locked first: whoever changes something now comes here after it has said so there.
        if let Some(Dir::Held(held)) = self.lock().get_mut(&attr.inode_id)
            && listings.is_since(before)
        {
            held.attr = Some(attr.clone());
        }
    }

    /// Answers for the removal of a name that is there and may be removed. False: ask the server.
    pub(crate) fn take(&self, shared: &Arc<Shared>, id: u64, name: &[u8]) -> bool {
        let now = lease::now();
        let mut dirs = self.lock();
        let dir = dirs.entry(id).or_insert(Dir::Counts { since: now, changed: 0 });
        match dir {
            Dir::Held(held) => {
                held.last = now;
                if !held.may_answer(shared, now)
                    || held.new.contains_key(name)
                    || self.waiting.load(Ordering::Acquire) >= MOST_WAITING
                {
                    return false;
                }
                if now.since(held.turned) >= 2 * LEASE {
                    held.gone = [held.pending(), std::mem::take(&mut held.gone[0])];
                    held.turned = now;
                }
                self.waiting.fetch_add(1, Ordering::AcqRel);
                held.gone[0].insert(name.to_vec());
                held.waiting.push(name.to_vec());
                self.last.store(now.0, Ordering::Relaxed);
                held.taken = self.taken.fetch_add(1, Ordering::AcqRel) + 1;
                held.changed_at = Some(state::now());
                if !std::mem::replace(&mut held.is_sending, true) {
                    shared.runtime.spawn(send(shared.clone(), id));
                }
                true
            }
            _ => {
                self.count(shared, id, dir, now);
                false
            }
        }
    }

    /// A name in a directory changes for which this client does not answer. Where there are many, it will.
    fn count(&self, shared: &Arc<Shared>, id: u64, dir: &mut Dir, now: Nanos) {
        match dir {
            Dir::Counts { since, changed } if now.since(*since) < RUN => {
                *changed += 1;
                let is_run = now.since(Nanos(self.last.load(Ordering::Relaxed))) < RUN;
                let many = shared.options.holds_after;
                if *changed >= if is_run { many.min(FEW) } else { many }
                    && shared.leases.is_present()
                    && !shared.leases.is_old()
                {
                    let coming = lock(&self.coming);
                    let names = coming.iter().filter(|(dir, _)| *dir == id).map(|(_, name)| name.clone());
                    *dir = Dir::Opening(Some(names.collect()));
                    shared.runtime.spawn(open(shared.clone(), id));
                }
            }
            Dir::Counts { .. } => *dir = Dir::Counts { since: now, changed: 1 },
            Dir::Rests { until } if now >= *until => *dir = Dir::Counts { since: now, changed: 1 },
            Dir::Rests { .. } | Dir::Opening(_) | Dir::Held(_) => {}
        }
    }

    /// Another node looks at the directory.
    pub(crate) async fn finish(&self, id: u64) {
        self.bear(Some(id)).await;
        let newest = match self.lock().get(&id) {
            Some(Dir::Held(held)) => held.taken,
            _ => return,
        };
        self.reach(id, newest).await;
    }

    /// Another node is about to change the directory: nothing more is answered for.
    pub(crate) async fn stop(&self, shared: &Arc<Shared>, id: u64) {
        let until = lease::now().after(RESTS);
        match self.lock().get_mut(&id) {
            Some(Dir::Held(held)) => held.ends = true,
            // Whoever opens it finds that.
            Some(dir @ (Dir::Opening(_) | Dir::Counts { .. })) => *dir = Dir::Rests { until },
            _ => return,
        }
        self.finish(id).await;
        // What is known of names that are gone goes with it.
        shared.meta.listings.forget();
        if let Some(Dir::Held(held)) = self.lock().insert(id, Dir::Rests { until }) {
            shared.runtime.spawn(close(shared.clone(), id, held.session));
        }
    }

    /// Whether this client answers for no directory, and is not about to.
    pub(crate) fn is_given_back(&self) -> bool {
        !self.lock().values().any(|dir| matches!(dir, Dir::Held(_) | Dir::Opening(_)))
    }

    /// Gives back what is not used any more.
    pub(crate) async fn rest(&self, shared: &Arc<Shared>, idle: Duration) {
        let now = lease::now();
        let is_over = |dir: &Dir| match dir {
            Dir::Held(held) => held.is_idle() && (now.since(held.last) >= idle || !held.is_ours(shared)),
            Dir::Counts { since, .. } => now.since(*since) >= RUN,
            Dir::Rests { until } => now >= *until,
            Dir::Opening(_) => false,
        };
        if self.lock().values().any(|dir| matches!(dir, Dir::Held(_)) && is_over(dir)) {
            shared.meta.listings.forget();
        }
        let over: Vec<(u64, Dir)> = self.lock().extract_if(|_, dir| is_over(dir)).collect();
        for (id, dir) in over {
            if let Dir::Held(held) = dir {
                close(shared.clone(), id, held.session).await;
            }
        }
    }
}

fn time(time: Option<Time>) -> Option<(i64, u32)> {
    time.map(|time| (time.seconds, time.nanos))
}

async fn ask_numbers(shared: Arc<Shared>) {
    let request = |caller| NumbersRequest { caller: Some(caller) };
    let what = "preallocating inode numbers";
    let reply: Result<NumbersReply, FsError> =
        shared.meta.ask(what, method::NUMBERS, &Credentials::ROOT, request).await;
    let mut numbers = lock(&shared.meta.names.numbers);
    numbers.is_asking = false;
    match reply {
        Ok(NumbersReply { count, inode_id, session }) => {
            // The last ones of before are lost, which is harmless.
            (numbers.inodes, numbers.sessions) = (inode_id..inode_id + count, session..session + count);
        }
        Err(error) => tracing::debug!(%error, "cannot preallocate inode numbers; creates stay synchronous"),
    }
}

async fn open(shared: Arc<Shared>, id: u64) {
    let (names, lapses) = (&shared.meta.names, shared.leases.lapses());
    let request = |caller| HoldNamesRequest { caller: Some(caller), inode_id: id };
    let reply: Result<HoldNamesReply, FsError> = shared
        .meta
        .change("acquiring a directory delegation", method::HOLD_NAMES, &Credentials::ROOT, request)
        .await;
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => {
            tracing::debug!(inode = id, %error, "cannot acquire a directory delegation; creates and unlinks stay synchronous");
            names.lock().insert(id, Dir::Rests { until: lease::now().after(RESTS) });
            return;
        }
    };
    let listed = list(&shared, id).await;
    let now = lease::now();
    let is_held = match names.lock().get_mut(&id) {
        Some(dir @ Dir::Opening(_)) => {
            let came = if let Dir::Opening(came) = dir { came.take() } else { None };
            let taken = names.taken.load(Ordering::Acquire);
            *dir = Dir::Held(Box::new(Held {
                place: reply.inode.filter(|dir| !dir.has_default_list && reply.chunk_bytes > 0).map(|dir| {
                    Place {
                        mode: dir.mode,
                        gid: dir.gid,
                        chunk_bytes: reply.chunk_bytes,
                        quota_id: dir.quota_id,
                    }
                }),
                all: listed.zip(came).map(|(listed, came)| listed.into_iter().chain(came).collect()),
                missing: HashSet::new(),
                new: HashMap::new(),
                session: reply.session,
                from: now.after(Duration::from_millis(reply.wait_ms.into())),
                lapses,
                attr: None,
                changed_at: None,
                last: now,
                waiting: Vec::new(),
                sent: Arc::default(),
                taken,
                done: taken,
                is_sending: false,
                ends: false,
                gone: Default::default(),
                turned: now,
            }));
            true
        }
        // Another node has wanted it meanwhile.
        _ => false,
    };
    if !is_held {
        close(shared, id, reply.session).await;
    }
}

/// All names of a directory, if they are few.
async fn list(shared: &Shared, id: u64) -> Option<Vec<Vec<u8>>> {
    let request = |caller| ReadDirRequest {
        caller: Some(caller),
        inode_id: id,
        limit: FEW_NAMES,
        ..ReadDirRequest::default()
    };
    let limit = shared.options.call_timeout;
    let listed: Result<ReadDirReply, FsError> = shared
        .meta
        .ask_within(limit, "listing a delegated directory", method::READ_DIR, &Credentials::ROOT, request)
        .await;
    listed
        .ok()
        .filter(|listed| listed.end)
        .map(|listed| listed.entries.into_iter().map(|entry| entry.name).collect())
}

async fn close(shared: Arc<Shared>, inode_id: u64, session: u64) {
    let request = |caller| CloseRequest { caller: Some(caller), inode_id, session, ..Default::default() };
    let closed: Result<CloseReply, FsError> = shared
        .meta
        .change("returning a directory delegation", method::CLOSE, &Credentials::ROOT, request)
        .await;
    if let Err(error) = closed {
        // Mostly: the directory is removed.
        tracing::debug!(inode = inode_id, %error, "cannot return a directory delegation");
    }
}

/// Carries out what waits in one directory, until nothing does.
async fn send(shared: Arc<Shared>, id: u64) {
    let all = &shared.meta.names;
    loop {
        let _ = tokio::time::timeout(GATHERS, all.hurry.notified()).await;
        let (session, names, newest, mtime) = match all.lock().get_mut(&id) {
            Some(Dir::Held(held)) => {
                held.sent = Arc::new(std::mem::take(&mut held.waiting));
                (held.session, held.sent.clone(), held.taken, held.changed_at)
            }
            _ => return,
        };
        remove(&shared, id, session, &names, mtime).await;
        let is_over = match all.lock().get_mut(&id) {
            Some(Dir::Held(held)) => {
                (held.sent, held.done) = (Arc::default(), newest);
                held.is_sending = !held.waiting.is_empty();
                !held.is_sending
            }
            _ => true,
        };
        all.removed.store(lease::now().0, Ordering::Release);
        all.waiting.fetch_sub(names.len(), Ordering::AcqRel);
        all.done.notify_waiters();
        if is_over {
            return;
        }
    }
}

/// How many of the names go into one request: at least one.
pub(crate) fn fitting<'a>(names: impl Iterator<Item = &'a Vec<u8>>) -> usize {
    let mut bytes = 0;
    let fits = names.take(AT_ONCE).take_while(|name| {
        bytes += name.len() + 4;
        bytes <= AT_ONCE_BYTES
    });
    fits.count().max(1)
}

async fn remove(shared: &Shared, id: u64, session: u64, names: &[Vec<u8>], mtime: Option<Time>) {
    let mut left = names;
    while !left.is_empty() {
        let some = &left[..fitting(left.iter())];
        let request = |caller| RemoveNamesRequest {
            caller: Some(caller),
            parent: id,
            session,
            names: some.to_vec(),
            mtime,
        };
        let reply: Result<RemoveNamesReply, FsError> = shared
            .meta
            .change("committing deferred unlinks", method::REMOVE_NAMES, &Credentials::ROOT, request)
            .await;
        match reply {
            Ok(reply) => left = &left[(reply.removed as usize).clamp(1, some.len())..],
            Err(error) if error.kind().is_retryable() && !shared.stop.is_cancelled() => {
                tracing::warn!(inode = id, %error, "cannot commit deferred unlinks; retrying");
                tokio::time::sleep(AGAIN).await;
            }
            Err(error) => {
                tracing::error!(inode = id, names = left.len(), %error, "cannot commit deferred unlinks; the files still exist and must be removed again");
                return;
            }
        }
    }
}
