//! Creation and revocation of access keys, as servers see them.

use crate::Link;
use firefly_proto::mgmtd::{KeyInfo, ListKeysRequest, RoutingTable};
use firefly_tls::ServerKey;
use firefly_types::key::KeyGrant;
use firefly_types::{ClusterSecret, ErrorKind, WireError};
use tonic::Status;

/// The key for `grant`, as its holder uses it.
pub fn issue_key(cluster_secret: &ClusterSecret, grant: KeyGrant) -> ClusterSecret {
    cluster_secret.derive_key(grant, ServerKey::of(cluster_secret).to_bytes())
}

/// The clock by which keys expire.
pub fn unix_seconds() -> u64 {
    firefly_types::clock::unix_ms() / 1000
}

/// Fails unless `table` lists the key and it has not expired.
pub fn check_key(table: &RoutingTable, grant: &KeyGrant) -> Result<(), WireError> {
    let id = grant.id;
    let state = if grant.is_expired(unix_seconds()) {
        "has expired"
    } else if table.key_ids.binary_search(&id).is_ok() {
        return Ok(());
    } else if id > table.version {
        let message = format!("this server has not received key {id} from the manager yet: try again");
        return Err(WireError::new(ErrorKind::Unavailable, message));
    } else {
        "was revoked"
    };
    let message = format!("key {id} {state}: ask the cluster's administrator for a new key or token");
    Err(WireError::new(ErrorKind::PermissionDenied, message))
}

/// All keys that the manager has, by id.
pub async fn list_keys(manager: &Link) -> Result<Vec<(KeyInfo, KeyGrant)>, Status> {
    let mut keys: Vec<(KeyInfo, KeyGrant)> = Vec::new();
    loop {
        let after = keys.last().map_or(0, |(_, grant)| grant.id);
        let page = manager.operator().list_keys(ListKeysRequest { after }).await?.into_inner().keys;
        if page.is_empty() {
            return Ok(keys);
        }
        for key in page {
            let grant = KeyGrant::decode(&key.grant)
                .ok_or_else(|| Status::internal("the manager sent an invalid key"))?;
            keys.push((key, grant));
        }
    }
}
