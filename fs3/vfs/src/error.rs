//! The error type.

use firefly_types::{ErrorKind, WireError};
use fs3_client::FsError;
use rustix::io::Errno;
use std::fmt::Display;
use std::io;
use std::path::Path;

/// A failed operation. The message names the operation, the path and the cause.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    errno: Errno,
    message: String,
    /// The category of the client's error, which is finer than `errno`.
    client_kind: ErrorKind,
}

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(errno: Errno, message: impl Display) -> Self {
        Self { errno, message: message.to_string(), client_kind: ErrorKind::Internal }
    }

    /// The Linux error number. `ENOTCONN` means that the cluster is unreachable or has refused the credential.
    pub fn errno(&self) -> i32 {
        self.errno.raw_os_error()
    }

    /// The category of [`Error::errno`].
    pub fn kind(&self) -> io::ErrorKind {
        self.errno.kind()
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        io::Error::from(errno).into()
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::new(Errno::from_io_error(&error).unwrap_or(Errno::IO), error)
    }
}

impl From<FsError> for Error {
    fn from(error: FsError) -> Self {
        let client_kind = error.kind();
        let error = match client_kind {
            // The server's message has inode numbers instead of paths.
            ErrorKind::NotFound => Self::new(Errno::NOENT, "no such file or directory"),
            // Callers would take EAGAIN and EINTR as a request to retry at once.
            ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Unauthenticated => {
                Self::new(Errno::NOTCONN, error)
            }
            ErrorKind::Conflict | ErrorKind::Cancelled => Self::new(Errno::IO, error),
            kind => Self::new(Errno::from_raw_os_error(kind.errno()), error),
        };
        Self { client_kind, ..error }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

impl From<Error> for WireError {
    fn from(error: Error) -> Self {
        Self::new(error.client_kind, error.message)
    }
}

pub(crate) trait Context<T> {
    /// Adds the operation and the path to an error.
    fn context(self, operation: &str, path: &Path) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn context(self, operation: &str, path: &Path) -> Result<T> {
        self.map_err(|error| {
            let error = error.into();
            Error { message: format!("cannot {operation} {}: {error}", path.display()), ..error }
        })
    }
}

/// Turns "not found" into `None`.
pub(crate) fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.errno == Errno::NOENT => Ok(None),
        result => result.map(Some),
    }
}
