//! Validation of CSI requests, without I/O.

use super::contract::Use;
use super::contract::create_volume_request::Size;
use super::contract::r#use::Mode;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use tonic::Status;

/// The maximum length of a volume's name and ID in Kubernetes, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// The kernel's limit on a path, including the terminating NUL.
const PATH_MAX: usize = 4096;

/// The length of the hash that replaces a volume name unsuitable for a directory.
const HASH_LENGTH: usize = 32;

pub(super) fn required<'a>(value: &'a str, what: &str) -> Result<&'a str, Status> {
    if value.is_empty() {
        return Err(Status::invalid_argument(format!("the request has no {what}")));
    }
    Ok(value)
}

/// Validates the command-line option for the directory of new volumes.
pub fn parse_volumes_dir(path: &str) -> Result<String, String> {
    match relative_path(path) {
        Some("") | None => Err("expected the absolute path of a directory other than the root".to_owned()),
        Some(_) if path.len() + 1 + HASH_LENGTH > MAX_NAME_BYTES => {
            Err(format!("longer than {} bytes", MAX_NAME_BYTES - HASH_LENGTH - 1))
        }
        Some(_) => Ok(path.to_owned()),
    }
}

/// The volume's path relative to the file system's root, or `None` if the ID is invalid.
pub(super) fn relative_path(id: &str) -> Option<&str> {
    let path = id.strip_prefix('/')?;
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    (id.len() < PATH_MAX && (path.is_empty() || path.split('/').all(is_plain))).then_some(path)
}

/// The ID of the volume that Kubernetes calls `name`.
pub(super) fn volume_id(dir: &str, name: &str) -> Result<String, Status> {
    let name = required(name, "name")?;
    if name.len() > MAX_NAME_BYTES {
        return Err(Status::invalid_argument(format!(
            "the volume name is longer than {MAX_NAME_BYTES} bytes"
        )));
    }
    if name.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r')) {
        return Err(Status::invalid_argument("the volume name contains control characters"));
    }
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if dir.len() + 1 + name.len() <= MAX_NAME_BYTES && !name.starts_with('.') && name.bytes().all(is_safe) {
        return Ok(format!("{dir}/{name}"));
    }
    let hash = firefly_types::secret::to_hex(&Sha256::digest(name));
    Ok(format!("{dir}/{}", &hash[..HASH_LENGTH]))
}

/// The reason why a volume capability is unsupported, if it is.
fn check_capability(request: &Use) -> Option<&'static str> {
    let mode = request.mode.unwrap_or_default().mode();
    match (&request.block_device, &request.mount) {
        (Some(_), _) => Some("block volumes are not supported; use volumeMode: Filesystem"),
        (None, None) => Some("the volume capability has no access type"),
        _ if mode == Mode::Unknown => Some("the volume capability has no access mode"),
        _ => None,
    }
}

/// The reason why the first unsupported capability is rejected, if there is one.
pub(super) fn unsupported_reason(uses: &[Use]) -> Result<Option<&'static str>, Status> {
    if uses.is_empty() {
        return Err(Status::invalid_argument("the request has no volume capabilities"));
    }
    Ok(uses.iter().find_map(check_capability))
}

/// Rejects storage class parameters, so that none is silently ignored.
pub(super) fn reject_parameters(parameters: &HashMap<String, String>) -> Result<(), Status> {
    match parameters.keys().find(|key| !key.starts_with("csi.storage.k8s.io/")) {
        Some(key) => Err(Status::invalid_argument(format!(
            "unsupported parameter {key:?}: remove it from the storage class"
        ))),
        None => Ok(()),
    }
}

/// Whether `bytes` is within the requested capacity range.
pub(super) fn fits(bytes: i64, size: Size) -> bool {
    bytes >= size.least && (size.most == 0 || bytes <= size.most)
}

/// The capacity to report for a new volume.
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

/// Restrictions on a pod's mount of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Restrictions {
    pub(super) read_only: bool,
    pub(super) no_exec: bool,
}

impl Restrictions {
    pub(super) fn requested(request: &Use, read_only: bool) -> Result<Self, Status> {
        if let Some(why) = check_capability(request) {
            return Err(Status::invalid_argument(why));
        }
        let mode = request.mode.unwrap_or_default().mode();
        let reads = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        let mut restrictions = Self { read_only: read_only || reads, no_exec: false };
        for option in request.mount.iter().flat_map(|mount| &mount.options) {
            match option.as_str() {
                "ro" => restrictions.read_only = true,
                "noexec" => restrictions.no_exec = true,
                // These are the defaults of every fs3 mount.
                "rw" | "exec" | "nosuid" | "nodev" | "noatime" => {}
                other => {
                    return Err(Status::invalid_argument(format!(
                        "unsupported mount option {other:?}; supported options are ro and noexec"
                    )));
                }
            }
        }
        Ok(restrictions)
    }

    /// The restrictions in a mount's options.
    pub(super) fn of(options: &str) -> Self {
        let has = |request| options.split(',').any(|option| option == request);
        Self { read_only: has("ro"), no_exec: has("noexec") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_name_gets_a_unique_directory_or_is_rejected(names in proptest::collection::hash_set(".{0,140}", 2)) {
            let mut found = Vec::new();
            for name in &names {
                let Ok(id) = volume_id("/volumes", name) else { continue };
                let path = relative_path(&id).expect("a generated volume ID is valid");
                prop_assert_eq!(path.split('/').count(), 2, "{}", path);
                prop_assert!(id.len() <= MAX_NAME_BYTES);
                found.push(id);
            }
            found.dedup();
            prop_assert!(found.len() < 2 || found[0] != found[1]);
        }
    }

    #[test]
    fn safe_names_are_kept_and_others_are_hashed() {
        assert_eq!(volume_id("/volumes", "pvc-1").unwrap(), "/volumes/pvc-1");
        for odd in ["..", ".hidden", "a/b", "ü", "new\nline", &"x".repeat(MAX_NAME_BYTES)] {
            let id = volume_id("/volumes", odd).unwrap();
            assert_eq!(id.len(), "/volumes/".len() + HASH_LENGTH, "{odd:?}");
        }
        for invalid in ["", "bell\u{7}", "\u{85}", &"x".repeat(MAX_NAME_BYTES + 1)] {
            assert!(volume_id("/volumes", invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn a_volume_id_cannot_escape_the_root() {
        assert_eq!(relative_path("/"), Some(""));
        assert_eq!(relative_path("/data/images"), Some("data/images"));
        for invalid in ["", "data", "//", "/data/", "/../etc", "/data/../../etc", "/data/./x", "/nul\0"] {
            assert_eq!(relative_path(invalid), None, "{invalid:?}");
        }
        for invalid in ["/", "volumes", "/a/../b", &format!("/{}", "x".repeat(96))] {
            assert!(parse_volumes_dir(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn the_capacity_is_the_requested_minimum() {
        let size = |least, most| Size { least, most };
        assert_eq!(bytes(size(5, 9)).unwrap(), 5);
        assert_eq!(bytes(size(0, 9)).unwrap(), 9);
        assert_eq!(bytes(size(0, 0)).unwrap(), 0);
        for (least, most) in [(9, 5), (-1, 0), (0, -1)] {
            assert!(bytes(size(least, most)).is_err(), "{least} to {most}");
        }
    }
}
