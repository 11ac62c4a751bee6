//! The decomposition of operations into atomic steps.
//!
//! POSIX and Linux make few operations atomic. A directory can change while it is listed, a path is resolved
//! before its file is examined or truncated, and a long read proceeds page by page. Each such part takes
//! effect at its own moment within the operation.

use super::history::{Attributes, Call, Errno, Fd, History, OpenFlags, Operation, Reply, Time, Tree};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// An atomic effect or observation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Act {
    /// `makes` means that the open may have created the file, because its inode was not observed earlier.
    Open {
        path: String,
        fd: Fd,
        how: OpenFlags,
        inode: Option<u64>,
        makes: bool,
    },
    /// Sets the length. Without `made_too`, it has no effect if the descriptor's own open created the file.
    SetLength {
        fd: Fd,
        length: u64,
        made_too: bool,
    },
    /// `keeps` means that the writes through the descriptor become durable.
    Close {
        fd: Fd,
        keeps: bool,
    },
    Read {
        fd: Fd,
        at: u64,
        want: u64,
        got: Vec<u8>,
    },
    /// The file has this length.
    EndsAt {
        fd: Fd,
        length: u64,
    },
    Write {
        fd: Fd,
        at: Option<u64>,
        data: Vec<u8>,
        durable: bool,
    },
    /// Zeroes a range, up to the end of the file.
    Punch {
        fd: Fd,
        at: u64,
        length: u64,
        durable: bool,
    },
    Sync {
        fd: Fd,
    },
    /// The writer gets an out-of-space error for its buffered writes.
    Lost {
        fd: Fd,
    },
    ResolvesTo {
        path: String,
        inode: u64,
    },
    IsDirectory {
        path: String,
    },
    /// Links of a file that was found by its path.
    Found(Attributes),
    /// Length of a file that was found by its path.
    HasLength {
        inode: u64,
        length: u64,
    },
    StatOpen {
        fd: Fd,
        attributes: Attributes,
    },
    Rename {
        from: String,
        to: String,
    },
    Link {
        fd: Fd,
        to: String,
    },
    /// Creates a file with this one's contents.
    Copy {
        fd: Fd,
        to: String,
    },
    Unlink {
        path: String,
    },
    MakeDir {
        path: String,
    },
    RemoveDir {
        path: String,
    },
    /// A listing has this entry, or lacks it.
    Listed {
        path: String,
        is_there: bool,
    },
    /// The directory can be listed.
    CanList {
        path: String,
    },
    /// The whole tree is this. `absent` has the history's other paths.
    Snapshot {
        tree: Tree,
        absent: Vec<String>,
    },
    Refused {
        call: Call,
        errno: Errno,
    },
    Death,
}

/// One step of an operation.
#[derive(Clone, Debug)]
pub(super) struct Step {
    /// Which operation of the history.
    pub(super) operation: usize,
    pub(super) node: u32,
    pub(super) act: Act,
    pub(super) begin: Time,
    pub(super) end: Time,
    /// The step before this one is of the same operation and comes first.
    pub(super) is_next: bool,
    /// The step may not have happened.
    pub(super) is_optional: bool,
}

/// The directory that holds a path.
pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// All paths in the history, by directory.
fn entries(history: &History) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut entries: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for operation in &history.operations {
        for path in operation.call.paths().into_iter().filter(|path| !path.is_empty()) {
            entries.entry(parent(path)).or_default().insert(path);
        }
    }
    entries
}

/// A range in pieces that begin at multiples of `piece`.
fn pieces(at: u64, len: u64, piece: u64) -> Vec<(u64, u64)> {
    if piece == 0 || len == 0 {
        return vec![(at, len)];
    }
    let (mut from, end, mut all) = (at, at + len, Vec::new());
    while from < end {
        let next = ((from / piece + 1) * piece).min(end);
        all.push((from, next - from));
        from = next;
    }
    all
}

fn read(fd: Fd, at: u64, want: u64, got: &[u8], piece: u64) -> Vec<Act> {
    let mut acts = Vec::new();
    for (from, len) in pieces(at, want, piece) {
        let start = ((from - at) as usize).min(got.len());
        let part = &got[start..got.len().min(start + len as usize)];
        let is_last = (part.len() as u64) < len;
        let want = if is_last && !part.is_empty() { part.len() as u64 } else { len };
        acts.push(Act::Read { fd, at: from, want, got: part.to_vec() });
        if is_last {
            // Linux checks for the end of the file at a different moment than it reads the bytes. Nothing
            // beyond the end was read.
            if want < len {
                acts.push(Act::EndsAt { fd, length: from + want });
            }
            break;
        }
    }
    acts
}

/// An operation's steps, and whether their order is fixed.
fn acts(
    nth: usize,
    operation: &Operation,
    piece: u64,
    entries: &BTreeMap<&str, BTreeSet<&str>>,
) -> (Vec<Act>, bool) {
    let is_unknown = operation.reply == Reply::Unknown;
    if let Reply::Failed(errno) = operation.reply {
        return match (&operation.call, errno.is_full()) {
            (Call::Sync { fd }, true) => (vec![Act::Lost { fd: *fd }], false),
            (Call::Close { fd }, true) => (vec![Act::Close { fd: *fd, keeps: false }], false),
            // The file may have lost its last link after the lookup, so the error describes no single moment.
            (Call::Link { .. } | Call::Clone { .. }, _) if errno == Errno::NOENT => (vec![], false),
            (call, _) => (vec![Act::Refused { call: call.clone(), errno }], false),
        };
    }
    let acts = match (&operation.call, &operation.reply) {
        (Call::Open { path, fd, how }, reply) => {
            let inode = if let Reply::Opened(inode) = reply { *inode } else { None };
            let mut acts = vec![Act::Open { path: path.clone(), fd: *fd, how: *how, inode, makes: true }];
            if how.truncate {
                acts.push(Act::SetLength { fd: *fd, length: 0, made_too: false });
            }
            return (acts, true);
        }
        (Call::Truncate { path, length }, _) => {
            let fd = Fd::MAX - nth as Fd;
            return (
                vec![
                    Act::Open {
                        path: path.clone(),
                        fd,
                        how: OpenFlags::default(),
                        inode: None,
                        makes: false,
                    },
                    Act::SetLength { fd, length: *length, made_too: true },
                    Act::Close { fd, keeps: true },
                ],
                true,
            );
        }
        (Call::Write { fd, at, data, durable }, _) => pieces(*at, data.len() as u64, piece)
            .into_iter()
            .map(|(from, len)| {
                let start = (from - at) as usize;
                let data = data[start..start + len as usize].to_vec();
                Act::Write { fd: *fd, at: Some(from), data, durable: *durable }
            })
            .collect(),
        (Call::Append { fd, data, durable }, _) => {
            vec![Act::Write { fd: *fd, at: None, data: data.clone(), durable: *durable }]
        }
        (Call::Punch { fd, at, length }, _) => pieces(*at, *length, piece)
            .into_iter()
            .map(|(at, length)| Act::Punch { fd: *fd, at, length, durable: false })
            .collect(),
        (Call::SetLength { fd, length }, _) => {
            vec![Act::SetLength { fd: *fd, length: *length, made_too: true }]
        }
        (Call::Rename { from, to }, _) => vec![Act::Rename { from: from.clone(), to: to.clone() }],
        (Call::Link { from, to } | Call::Clone { from, to }, _) => {
            let fd = Fd::MAX - nth as Fd;
            let (how, to) = (OpenFlags::default(), to.clone());
            let makes_name = match operation.call {
                Call::Link { .. } => Act::Link { fd, to },
                _ => Act::Copy { fd, to },
            };
            return (
                vec![
                    Act::Open { path: from.clone(), fd, how, inode: None, makes: false },
                    makes_name,
                    Act::Close { fd, keeps: true },
                ],
                true,
            );
        }
        (Call::Unlink { path }, _) => vec![Act::Unlink { path: path.clone() }],
        (Call::MakeDir { path }, _) => vec![Act::MakeDir { path: path.clone() }],
        (Call::RemoveDir { path }, _) => vec![Act::RemoveDir { path: path.clone() }],
        // These calls have no visible effect, so an unknown result carries no information.
        _ if is_unknown => vec![],
        (Call::Close { fd }, _) => vec![Act::Close { fd: *fd, keeps: true }],
        (Call::Sync { fd }, _) => vec![Act::Sync { fd: *fd }],
        (Call::Read { fd, at, want }, Reply::Bytes(got)) => read(*fd, *at, *want, got, piece),
        (Call::Stat { path }, Reply::File(attributes)) => {
            let leads = Act::ResolvesTo { path: path.clone(), inode: attributes.inode };
            // Linux reads the fields one by one, without a lock.
            let Attributes { inode, length, .. } = *attributes;
            return (vec![leads, Act::Found(*attributes), Act::HasLength { inode, length }], true);
        }
        (Call::Stat { path }, Reply::Directory) => vec![Act::IsDirectory { path: path.clone() }],
        (Call::StatOpen { fd }, Reply::File(attributes)) => {
            let (fd, attributes) = (*fd, *attributes);
            return (
                vec![Act::StatOpen { fd, attributes }, Act::EndsAt { fd, length: attributes.length }],
                true,
            );
        }
        (Call::List { path }, Reply::Names(names)) => {
            let full = |name: &String| if path.is_empty() { name.clone() } else { format!("{path}/{name}") };
            let mut seen: BTreeSet<String> = names.iter().map(full).collect();
            let mut acts = vec![Act::CanList { path: path.clone() }];
            for entry in entries.get(path.as_str()).into_iter().flatten() {
                acts.push(Act::Listed { path: (*entry).to_owned(), is_there: seen.remove(*entry) });
            }
            acts.extend(seen.into_iter().map(|path| Act::Listed { path, is_there: true }));
            acts
        }
        (Call::Snapshot, Reply::Tree(tree)) => {
            let absent = entries.values().flatten().filter(|path| !tree.contains_key(**path));
            vec![Act::Snapshot {
                tree: tree.clone(),
                absent: absent.map(|path| (*path).to_owned()).collect(),
            }]
        }
        (Call::Death, _) => vec![Act::Death],
        (call, reply) => panic!("operation {nth} of a history: {call} cannot have the result {reply}"),
    };
    (acts, false)
}

/// For each inode, the earliest end of an operation that observed it.
fn first_known(history: &History) -> HashMap<u64, Time> {
    let mut known: HashMap<u64, Time> = HashMap::new();
    for operation in &history.operations {
        if let Reply::Opened(Some(inode)) | Reply::File(Attributes { inode, .. }) = operation.reply {
            let first = known.entry(inode).or_insert(operation.end);
            *first = operation.end.min(*first);
        }
    }
    known
}

/// All steps, in the order of the operations.
pub(super) fn steps(history: &History) -> Vec<Step> {
    let (entries, first_known) = (entries(history), first_known(history));
    // Only crashes and full disks lose writes. Without them, every write can count as durable.
    let keeps_all = !history.operations.iter().any(|o| {
        o.call == Call::Death
            || (matches!(o.call, Call::Sync { .. } | Call::Close { .. })
                && matches!(o.reply, Reply::Failed(e) if e.is_full()))
    });
    let mut steps = Vec::new();
    for (nth, operation) in history.operations.iter().enumerate() {
        let is_optional = operation.reply == Reply::Unknown;
        let (acts, in_order) = acts(nth, operation, history.piece, &entries);
        for (position, mut act) in acts.into_iter().enumerate() {
            if let (Act::Write { durable, .. } | Act::Punch { durable, .. }, true, false) =
                (&mut act, keeps_all, is_optional)
            {
                *durable = true;
            }
            if let Act::Open { inode: Some(inode), makes, .. } = &mut act {
                *makes = first_known[inode] >= operation.begin;
            }
            let (begin, end) = match act {
                // A sync does not cover concurrent writes, so it takes effect at its start.
                Act::Sync { .. } => (operation.begin, operation.begin),
                Act::Lost { .. } => (operation.end, operation.end),
                _ => (operation.begin, operation.end),
            };
            steps.push(Step {
                operation: nth,
                node: operation.node,
                act,
                begin,
                end,
                is_next: in_order && position > 0,
                is_optional,
            });
        }
    }
    steps
}

impl Act {
    /// The descriptor that it goes through.
    pub(super) fn descriptor(&self) -> Option<Fd> {
        match self {
            Act::SetLength { fd, .. }
            | Act::Close { fd, .. }
            | Act::Read { fd, .. }
            | Act::EndsAt { fd, .. }
            | Act::Write { fd, .. }
            | Act::Punch { fd, .. }
            | Act::Sync { fd }
            | Act::Lost { fd }
            | Act::Link { fd, .. }
            | Act::Copy { fd, .. }
            | Act::StatOpen { fd, .. } => Some(*fd),
            _ => None,
        }
    }

    /// The paths that it is about.
    pub(super) fn paths(&self) -> Vec<&str> {
        match self {
            Act::Open { path, .. }
            | Act::ResolvesTo { path, .. }
            | Act::IsDirectory { path }
            | Act::Unlink { path }
            | Act::MakeDir { path }
            | Act::RemoveDir { path }
            | Act::CanList { path }
            | Act::Listed { path, .. } => vec![path],
            Act::Link { to, .. } | Act::Copy { to, .. } => vec![to],
            Act::Rename { from, to } => vec![from, to],
            Act::Snapshot { tree, absent } => tree.keys().chain(absent).map(String::as_str).collect(),
            Act::Refused { call, .. } => call.paths(),
            _ => vec![],
        }
    }

    /// The inode that the step observed.
    fn inode(&self) -> Option<u64> {
        match self {
            Act::Open { inode, .. } => *inode,
            Act::ResolvesTo { inode, .. }
            | Act::Found(Attributes { inode, .. })
            | Act::HasLength { inode, .. }
            | Act::StatOpen { attributes: Attributes { inode, .. }, .. } => Some(*inode),
            _ => None,
        }
    }

    /// The keys of the objects that the step uses. Steps that share no key, even transitively, are
    /// independent. `is_moving` says whether a directory is created, removed or renamed in this history.
    pub(super) fn keys(&self, is_moving: &dyn Fn(&str) -> bool) -> Vec<String> {
        let mut keys: Vec<String> = Vec::new();
        for path in self.paths() {
            keys.push(path.to_owned());
            let mut above = parent(path);
            while !above.is_empty() {
                if is_moving(above) {
                    keys.push(above.to_owned());
                }
                above = parent(above);
            }
        }
        let made = if let Act::Open { fd, .. } = self { Some(*fd) } else { None };
        keys.extend(self.descriptor().or(made).map(|fd| format!("//fd {fd}")));
        keys.extend(self.inode().map(|inode| format!("//inode {inode}")));
        keys
    }
}
