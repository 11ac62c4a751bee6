//! Leader discovery for a follower's web UI, which links to the leader's.

use super::Page;
use firefly_control::Link;
use firefly_proto::scheduler::OpenPageRequest;
use firefly_proto::store::ListMembersRequest;
use firefly_store::Store;
use firefly_types::{ClusterSecret, lock};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// A lookup opens three connections, so its result is kept for this long while the leader stays.
const NOTICE_TTL: Duration = Duration::from_secs(60);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);
/// The interval between checks for a new leader.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The notice that a follower shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LeaderNotice {
    /// A description of the leader and its web UI. Empty if unknown.
    pub(super) text: String,
    /// The leader's URL, if browsers that reach this web UI can also reach it.
    pub(super) link: Option<String>,
}

/// `server` is the leader's gRPC address, `page` its URL, and `here` this web UI's address.
fn described(server: &str, page: &str, here: SocketAddr) -> LeaderNotice {
    let is_local =
        |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    let own_machine = is_local(page.split_once("://").map_or("", |(_, address)| address));
    // Another machine's loopback address is unreachable from here.
    let is_reachable = !own_machine || (is_local(server) && here.ip().is_loopback());
    let only = if is_reachable { "" } else { ", reachable only from that machine" };
    let text = match page {
        "" => format!("The leader is now the scheduler at {server}, which has no web UI."),
        page => format!("The leader is now the scheduler at {server}. Its web UI is at {page}{only}."),
    };
    LeaderNotice { text, link: (is_reachable && !page.is_empty()).then(|| page.to_owned()) }
}

impl Page {
    /// Tracks the leader of the replicated scheduler that `store` belongs to.
    pub fn follow(&self, store: &Arc<Store>, secret: ClusterSecret, stop: CancellationToken) {
        // A weak reference, so that the store closes when its server drops it.
        let (page, store) = (self.clone(), Arc::downgrade(store));
        tokio::spawn(async move {
            let mut found: Option<(String, Instant)> = None;
            while !stop.is_cancelled() {
                let Some(store) = store.upgrade() else { return };
                let members = store.members().await.unwrap_or_default();
                let leader = members.into_iter().find(|member| member.leads && !store.leads());
                let leader = leader.map(|member| member.address).unwrap_or_default();
                drop(store);
                if found.as_ref().is_none_or(|(known, at)| *known != leader || at.elapsed() > NOTICE_TTL) {
                    let notice =
                        stop.run_until_cancelled(find_leader(&leader, &secret, page.0.at)).await.flatten();
                    found = notice.is_some().then(|| (leader, Instant::now()));
                    *lock(&page.0.leader_notice) = notice.unwrap_or_default();
                }
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
            }
        });
    }
}

/// Asks the leader for its URL. `None` if it does not respond, or `address` is empty.
async fn find_leader(address: &str, secret: &ClusterSecret, here: SocketAddr) -> Option<LeaderNotice> {
    let ask = async {
        let mut member = firefly_group::client(address, secret).ok()?;
        let server = member.list_members(ListMembersRequest {}).await.ok()?.into_inner().own_server;
        let link = Link::connect(&server, secret, false).await.ok()?.ok()?;
        let page = link.scheduler().open_page(OpenPageRequest { enter: false }).await.ok()?.into_inner();
        Some(described(&server, &page.address, here))
    };
    tokio::time::timeout(LOOKUP_TIMEOUT, ask).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_is_given_only_if_reachable() {
        let link = |server: &str, page: &str, here: &str| described(server, page, here.parse().unwrap()).link;
        let local = "http://127.0.0.1:7502";
        assert_eq!(link("127.0.0.1:7402", local, "127.0.0.1:7501").as_deref(), Some(local));
        assert_eq!(link("10.0.0.2:7401", local, "127.0.0.1:7501"), None);
        assert!(link("10.0.0.2:7401", "https://10.0.0.2:7501", "10.0.0.1:7501").is_some());
        assert_eq!(link("10.0.0.2:7401", "", "10.0.0.1:7501"), None);
    }
}
