//! The syntax of a container's mount, as in pyxis and Docker.

use std::path::PathBuf;
use std::str::FromStr;

/// Flags that describe what every mount is anyway. No job gains privileges, so `nosuid` is one of them.
const IMPLIED_FLAGS: [&str; 11] = [
    "rw",
    "bind",
    "rbind",
    "slave",
    "rslave",
    "private",
    "rprivate",
    "nosuid",
    "x-create=auto",
    "x-create=dir",
    "x-create=file",
];

/// `SOURCE[:TARGET[:FLAGS]]`, with `+` between the flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// An absolute path, [`Mount::TMPFS`] or [`Mount::UMOUNT`].
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
    /// `nodev` and `noexec`, and the `size=` and `mode=` of a tmpfs.
    pub options: Vec<String>,
}

impl Mount {
    /// The source of an empty file system in memory.
    pub const TMPFS: &str = "tmpfs";
    /// The source that removes the earlier mounts at and below the target.
    pub const UMOUNT: &str = "umount";
}

impl FromStr for Mount {
    type Err = String;

    /// A relative source starts at the current directory.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |cause: &str| format!("invalid mount {text:?}: {cause}; use SOURCE[:TARGET[:ro]]");
        let mut parts = text.splitn(3, ':');
        let name = parts.next().unwrap_or_default();
        let source = match name {
            Self::TMPFS | Self::UMOUNT => name.into(),
            _ => std::path::absolute(name).map_err(|_| invalid("it has no source"))?,
        };
        if source.to_str().is_none_or(|source| source.contains(':')) {
            return Err(invalid("the source's path contains a colon, or is not UTF-8"));
        }
        let target = parts.next().filter(|target| !target.is_empty()).map_or(source.clone(), PathBuf::from);
        if !target.is_absolute() || target.file_name().is_none() {
            return Err(invalid("the target must be an absolute path other than /"));
        }
        if name == Self::UMOUNT && ["/dev", "/proc", "/sys"].iter().any(|dir| target.starts_with(dir)) {
            return Err(invalid("every container has the node's /dev, /proc and /sys"));
        }
        let mut mount = Self { source, target, ..Self::default() };
        for flag in parts.next().into_iter().flat_map(|flags| flags.split('+')) {
            let is_tmpfs_option =
                name == Self::TMPFS && matches!(flag.split_once('='), Some(("size" | "mode", _)));
            match flag {
                "ro" => mount.read_only = true,
                _ if is_tmpfs_option || ["nodev", "noexec"].contains(&flag) => {
                    mount.options.push(flag.into())
                }
                _ if IMPLIED_FLAGS.contains(&flag) => {}
                _ => return Err(invalid(&format!("the flag {flag:?} is not supported"))),
            }
        }
        Ok(mount)
    }
}

impl std::fmt::Display for Mount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.source.display(), self.target.display())?;
        let flags = self.read_only.then_some("ro").into_iter().chain(self.options.iter().map(String::as_str));
        flags
            .enumerate()
            .try_for_each(|(index, flag)| write!(f, "{}{flag}", if index == 0 { ':' } else { '+' }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_normalised_or_refused() {
        let parse = |text: &str| text.parse::<Mount>().map(|mount| mount.to_string());
        assert_eq!(parse("/a"), Ok("/a:/a".into()));
        assert_eq!(parse("/a b:/c:ro+rprivate"), Ok("/a b:/c:ro".into()));
        assert!(parse("a:/c").unwrap().starts_with('/'));
        assert_eq!(parse("/a:/c:nosuid+x-create=file+noexec+ro"), Ok("/a:/c:ro+noexec".into()));
        assert_eq!(parse("tmpfs:/c:size=1g"), Ok("tmpfs:/c:size=1g".into()));
        assert!(parse("./tmpfs:/c").unwrap().starts_with('/'));
        for text in
            ["", ":/a", "/a:b", "/a:/", "/a:/b/..", "/a:/b:suid", "/a:/b:size=1g", "tmpfs", "umount:/dev/shm"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_normalised_mount_parses_to_itself(text in "[/:a.+ro]{0,12}") {
            if let Ok(mount) = text.parse::<Mount>() {
                proptest::prop_assert_eq!(mount.to_string().parse(), Ok(mount));
            }
        }
    }
}
