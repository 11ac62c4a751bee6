//! An error whose message names the file. It is cloneable, so that every waiter can receive it.

use std::io;
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The operating system's error number.
    System(i32),
    /// A newer run, or a newer attempt of this job, is saving to the directory.
    Superseded,
    /// A rank has not written its part.
    Unfinished,
    /// Packed samples are corrupt or cannot be written.
    Refused,
}

#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    pub(crate) text: String,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn is(&self, errno: rustix::io::Errno) -> bool {
        self.kind == Kind::System(errno.raw_os_error())
    }
}

/// For `map_err`: adds `path` to an I/O error.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Error + '_ {
    move |error| {
        let number = error.raw_os_error().unwrap_or(rustix::io::Errno::IO.raw_os_error());
        Error { kind: Kind::System(number), text: format!("{}: {error}", path.display()) }
    }
}
