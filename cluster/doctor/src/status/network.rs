//! The transports from this machine to the storage and metadata servers, and their own connections.

use anyhow::Result;
use firefly_context::Context;
use firefly_net::rpc::{NetInfo, PeerInfo};
use firefly_net::{Client, ClientOptions, FabricReport};
use firefly_proto::mgmtd::{NodeInfo, NodeRole};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest wait for a server, which has just sent a heartbeat.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Our name on the servers' side.
pub const MYSELF: &str = "ff status";
const MAX_CONCURRENT_REQUESTS: usize = 256;

/// The network, seen from here.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Network {
    /// What commands and mounts on this machine reach servers by.
    pub here: FabricReport,
    /// The storage and metadata servers, by node ID.
    pub servers: Vec<ServerNetwork>,
}

/// One server.
#[derive(Clone, Debug, serde::Serialize)]
pub struct ServerNetwork {
    /// Such as "storage n3".
    pub name: String,
    /// "ip:port".
    pub address: String,
    /// Whether the manager receives its heartbeats.
    pub alive: bool,
    /// How this machine has just reached it; nothing if it did not.
    pub from_here: Option<PeerInfo>,
    /// What it says about its network and its peers.
    pub there: Option<NetInfo>,
    /// Why it did not answer.
    pub error: Option<String>,
}

/// Asks every live server.
///
/// # Errors
/// If this machine's network settings cannot be applied.
pub async fn look(context: &Context, nodes: &[NodeInfo]) -> Result<Network> {
    let fabric = context.open_network()?;
    let options = ClientOptions {
        pool_bytes: 1 << 20,
        connect_time: REQUEST_TIMEOUT,
        fabric: fabric.clone(),
        ..ClientOptions::default()
    };
    let client = Client::with_options(context.identity(MYSELF)?, options);
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|node| node.node_id);
    let ask = |node: NodeInfo| {
        let client = client.clone();
        async move {
            let answer = match node.alive {
                true => Some(client.info(&node.address, REQUEST_TIMEOUT).await),
                false => None,
            };
            (node, answer)
        }
    };
    let answers: Vec<_> =
        futures::stream::iter(nodes).map(ask).buffered(MAX_CONCURRENT_REQUESTS).collect().await;
    futures::future::join_all(answers.iter().map(|(node, _)| client.wait_for_probes(&node.address))).await;
    let peers: BTreeMap<String, PeerInfo> =
        client.peers().into_iter().map(|peer| (peer.address.clone(), peer)).collect();
    let servers = answers
        .into_iter()
        .map(|(node, answer)| {
            let (there, error) = match answer {
                Some(Ok(info)) => (Some(info), None),
                // Its heartbeats have answered that question.
                Some(Err(error)) => {
                    (None, Some(error.to_string().replace("; is the server running there?", "")))
                }
                None => (None, None),
            };
            ServerNetwork {
                name: format!(
                    "{} n{}",
                    if node.role() == NodeRole::Meta { "meta" } else { "storage" },
                    node.node_id
                ),
                from_here: there.as_ref().and_then(|_| peers.get(&node.address).cloned()),
                address: node.address,
                alive: node.alive,
                there,
                error,
            }
        })
        .collect();
    Ok(Network { here: fabric.report(), servers })
}

impl Network {
    /// Live servers that do not answer this machine.
    pub fn unreachable(&self) -> Vec<&ServerNetwork> {
        self.servers.iter().filter(|server| server.error.is_some()).collect()
    }
}
