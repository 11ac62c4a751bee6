//! What a call wants, judged before anything is done.

use super::contract::Use;
use super::contract::create_volume_request::Size;
use super::contract::r#use::Mode;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use tonic::Status;

/// Longest name that Kubernetes gives a volume, and longest identity that it takes for one, in bytes.
const LONGEST: usize = 128;

/// Longest path that the kernel takes, with the byte that ends it.
const LONGEST_PATH: usize = 4096;

/// What a folder is called whose volume has a name that a folder cannot have.
const HASHED: usize = 32;

pub(super) fn required<'a>(value: &'a str, what: &str) -> Result<&'a str, Status> {
    if value.is_empty() {
        return Err(Status::invalid_argument(format!("the request has no {what}")));
    }
    Ok(value)
}

/// The folder in which new volumes are made, as the command line names it.
pub fn volumes_folder(path: &str) -> Result<String, String> {
    match below_root(path) {
        Some("") | None => Err("expected the absolute path of a directory other than the root".to_owned()),
        Some(_) if path.len() + 1 + HASHED > LONGEST => {
            Err(format!("longer than {} bytes", LONGEST - HASHED - 1))
        }
        Some(_) => Ok(path.to_owned()),
    }
}

/// The path below the file system's root of the volume with this identity, if one can have it.
pub(super) fn below_root(id: &str) -> Option<&str> {
    let path = id.strip_prefix('/')?;
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    (id.len() < LONGEST_PATH && (path.is_empty() || path.split('/').all(is_plain))).then_some(path)
}

/// The identity of the volume that Kubernetes calls `name`.
pub(super) fn identity(folder: &str, name: &str) -> Result<String, Status> {
    let name = required(name, "name")?;
    if name.len() > LONGEST {
        return Err(Status::invalid_argument(format!("the volume name is longer than {LONGEST} bytes")));
    }
    if name.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r')) {
        return Err(Status::invalid_argument("the volume name contains control characters"));
    }
    let is_usual = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if folder.len() + 1 + name.len() <= LONGEST && !name.starts_with('.') && name.bytes().all(is_usual) {
        return Ok(format!("{folder}/{name}"));
    }
    let hash: String = Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(format!("{folder}/{}", &hash[..HASHED]))
}

/// Why a volume cannot be used in this way, if it cannot.
fn refused(wanted: &Use) -> Option<&'static str> {
    let mode = wanted.mode.unwrap_or_default().mode();
    match (&wanted.block_device, &wanted.mount) {
        (Some(_), _) => Some("block volumes are not supported; use volumeMode: Filesystem"),
        (None, None) => Some("the volume capability has no access type"),
        _ if mode == Mode::Unknown => Some("the volume capability has no access mode"),
        _ => None,
    }
}

/// Why a volume cannot be used in all these ways, if it cannot.
pub(super) fn refusal(uses: &[Use]) -> Result<Option<&'static str>, Status> {
    if uses.is_empty() {
        return Err(Status::invalid_argument("the request has no volume capabilities"));
    }
    Ok(uses.iter().find_map(refused))
}

/// A storage class that wants what volumes do not have shall not seem to get it.
pub(super) fn no_parameters(parameters: &HashMap<String, String>) -> Result<(), Status> {
    match parameters.keys().find(|key| !key.starts_with("csi.storage.k8s.io/")) {
        Some(key) => Err(Status::invalid_argument(format!(
            "unsupported parameter {key:?}: remove it from the storage class"
        ))),
        None => Ok(()),
    }
}

/// Whether a volume of so many bytes is what was asked for.
pub(super) fn fits(bytes: i64, size: Size) -> bool {
    bytes >= size.least && (size.most == 0 || bytes <= size.most)
}

/// How many bytes a new volume is said to have.
pub(super) fn bytes(size: Size) -> Result<i64, Status> {
    let bytes = if size.least == 0 { size.most } else { size.least };
    if size.least < 0 || size.most < 0 || !fits(bytes, size) {
        return Err(Status::out_of_range(format!(
            "invalid capacity range: at least {} and at most {} bytes",
            size.least, size.most
        )));
    }
    Ok(bytes)
}

/// What a pod may not do in a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) read_only: bool,
    pub(super) no_programs: bool,
}

impl Limits {
    pub(super) fn asked(wanted: &Use, read_only: bool) -> Result<Self, Status> {
        if let Some(why) = refused(wanted) {
            return Err(Status::invalid_argument(why));
        }
        let mode = wanted.mode.unwrap_or_default().mode();
        let reads = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        let mut limits = Self { read_only: read_only || reads, no_programs: false };
        for option in wanted.mount.iter().flat_map(|mount| &mount.options) {
            match option.as_str() {
                "ro" => limits.read_only = true,
                "noexec" => limits.no_programs = true,
                // How every mount of fs3 is.
                "rw" | "exec" | "nosuid" | "nodev" | "noatime" => {}
                other => {
                    return Err(Status::invalid_argument(format!(
                        "unsupported mount option {other:?}; supported options are ro and noexec"
                    )));
                }
            }
        }
        Ok(limits)
    }

    /// Those of a mount with these options.
    pub(super) fn of(options: &str) -> Self {
        let has = |wanted| options.split(',').any(|option| option == wanted);
        Self { read_only: has("ro"), no_programs: has("noexec") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_name_gets_a_folder_of_its_own_or_a_refusal(names in proptest::collection::hash_set(".{0,140}", 2)) {
            let mut found = Vec::new();
            for name in &names {
                let Ok(id) = identity("/volumes", name) else { continue };
                let path = below_root(&id).expect("a volume's identity is one that a call can name");
                prop_assert_eq!(path.split('/').count(), 2, "{}", path);
                prop_assert!(id.len() <= LONGEST);
                found.push(id);
            }
            found.dedup();
            prop_assert!(found.len() < 2 || found[0] != found[1]);
        }
    }

    #[test]
    fn names_are_kept_where_a_folder_can_have_them() {
        assert_eq!(identity("/volumes", "pvc-1").unwrap(), "/volumes/pvc-1");
        for odd in ["..", ".hidden", "a/b", "ü", "new\nline", &"x".repeat(LONGEST)] {
            let id = identity("/volumes", odd).unwrap();
            assert_eq!(id.len(), "/volumes/".len() + HASHED, "{odd:?}");
        }
        for wrong in ["", "bell\u{7}", "\u{85}", &"x".repeat(LONGEST + 1)] {
            assert!(identity("/volumes", wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn an_identity_leads_nowhere_but_below_the_root() {
        assert_eq!(below_root("/"), Some(""));
        assert_eq!(below_root("/data/images"), Some("data/images"));
        for wrong in ["", "data", "//", "/data/", "/../etc", "/data/../../etc", "/data/./x", "/nul\0"] {
            assert_eq!(below_root(wrong), None, "{wrong:?}");
        }
        for wrong in ["/", "volumes", "/a/../b", &format!("/{}", "x".repeat(96))] {
            assert!(volumes_folder(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_size_is_the_least_that_was_asked_for() {
        let size = |least, most| Size { least, most };
        assert_eq!(bytes(size(5, 9)).unwrap(), 5);
        assert_eq!(bytes(size(0, 9)).unwrap(), 9);
        assert_eq!(bytes(size(0, 0)).unwrap(), 0);
        for (least, most) in [(9, 5), (-1, 0), (0, -1)] {
            assert!(bytes(size(least, most)).is_err(), "{least} to {most}");
        }
    }
}
