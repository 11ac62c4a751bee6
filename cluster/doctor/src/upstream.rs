//! The check of the path to the control plane, for a machine that cannot ask the others.

use crate::finding::Finding;
use crate::probe::{CONNECT_TIMEOUT, cause};
use firefly_context::ClusterDescription;
use firefly_control::parse_address;
use futures::future::join_all;
use std::io;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Checks that this machine can connect to a manager and to a scheduler of `cluster.toml`.
pub async fn check_upstream(cluster: &ClusterDescription) -> Vec<Finding> {
    let roles = [("manager", &cluster.manager), ("scheduler", &cluster.scheduler)];
    join_all(roles.map(|(role, addresses)| check_role(role, addresses))).await.into_iter().flatten().collect()
}

async fn check_role(role: &str, addresses: &str) -> Option<Finding> {
    let connect = async |address: &str| {
        let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(io::Error::from);
        result.and_then(|result| result).err().map(|error| format!("{address} ({})", cause(&error)))
    };
    // Only the leader listens, so one connection is enough.
    let results = join_all(addresses.split(',').filter_map(parse_address).map(connect)).await;
    let errors = results.into_iter().collect::<Option<Vec<String>>>().filter(|errors| !errors.is_empty())?;
    let problem = format!("this machine cannot connect to the {role} at {}", errors.join(", "));
    Some(Finding::error(
        "ports",
        problem,
        "open that port in both firewalls, and run `ff doctor` on that server",
    ))
}
