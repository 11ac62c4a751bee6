//! The names of nodes in commands: an ID, or a host name with or without its domain.

use anyhow::Result;
use firefly_context::Usage;
use firefly_proto::scheduler::Node;
use firefly_types::NodeId;

pub(super) fn resolve(name: &str, nodes: &[Node]) -> Result<NodeId> {
    let hosts: Vec<_> = nodes.iter().map(|node| (node.node_id, node.host.as_str())).collect();
    resolve_among(name, &hosts, "ff node ls")
}

/// An ID wins over a host of that name. An unknown ID is passed on, for the server to refuse.
pub(super) fn resolve_among(name: &str, hosts: &[(u32, &str)], list_command: &str) -> Result<NodeId> {
    let is_host = |host: &str| host == name || host.split('.').next() == Some(name);
    let on_host: Vec<NodeId> =
        hosts.iter().filter(|(_, host)| is_host(host)).map(|(id, _)| NodeId(*id)).collect();
    match (name.parse::<NodeId>(), &on_host[..]) {
        (Ok(id), _) if on_host.is_empty() || hosts.iter().any(|(known, _)| *known == id.0) => Ok(id),
        (_, [id]) => Ok(*id),
        (_, []) => {
            Err(Usage(format!("no node has the ID or host name {name:?}: `{list_command}` lists them"))
                .into())
        }
        (_, ids) => {
            let ids = ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
            Err(Usage(format!("the host {name} has several nodes: name one of {ids}")).into())
        }
    }
}

pub(super) fn resolve_all(names: &[String], nodes: &[Node]) -> Result<Vec<NodeId>> {
    names.iter().map(|name| resolve(name, nodes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_an_id_or_a_unique_host() {
        let nodes = [(1, "gpu1.lab"), (2, "n1"), (3, "n9"), (4, "twin"), (5, "twin")]
            .map(|(node_id, host)| Node { node_id, host: host.into(), ..Node::default() });
        let ids = ["gpu1", "gpu1.lab", "n1", "2", "n9", "n7"].map(|name| resolve(name, &nodes).unwrap().0);
        assert_eq!(ids, [1, 1, 1, 2, 3, 7]);
        assert!(resolve("twin", &nodes).unwrap_err().to_string().contains("n4, n5"));
        assert!(resolve("gpu", &nodes).is_err());
    }
}
