//! Tracking of threads that retry a path lookup after ESTALE.
//!
//! Linux retries once and passes a second ESTALE to the program. If the file, or the parent of a
//! new file, was gone both times, the mount returns ENOENT instead, as a local file system would.

use crate::kernel::Errno;
use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Threads that are tracked. Dropping one costs its program at most an ESTALE.
const MAX_THREADS: usize = 4096;

/// How soon a thread retries, not counting the time spent in its lookups.
const RETRY_WINDOW: Duration = Duration::from_secs(1);

/// The operation for which a thread resolves a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    Stat,
    /// Open or modify. The kernel may stat the file and its parent directories first.
    Use,
    /// Create an entry, identified by the hash of its name. The directory is left out because it
    /// may have been replaced.
    Create(u64),
}

struct Retry {
    at: Instant,
    intent: Intent,
    /// Hash of the first file name that the retry looked up. The kernel may repeat that lookup.
    name: Option<u64>,
    /// The thread has looked up another name since.
    is_past_first_name: bool,
    /// The name that the retry did not find. The thread may create it next.
    missing: Option<u64>,
}

/// [`Retry`] in the handover state.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StaleRetryState {
    #[prost(uint32, tag = "1")]
    thread: u32,
    /// Set for [`Intent::Create`].
    #[prost(uint64, optional, tag = "2")]
    new_name: Option<u64>,
    #[prost(bool, tag = "3")]
    is_stat: bool,
    #[prost(uint64, optional, tag = "4")]
    name: Option<u64>,
    #[prost(bool, tag = "5")]
    is_past_first_name: bool,
    #[prost(uint64, optional, tag = "6")]
    missing: Option<u64>,
}

#[derive(Default)]
pub(crate) struct StaleRetries(Mutex<HashMap<u32, Retry>>);

impl StaleRetries {
    /// The errno for an inode that no longer exists. `thread` is 0 if it is unknown or resolved no
    /// path.
    pub(crate) fn not_found(&self, thread: u32, intent: Intent) -> Errno {
        let retry = lock(&self.0).remove(&thread);
        let is_same_path = |retry: &Retry| {
            let is_missing = |name| intent == Intent::Create(name);
            let is_named_otherwise =
                matches!((retry.intent, intent), (Intent::Create(a), Intent::Create(b)) if a != b);
            retry.missing.is_none_or(is_missing) && !is_named_otherwise
        };
        if retry.is_some_and(|retry| retry.at.elapsed() < RETRY_WINDOW && is_same_path(&retry)) {
            Errno::ENOENT
        } else {
            self.request_retry(thread, intent)
        }
    }

    /// Requests a retry because the thread used an alias of an inode.
    pub(crate) fn alias_used(&self, thread: u32) -> Errno {
        self.request_retry(thread, Intent::Use)
    }

    fn request_retry(&self, thread: u32, intent: Intent) -> Errno {
        let mut threads = lock(&self.0);
        if threads.len() >= MAX_THREADS {
            threads.clear();
        }
        if thread != 0 {
            let at = Instant::now();
            threads
                .insert(thread, Retry { at, intent, name: None, is_past_first_name: false, missing: None });
        }
        Errno::ESTALE
    }

    /// Extends the retry window by the duration of a lookup.
    pub(crate) fn lookup_took(&self, thread: u32, took: Duration) {
        if let Some(retry) = lock(&self.0).get_mut(&thread) {
            retry.at += took;
        }
    }

    /// Extends all retry windows by the duration of a pause.
    pub(crate) fn paused(&self, took: Duration) {
        lock(&self.0).values_mut().for_each(|retry| retry.at += took);
    }

    /// The retries that were pending when the mount `paused`.
    pub(crate) fn state(&self, paused: Instant) -> Vec<StaleRetryState> {
        let state = |(thread, retry): (&u32, &Retry)| {
            let Retry { at, intent, name, is_past_first_name, missing } = *retry;
            let new_name = if let Intent::Create(name) = intent { Some(name) } else { None };
            let state = StaleRetryState {
                thread: *thread,
                new_name,
                is_stat: intent == Intent::Stat,
                name,
                is_past_first_name,
                missing,
            };
            (paused < at + RETRY_WINDOW).then_some(state)
        };
        lock(&self.0).iter().filter_map(state).collect()
    }

    pub(crate) fn inherit(&self, threads: &[StaleRetryState], paused: Instant) {
        for &StaleRetryState { thread, new_name, is_stat, name, is_past_first_name, missing } in threads {
            let intent = new_name.map_or(if is_stat { Intent::Stat } else { Intent::Use }, Intent::Create);
            lock(&self.0).insert(thread, Retry { at: paused, intent, name, is_past_first_name, missing });
        }
    }

    /// Whether this lookup must return the real inode number, because another ESTALE would reach
    /// the program. That applies only to the first name: a second one may be the target of a
    /// rename.
    pub(crate) fn needs_real_inode(&self, thread: u32, name: u64) -> bool {
        lock(&self.0).get_mut(&thread).is_some_and(|retry| {
            retry.is_past_first_name |= *retry.name.get_or_insert(name) != name;
            !retry.is_past_first_name && retry.at.elapsed() < RETRY_WINDOW
        })
    }

    /// Records a failed lookup. The program gets ENOENT, unless it creates that name.
    pub(crate) fn missing(&self, thread: u32, name: u64) {
        let mut threads = lock(&self.0);
        match threads.get_mut(&thread) {
            // A path has only one last component, so this is another path.
            Some(known) if known.missing.is_some() => drop(threads.remove(&thread)),
            Some(known) => known.missing = Some(name),
            None => {}
        }
    }

    /// Ends the retry of a stat.
    pub(crate) fn stat_done(&self, thread: u32) {
        let mut threads = lock(&self.0);
        if threads.get(&thread).is_some_and(|retry| retry.intent == Intent::Stat) {
            threads.remove(&thread);
        }
    }

    /// Ends the thread's retry, after success or a final error.
    pub(crate) fn finished(&self, thread: u32) {
        lock(&self.0).remove(&thread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_second_stale_result_becomes_enoent() {
        let retries = StaleRetries::default();
        assert_eq!(
            [0, 0, 7, 7, 7].map(|thread| retries.not_found(thread, Intent::Use) == Errno::ENOENT),
            [false, false, false, true, false]
        );
        retries.finished(7);
        assert_eq!(retries.not_found(7, Intent::Use), Errno::ESTALE);
        retries.finished(7);
        assert_eq!(
            [retries.alias_used(7), retries.alias_used(7), retries.not_found(7, Intent::Use)],
            [Errno::ESTALE, Errno::ESTALE, Errno::ENOENT]
        );
        // A slow server must not make the retry look like a new path.
        for (lookup_took, errno) in [(RETRY_WINDOW, Errno::ENOENT), (Duration::ZERO, Errno::ESTALE)] {
            retries.alias_used(7);
            tokio::time::advance(RETRY_WINDOW).await;
            retries.lookup_took(7, lookup_took);
            assert_eq!(retries.not_found(7, Intent::Use), errno);
        }
    }

    #[test]
    fn a_create_in_a_removed_directory_fails_with_enoent() {
        let retries = StaleRetries::default();
        for (looked_up, intent, errno) in [
            (vec![5], Intent::Create(5), Errno::ENOENT),
            (vec![], Intent::Create(6), Errno::ESTALE),
            (vec![5], Intent::Create(6), Errno::ESTALE),
            (vec![5], Intent::Use, Errno::ESTALE),
            (vec![5, 5], Intent::Create(5), Errno::ESTALE),
        ] {
            assert_eq!(retries.not_found(7, Intent::Create(5)), Errno::ESTALE);
            looked_up.iter().for_each(|name| retries.missing(7, *name));
            assert_eq!(retries.not_found(7, intent), errno, "{looked_up:?} {intent:?}");
            retries.finished(7);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_survives_a_handover_of_any_length() {
        let (retries, next) = (StaleRetries::default(), StaleRetries::default());
        retries.alias_used(6);
        tokio::time::advance(RETRY_WINDOW).await;
        retries.not_found(7, Intent::Create(5));
        retries.alias_used(8);
        let paused = Instant::now();
        tokio::time::advance(2 * RETRY_WINDOW).await;
        next.inherit(&retries.state(paused), paused);
        next.paused(paused.elapsed());
        assert_eq!(
            [6, 7].map(|thread| next.not_found(thread, Intent::Create(5))),
            [Errno::ESTALE, Errno::ENOENT]
        );
        assert!(next.needs_real_inode(8, 5));
    }

    #[test]
    fn a_stat_ends_only_the_retry_of_a_stat() {
        let retries = StaleRetries::default();
        for (intent, errno) in
            [(Intent::Stat, Errno::ESTALE), (Intent::Use, Errno::ENOENT), (Intent::Create(5), Errno::ENOENT)]
        {
            assert_eq!(retries.not_found(7, intent), Errno::ESTALE);
            retries.stat_done(7);
            assert_eq!(retries.not_found(7, intent), errno, "{intent:?}");
            retries.finished(7);
        }
        retries.alias_used(7);
        retries.stat_done(7);
        assert_eq!(retries.not_found(7, Intent::Create(5)), Errno::ENOENT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_retried_lookup_gets_the_real_inode() {
        let retries = StaleRetries::default();
        assert!(!retries.needs_real_inode(7, 5));
        retries.alias_used(7);
        assert!(!retries.needs_real_inode(8, 5));
        assert_eq!([5, 5, 6, 5].map(|name| retries.needs_real_inode(7, name)), [true, true, false, false]);
        retries.finished(7);
        // The cause of the retry does not matter.
        retries.not_found(7, Intent::Create(4));
        assert!(retries.needs_real_inode(7, 5));
        retries.alias_used(7);
        tokio::time::advance(RETRY_WINDOW).await;
        assert!(!retries.needs_real_inode(7, 5), "that is another path");
    }
}
