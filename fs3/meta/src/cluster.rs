//! The state of the cluster as the manager last reported it.

use crate::layout::ClusterLayout;
use firefly_control::check_key;
use firefly_proto::mgmtd::RoutingTable;
use firefly_types::WireError;
use firefly_types::key::KeyGrant;
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Cluster {
    layout: RwLock<Arc<ClusterLayout>>,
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

    pub(crate) fn set_keys(&self, RoutingTable { version, key_ids, .. }: RoutingTable) {
        self.valid_keys.send_replace(RoutingTable { version, key_ids, ..RoutingTable::default() });
    }

    /// Refuses an access key that is no longer valid.
    pub(crate) fn check_key(&self, grant: &KeyGrant) -> Result<(), WireError> {
        check_key(&self.valid_keys.borrow(), grant)
    }
}
