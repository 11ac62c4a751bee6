//! The options of an import.

use anyhow::{Result, ensure};
use firefly_types::ByteSize;
use std::time::Duration;

/// How to import an image.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// A registry's reference, or the path of a file or directory.
    pub source: String,
    /// By default, it follows from the source.
    pub name: Option<String>,
    /// Allows a registry without a valid certificate.
    pub insecure: bool,
    /// Lets all users read and run a user's image. An administrator's images are always shared.
    pub share: bool,
    /// The limit on the unpacked size.
    pub max_size: ByteSize,
    /// The time after which a registry that sends nothing is given up.
    pub timeout: Duration,
}

impl ImportOptions {
    pub(crate) fn check_size(&self, bytes: u64) -> Result<()> {
        ensure!(bytes <= self.max_size.0, "it exceeds the limit of {}: raise --max-size", self.max_size);
        Ok(())
    }
}
