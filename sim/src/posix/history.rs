//! What programs did, and what they were told.

use std::collections::BTreeSet;
use std::fmt;

/// Nanoseconds on a clock that all programs of a history share.
pub type Time = u64;

/// A descriptor. Each successful open of a history gets a number of its own, whatever the system called it.
pub type Fd = u64;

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

    /// Whether it follows from what the file system holds. Others depend on rights, room or the system, and say
    /// nothing but that the call has changed nothing.
    pub(super) fn is_about_names(self) -> bool {
        const STALE: Errno = Errno(116);
        const BADF: Errno = Errno(9);
        const IO: Errno = Errno(5);
        [Self::NOENT, Self::EXIST, Self::NOTDIR, Self::ISDIR, Self::INVAL, Self::NOTEMPTY, STALE, BADF, IO]
            .contains(&self)
    }

    /// Whether it says that there is no room.
    pub fn is_full(self) -> bool {
        self == Self::NOSPC || self == Self::DQUOT
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", std::io::Error::from_raw_os_error(self.0))
    }
}

/// How a file is opened. Whether for reading or writing makes no difference here.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct How {
    /// O_CREAT.
    pub create: bool,
    /// O_EXCL.
    pub exclusive: bool,
    /// O_TRUNC.
    pub truncate: bool,
}

/// What a program asked for. Paths are relative to the folder under test, without a slash at either end; that folder
/// is "" and empty when the history begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    /// open(path), which makes `fd` if it succeeds.
    Open {
        /// The file.
        path: String,
        /// The descriptor that it gives.
        fd: Fd,
        /// The flags.
        how: How,
    },
    /// close(fd).
    Close { fd: Fd },
    /// pread(fd, want, at).
    Read {
        fd: Fd,
        /// From this byte on.
        at: u64,
        /// So many bytes.
        want: u64,
    },
    /// pwrite(fd, data, at). Of a short write, what was taken.
    Write {
        fd: Fd,
        /// From this byte on.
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
        /// As of [`Call::Write`].
        durable: bool,
    },
    /// fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, at, length).
    Punch {
        fd: Fd,
        /// From this byte on.
        at: u64,
        /// So many bytes.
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
        /// Of what.
        path: String,
    },
    /// fstat(fd).
    StatOpen {
        /// Of what.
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
        /// A name that the file has.
        from: String,
        /// The further one.
        to: String,
    },
    /// `ff fs clone`: a new file has what the other one holds at that moment.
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
        /// The folder.
        path: String,
    },
    /// No call: the node died at this moment (`begin` and `end`), and its caches with it. Whoever starts on the same
    /// machine later is another node of the history.
    Death,
}

/// What stat tells.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attributes {
    /// The inode's number: the same for the same file, never the same for two.
    pub inode: u64,
    /// The length in bytes.
    pub length: u64,
    /// How many names the file has, if it was looked at.
    pub links: Option<u64>,
}

/// What a program was told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// Success, and nothing more to say.
    Done,
    /// An open succeeded. The number is that of the inode (from fstat, which may be called any time later).
    Opened(Option<u64>),
    /// What was read.
    Bytes(Vec<u8>),
    /// What a stat said of a file.
    File(Attributes),
    /// What a stat said of a directory: that it is one.
    Directory,
    /// What a folder holds, without "." and "..".
    Names(BTreeSet<String>),
    /// It failed, and has changed nothing.
    Failed(Errno),
    /// Nobody knows: the program or its node died, or the error does not say (EIO, EINTR, a time-out). The call has
    /// happened or not, or does so until the operation's `end`.
    Unknown,
}

/// One call of one program.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// Where the program runs.
    pub node: u32,
    /// Which program, for people.
    pub program: u32,
    /// Just before the call.
    pub begin: Time,
    /// Just after it. For an unknown answer, the last moment at which the call may still take effect; [`Time::MAX`]
    /// if there is none, which makes the check slower with each such call.
    pub end: Time,
    /// What was asked.
    pub call: Call,
    /// What was answered.
    pub answer: Answer,
}

/// Everything that was done to one folder from the moment when it was made, in any order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// The operations.
    pub operations: Vec<Operation>,
    /// Reads and writes are of one piece within so many bytes from a multiple of it: a page of Linux, which sees to no
    /// more. 0 if they are always of one piece. Appends are, whatever their length.
    pub piece: u64,
}

impl History {
    /// Notes one operation.
    pub fn push(&mut self, operation: Operation) {
        self.operations.push(operation);
    }
}

impl Call {
    /// It is about an open file, and names none.
    pub fn is_on_descriptor(&self) -> bool {
        !matches!(self, Call::Death) && self.paths().is_empty()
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

/// Bytes as a person can tell them apart: runs of equal ones are counted.
pub(super) fn shown(bytes: &[u8]) -> String {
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
                write!(f, "write fd {fd} at {at} {}{}", shown(data), if *durable { " O_SYNC" } else { "" })
            }
            Call::Append { fd, data, durable } => {
                write!(f, "append fd {fd} {}{}", shown(data), if *durable { " O_SYNC" } else { "" })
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
            Call::Death => write!(f, "the node crashes"),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::Done => write!(f, "done"),
            Answer::Opened(Some(inode)) => write!(f, "inode {inode}"),
            Answer::Opened(None) => write!(f, "opened"),
            Answer::Bytes(bytes) => f.write_str(&shown(bytes)),
            Answer::File(Attributes { inode, length, links }) => {
                write!(f, "inode {inode}, {length} bytes")?;
                links.map_or(Ok(()), |links| write!(f, ", {links} links"))
            }
            Answer::Directory => write!(f, "a directory"),
            Answer::Names(names) => write!(f, "{names:?}"),
            Answer::Failed(errno) => write!(f, "{errno:?}"),
            Answer::Unknown => write!(f, "unknown result"),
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
        write!(f, "  node {} program {}: {} → {}", self.node, self.program, self.call, self.answer)
    }
}
