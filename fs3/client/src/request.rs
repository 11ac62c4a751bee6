//! Arguments of namespace operations: their types, validation and encoding.

use crate::FsError;
use firefly_proto::meta::{Caller, InodeKind, RenameRequest, SetAttrRequest, Time};
use firefly_types::ErrorKind;

/// The maximum length of a file name, in bytes.
pub const NAME_MAX: usize = 255;

/// A change of attributes. Absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length of a regular file.
    pub length: Option<u64>,
    /// Time of last access.
    pub atime: Option<SetTime>,
    /// Time of last modification.
    pub mtime: Option<SetTime>,
    /// The length is set through a descriptor that is open for writing.
    pub opened: bool,
}

/// A time to set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SetTime {
    /// The server's current time.
    Now,
    /// The given time.
    At(Time),
}

/// The properties of a new inode.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewNode {
    /// The file type.
    pub kind: InodeKind,
    /// Permission bits, before the umask.
    pub mode: u32,
    /// Target of a symbolic link.
    pub symlink: Vec<u8>,
    /// Number of a device.
    pub rdev: u32,
}

/// The access mode of an open file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenMode {
    /// For writing.
    pub write: bool,
    /// With `write`: for reading as well, so that permission to read is checked. Without `write`
    /// it is implied.
    pub read: bool,
    /// For execution: permission to execute is enough.
    pub execute: bool,
    /// Drop the content (O_TRUNC).
    pub truncate: bool,
}

pub(crate) fn check_name(name: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_MAX {
        return Err(FsError::invalid(
            ErrorKind::NameTooLong,
            format!("file name too long: {} bytes, the maximum is {NAME_MAX}", name.len()),
        ));
    }
    Ok(())
}

pub(crate) fn shown(name: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(name)
}

/// Whether a directory can have an entry of this name.
pub(crate) fn is_plain_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && name.len() <= NAME_MAX
        && !name.iter().any(|byte| matches!(byte, b'/' | 0))
}

pub(crate) fn setattr_request(caller: Caller, id: u64, change: &SetAttr) -> SetAttrRequest {
    let at = |time: Option<SetTime>| match time {
        Some(SetTime::At(time)) => Some(time),
        _ => None,
    };
    SetAttrRequest {
        caller: Some(caller),
        inode_id: id,
        mode: change.mode,
        uid: change.uid,
        gid: change.gid,
        length: change.length,
        atime: at(change.atime),
        mtime: at(change.mtime),
        atime_now: change.atime == Some(SetTime::Now),
        mtime_now: change.mtime == Some(SetTime::Now),
        opened: change.opened,
        if_truncate_version: None,
    }
}

pub(crate) fn rename_request(
    caller: Caller,
    from: (u64, &[u8]),
    to: (u64, &[u8]),
    flags: u32,
) -> RenameRequest {
    let (name, new_name) = (from.1.to_vec(), to.1.to_vec());
    RenameRequest { caller: Some(caller), parent: from.0, name, new_parent: to.0, new_name, flags }
}
