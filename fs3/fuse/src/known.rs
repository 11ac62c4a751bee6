//! What the kernel was told of inodes and may still believe.
//!
//! A reply to open carries no attributes. To be coherent at open, the mount compares the version
//! that it just got with the one that the kernel was told last: the same means that the kernel's
//! pages and length are good; another means that both must go.

use crate::page_cache::PageCache;
use firefly_types::lock;
use fs3_client::{Inode, InodeKind, Time, wall_time};
use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// What the kernel compares to see whether its pages are good.
type Shown = (u64, Option<Time>);

/// Inodes remembered. Forgetting one costs a needless invalidation, nothing else.
const MOST: usize = 1 << 17;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    data: u64,
    generation: u32,
    pub(crate) version: u64,
}

impl Seen {
    pub(crate) fn of(inode: &Inode) -> Self {
        Self { data: inode.data_id, generation: inode.generation, version: inode.version }
    }
}

/// Names of one inode that are remembered. Forgetting one costs nothing unless another node renames the file at that
/// moment.
const NAMES: usize = 16;

/// A name in a directory.
#[derive(Clone, Copy)]
pub(crate) struct Name<'a> {
    pub(crate) parent: u64,
    pub(crate) name: &'a [u8],
}

/// Handed over to other processes, which must come to the same.
pub(crate) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Name<'_> {
    pub(crate) fn hash(self) -> u64 {
        hash((self.parent, self.name))
    }
}

#[derive(Default)]
struct Entry {
    /// Attributes that the kernel has.
    attributes: Option<(Seen, Shown)>,
    /// Whether it has an access list and a default one, as the kernel was told last.
    lists: Option<[bool; 2]>,
    /// The kernel has been made to ask for them since it was told them.
    asks: bool,
    /// Another node has extended the file since the kernel first got its attributes.
    has_grown: bool,
    /// Names that the kernel was told to believe, each by its hash, and until when.
    names: Vec<(u64, Instant)>,
    /// Of a directory: what the kernel was told.
    directory: Option<Box<Inode>>,
}

impl Entry {
    /// The kernel tracks the size of local writes itself.
    fn is_extended_remotely(&self, inode: &Inode) -> bool {
        self.has_grown || (!self.asks && self.attributes.is_some_and(|(_, (size, _))| size < inode.length))
    }
}

#[derive(Default)]
pub(crate) struct Known {
    entries: Mutex<HashMap<u64, Entry>>,
    pub(crate) pages: PageCache,
    /// Inodes that are being changed, and how many times over.
    changing: Mutex<HashMap<u64, u32>>,
}

/// What another process must know of an inode. Without the version of the kernel's pages it has them dropped at the next open.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KnownState {
    #[prost(uint64, tag = "1")]
    inode: u64,
    #[prost(message, optional, tag = "2")]
    attributes: Option<Told>,
    // Tag 3 is reserved.
    #[prost(message, repeated, tag = "4")]
    names: Vec<Believed>,
    #[prost(message, optional, boxed, tag = "5")]
    pub(crate) directory: Option<Box<Inode>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Told {
    #[prost(uint64, tag = "1")]
    data: u64,
    #[prost(uint32, tag = "2")]
    generation: u32,
    #[prost(uint64, tag = "3")]
    version: u64,
    #[prost(uint64, tag = "4")]
    length: u64,
    #[prost(message, optional, tag = "5")]
    mtime: Option<Time>,
}

/// A name that the kernel believed when the mount paused.
#[derive(Clone, PartialEq, prost::Message)]
struct Believed {
    #[prost(uint64, tag = "1")]
    hash: u64,
    /// For how much longer.
    #[prost(uint32, tag = "2")]
    millis: u32,
}

/// A change that is on its way.
pub(crate) struct Changing<'a> {
    known: &'a Known,
    id: u64,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        let mut changing = lock(&self.known.changing);
        if let Some(changes) = changing.get_mut(&self.id) {
            *changes -= 1;
            if *changes == 0 {
                changing.remove(&self.id);
            }
        }
        drop(changing);
        // What was told meanwhile may be of before.
        self.known.with(self.id, |entry| entry.lists = None);
    }
}

impl Known {
    fn with<T>(&self, id: u64, f: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if entries.len() >= MOST && !entries.contains_key(&id) {
            entries.clear();
        }
        f(entries.entry(id).or_default())
    }

    /// The kernel gets `inode` in an answer.
    pub(crate) fn told(&self, inode: &Inode) {
        self.with(inode.inode_id, |entry| {
            entry.has_grown = entry.is_extended_remotely(inode);
            entry.attributes = Some((Seen::of(inode), (inode.length, inode.mtime)));
            entry.asks = false;
            entry.lists = Some([inode.has_access_list, inode.has_default_list]);
            entry.directory = (inode.kind() == InodeKind::Directory).then(|| Box::new(inode.clone()));
        });
    }

    /// The kernel may believe for so long that a name leads to the inode.
    pub(crate) fn named(&self, id: u64, name: Name<'_>, ttl: Duration) {
        if ttl.is_zero() {
            return;
        }
        let (hash, until) = (name.hash(), Instant::now() + ttl);
        self.with(id, |entry| {
            entry.names.retain(|(other, _)| *other != hash);
            if entry.names.len() == NAMES {
                entry.names.remove(0);
            }
            entry.names.push((hash, until));
        });
    }

    fn has_name(&self, id: u64, is_it: impl Fn(&(u64, Instant)) -> bool) -> bool {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(&id).is_some_and(|entry| entry.names.iter().any(is_it))
    }

    /// Whether the kernel may have the inode.
    pub(crate) fn was_named(&self, id: u64) -> bool {
        self.has_name(id, |_| true)
    }

    /// Whether the kernel may still believe what it was told of the inode.
    pub(crate) fn is_believed(&self, id: u64) -> bool {
        let now = Instant::now();
        self.has_name(id, |(_, until)| now < *until)
    }

    /// Whether the kernel believed another name of the inode then, and does not any more.
    pub(crate) fn lapsed_since(&self, id: u64, then: Instant, name: Name<'_>) -> bool {
        self.lapsed_within(id, then..Instant::now(), name)
    }

    /// Whether it stopped believing one in that time.
    pub(crate) fn lapsed_within(&self, id: u64, time: Range<Instant>, name: Name<'_>) -> bool {
        let hash = name.hash();
        self.has_name(id, |(other, until)| *other != hash && time.start < *until && *until <= time.end)
    }

    /// A directory that is gone, as programs that still have it open see it.
    pub(crate) fn removed_directory(&self, id: u64) -> Option<Inode> {
        let mut entries = lock(&self.entries);
        let told = entries.get_mut(&id)?.directory.as_deref_mut()?;
        // The server has forgotten the time of the removal, so the first call after it stands in.
        if std::mem::take(&mut told.nlink) > 0 {
            told.ctime = Some(wall_time());
        }
        Some(Inode { lease_ms: 0, ..told.clone() })
    }

    /// The kernel is to ask for the attributes. Whether it has to hear that: once for all that it was told before.
    pub(crate) fn doubt(&self, id: u64) -> bool {
        self.with(id, |entry| {
            entry.lists = None;
            !std::mem::replace(&mut entry.asks, true)
        })
    }

    /// Whether the inode is known to have no access list, or no default one.
    pub(crate) fn has_no_list(&self, id: u64, default: bool) -> bool {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let lists = entries.get(&id).and_then(|entry| entry.lists);
        lists.is_some_and(|lists| !lists[usize::from(default)])
    }

    /// A write, or a change of attributes, begins that does not end at once.
    pub(crate) fn changing(&self, id: u64) -> Changing<'_> {
        *lock(&self.changing).entry(id).or_default() += 1;
        Changing { known: self, id }
    }

    /// Whether the kernel must not keep what it is told of the inode. It may overlook it, too: while a write or a truncation
    /// makes a length, it takes none.
    pub(crate) fn is_changing(&self, id: u64) -> bool {
        lock(&self.changing).contains_key(&id)
    }

    /// Another node is about to change the inode.
    pub(crate) fn recalled(&self, id: u64) {
        self.with(id, |entry| entry.lists = None);
        self.pages.drop_at_next_open(id);
    }

    /// Whether the kernel has a smaller size, or may have discarded the reply with this one.
    pub(crate) fn may_lack_size(&self, inode: &Inode) -> bool {
        self.with(inode.inode_id, |entry| entry.is_extended_remotely(inode))
    }

    /// Whether the last attributes sent to the kernel were of this version.
    pub(crate) fn has_attributes(&self, inode: &Inode) -> bool {
        self.with(inode.inode_id, |entry| entry.attributes.is_some_and(|(sent, _)| sent == Seen::of(inode)))
    }

    /// Of what the kernel can use without a lookup or an open: files that are `open`, directories, names that it believed when the
    /// mount `paused`.
    pub(crate) fn state(&self, open: &HashSet<u64>, paused: Instant) -> Vec<KnownState> {
        let believed = |(hash, until): &(u64, Instant)| {
            Some(Believed {
                hash: *hash,
                millis: until.checked_duration_since(paused)?.as_millis() as u32 + 1,
            })
        };
        let told = |(Seen { data, generation, version }, (length, mtime))| Told {
            data,
            generation,
            version,
            length,
            mtime,
        };
        let of = |(inode, entry): (&u64, &Entry)| {
            let names: Vec<Believed> = entry.names.iter().filter_map(believed).collect();
            (open.contains(inode) || entry.directory.is_some() || !names.is_empty()).then(|| KnownState {
                inode: *inode,
                attributes: entry
                    .attributes
                    .map(|(sent, shown)| told((self.pages.version(*inode).unwrap_or(sent), shown))),
                names,
                directory: entry.directory.clone(),
            })
        };
        lock(&self.entries).iter().filter_map(of).collect()
    }

    /// The process before has told the kernel this.
    pub(crate) fn inherit(&self, known: Vec<KnownState>, paused: Instant) {
        let until = |name: &Believed| (name.hash, paused + Duration::from_millis(name.millis.into()));
        let seen = |Told { data, generation, version, length, mtime }| {
            (Seen { data, generation, version }, (length, mtime))
        };
        for KnownState { inode, attributes, names, directory, .. } in known {
            let (attributes, names) = (attributes.map(seen), names.iter().take(NAMES).map(until).collect());
            if let (Some((pages, (size, _))), None) = (attributes, &directory) {
                self.pages.adopt(inode, pages, size);
            }
            self.with(inode, |entry| *entry = Entry { attributes, names, directory, ..Entry::default() });
        }
    }

    /// This mount changed the file: the next open starts anew.
    pub(crate) fn changed(&self, id: u64) {
        self.with(id, |entry| {
            *entry = Entry { names: std::mem::take(&mut entry.names), ..Entry::default() };
        });
        self.pages.drop_at_next_open(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_kept_only_for_the_same_version() {
        let known = Known::default();
        let at = |version| Inode { inode_id: 5, data_id: 1, version, ..Inode::default() };
        assert!(!known.has_attributes(&at(1)));
        known.told(&at(1));
        assert!(known.has_attributes(&at(1)) && !known.has_attributes(&at(2)));
        known.changed(5);
        assert!(!known.has_attributes(&at(1)));
    }

    /// If the standard library changes these, the state of a handover needs a new version.
    #[test]
    fn hashes_are_those_of_the_release_before() {
        assert_eq!(
            [hash(&b"name"[..]), Name { parent: 1, name: b"name" }.hash()],
            [0xd4302729ff3bcace, 0xf29e47f61dd2749f]
        );
    }

    #[test]
    fn the_kernel_hears_once_that_what_it_was_told_is_in_doubt() {
        let known = Known::default();
        let doubts = || [known.doubt(5), known.doubt(5)];
        assert_eq!(doubts(), [true, false], "it may have been told something that is forgotten here");
        known.told(&Inode { inode_id: 5, ..Inode::default() });
        assert_eq!(doubts(), [true, false]);
        known.changed(5);
        assert_eq!(doubts(), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn another_process_learns_what_the_kernel_can_still_use() {
        let (known, next, second) = (Known::default(), Known::default(), Duration::from_secs(1));
        let file = |inode_id, version| Inode {
            inode_id,
            version,
            kind: InodeKind::File.into(),
            lease_ms: 1,
            ..Inode::default()
        };
        for id in [5, 6, 7] {
            known.told(&file(id, 1));
            known.recalled(id);
        }
        known.named(6, Name { parent: 1, name: b"name" }, second);
        known.told(&Inode { inode_id: 8, kind: InodeKind::Directory.into(), ..Inode::default() });
        let paused = Instant::now();
        next.inherit(known.state(&[5].into(), paused), paused);
        assert_eq!([5, 6, 7].map(|id| next.pages.is_outdated(&file(id, 2))), [true, true, false]);
        assert!(next.is_believed(6) && next.removed_directory(8).is_some());
        tokio::time::advance(2 * second).await;
        assert!(!next.is_believed(6));
        let lapsed = |name| next.lapsed_within(6, paused..Instant::now(), Name { parent: 1, name });
        assert!(lapsed(b"other") && !lapsed(b"name"));
    }

    #[tokio::test(start_paused = true)]
    async fn each_name_lapses_by_itself() {
        let (known, began, second) = (Known::default(), Instant::now(), Duration::from_secs(1));
        let [old, new] = [b"old", b"new"].map(|name| Name { parent: 1, name });
        known.named(5, old, second);
        assert!(known.is_believed(5) && !known.lapsed_since(5, began, new));
        tokio::time::advance(second / 2).await;
        // Neither does the file's being looked at make an old name true for longer, nor another name.
        known.told(&Inode { inode_id: 5, ..Inode::default() });
        known.named(5, new, second);
        tokio::time::advance(second / 2).await;
        assert!(known.lapsed_since(5, began, new) && !known.lapsed_since(5, began, old));
        assert!(!known.lapsed_since(5, Instant::now(), new), "it was old when the question was asked");
        known.changed(5);
        assert!(known.lapsed_since(5, began, new) && known.is_believed(5));
        tokio::time::advance(second).await;
        assert!(known.was_named(5) && !known.is_believed(5));
    }
}
