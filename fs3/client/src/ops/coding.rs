//! The erasure coding setting of a directory.

use crate::{Credentials, Fs3, FsError};
use firefly_types::ErrorKind;
use fs3_core::coding::{CODING_XATTR, Scheme};
use std::time::{Duration, Instant};

/// The longest wait for the metadata server to learn of the manager's new chains.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Fs3 {
    /// Sets a directory's scheme. The metadata server refuses it until it knows the scheme's chains.
    pub async fn set_coding(
        &self,
        who: &Credentials,
        directory: u64,
        scheme: Scheme,
        chains_created: Instant,
    ) -> Result<(), FsError> {
        let value = scheme.to_string();
        loop {
            match self.setxattr(who, directory, CODING_XATTR.as_bytes(), value.as_bytes(), 0).await {
                Err(error)
                    if error.kind() == ErrorKind::InvalidArgument
                        && chains_created.elapsed() < ROUTING_TIMEOUT =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }
}
