//! Detection of concurrent renames of one file on two nodes.
//!
//! For rename(2), the kernel looks up the old name and then the new one. If another node renames
//! the file in between, both resolve to the same inode. The kernel takes them for two hard links
//! and reports success without sending a request.
//!
//! So if a program may still be using a stale name of an inode, a lookup returns a different alias
//! for each name ([`INodeNo::alias`]). The kernel then sends the rename, and the metadata server
//! reports that the source is missing.
//!
//! Other operations on a file alias work as usual, but uncached, and they invalidate the real
//! inode's caches. On a directory alias they fail with ESTALE, because its entries would exist
//! twice. The kernel then repeats the lookup and gets the real inode
//! ([`StaleRetries::needs_real_inode`]).
//!
//! [`INodeNo::alias`]: crate::kernel::INodeNo::alias
//! [`StaleRetries::needs_real_inode`]: crate::stale_retry::StaleRetries::needs_real_inode

use crate::known::Name;
use firefly_types::lock;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Threads that are tracked. Dropping one matters only if another node renames the same file at
/// that moment.
const MAX_THREADS: usize = 4096;

/// Longest wait for an entry invalidation. A directory rename may hold a lock that the waiting
/// program needs.
const INVALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// All requests that were queued during a pause are read within this time after it.
const PAUSE_BACKLOG_WINDOW: Duration = Duration::from_secs(1);

/// The result of a lookup.
#[derive(Clone, Copy)]
pub(crate) struct LookupResult<'a> {
    /// The calling thread; 0: unknown.
    pub(crate) thread: u32,
    pub(crate) name: Name<'a>,
    pub(crate) inode: u64,
}

/// The inodes for which a thread got aliases. It may be about to unlink or replace them.
#[derive(Clone, PartialEq, prost::Message)]
struct Aliases {
    #[prost(uint64, repeated, tag = "1")]
    inodes: Vec<u64>,
    /// Hash of the last name that it looked up. `which` is that name's alias index.
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint32, tag = "3")]
    which: u32,
}

/// One of a thread's recent lookups.
#[derive(Clone, PartialEq, prost::Message)]
struct RecentLookup {
    #[prost(uint64, tag = "1")]
    inode: u64,
    /// The name's hash. `None`: some other name of the inode, whose cached entry has just expired.
    #[prost(uint64, optional, tag = "2")]
    name: Option<u64>,
    /// The kernel caches the entry, so a recall invalidates it.
    #[prost(bool, tag = "3")]
    is_cached: bool,
}

/// Handover state of a thread that may be in the middle of a rename.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RenameRaceState {
    #[prost(uint32, tag = "1")]
    thread: u32,
    #[prost(message, repeated, tag = "2")]
    last: Vec<RecentLookup>,
    #[prost(message, optional, tag = "3")]
    aliases: Option<Aliases>,
}

/// Lookups kept per thread. Before it looks up a file's new name, the kernel may revalidate that
/// name's old target.
const MAX_RECENT_LOOKUPS: usize = 2;

#[derive(Default)]
struct State {
    /// The number of entry invalidations in flight, by inode.
    invalidating: HashMap<u64, u32>,
    last: HashMap<u32, Vec<RecentLookup>>,
    aliases: HashMap<u32, Aliases>,
    /// A recent pause of the mount, and the threads that have sent a lookup since.
    pause: Option<(Range<Instant>, HashSet<u32>)>,
}

#[derive(Default)]
pub(crate) struct RenameRaces {
    state: Mutex<State>,
    invalidated: Notify,
}

impl RenameRaces {
    /// Records an entry invalidation, which waits for all operations on the entry's directory.
    pub(crate) fn begin_invalidation(&self, inode: u64) {
        *lock(&self.state).invalidating.entry(inode).or_default() += 1;
    }

    pub(crate) fn end_invalidation(&self, inode: u64) {
        let mut state = lock(&self.state);
        if let Some(times) = state.invalidating.get_mut(&inode) {
            *times -= 1;
            if *times == 0 {
                state.invalidating.remove(&inode);
            }
        }
        drop(state);
        self.invalidated.notify_waiters();
    }

    pub(crate) fn has_no_invalidations(&self) -> bool {
        lock(&self.state).invalidating.is_empty()
    }

    /// Records a pause that began at `since` and ends now.
    pub(crate) fn paused(&self, since: Instant) {
        lock(&self.state).pause = Some((since..Instant::now(), HashSet::new()));
    }

    /// The pause during which this lookup may have been queued. It is returned only for a thread's
    /// first lookup, so that the thread does not get ESTALE twice.
    pub(crate) fn recent_pause(&self, thread: u32) -> Option<Range<Instant>> {
        let mut state = lock(&self.state);
        state.pause.take_if(|(pause, _)| pause.end.elapsed() >= PAUSE_BACKLOG_WINDOW);
        let (pause, threads) = state.pause.as_mut()?;
        threads.insert(thread).then(|| pause.clone())
    }

    pub(crate) fn state(&self) -> Vec<RenameRaceState> {
        let State { last, aliases, .. } = &*lock(&self.state);
        let threads: HashSet<&u32> = last.keys().chain(aliases.keys()).collect();
        let of = |thread: &u32| RenameRaceState {
            thread: *thread,
            last: last.get(thread).cloned().unwrap_or_default(),
            aliases: aliases.get(thread).cloned(),
        };
        threads.into_iter().map(of).collect()
    }

    pub(crate) fn inherit(&self, threads: Vec<RenameRaceState>) {
        let mut state = lock(&self.state);
        for RenameRaceState { thread, last, aliases } in threads {
            last.into_iter().for_each(|last| state.remember(thread, last));
            state.aliases.extend(aliases.map(|aliases| (thread, aliases)));
        }
    }

    /// Whether the caller may be using another name that resolved to this inode a moment ago.
    /// `expired`: such a cached entry expired during this lookup.
    pub(crate) fn needs_alias(&self, lookup: LookupResult<'_>, expired: bool) -> bool {
        let mut state = lock(&self.state);
        if expired {
            state.remember(lookup.thread, RecentLookup { inode: lookup.inode, name: None, is_cached: false });
        }
        let name = Some(lookup.name.hash());
        let other = |last: &RecentLookup| last.inode == lookup.inode && last.name != name && !last.is_cached;
        expired
            || state.invalidating.contains_key(&lookup.inode)
            || state.last.get(&lookup.thread).is_some_and(|last| last.iter().any(other))
    }

    /// Records a lookup reply with this entry TTL.
    pub(crate) fn record_lookup(&self, lookup: LookupResult<'_>, ttl: Duration) {
        let (mut state, is_cached) = (lock(&self.state), !ttl.is_zero());
        if !is_cached || state.last.contains_key(&lookup.thread) {
            let name = Some(lookup.name.hash());
            state.remember(lookup.thread, RecentLookup { inode: lookup.inode, name, is_cached });
        }
    }

    /// Records an alias reply and returns its index, which differs from that of the thread's
    /// previous name.
    pub(crate) fn assign_alias(&self, lookup: LookupResult<'_>) -> u8 {
        let aliases = &mut lock(&self.state).aliases;
        if aliases.len() >= MAX_THREADS {
            aliases.clear();
        }
        let alias = aliases.entry(lookup.thread).or_default();
        if !alias.inodes.contains(&lookup.inode) {
            alias.inodes.push(lookup.inode);
        }
        let name = lookup.name.hash();
        if alias.name != name {
            (alias.name, alias.which) = (name, alias.which.wrapping_add(1));
        }
        alias.which as u8
    }

    /// The inodes that a thread had aliases of, after it changed directory entries. They may have
    /// lost a link without the kernel's real inode knowing.
    pub(crate) fn take_aliased_inodes(&self, thread: u32) -> Vec<u64> {
        lock(&self.state).aliases.remove(&thread).unwrap_or_default().inodes
    }

    /// Waits until a thread that used an alias can repeat its lookup.
    pub(crate) async fn wait_for_invalidation(&self, thread: u32, inode: u64) {
        lock(&self.state).last.remove(&thread);
        let settled = async {
            loop {
                let invalidated = self.invalidated.notified();
                if !lock(&self.state).invalidating.contains_key(&inode) {
                    return;
                }
                invalidated.await;
            }
        };
        // Returning early only costs the program an ESTALE.
        let _ = tokio::time::timeout(INVALIDATION_TIMEOUT, settled).await;
    }
}

impl State {
    fn remember(&mut self, thread: u32, last: RecentLookup) {
        if thread == 0 {
            return;
        }
        if self.last.len() >= MAX_THREADS {
            self.last.clear();
        }
        let lookups = self.last.entry(thread).or_default();
        lookups.retain(|known| known.inode != last.inode || known.name != last.name);
        lookups.push(last);
        if lookups.len() > MAX_RECENT_LOOKUPS {
            lookups.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::INodeNo;

    fn lookup(thread: u32, name: &[u8]) -> LookupResult<'_> {
        LookupResult { thread, name: Name { parent: 1, name }, inode: 7 }
    }

    #[test]
    fn a_second_name_needs_an_alias_until_the_first_is_invalidated() {
        let races = RenameRaces::default();
        assert!(!races.needs_alias(lookup(3, b"new"), false));
        races.begin_invalidation(7);
        races.begin_invalidation(7);
        races.end_invalidation(7);
        assert!(races.needs_alias(lookup(3, b"new"), false));
        races.end_invalidation(7);
        assert!(!races.needs_alias(lookup(3, b"new"), false));
    }

    #[test]
    fn two_names_of_one_inode_get_different_aliases() {
        let races = RenameRaces::default();
        let alias = |name| INodeNo(7).alias(races.assign_alias(lookup(3, name)));
        let (old, new) = (alias(b"old"), alias(b"new"));
        assert_eq!(alias(b"new"), new);
        assert_ne!(old, new);
        assert_eq!([old.unalias(), new.unalias()], [Some(INodeNo(7)); 2]);
        assert_eq!(races.take_aliased_inodes(3), [7]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rename_continues_after_a_handover() {
        let (races, next, paused) = (RenameRaces::default(), RenameRaces::default(), Instant::now());
        races.record_lookup(lookup(3, b"old"), Duration::ZERO);
        let old = races.assign_alias(lookup(4, b"old"));
        next.inherit(races.state());
        assert!(next.needs_alias(lookup(3, b"new"), false));
        assert_ne!(next.assign_alias(lookup(4, b"new")), old);

        tokio::time::advance(PAUSE_BACKLOG_WINDOW).await;
        next.paused(paused);
        assert_eq!([3, 3].map(|thread| next.recent_pause(thread)), [Some(paused..Instant::now()), None]);
        tokio::time::advance(PAUSE_BACKLOG_WINDOW).await;
        assert_eq!(next.recent_pause(4), None);
    }

    #[tokio::test]
    async fn an_uncached_name_is_tracked_per_thread() {
        let races = RenameRaces::default();
        races.record_lookup(lookup(3, b"old"), Duration::ZERO);
        assert!(!races.needs_alias(lookup(4, b"new"), false) && !races.needs_alias(lookup(3, b"old"), false));
        // The kernel sends two lookups if it had cached the new name as another file.
        assert!(races.needs_alias(lookup(3, b"new"), false) && races.needs_alias(lookup(3, b"new"), false));
        races.wait_for_invalidation(3, 7).await;
        assert!(!races.needs_alias(lookup(3, b"new"), false));
        races.record_lookup(lookup(3, b"old"), Duration::from_secs(1));
        assert!(!races.needs_alias(lookup(3, b"new"), false), "a recall would invalidate it");
        races.record_lookup(lookup(3, b"old"), Duration::ZERO);
        races.record_lookup(LookupResult { inode: 8, ..lookup(3, b"new") }, Duration::from_secs(1));
        assert!(races.needs_alias(lookup(3, b"new"), false), "the new name led elsewhere a moment ago");
        races.record_lookup(LookupResult { inode: 8, ..lookup(3, b"other") }, Duration::from_secs(1));
        assert!(!races.needs_alias(lookup(3, b"new"), false), "the thread has moved on to other names");
        assert!(races.needs_alias(lookup(3, b"new"), true) && races.needs_alias(lookup(3, b"new"), false));
    }
}
