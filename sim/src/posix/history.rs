//! Histories: the calls of programs and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Nanoseconds on a clock that all programs of a history share.
pub type Time = u64;

/// A descriptor id, unique within a history and independent of the system's descriptor number.
pub type Fd = u64;

/// All paths below a directory. A file has its inode number and contents, and a directory has `None`.
pub type Tree = BTreeMap<String, Option<(u64, Vec<u8>)>>;

/// An error number of Linux.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Errno(pub i32);

impl Errno {
    /// No such file or directory.
    pub const NOENT: Errno = Errno(2);
    /// File exists.
    pub const EXIST: Errno = Errno(17);
    /// Not a directory.
    pub const NOTDIR: Errno = Errno(20);
    /// Is a directory.
    pub const ISDIR: Errno = Errno(21);
    /// Invalid argument.
    pub const INVAL: Errno = Errno(22);
    /// No space left on device.
    pub const NOSPC: Errno = Errno(28);
    /// Directory not empty.
    pub const NOTEMPTY: Errno = Errno(39);
    /// Disk quota exceeded.
    pub const DQUOT: Errno = Errno(122);

    /// Whether the file system's contents determine this error. Others depend on permissions, space or the
    /// system, and imply only that the call had no effect.
    pub(super) fn depends_on_state(self) -> bool {
        const STALE: Errno = Errno(116);
        const BADF: Errno = Errno(9);
        const IO: Errno = Errno(5);
        [Self::NOENT, Self::EXIST, Self::NOTDIR, Self::ISDIR, Self::INVAL, Self::NOTEMPTY, STALE, BADF, IO]
            .contains(&self)
    }

    /// Whether it is ENOSPC or EDQUOT.
    pub fn is_full(self) -> bool {
        self == Self::NOSPC || self == Self::DQUOT
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", std::io::Error::from_raw_os_error(self.0))
    }
}

/// The open flags that matter to the model. The access mode does not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenFlags {
    /// O_CREAT.
    pub create: bool,
    /// O_EXCL.
    pub exclusive: bool,
    /// O_TRUNC.
    pub truncate: bool,
}

/// A system call. Paths are relative to the directory under test, without a slash at either end. That
/// directory is "", and is empty when the history begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    /// open(path), which makes `fd` if it succeeds.
    Open {
        /// The file.
        path: String,
        /// The descriptor that it gives.
        fd: Fd,
        /// The flags.
        how: OpenFlags,
    },
    /// close(fd).
    Close { fd: Fd },
    /// pread(fd, want, at).
    Read {
        fd: Fd,
        /// The offset.
        at: u64,
        /// The length in bytes.
        want: u64,
    },
    /// pwrite(fd, data, at). After a short write, `data` is the part that was written.
    Write {
        fd: Fd,
        /// The offset.
        at: u64,
        /// The bytes.
        data: Vec<u8>,
        /// O_SYNC, O_DSYNC or O_DIRECT: it is durable when the call returns.
        durable: bool,
    },
    /// write(fd, data) with O_APPEND.
    Append {
        fd: Fd,
        /// The bytes.
        data: Vec<u8>,
        /// As in [`Call::Write`].
        durable: bool,
    },
    /// fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, at, length).
    Punch {
        fd: Fd,
        /// The offset.
        at: u64,
        /// The length in bytes.
        length: u64,
    },
    /// truncate(path, length).
    Truncate {
        /// The file.
        path: String,
        /// Its new length.
        length: u64,
    },
    /// ftruncate(fd, length).
    SetLength {
        fd: Fd,
        /// The file's new length.
        length: u64,
    },
    /// fsync(fd) or fdatasync(fd).
    Sync { fd: Fd },
    /// stat(path).
    Stat {
        /// The file.
        path: String,
    },
    /// fstat(fd).
    StatOpen {
        /// The file.
        fd: Fd,
    },
    /// rename(from, to).
    Rename {
        /// The old name.
        from: String,
        /// The new one.
        to: String,
    },
    /// link(from, to).
    Link {
        /// The existing name.
        from: String,
        /// The new name.
        to: String,
    },
    /// `ff fs clone`: creates a file with the current contents of another.
    Clone {
        /// A name of the file.
        from: String,
        /// The name of the copy.
        to: String,
    },
    /// unlink(path).
    Unlink {
        /// The name.
        path: String,
    },
    /// mkdir(path).
    MakeDir {
        /// The name.
        path: String,
    },
    /// rmdir(path).
    RemoveDir {
        /// The name.
        path: String,
    },
    /// opendir(path), readdir to the end, closedir.
    List {
        /// The directory.
        path: String,
    },
    /// `ff fs snapshot create` of the directory under test. Its result may have been read at any later time.
    Snapshot,
    /// Not a call: the node crashed between `begin` and `end`, and lost its caches. A restart on the same
    /// machine counts as a new node.
    Death,
}

/// The result of stat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attributes {
    /// The inode number, unique to the file.
    pub inode: u64,
    /// The length in bytes.
    pub length: u64,
    /// The link count, if it was observed.
    pub links: Option<u64>,
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// Success without a value.
    Done,
    /// An open succeeded. The number is that of the inode (from fstat, which may be called any time later).
    Opened(Option<u64>),
    /// The bytes read.
    Bytes(Vec<u8>),
    /// The attributes of a file.
    File(Attributes),
    /// The path is a directory.
    Directory,
    /// A directory's entries, without "." and "..".
    Names(BTreeSet<String>),
    /// The contents of a snapshot.
    Tree(Tree),
    /// The call failed without any effect.
    Failed(Errno),
    /// The result is unknown: the program or its node crashed, or the error is ambiguous (EIO, EINTR, a
    /// timeout). The call may take effect at any time until the operation's `end`, or never.
    Unknown,
}

/// One call of one program.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// Where the program runs.
    pub node: u32,
    /// The program's number, for reports.
    pub program: u32,
    /// Just before the call.
    pub begin: Time,
    /// Just after it. For an unknown result, the last moment at which the call may still take effect; [`Time::MAX`]
    /// if there is none, which makes the check slower with each such call.
    pub end: Time,
    /// The call.
    pub call: Call,
    /// Its result.
    pub reply: Reply,
}

/// All operations on one directory since its creation, in any order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// The operations.
    pub operations: Vec<Operation>,
    /// Reads and writes are atomic within aligned blocks of this size. Linux guarantees no more than a page.
    /// 0 makes them fully atomic. Appends are always atomic.
    pub piece: u64,
}

impl History {
    /// Records one operation.
    pub fn push(&mut self, operation: Operation) {
        self.operations.push(operation);
    }
}

impl Call {
    /// Whether the call uses a descriptor instead of a path.
    pub fn is_on_descriptor(&self) -> bool {
        self.descriptor().is_some()
    }

    /// The open descriptor that it uses.
    pub(crate) fn descriptor(&self) -> Option<Fd> {
        match self {
            Call::Close { fd }
            | Call::Read { fd, .. }
            | Call::Write { fd, .. }
            | Call::Append { fd, .. }
            | Call::Punch { fd, .. }
            | Call::SetLength { fd, .. }
            | Call::Sync { fd }
            | Call::StatOpen { fd } => Some(*fd),
            _ => None,
        }
    }

    /// The paths that it names.
    pub(super) fn paths(&self) -> Vec<&str> {
        match self {
            Call::Open { path, .. }
            | Call::Truncate { path, .. }
            | Call::Stat { path }
            | Call::Unlink { path }
            | Call::MakeDir { path }
            | Call::RemoveDir { path }
            | Call::List { path } => vec![path],
            Call::Rename { from, to } | Call::Link { from, to } | Call::Clone { from, to } => vec![from, to],
            _ => vec![],
        }
    }
}

/// Formats bytes for a report, with run-length encoding.
pub(super) fn format_bytes(bytes: &[u8]) -> String {
    let mut text = String::new();
    let mut runs = 0;
    for run in bytes.chunk_by(|a, b| a == b) {
        runs += 1;
        if runs > 24 {
            text.push_str(" …");
            break;
        }
        match run[0] {
            b' '..=b'~' if run.len() < 4 => text.extend(run.iter().map(|b| char::from(*b))),
            b' '..=b'~' => text.push_str(&format!("[{}×{}]", run.len(), char::from(run[0]))),
            byte => text.push_str(&format!("[{}×{byte:#04x}]", run.len())),
        }
    }
    format!("{} bytes \"{text}\"", bytes.len())
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Open { path, fd, how } => {
                write!(f, "open {path:?}")?;
                for (is_set, flag) in
                    [(how.create, " O_CREAT"), (how.exclusive, " O_EXCL"), (how.truncate, " O_TRUNC")]
                {
                    f.write_str(if is_set { flag } else { "" })?;
                }
                write!(f, " as fd {fd}")
            }
            Call::Close { fd } => write!(f, "close fd {fd}"),
            Call::Read { fd, at, want } => write!(f, "read fd {fd} bytes {at}..{}", at + want),
            Call::Write { fd, at, data, durable } => {
                write!(
                    f,
                    "write fd {fd} at {at} {}{}",
                    format_bytes(data),
                    if *durable { " O_SYNC" } else { "" }
                )
            }
            Call::Append { fd, data, durable } => {
                write!(f, "append fd {fd} {}{}", format_bytes(data), if *durable { " O_SYNC" } else { "" })
            }
            Call::Punch { fd, at, length } => write!(f, "punch fd {fd} bytes {at}..{}", at + length),
            Call::Truncate { path, length } => write!(f, "truncate {path:?} to {length}"),
            Call::SetLength { fd, length } => write!(f, "ftruncate fd {fd} to {length}"),
            Call::Sync { fd } => write!(f, "fsync fd {fd}"),
            Call::Stat { path } => write!(f, "stat {path:?}"),
            Call::StatOpen { fd } => write!(f, "fstat fd {fd}"),
            Call::Rename { from, to } => write!(f, "rename {from:?} to {to:?}"),
            Call::Link { from, to } => write!(f, "link {from:?} as {to:?}"),
            Call::Clone { from, to } => write!(f, "clone {from:?} as {to:?}"),
            Call::Unlink { path } => write!(f, "unlink {path:?}"),
            Call::MakeDir { path } => write!(f, "mkdir {path:?}"),
            Call::RemoveDir { path } => write!(f, "rmdir {path:?}"),
            Call::List { path } => write!(f, "list {path:?}"),
            Call::Snapshot => write!(f, "snapshot"),
            Call::Death => write!(f, "the node crashes"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Done => write!(f, "done"),
            Reply::Opened(Some(inode)) => write!(f, "inode {inode}"),
            Reply::Opened(None) => write!(f, "opened"),
            Reply::Bytes(bytes) => f.write_str(&format_bytes(bytes)),
            Reply::File(Attributes { inode, length, links }) => {
                write!(f, "inode {inode}, {length} bytes")?;
                links.map_or(Ok(()), |links| write!(f, ", {links} links"))
            }
            Reply::Directory => write!(f, "a directory"),
            Reply::Names(names) => write!(f, "{names:?}"),
            Reply::Tree(tree) => tree.iter().try_for_each(|(path, file)| match file {
                Some((inode, bytes)) => write!(f, "{path:?} is inode {inode}, {}; ", format_bytes(bytes)),
                None => write!(f, "{path:?} is a directory; "),
            }),
            Reply::Failed(errno) => write!(f, "{errno:?}"),
            Reply::Unknown => write!(f, "unknown result"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time: Time| time as f64 / 1e9;
        write!(f, "{:.6}..", seconds(self.begin))?;
        match self.end {
            Time::MAX => write!(f, "(open)")?,
            end => write!(f, "{:.6}", seconds(end))?,
        }
        write!(f, "  node {} program {}: {} → {}", self.node, self.program, self.call, self.reply)
    }
}
