//! Threads that were told to look a path up again.
//!
//! After ESTALE Linux does so once; a second ESTALE is the program's. Where the file, or the directory of a new one, was
//! gone both times, the program gets what any file system says of what is not there.

use crate::kernel::Errno;
use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Threads remembered. Forgetting one costs its program an ESTALE at most.
const MOST: usize = 4096;

/// How long a thread takes to look again, without the time that its lookups take.
const SOON: Duration = Duration::from_secs(1);

/// What a thread wants of the file or folder that its path leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wish {
    Look,
    /// To open or change it. The kernel may look at it before, as at all folders on the way.
    Use,
    /// To give something this name, by its hash. Without the directory, which may have been replaced.
    Name(u64),
}

struct Told {
    at: Instant,
    wish: Wish,
    /// The first name of a file that it looked up then, by its hash. The kernel may ask for it several times.
    name: Option<u64>,
    /// It has looked up another one since.
    is_past: bool,
    /// The name that the thread looked up then and that was not there. It may go on to make a file of that name.
    missing: Option<u64>,
}

/// [`Told`] for another process.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AgainState {
    #[prost(uint32, tag = "1")]
    thread: u32,
    /// To give something this name; without one, to look or to use.
    #[prost(uint64, optional, tag = "2")]
    new_name: Option<u64>,
    #[prost(bool, tag = "3")]
    looks: bool,
    #[prost(uint64, optional, tag = "4")]
    name: Option<u64>,
    #[prost(bool, tag = "5")]
    is_past: bool,
    #[prost(uint64, optional, tag = "6")]
    missing: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Again(Mutex<HashMap<u32, Told>>);

impl Again {
    /// What a path led to is gone. `thread`: who asked; 0: nobody knows, or it has no path.
    pub(crate) fn gone(&self, thread: u32, wish: Wish) -> Errno {
        let told = lock(&self.0).remove(&thread);
        let is_same_path = |told: &Told| {
            let is_missing = |name| wish == Wish::Name(name);
            let is_named_otherwise = matches!((told.wish, wish), (Wish::Name(a), Wish::Name(b)) if a != b);
            told.missing.is_none_or(is_missing) && !is_named_otherwise
        };
        if told.is_some_and(|told| told.at.elapsed() < SOON && is_same_path(&told)) {
            Errno::ENOENT
        } else {
            self.tell(thread, wish)
        }
    }

    /// The inode that a thread has under a number of its own may be known by another one now.
    pub(crate) fn apart(&self, thread: u32) -> Errno {
        self.tell(thread, Wish::Use)
    }

    fn tell(&self, thread: u32, wish: Wish) -> Errno {
        let mut told = lock(&self.0);
        if told.len() >= MOST {
            told.clear();
        }
        if thread != 0 {
            let at = Instant::now();
            told.insert(thread, Told { at, wish, name: None, is_past: false, missing: None });
        }
        Errno::ESTALE
    }

    /// A lookup has taken so long.
    pub(crate) fn waited(&self, thread: u32, took: Duration) {
        if let Some(told) = lock(&self.0).get_mut(&thread) {
            told.at += took;
        }
    }

    /// The mount has read no requests for so long.
    pub(crate) fn paused(&self, took: Duration) {
        lock(&self.0).values_mut().for_each(|told| told.at += took);
    }

    /// Of the threads that were still to look again when the mount `paused`.
    pub(crate) fn state(&self, paused: Instant) -> Vec<AgainState> {
        let state = |(thread, told): (&u32, &Told)| {
            let Told { at, wish, name, is_past, missing } = *told;
            let new_name = if let Wish::Name(name) = wish { Some(name) } else { None };
            let state =
                AgainState { thread: *thread, new_name, looks: wish == Wish::Look, name, is_past, missing };
            (paused < at + SOON).then_some(state)
        };
        lock(&self.0).iter().filter_map(state).collect()
    }

    pub(crate) fn inherit(&self, threads: &[AgainState], paused: Instant) {
        for &AgainState { thread, new_name, looks, name, is_past, missing } in threads {
            let wish = new_name.map_or(if looks { Wish::Look } else { Wish::Use }, Wish::Name);
            lock(&self.0).insert(thread, Told { at: paused, wish, name, is_past, missing });
        }
    }

    /// A thread looks up a name, and there is a file. Whether it must get that under the file's own number, because another
    /// ESTALE would be its program's. Only by the first name: a second one may be that of a rename.
    pub(crate) fn must_have(&self, thread: u32, name: u64) -> bool {
        lock(&self.0).get_mut(&thread).is_some_and(|told| {
            told.is_past |= *told.name.get_or_insert(name) != name;
            !told.is_past && told.at.elapsed() < SOON
        })
    }

    /// A name is not there. The program hears that, unless it makes a file of that name.
    pub(crate) fn missing(&self, thread: u32, name: u64) {
        let mut told = lock(&self.0);
        match told.get_mut(&thread) {
            // A path has one last name: this is another path.
            Some(known) if known.missing.is_some() => drop(told.remove(&thread)),
            Some(known) => known.missing = Some(name),
            None => {}
        }
    }

    /// The thread has looked at a file.
    pub(crate) fn seen(&self, thread: u32) {
        let mut told = lock(&self.0);
        if told.get(&thread).is_some_and(|told| told.wish == Wish::Look) {
            told.remove(&thread);
        }
    }

    /// The thread has done what it wanted, or knows why it cannot.
    pub(crate) fn found(&self, thread: u32) {
        lock(&self.0).remove(&thread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_is_gone_twice_is_missing() {
        let again = Again::default();
        assert_eq!(
            [0, 0, 7, 7, 7].map(|thread| again.gone(thread, Wish::Use) == Errno::ENOENT),
            [false, false, false, true, false]
        );
        again.found(7);
        assert_eq!(again.gone(7, Wish::Use), Errno::ESTALE);
        again.found(7);
        assert_eq!(
            [again.apart(7), again.apart(7), again.gone(7, Wish::Use)],
            [Errno::ESTALE, Errno::ESTALE, Errno::ENOENT]
        );
        // A server that takes its time does not make it another program's path.
        for (waited, errno) in [(SOON, Errno::ENOENT), (Duration::ZERO, Errno::ESTALE)] {
            again.apart(7);
            tokio::time::advance(SOON).await;
            again.waited(7, waited);
            assert_eq!(again.gone(7, Wish::Use), errno);
        }
    }

    #[test]
    fn a_file_that_is_made_where_its_directory_goes_is_missing() {
        let again = Again::default();
        for (looked_up, wish, errno) in [
            (vec![5], Wish::Name(5), Errno::ENOENT),
            (vec![], Wish::Name(6), Errno::ESTALE),
            (vec![5], Wish::Name(6), Errno::ESTALE),
            (vec![5], Wish::Use, Errno::ESTALE),
            (vec![5, 5], Wish::Name(5), Errno::ESTALE),
        ] {
            assert_eq!(again.gone(7, Wish::Name(5)), Errno::ESTALE);
            looked_up.iter().for_each(|name| again.missing(7, *name));
            assert_eq!(again.gone(7, wish), errno, "{looked_up:?} {wish:?}");
            again.found(7);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_thread_looks_again_in_another_process_however_long_the_pause() {
        let (again, next) = (Again::default(), Again::default());
        again.apart(6);
        tokio::time::advance(SOON).await;
        again.gone(7, Wish::Name(5));
        again.apart(8);
        let paused = Instant::now();
        tokio::time::advance(2 * SOON).await;
        next.inherit(&again.state(paused), paused);
        next.paused(paused.elapsed());
        assert_eq!([6, 7].map(|thread| next.gone(thread, Wish::Name(5))), [Errno::ESTALE, Errno::ENOENT]);
        assert!(next.must_have(8, 5));
    }

    #[test]
    fn a_look_on_the_way_ends_nothing_but_a_look() {
        let again = Again::default();
        for (wish, errno) in
            [(Wish::Look, Errno::ESTALE), (Wish::Use, Errno::ENOENT), (Wish::Name(5), Errno::ENOENT)]
        {
            assert_eq!(again.gone(7, wish), Errno::ESTALE);
            again.seen(7);
            assert_eq!(again.gone(7, wish), errno, "{wish:?}");
            again.found(7);
        }
        again.apart(7);
        again.seen(7);
        assert_eq!(again.gone(7, Wish::Name(5)), Errno::ENOENT);
    }

    #[tokio::test(start_paused = true)]
    async fn who_looks_again_gets_the_inode_itself() {
        let again = Again::default();
        assert!(!again.must_have(7, 5));
        again.apart(7);
        assert!(!again.must_have(8, 5));
        assert_eq!([5, 5, 6, 5].map(|name| again.must_have(7, name)), [true, true, false, false]);
        again.found(7);
        // Whatever the reason was why it looks again.
        again.gone(7, Wish::Name(4));
        assert!(again.must_have(7, 5));
        again.apart(7);
        tokio::time::advance(SOON).await;
        assert!(!again.must_have(7, 5), "that is another path");
    }
}
