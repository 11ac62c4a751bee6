//! The names of partial files, which hold everything that resuming needs.
//!
//! A partial file's size says nothing after a crash. So the name records how many bytes were synced.

use crate::Metadata;
use crate::new_file::PARTIAL_PREFIX;
use sha2::{Digest, Sha256};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Partial {
    /// A hash of the final name, which may be too long to include.
    pub(super) name: u64,
    /// A hash that changes with the source's contents.
    pub(super) version: u64,
    pub(super) synced_bytes: u64,
    /// Separates concurrent copies to one destination.
    pub(super) writer: u64,
}

fn hash(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes).iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

pub(super) fn name_hash(path: &Path) -> u64 {
    hash(path.file_name().unwrap_or_default().as_bytes())
}

pub(super) fn version(source: &Metadata) -> u64 {
    let Metadata { inode, size, mtime_ns, ctime_ns, .. } = source;
    hash(format!("{inode} {size} {mtime_ns} {ctime_ns}").as_bytes())
}

impl Partial {
    pub(super) fn new(destination: &Path, source: &Metadata) -> Self {
        Self {
            name: name_hash(destination),
            version: version(source),
            synced_bytes: 0,
            writer: rand::random(),
        }
    }

    pub(super) fn parse(name: &OsStr) -> Option<Self> {
        let fields = name.to_str()?.strip_prefix(PARTIAL_PREFIX)?.split('-');
        let fields: Vec<u64> =
            fields.map(|field| u64::from_str_radix(field, 16).ok()).collect::<Option<_>>()?;
        let [name, version, synced_bytes, writer] = fields.try_into().ok()?;
        Some(Self { name, version, synced_bytes, writer })
    }

    pub(super) fn path(&self, destination: &Path) -> PathBuf {
        let Self { name, version, synced_bytes, writer } = self;
        destination
            .with_file_name(format!("{PARTIAL_PREFIX}{name:x}-{version:x}-{synced_bytes:x}-{writer:x}"))
    }
}
