//! The syntax of a bind mount, as in pyxis and Docker.

use std::path::PathBuf;
use std::str::FromStr;

/// Flags that describe what every bind mount is anyway.
const IMPLIED_FLAGS: [&str; 7] =
    ["rw", "bind", "rbind", "rslave", "rprivate", "x-create=auto", "x-create=dir"];

/// `SOURCE[:TARGET[:FLAGS]]`, with `+` between the flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

impl FromStr for Mount {
    type Err = String;

    /// A relative source starts at the current directory.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |cause: &str| format!("invalid mount {text:?}: {cause}; use SOURCE[:TARGET[:ro]]");
        let mut parts = text.splitn(3, ':');
        let source =
            std::path::absolute(parts.next().unwrap_or_default()).map_err(|_| invalid("it has no source"))?;
        if source.to_str().is_none_or(|source| source.contains(':')) {
            return Err(invalid("the source's path contains a colon, or is not UTF-8"));
        }
        let target = parts.next().filter(|target| !target.is_empty()).map_or(source.clone(), PathBuf::from);
        if !target.is_absolute() || target.file_name().is_none() {
            return Err(invalid("the target must be an absolute path other than /"));
        }
        let flags: Vec<&str> = parts.next().into_iter().flat_map(|flags| flags.split('+')).collect();
        if let Some(flag) = flags.iter().find(|flag| **flag != "ro" && !IMPLIED_FLAGS.contains(flag)) {
            return Err(invalid(&format!("the flag {flag:?} is not supported")));
        }
        Ok(Self { source, target, read_only: flags.contains(&"ro") })
    }
}

impl std::fmt::Display for Mount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}:{}{}",
            self.source.display(),
            self.target.display(),
            if self.read_only { ":ro" } else { "" }
        )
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
        for text in ["", ":/a", "/a:b", "/a:/", "/a:/b/..", "/a:/b:suid"] {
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
