//! The interface to a backup location, and checked reads from it.

use super::Name;
use super::encryption::verify;
use crate::StoreError;
use std::io::{self, ErrorKind};

/// Limit for one read. The files of a backup are much smaller.
pub(super) const MAX_FILE_BYTES: u64 = 64 << 20;
/// A file counts as damaged only after so many bad reads: a proxy can truncate or corrupt one download.
const READ_ATTEMPTS: usize = 3;

/// A listed file.
pub(super) struct Entry {
    pub(super) name: String,
    /// `None` if the location does not tell.
    pub(super) bytes: Option<u64>,
}

/// The files of one store's backup. `NotFound` means that the location was reached and the file is not there.
pub(super) trait Files: Send {
    /// The location, for messages.
    fn describe(&self) -> String;

    /// Creates the location, and removes unfinished files.
    fn prepare(&self) -> io::Result<()>;

    /// The files whose names sort after `after`, and possibly others, in any order.
    fn list(&self, after: &str) -> io::Result<Vec<Entry>>;

    /// Creates a file atomically and durably. After an error it may exist or not.
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    fn remove(&self, name: &str) -> io::Result<()>;
}

/// Why a file cannot be used.
pub(super) enum ReadError {
    /// It is missing or its contents are wrong. The text starts with its name.
    Damaged(String),
    /// The location failed; the file may be intact.
    Unavailable(StoreError),
}

/// A file whose checksum is right and whose header matches its name.
pub(super) struct Checked {
    pub(super) bytes: Vec<u8>,
    pub(super) moment: u64,
}

pub(super) fn read_checked(files: &dyn Files, name: Name) -> Result<Checked, ReadError> {
    let read = || files.read(&name.text()).and_then(|bytes| check(name, bytes));
    let mut result = read();
    for _ in 1..READ_ATTEMPTS {
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
            result = read();
        }
    }
    result.map_err(|error| match error.kind() {
        ErrorKind::NotFound => ReadError::Damaged(format!("{} is missing", name.text())),
        ErrorKind::InvalidData => ReadError::Damaged(format!("{}: {error}", name.text())),
        _ => ReadError::Unavailable(StoreError::io(
            format!("reading {} in {}", name.text(), files.describe()),
            error,
        )),
    })
}

fn check(name: Name, bytes: Vec<u8>) -> io::Result<Checked> {
    let head = verify(&bytes)?;
    if (head.run, head.number) != (name.run, name.number) {
        let original = Name { run: head.run, number: head.number, ..name }.text();
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("it was written as {original}; restore that name"),
        ));
    }
    Ok(Checked { bytes, moment: head.moment })
}
