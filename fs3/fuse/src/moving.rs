//! Files that two nodes rename at the same time.
//!
//! For rename(2) the kernel looks up the old name, then the new one. If another node renames the file in between, both
//! lead to the same inode. The kernel takes that for two links of one file, reports success and asks nobody. So where a
//! program may still be using a name that does not lead to the inode any more, the answer has the inode under a number
//! of its own for each name ([`INodeNo::apart`]): then the kernel asks for the rename, and the meta server says that there
//! is nothing to rename. Whatever else is asked of a file under such a number is done as ever, but that the kernel keeps nothing of
//! it and forgets what it has under the inode's own. Of a directory it is ESTALE, since names in it would be in two places:
//! the kernel looks the directory up again, and gets its own number then ([`Again::must_have`]).
//!
//! [`INodeNo::apart`]: crate::kernel::INodeNo::apart
//! [`Again::must_have`]: crate::again::Again::must_have

use crate::known::Name;
use firefly_types::lock;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Threads remembered. Forgetting one costs nothing unless another node renames the same file at that moment.
const MOST: usize = 4096;

/// Longest wait for the kernel to forget a name. Whoever renames a directory may hold what the waiting program needs.
const SETTLES: Duration = Duration::from_secs(5);

/// So long after a pause, all requests are read that have waited for its end.
const CATCHES_UP: Duration = Duration::from_secs(1);

/// The answer to a lookup.
#[derive(Clone, Copy)]
pub(crate) struct Looked<'a> {
    /// The thread that asked. 0: not known.
    pub(crate) thread: u32,
    pub(crate) name: Name<'a>,
    pub(crate) inode: u64,
}

/// What a thread was told under numbers of their own, and may be about to remove or to replace.
#[derive(Clone, PartialEq, prost::Message)]
struct Apart {
    #[prost(uint64, repeated, tag = "1")]
    inodes: Vec<u64>,
    /// The hash of the name that it looked up last, and which number that got.
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint32, tag = "3")]
    which: u32,
}

/// What a thread has looked up.
#[derive(Clone, PartialEq, prost::Message)]
struct Last {
    #[prost(uint64, tag = "1")]
    inode: u64,
    /// By its hash. `None`: some other name of the inode, which the kernel had believed until then.
    #[prost(uint64, optional, tag = "2")]
    name: Option<u64>,
    /// The kernel may believe it for a while, and is told if it changes.
    #[prost(bool, tag = "3")]
    is_believed: bool,
}

/// What another process must know of a thread that may be in the middle of a rename.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MovingState {
    #[prost(uint32, tag = "1")]
    thread: u32,
    #[prost(message, repeated, tag = "2")]
    last: Vec<Last>,
    #[prost(message, optional, tag = "3")]
    apart: Option<Apart>,
}

/// Lookups of a thread that are remembered. Before it looks a file's new name up, the kernel may ask whether that still leads
/// to another file.
const LOOKUPS: usize = 2;

#[derive(Default)]
struct State {
    /// Inodes that the kernel is forgetting names of, and how many times over.
    forgetting: HashMap<u64, u32>,
    last: HashMap<u32, Vec<Last>>,
    apart: HashMap<u32, Apart>,
    /// When the mount read no requests a moment ago, and the threads that have looked something up since.
    pause: Option<(Range<Instant>, HashSet<u32>)>,
}

#[derive(Default)]
pub(crate) struct Moving {
    state: Mutex<State>,
    forgotten: Notify,
}

impl Moving {
    /// The kernel is made to forget names of an inode: it waits for all operations on their directories.
    pub(crate) fn forgetting(&self, inode: u64) {
        *lock(&self.state).forgetting.entry(inode).or_default() += 1;
    }

    pub(crate) fn has_forgotten(&self, inode: u64) {
        let mut state = lock(&self.state);
        if let Some(times) = state.forgetting.get_mut(&inode) {
            *times -= 1;
            if *times == 0 {
                state.forgetting.remove(&inode);
            }
        }
        drop(state);
        self.forgotten.notify_waiters();
    }

    pub(crate) fn has_forgotten_all(&self) -> bool {
        lock(&self.state).forgetting.is_empty()
    }

    /// The mount has read no requests since then, and does so again.
    pub(crate) fn paused(&self, since: Instant) {
        lock(&self.state).pause = Some((since..Instant::now(), HashSet::new()));
    }

    /// The pause through which the thread's lookup may have waited in the kernel. Only for its first one: a thread that is told
    /// to look again must not be told so twice.
    pub(crate) fn waited(&self, thread: u32) -> Option<Range<Instant>> {
        let mut state = lock(&self.state);
        state.pause.take_if(|(pause, _)| pause.end.elapsed() >= CATCHES_UP);
        let (pause, threads) = state.pause.as_mut()?;
        threads.insert(thread).then(|| pause.clone())
    }

    pub(crate) fn state(&self) -> Vec<MovingState> {
        let State { last, apart, .. } = &*lock(&self.state);
        let threads: HashSet<&u32> = last.keys().chain(apart.keys()).collect();
        let of = |thread: &u32| MovingState {
            thread: *thread,
            last: last.get(thread).cloned().unwrap_or_default(),
            apart: apart.get(thread).cloned(),
        };
        threads.into_iter().map(of).collect()
    }

    pub(crate) fn inherit(&self, threads: Vec<MovingState>) {
        let mut state = lock(&self.state);
        for MovingState { thread, last, apart } in threads {
            last.into_iter().for_each(|last| state.remember(thread, last));
            state.apart.extend(apart.map(|apart| (thread, apart)));
        }
    }

    /// Whether the program that asked may be using another name, which led to the inode a moment ago.
    /// `lapsed`: the kernel believed one when it asked, and does not any more.
    pub(crate) fn is_doubtful(&self, looked: Looked<'_>, lapsed: bool) -> bool {
        let mut state = lock(&self.state);
        if lapsed {
            state.remember(looked.thread, Last { inode: looked.inode, name: None, is_believed: false });
        }
        let name = Some(looked.name.hash());
        let other = |last: &Last| last.inode == looked.inode && last.name != name && !last.is_believed;
        lapsed
            || state.forgetting.contains_key(&looked.inode)
            || state.last.get(&looked.thread).is_some_and(|last| last.iter().any(other))
    }

    /// The kernel is told where a name leads, and may believe it for so long.
    pub(crate) fn told(&self, looked: Looked<'_>, ttl: Duration) {
        let (mut state, is_believed) = (lock(&self.state), !ttl.is_zero());
        if !is_believed || state.last.contains_key(&looked.thread) {
            let name = Some(looked.name.hash());
            state.remember(looked.thread, Last { inode: looked.inode, name, is_believed });
        }
    }

    /// A thread is told an inode under a number of its own. Returns which: another one than for the name before.
    pub(crate) fn told_apart(&self, looked: Looked<'_>) -> u8 {
        let apart = &mut lock(&self.state).apart;
        if apart.len() >= MOST {
            apart.clear();
        }
        let told = apart.entry(looked.thread).or_default();
        if !told.inodes.contains(&looked.inode) {
            told.inodes.push(looked.inode);
        }
        let name = looked.name.hash();
        if told.name != name {
            (told.name, told.which) = (name, told.which.wrapping_add(1));
        }
        told.which as u8
    }

    /// A thread has changed names. What it was told apart may have lost one, and under the inode's own number the kernel does
    /// not know that.
    pub(crate) fn has_changed_names(&self, thread: u32) -> Vec<u64> {
        lock(&self.state).apart.remove(&thread).unwrap_or_default().inodes
    }

    /// A thread uses an inode that it was told under a number of its own. Returns when it can look the name up again.
    pub(crate) async fn settled(&self, thread: u32, inode: u64) {
        lock(&self.state).last.remove(&thread);
        let settled = async {
            loop {
                let forgotten = self.forgotten.notified();
                if !lock(&self.state).forgetting.contains_key(&inode) {
                    return;
                }
                forgotten.await;
            }
        };
        // Too early only costs the program an ESTALE.
        let _ = tokio::time::timeout(SETTLES, settled).await;
    }
}

impl State {
    fn remember(&mut self, thread: u32, last: Last) {
        if thread == 0 {
            return;
        }
        if self.last.len() >= MOST {
            self.last.clear();
        }
        let lookups = self.last.entry(thread).or_default();
        lookups.retain(|known| known.inode != last.inode || known.name != last.name);
        lookups.push(last);
        if lookups.len() > LOOKUPS {
            lookups.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::INodeNo;

    fn looked(thread: u32, name: &[u8]) -> Looked<'_> {
        Looked { thread, name: Name { parent: 1, name }, inode: 7 }
    }

    #[test]
    fn a_second_name_is_doubtful_until_the_kernel_has_forgotten_the_first() {
        let moving = Moving::default();
        assert!(!moving.is_doubtful(looked(3, b"new"), false));
        moving.forgetting(7);
        moving.forgetting(7);
        moving.has_forgotten(7);
        assert!(moving.is_doubtful(looked(3, b"new"), false));
        moving.has_forgotten(7);
        assert!(!moving.is_doubtful(looked(3, b"new"), false));
    }

    #[test]
    fn two_doubtful_names_of_one_inode_are_two_inodes_to_the_kernel() {
        let moving = Moving::default();
        let told = |name| INodeNo(7).apart(moving.told_apart(looked(3, name)));
        let (old, new) = (told(b"old"), told(b"new"));
        assert_eq!(told(b"new"), new);
        assert_ne!(old, new);
        assert_eq!([old.own(), new.own()], [Some(INodeNo(7)); 2]);
        assert_eq!(moving.has_changed_names(3), [7]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rename_goes_on_in_another_process() {
        let (moving, next, paused) = (Moving::default(), Moving::default(), Instant::now());
        moving.told(looked(3, b"old"), Duration::ZERO);
        let old = moving.told_apart(looked(4, b"old"));
        next.inherit(moving.state());
        assert!(next.is_doubtful(looked(3, b"new"), false));
        assert_ne!(next.told_apart(looked(4, b"new")), old);

        tokio::time::advance(CATCHES_UP).await;
        next.paused(paused);
        assert_eq!([3, 3].map(|thread| next.waited(thread)), [Some(paused..Instant::now()), None]);
        tokio::time::advance(CATCHES_UP).await;
        assert_eq!(next.waited(4), None);
    }

    #[tokio::test]
    async fn a_name_that_the_kernel_cannot_keep_counts_for_the_thread_that_asked() {
        let moving = Moving::default();
        moving.told(looked(3, b"old"), Duration::ZERO);
        assert!(
            !moving.is_doubtful(looked(4, b"new"), false) && !moving.is_doubtful(looked(3, b"old"), false)
        );
        // The kernel asks twice where it knew the new name as another file.
        assert!(moving.is_doubtful(looked(3, b"new"), false) && moving.is_doubtful(looked(3, b"new"), false));
        moving.settled(3, 7).await;
        assert!(!moving.is_doubtful(looked(3, b"new"), false));
        moving.told(looked(3, b"old"), Duration::from_secs(1));
        assert!(!moving.is_doubtful(looked(3, b"new"), false), "a recall would tell");
        moving.told(looked(3, b"old"), Duration::ZERO);
        moving.told(Looked { inode: 8, ..looked(3, b"new") }, Duration::from_secs(1));
        assert!(moving.is_doubtful(looked(3, b"new"), false), "the new name led elsewhere a moment ago");
        moving.told(Looked { inode: 8, ..looked(3, b"other") }, Duration::from_secs(1));
        assert!(!moving.is_doubtful(looked(3, b"new"), false), "it is about something else by now");
        assert!(moving.is_doubtful(looked(3, b"new"), true) && moving.is_doubtful(looked(3, b"new"), false));
    }
}
