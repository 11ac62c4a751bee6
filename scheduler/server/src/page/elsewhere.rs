//! The page of a scheduler that stands by: it says where the one is that leads.

use super::Page;
use firefly_control::Link;
use firefly_proto::scheduler::OpenPageRequest;
use firefly_proto::store::ListMembersRequest;
use firefly_store::Store;
use firefly_types::{ClusterSecret, lock};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Between two looks at who leads.
const LOOK: Duration = Duration::from_secs(2);

/// What visitors are told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Elsewhere {
    /// Who leads, and where its page is; empty: not known.
    pub(super) text: String,
    /// The page's address, if browsers that reach this page reach that one, too.
    pub(super) link: Option<String>,
}

/// `server`: where the scheduler that leads answers; `page`: the address of its page; `here`: that of this one.
fn described(server: &str, page: &str, here: SocketAddr) -> Elsewhere {
    let is_local =
        |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    let own_machine = is_local(page.split_once("://").map_or("", |(_, address)| address));
    // What listens on the loopback address of another machine is reached from there alone.
    let is_near = !own_machine || (is_local(server) && here.ip().is_loopback());
    let only = if is_near { "" } else { ", reachable only from that machine" };
    let text = match page {
        "" => format!("The leader is now the scheduler at {server}, which has no web UI."),
        page => format!("The leader is now the scheduler at {server}. Its web UI is at {page}{only}."),
    };
    Elsewhere { text, link: (is_near && !page.is_empty()).then(|| page.to_owned()) }
}

impl Page {
    /// Keeps up with who leads, where there are several schedulers, of which `store` is one's.
    pub fn follow(&self, store: &Arc<Store>, secret: ClusterSecret, stop: CancellationToken) {
        // The store closes when its server lets go of it.
        let (page, store) = (self.clone(), Arc::downgrade(store));
        tokio::spawn(async move {
            while !stop.is_cancelled() {
                let Some(store) = store.upgrade() else { return };
                let known = match store.leads() {
                    true => None,
                    false => stop.run_until_cancelled(look(&store, &secret, page.0.at)).await.flatten(),
                };
                drop(store);
                *lock(&page.0.elsewhere) = known.unwrap_or_default();
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = tokio::time::sleep(LOOK) => {}
                }
            }
        });
    }
}

/// Asks the one that leads for its page; `None`: nobody answers.
async fn look(store: &Store, secret: &ClusterSecret, here: SocketAddr) -> Option<Elsewhere> {
    let ask = async {
        let leader = store.members().await.ok()?.into_iter().find(|member| member.leads)?;
        let mut member = firefly_group::client(&leader.address, secret).ok()?;
        let server = member.list_members(ListMembersRequest {}).await.ok()?.into_inner().own_server;
        let link = Link::connect(&server, secret, false).await.ok()?.ok()?;
        let page = link.scheduler().open_page(OpenPageRequest { enter: false }).await.ok()?.into_inner();
        Some(described(&server, &page.address, here))
    };
    tokio::time::timeout(LOOK, ask).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_given_to_who_can_follow_it() {
        let link = |server: &str, page: &str, here: &str| described(server, page, here.parse().unwrap()).link;
        let local = "http://127.0.0.1:7502";
        assert_eq!(link("127.0.0.1:7402", local, "127.0.0.1:7501").as_deref(), Some(local));
        assert_eq!(link("10.0.0.2:7401", local, "127.0.0.1:7501"), None);
        assert!(link("10.0.0.2:7401", "https://10.0.0.2:7501", "10.0.0.1:7501").is_some());
        assert_eq!(link("10.0.0.2:7401", "", "10.0.0.1:7501"), None);
    }
}
