//! The lines of `/etc/fstab`, as fstab(5) describes them.

use crate::unescape;
use std::path::PathBuf;

/// The file's path.
pub const PATH: &str = "/etc/fstab";
/// The options of an fs3 mount on a machine of the cluster. The boot neither waits for it nor fails without it.
pub const FS3_OPTIONS: &str = "_netdev,nofail,x-systemd.mount-timeout=0,x-systemd.after=firefly@node.service";

/// One line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The device. For fs3, it is the state directory.
    pub source: PathBuf,
    /// Where it is mounted.
    pub mountpoint: PathBuf,
    /// The type of the file system.
    pub kind: &'a str,
    /// The options, separated by commas.
    pub options: &'a str,
}

/// Parses a line. Comments and incomplete lines have no entry.
pub fn entry(line: &str) -> Option<Entry<'_>> {
    let path = |field: &str| PathBuf::from(unescape(field.as_bytes()));
    let mut fields = line.split_whitespace();
    Some(Entry {
        source: path(fields.next().filter(|source| !source.starts_with('#'))?),
        mountpoint: path(fields.next()?),
        kind: fields.next()?,
        options: fields.next().unwrap_or_default(),
    })
}
