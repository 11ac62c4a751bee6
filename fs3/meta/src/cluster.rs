//! The state of the cluster as the manager last reported it.

use crate::error::MetaError;
use crate::layout::ClusterLayout;
use firefly_control::check_key;
use firefly_proto::mgmtd::RoutingTable;
use firefly_types::WireError;
use firefly_types::key::KeyGrant;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::watch;

/// After a start, a request waits this long for the manager to report the format version.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Cluster {
    layout: RwLock<Arc<ClusterLayout>>,
    /// The cluster's format version ([`fs3_core::format`]); 0 while it is unknown.
    format: watch::Sender<u32>,
    /// The version and the access keys of the newest routing table.
    valid_keys: watch::Sender<RoutingTable>,
}

impl Cluster {
    pub(crate) fn set_layout(&self, layout: ClusterLayout) {
        *self.layout.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(layout);
    }

    pub(crate) fn layout(&self) -> Arc<ClusterLayout> {
        self.layout.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_format(&self, format: u32) {
        self.format.send_replace(format);
    }

    /// Whether the cluster has at least this format, so that no older server can take over.
    pub(crate) fn has_format(&self, wanted: u32) -> bool {
        *self.format.borrow() >= wanted
    }

    /// Refuses a feature of format `wanted` while an older metadata server, which lacks it, may still take over.
    pub(crate) async fn need_format(&self, wanted: u32) -> Result<(), MetaError> {
        if *self.format.borrow() == 0 {
            let mut reported = self.format.subscribe();
            // A timeout leaves the format at 0.
            let _ = tokio::time::timeout(FORMAT_TIMEOUT, reported.wait_for(|format| *format > 0)).await;
        }
        match *self.format.borrow() {
            format if format >= wanted => Ok(()),
            0 => {
                let why = "the manager has not reported the cluster's format version yet: try again";
                Err(MetaError::Unavailable(why.into()))
            }
            _ => {
                let why = "this feature is disabled until the upgrade is finalised; run `ff upgrade finish` \
                           (no rollback after that)";
                Err(MetaError::Unsupported(why.into()))
            }
        }
    }

    pub(crate) fn set_keys(&self, RoutingTable { version, key_ids, .. }: RoutingTable) {
        self.valid_keys.send_replace(RoutingTable { version, key_ids, ..RoutingTable::default() });
    }

    /// Refuses an access key that is no longer valid.
    pub(crate) fn check_key(&self, grant: &KeyGrant) -> Result<(), WireError> {
        check_key(&self.valid_keys.borrow(), grant)
    }
}
