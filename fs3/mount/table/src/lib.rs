//! The kernel's mount table, as proc_pid_mountinfo(5) describes it.
//!
//! The table is parsed as bytes, because any user with FUSE can add a path that is not UTF-8.

pub mod fstab;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// The mount table of this process.
pub const PATH: &str = "/proc/self/mountinfo";

/// One line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// Unique among the current mounts.
    pub id: u32,
    /// The mount to which this one is attached.
    pub parent_id: u32,
    /// The device number. Bind mounts of one file system share it.
    pub device: String,
    /// The directory of the file system that is mounted: `/`, except for bind mounts.
    pub root: PathBuf,
    /// Where it is mounted.
    pub mountpoint: PathBuf,
    /// The options of this mount, separated by commas.
    pub options: String,
    /// Set for a shared mount. A mount on one member of a peer group appears on all members.
    pub peer_group: Option<u32>,
    /// The file system's type.
    pub fs_type: String,
    /// For fs3, `fs3:` and the cluster ID.
    pub source: String,
    /// The options of the file system, separated by commas.
    pub fs_options: String,
}

/// Reads the mounts that this process can see.
pub fn read() -> io::Result<Vec<MountEntry>> {
    std::fs::read(PATH).map(|table| parse(&table))
}

/// Parses a mount table. Malformed lines are skipped.
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let text = |field: &[u8]| unescape(field).to_string_lossy().into_owned();
    let number = |field: &[u8]| std::str::from_utf8(field).ok()?.parse().ok();
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let ([id, parent_id, device, root, mountpoint, options], rest) = fields.split_first_chunk()?;
    let (optional, rest) = rest.split_at(rest.iter().position(|field| *field == b"-")?);
    let [_, fs_type, source, fs_options] = rest.first_chunk()?;
    Some(MountEntry {
        id: number(id)?,
        parent_id: number(parent_id)?,
        device: text(device),
        root: unescape(root).into(),
        mountpoint: unescape(mountpoint).into(),
        options: text(options),
        peer_group: optional.iter().find_map(|field| number(field.strip_prefix(b"shared:")?)),
        fs_type: text(fs_type),
        source: text(source),
        fs_options: text(fs_options),
    })
}

/// Decodes the octal escapes of the mount table and of `/etc/fstab`, such as `\040` for a space.
pub fn unescape(mut field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        let (byte, rest) = match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(bytes),
        };
        bytes.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;

    const LINE: &[u8] =
        b"90 22 0:50 /c\\040d /mnt/a\\134b ro,nosuid master:2 shared:7 - fuse fs3:feed rw,user_id=0";

    #[test]
    fn all_fields_are_parsed() {
        let expected = MountEntry {
            id: 90,
            parent_id: 22,
            device: "0:50".into(),
            root: "/c d".into(),
            mountpoint: "/mnt/a\\b".into(),
            options: "ro,nosuid".into(),
            peer_group: Some(7),
            fs_type: "fuse".into(),
            source: "fs3:feed".into(),
            fs_options: "rw,user_id=0".into(),
        };
        assert_eq!(parse(LINE), [expected]);
    }

    #[test]
    fn a_path_that_is_not_utf8_keeps_its_bytes() {
        let found = parse(&[b"91 22 0:51 / /mnt/caf\xe9 rw - tmpfs  rw\n", LINE].concat());
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].mountpoint.as_os_str().as_bytes(), b"/mnt/caf\xe9");
        assert_eq!((found[0].peer_group, found[0].source.as_str()), (None, ""));
    }

    #[test]
    fn truncated_lines_and_escapes_are_tolerated() {
        let last_space = LINE.iter().rposition(|byte| *byte == b' ').unwrap();
        for length in 0..=last_space {
            assert_eq!(parse(&LINE[..length]), []);
        }
        assert_eq!(unescape(b"\\777\\04"), "\\777\\04");
    }
}
