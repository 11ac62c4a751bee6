//! The location of a backup: a directory, or a bucket of an S3 server.

use super::bucket::{Bucket, Retry, variable};
use super::credentials::Access;
use super::directory::Directory;
use super::files::Files;
use crate::StoreError;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// A backup location as it is configured: a directory, or `s3://BUCKET/PREFIX`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum BackupPlace {
    /// In a directory.
    Folder(PathBuf),
    /// In a bucket of an S3 server.
    Bucket {
        /// Its name.
        name: String,
        /// The prefix of all object keys, without a `/` at the end; may be empty.
        prefix: String,
        /// File with the server's address and keys, written as `~/.aws/credentials` is. Without it, they are looked for where other
        /// programs look: in the environment and in `~/.aws`.
        keys: Option<PathBuf>,
    },
}

impl FromStr for BackupPlace {
    type Err = StoreError;

    fn from_str(text: &str) -> Result<Self, StoreError> {
        let refuse =
            |why: &str| Err(StoreError::Backup(format!("{text:?} is not a valid backup location: {why}")));
        let Some((scheme, rest)) = text.split_once("://") else {
            return if text.is_empty() { refuse("it is empty") } else { Ok(Self::Folder(text.into())) };
        };
        if scheme != "s3" {
            return refuse(
                "use s3://BUCKET/PREFIX or a directory; the address of your own S3 server belongs in \
                 AWS_ENDPOINT_URL or `endpoint_url`",
            );
        }
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !(3..=63).contains(&name.len()) || !name.chars().all(is_name) || name.starts_with('.') {
            return refuse("a bucket's name has 3 to 63 letters, digits, dots and hyphens");
        }
        let prefix = prefix.trim_end_matches('/');
        // URL normalization would remove such parts.
        if prefix.split('/').any(|part| [".", ".."].contains(&part) || part.is_empty()) && !prefix.is_empty()
        {
            return refuse("the parts of its prefix must not be empty, `.` or `..`");
        }
        Ok(Self::Bucket { name: name.to_owned(), prefix: prefix.to_owned(), keys: None })
    }
}

impl TryFrom<String> for BackupPlace {
    type Error = StoreError;

    fn try_from(text: String) -> Result<Self, StoreError> {
        text.parse()
    }
}

impl Serialize for BackupPlace {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Folder(directory) => directory.serialize(serializer),
            Self::Bucket { .. } => serializer.collect_str(self),
        }
    }
}

impl fmt::Display for BackupPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(directory) => write!(f, "{}", directory.display()),
            Self::Bucket { name, prefix, .. } if prefix.is_empty() => write!(f, "s3://{name}"),
            Self::Bucket { name, prefix, .. } => write!(f, "s3://{name}/{prefix}"),
        }
    }
}

impl BackupPlace {
    /// The location of that name within this one.
    pub fn join(&self, part: &str) -> Self {
        let mut location = self.clone();
        match &mut location {
            Self::Folder(directory) => directory.push(part),
            Self::Bucket { prefix, .. } if prefix.is_empty() => part.clone_into(prefix),
            Self::Bucket { prefix, .. } => *prefix = format!("{prefix}/{part}"),
        }
        location
    }

    /// Takes a bucket's address and keys from this file.
    pub fn with_keys(mut self, file: &Path) -> Self {
        if let Self::Bucket { keys, .. } = &mut self {
            *keys = Some(file.to_owned());
        }
        self
    }

    /// The endpoint and credentials that this process would use, as the text of a credentials file. `None` for a directory.
    ///
    /// # Errors
    /// If there are no credentials.
    pub fn s3_access(&self) -> Result<Option<String>, StoreError> {
        let Self::Bucket { keys, .. } = self else { return Ok(None) };
        let access = Access::find(keys.as_deref(), variable, firefly_types::text::read);
        Ok(Some(access.map_err(StoreError::Backup)?.to_text()))
    }

    /// The names of the locations within this one.
    ///
    /// # Errors
    /// If it cannot be listed. A directory that does not exist contains none.
    pub fn parts(&self) -> Result<Vec<String>, StoreError> {
        let parts = match self {
            Self::Folder(path) => match Directory(path.clone()).entries() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                entries => entries.and_then(|entries| {
                    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
                }),
            },
            Self::Bucket { name, prefix, keys } => {
                Bucket::new(name.clone(), prefix, keys.clone(), Retry::BACKGROUND).parts()
            }
        };
        parts.map_err(|error| StoreError::io(format!("listing {self}"), error))
    }

    /// Does no I/O yet. `retry` applies to buckets.
    pub(super) fn open(&self, retry: Retry) -> Box<dyn Files> {
        match self {
            Self::Folder(path) => Box::new(Directory(path.clone())),
            Self::Bucket { name, prefix, keys } => {
                Box::new(Bucket::new(name.clone(), prefix, keys.clone(), retry))
            }
        }
    }
}
