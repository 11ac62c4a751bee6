//! The service addresses of a group's members, which the leader collects from them.

use crate::links::{Member, client};
use firefly_control::Directory;
use firefly_proto::status::to_status;
use firefly_proto::store::{ListMembersRequest, Server};
use firefly_store::{Kv, MemberStatus, Store, StoreError};
use firefly_types::ClusterSecret;
use futures::future::{BoxFuture, join_all};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// Polls after which the members are queried although nothing seems to have changed.
const REFRESH_POLLS: u64 = 10;
/// Interval between checks of the membership.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a member, which may be down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The servers of a group.
pub struct Servers {
    store: Weak<Store>,
    /// Empty until the members are known. Clients forget each member that a reply omits.
    known: watch::Receiver<Vec<Server>>,
}

impl Servers {
    /// Tracks the members of `store`'s group. `own` is this member. Must be called within a runtime.
    pub fn new(store: &Arc<Store>, own: Server, secret: &ClusterSecret) -> Self {
        let (sender, known) = watch::channel(Vec::new());
        tokio::spawn(poll_members(Arc::downgrade(store), own, secret.clone(), sender));
        Self { store: Arc::downgrade(store), known }
    }
}

impl Directory for Servers {
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>> {
        Box::pin(async move {
            let refused = |error: StoreError| to_status(&error.into());
            let store = self.store.upgrade().ok_or_else(|| refused(StoreError::Closed))?;
            // A partitioned leader still considers itself the leader for a moment.
            store.assured().await.map_err(refused)?;
            let mut known = self.known.clone();
            let servers = known.wait_for(|servers| !servers.is_empty()).await.map(|servers| servers.clone());
            servers.map_err(|_| refused(StoreError::Closed))
        })
    }
}

/// Polls the other members for as long as the result has a receiver.
async fn poll_members(
    store: Weak<Store>,
    own: Server,
    secret: ClusterSecret,
    known: watch::Sender<Vec<Server>>,
) {
    let mut clients: HashMap<String, Member> = HashMap::new();
    let mut last_states = Vec::new();
    for poll in 0_u64.. {
        let Some(members) = store.upgrade().map(|store| async move { store.members().await }) else { return };
        if let Ok(members) = members.await {
            clients.retain(|address, _| members.iter().any(|member| member.address == *address));
            for MemberStatus { address, .. } in &members {
                if !clients.contains_key(address)
                    && let Ok(client) = client(address, &secret)
                {
                    clients.insert(address.clone(), client);
                }
            }
            let before = known.borrow().clone();
            if before.is_empty() {
                // A member that is down delays the queries, just when clients search for its successor.
                let address = |id| if id == own.id { own.address.clone() } else { String::new() };
                known.send_replace(
                    members.iter().map(|it| Server { id: it.id, address: address(it.id) }).collect(),
                );
            }
            // A member's address changes only when it restarts.
            let states: Vec<_> =
                members.iter().map(|it| (it.id, it.address.clone(), it.answers, it.link)).collect();
            if states != last_states
                || poll % REFRESH_POLLS == 0
                || before.iter().any(|it| it.address.is_empty())
            {
                let queries =
                    members.iter().map(|member| query(member, &own, clients.get(&member.address), &before));
                known.send_replace(join_all(queries).await);
            }
            last_states = states;
        }
        tokio::select! {
            () = known.closed() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn query(member: &MemberStatus, own: &Server, client: Option<&Member>, before: &[Server]) -> Server {
    let id = member.id;
    if id == own.id {
        return own.clone();
    }
    let queries = async {
        let members = client?.clone().list_members(ListMembersRequest {}).await.ok()?;
        Some(members.into_inner().own_server).filter(|server| !server.is_empty())
    };
    let reported = tokio::time::timeout(REQUEST_TIMEOUT, queries).await.ok().flatten();
    let known = || before.iter().find(|server| server.id == id).map(|server| server.address.clone());
    Server { id, address: reported.or_else(known).unwrap_or_default() }
}
