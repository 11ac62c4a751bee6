//! The check before a metadata server that is not replicated creates a file system. If it has merely lost its store, an
//! empty file system would hide all files. The members of a group have [their own rules](firefly_store::founding).

use anyhow::Result;
use firefly_context::routing;
use firefly_control::Link;
use firefly_control::times::REQUEST_TIMEOUT;
use firefly_proto::mgmtd::NodeRole;
use firefly_types::ClusterSecret;
use std::path::{Path, PathBuf};

/// Why an empty metadata server does not start.
pub(crate) enum Obstacle {
    /// Only the manager can tell a first start from a loss.
    ManagerIsSilent(String),
    /// The cluster has had a file system.
    StoreIsLost(String),
}

pub(crate) struct MetadataCheck {
    pub(crate) managers: String,
    /// The node's configuration file, for the advice.
    pub(crate) config_file: PathBuf,
    /// The process runs no other role, so it exits after a loss. That shows the cause to whoever has started it.
    pub(crate) is_only_role: bool,
}

impl MetadataCheck {
    async fn has_had_file_system(&self, secret: &ClusterSecret) -> Result<bool> {
        let manager = Link::connect(&self.managers, secret, false).await??;
        let nodes = routing(&mut manager.manager()).await?.nodes;
        Ok(nodes.iter().any(|node| node.role() == NodeRole::Meta))
    }

    /// `None`: the cluster is new, so the server may create its store in `dir`.
    pub(crate) async fn obstacle(&self, dir: &Path, secret: &ClusterSecret) -> Option<Obstacle> {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let (dir, file) = (dir.display(), self.config_file.display());
        match tokio::time::timeout(REQUEST_TIMEOUT, self.has_had_file_system(secret)).await {
            Ok(Ok(false)) => None,
            Ok(Ok(true)) => Some(Obstacle::StoreIsLost(format!(
                "cannot start the metadata server: {dir} has no store, but this cluster has had a file system. Mount \
                 or copy the directory back, or run `ff store restore`. To give up all file names and salvage the \
                 contents, run `ff store found {file} meta --yes`; see docs/recovery.md"
            ))),
            _ => Some(Obstacle::ManagerIsSilent(format!(
                "{dir} has no store, and it waits for the manager at {} to confirm that the cluster is new",
                self.managers
            ))),
        }
    }
}
