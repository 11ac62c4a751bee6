//! The erasure coding of restored directories. A new cluster has no chains for it until they are requested.

use crate::cluster::Cluster;
use anyhow::Result;
use firefly_context::sentence;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, LayGroups};
use fs3_backup::Uncoded;
use fs3_client::Credentials;
use fs3_core::coding::Scheme;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The longest wait for the metadata server to learn of the new chains.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

async fn create_chains(cluster: &Cluster, scheme: &str) -> Result<()> {
    let scheme: Scheme = scheme.parse().map_err(anyhow::Error::msg)?;
    let order = Order::LayGroups(LayGroups { data_chunks: scheme.data(), parity_chunks: scheme.parity() });
    let mut operator = cluster.context.operator().await?;
    operator
        .administer(AdministerRequest { order: Some(order) })
        .await
        .map_err(|status| sentence(&status))?;
    Ok(())
}

/// Turns erasure coding on, and returns the directories for which that has failed.
pub(crate) async fn enable(cluster: &Cluster, directories: Vec<Uncoded>) -> Vec<Uncoded> {
    let (mut schemes, mut failed) = (BTreeMap::new(), Vec::new());
    for directory in directories {
        if !schemes.contains_key(&directory.scheme) {
            let created =
                create_chains(cluster, &directory.scheme).await.map_err(|error| format!("{error:#}"));
            schemes.insert(directory.scheme.clone(), created.map(|()| Instant::now() + ROUTING_TIMEOUT));
        }
        let error = match &schemes[&directory.scheme] {
            Err(error) => Some(error.clone()),
            Ok(deadline) => loop {
                let (fs, scheme) = (cluster.fs.client(), directory.scheme.as_bytes());
                match fs.setxattr(&Credentials::ROOT, directory.inode, b"fs3.coding", scheme, 0).await {
                    Err(_) if Instant::now() < *deadline => tokio::time::sleep(RETRY_INTERVAL).await,
                    set => break set.err().map(|error| error.to_string()),
                }
            },
        };
        failed.extend(error.map(|error| Uncoded { error, ..directory }));
    }
    failed
}
