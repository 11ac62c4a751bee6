//! The layout of the image store on fs3 or in a shared directory, and access to it through a mount.
//!
//! ```text
//! /.firefly/images/
//!   DIGITS.squashfs     the file system
//!   DIGITS.json         its `Manifest`; written last, so the image exists once this file does
//!   names/NAME          the digest that a name stands for
//!   @USER/              a user's private images and names, in the same layout; an ACL admits only that user
//! ```

pub use crate::shared_dir::{IMAGES, NAMES, SNAPSHOTS, check_shared_dir};
use rustix::fs::{Mode, OFlags, openat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const DIGEST_PREFIX: &str = "sha256:";
const MAX_FILE_NAME_BYTES: usize = 255;
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

/// What the store knows about an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// The image's `ENV`.
    pub env: BTreeMap<String, String>,
    /// The image's `WORKDIR`. May be empty.
    pub workdir: String,
    /// The image's `ENTRYPOINT`. `None` if its import did not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// The size of the squashfs file.
    pub bytes: u64,
    pub imported_unix_ms: u64,
    /// The user who imported it. Empty for an administrator.
    pub owner: String,
}

impl Manifest {
    /// The words that precede the command of a job that asks for the entrypoint.
    pub fn entrypoint(&self, image: &str) -> Result<&[String], String> {
        self.entrypoint.as_deref().ok_or_else(|| {
            format!(
                "the image {image} has no record of its entrypoint: run \
                 `ff image import` for it again"
            )
        })
    }
}

/// The SHA-256 of an image's configuration, which covers its layers, or of an imported squashfs file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl TryFrom<String> for Digest {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        Self::from_digits(&digits).ok_or("invalid digest")
    }
}

impl Digest {
    /// Parses `sha256:` and 64 digits.
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_digits(text.strip_prefix(DIGEST_PREFIX)?)
    }

    /// Parses 64 hexadecimal digits.
    pub fn from_digits(digits: &str) -> Option<Self> {
        let is_valid = digits.len() == 64 && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        is_valid.then(|| Self(digits.to_owned()))
    }

    /// The digits without the prefix.
    pub fn digits(&self) -> &str {
        &self.0
    }

    /// The path of one of the image's files.
    pub fn path(&self, extension: &str) -> PathBuf {
        format!("{IMAGES}/{}.{extension}", self.0).into()
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{DIGEST_PREFIX}{}", self.0)
    }
}

/// A registry's reference in Docker's syntax. enroot's syntax is `[USER@]REGISTRY#IMAGE`, where the user only selects
/// credentials.
pub fn reference(name: &str) -> String {
    let name = name.strip_prefix("docker://").unwrap_or(name);
    match name.split_once('#') {
        // A personal name starts with `@` too.
        Some((registry, image)) if name.starts_with('@') => format!("{registry}/{image}"),
        Some((registry, image)) => format!("{}/{image}", registry.rsplit('@').next().unwrap_or(registry)),
        None => name.to_owned(),
    }
}

/// The one spelling of an image's name. It accepts those of Docker and pyxis, and the path of an imported file.
pub fn normalise(name: &str) -> String {
    if name.starts_with('/') || Digest::parse(name).is_some() {
        return name.to_owned();
    }
    let name = reference(name);
    let name = name.strip_prefix("docker.io/").unwrap_or(&name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag { name.to_owned() } else { format!("{name}:latest") }
}

/// The name that a user's import gets. Users cannot take shared names, because others would run their images.
pub fn personal(user: &str, name: &str) -> String {
    let prefix = format!("@{user}/");
    if name.starts_with(&prefix) { name.to_owned() } else { prefix + name }
}

fn file_name(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

/// A path at or below [`IMAGES`], moved into the private directory of `user` if one is given.
pub fn located(user: Option<&str>, path: impl AsRef<Path>) -> PathBuf {
    match (user, path.as_ref().strip_prefix(IMAGES)) {
        (Some(user), Ok(rest)) => {
            Path::new(IMAGES).join(format!("@{}", file_name(user))).iter().chain(rest).collect()
        }
        _ => path.as_ref().to_owned(),
    }
}

/// The places of a file that `user` may use: among the shared images, or among their private ones.
pub fn candidates(user: &str, path: PathBuf) -> [PathBuf; 2] {
    let private = located(Some(user), &path);
    [path, private]
}

/// The file that holds the digest of a normalised name.
pub fn name_path(name: &str) -> Result<PathBuf, String> {
    let file = file_name(name);
    let is_valid = !file.starts_with(['.', ':', '-']) && !file.chars().any(firefly_types::text::is_invisible);
    if !is_valid || file.is_empty() || file.len() > MAX_FILE_NAME_BYTES {
        return Err(format!(
            "invalid image name {name:?}: use a form such as nvcr.io/nvidia/pytorch:25.01-py3"
        ));
    }
    Ok(Path::new(NAMES).join(file))
}

/// The name that a file in [`NAMES`] stands for.
pub fn name_of(file: &str) -> String {
    file.replace("%2F", "/").replace("%25", "%")
}

/// The error for a name that is not in the store.
pub fn unknown(name: &str) -> String {
    format!(
        "no image {name}: `ff image ls` lists the images that you may use, and `ff image import` adds one"
    )
}

/// The error for a record that cannot be parsed.
pub fn damaged(name: &str) -> String {
    format!("the record of the image {name} is damaged: import it again")
}

/// Opens a path below `root` that no user can alter. The kernel must not parse a file system that a user has written.
fn open_trusted(root: &Path, path: &Path) -> io::Result<File> {
    let mut file = File::open(root)?;
    for name in path {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        file = openat(&file, name, flags, Mode::empty())?.into();
        let metadata = file.metadata()?;
        // An ACL that lets somebody write shows in the group's bits.
        if metadata.uid() != 0 || metadata.mode() & 0o022 != 0 {
            let cause = format!("{} must belong to root, and be writable only by root", name.display());
            return Err(io::Error::other(cause));
        }
    }
    Ok(file)
}

/// The store as this machine has it mounted. It has two roots if fs3 was added to a cluster with a shared directory.
/// The first root that has a file provides it.
pub struct Store {
    mount: Option<PathBuf>,
    shared_dir: Option<PathBuf>,
}

impl Store {
    /// The store on the first of these mounts that has one, and in the shared directory. A mount of a subdirectory has
    /// none.
    pub fn find(mount_points: Vec<PathBuf>, shared_dir: Option<&Path>) -> Option<Self> {
        let mount = mount_points
            .into_iter()
            .find(|root| root.join(IMAGES).is_dir() && open_trusted(root, ".firefly".as_ref()).is_ok());
        (mount.is_some() || shared_dir.is_some())
            .then(|| Self { mount, shared_dir: shared_dir.map(Path::to_owned) })
    }

    /// Whether it includes the images on fs3.
    pub fn has_mount(&self) -> bool {
        self.mount.is_some()
    }

    /// Whether the mount denies this process the private images of `user`. A token's user may have another UID.
    pub fn denies(&self, user: &str) -> bool {
        let opened = self.mount.as_ref().map(|root| File::open(root.join(located(Some(user), IMAGES))));
        matches!(opened, Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied)
    }

    /// The first of these files that exists and its full path, or `None` if no root has one.
    fn open(&self, paths: &[PathBuf]) -> Result<Option<(File, PathBuf)>, String> {
        for root in self.mount.iter().chain(&self.shared_dir) {
            // The shared directory is only touched if it is needed, because its server may be gone.
            if Some(root) == self.shared_dir.as_ref() {
                match check_shared_dir(root) {
                    Err(_) if self.has_mount() && !root.exists() => break,
                    checked => checked?,
                }
            }
            for path in paths {
                match open_trusted(root, path) {
                    Ok(file) => return Ok(Some((file, root.join(path)))),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(format!("cannot open {}: {error}", root.join(path).display())),
                }
            }
        }
        Ok(None)
    }

    fn read(&self, paths: &[PathBuf]) -> Result<Option<String>, String> {
        let Some((file, path)) = self.open(paths)? else { return Ok(None) };
        let text = io::read_to_string(file.take(MAX_MANIFEST_BYTES));
        text.map(Some).map_err(|error| format!("cannot read {}: {error}", path.display()))
    }

    /// The image that a normalised name or a digest stands for. The user's own names come first, and other users'
    /// private images are unknown.
    pub fn resolve(&self, name: &str, user: &str) -> Result<(Digest, Manifest), String> {
        let digest = match Digest::parse(name) {
            Some(digest) => digest,
            None => {
                // After an error, the shared name could stand for another image than the user means.
                let own = name_path(&personal(user, name))
                    .map_or(Ok(None), |path| self.read(&candidates(user, path)))?;
                let text = match own {
                    Some(text) => text,
                    None => self.read(&[name_path(name)?])?.ok_or_else(|| unknown(name))?,
                };
                Digest::parse(&text).ok_or_else(|| damaged(name))?
            }
        };
        let record = self.read(&candidates(user, digest.path("json")))?.ok_or_else(|| unknown(name))?;
        Ok((digest, serde_json::from_str(&record).map_err(|_| damaged(name))?))
    }

    /// Opens an image's file system, and returns its path too.
    pub fn open_image(&self, digest: &Digest, user: &str) -> Result<(File, PathBuf), String> {
        self.open(&candidates(user, digest.path("squashfs")))?.ok_or_else(|| unknown(&digest.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_image_have_one_name() {
        for (text, name) in [
            ("ubuntu", "ubuntu:latest"),
            ("docker://docker.io/library/ubuntu:24.04", "ubuntu:24.04"),
            ("nvcr.io#nvidia/pytorch:25.01", "nvcr.io/nvidia/pytorch:25.01"),
            ("$oauthtoken@nvcr.io#a:1@sha256:0", "nvcr.io/a:1@sha256:0"),
            ("@ann/nvcr.io#a:1", "@ann/nvcr.io/a:1"),
            ("localhost:5000/a", "localhost:5000/a:latest"),
            ("/images/a#b.sqsh", "/images/a#b.sqsh"),
        ] {
            assert_eq!(normalise(text), name);
        }
        for name in ["", "..", ":latest", "a\n", &"a".repeat(256)] {
            assert!(name_path(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_private_directory_is_one_entry_of_the_store() {
        assert_eq!(located(Some("ann"), IMAGES).as_os_str(), ".firefly/images/@ann");
        assert_eq!(located(Some("../a"), NAMES).as_os_str(), ".firefly/images/@..%2Fa/names");
        assert_eq!(located(None, NAMES), Path::new(NAMES));
    }

    proptest::proptest! {
        #[test]
        fn a_name_is_one_file_and_comes_back(name in "[a/.%2F5]{1,10}") {
            if let Ok(path) = name_path(&name) {
                proptest::prop_assert_eq!(path.parent(), Some(Path::new(NAMES)));
                proptest::prop_assert_eq!(name_of(path.file_name().unwrap().to_str().unwrap()), name);
            }
        }
    }
}
