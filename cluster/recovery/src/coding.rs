//! The erasure coding of restored directories. A new cluster has no chains for it until they are requested.

use crate::cluster::Cluster;
use anyhow::Result;
use firefly_proto::mgmtd::LayGroups;
use firefly_proto::mgmtd::administer_request::Order;
use fs3_backup::Uncoded;
use fs3_client::Credentials;
use fs3_core::coding::Scheme;
use std::collections::BTreeMap;
use std::time::Instant;

async fn create_chains(cluster: &Cluster, scheme: &str) -> Result<(Scheme, Instant)> {
    let scheme: Scheme = scheme.parse().map_err(anyhow::Error::msg)?;
    let request = LayGroups { data_chunks: scheme.data(), parity_chunks: scheme.parity() };
    cluster.context.administer(Order::LayGroups(request)).await?;
    Ok((scheme, Instant::now()))
}

/// Turns erasure coding on, and returns the directories for which that has failed.
pub(crate) async fn enable(cluster: &Cluster, directories: Vec<Uncoded>) -> Vec<Uncoded> {
    let (mut schemes, mut failed) = (BTreeMap::new(), Vec::new());
    for directory in directories {
        if !schemes.contains_key(&directory.scheme) {
            schemes.insert(directory.scheme.clone(), create_chains(cluster, &directory.scheme).await);
        }
        let error = match &schemes[&directory.scheme] {
            Err(error) => Some(format!("{error:#}")),
            Ok((scheme, created)) => {
                let fs = cluster.fs.client();
                let set = fs.set_coding(&Credentials::ROOT, directory.inode, *scheme, *created).await;
                set.err().map(|error| error.to_string())
            }
        };
        failed.extend(error.map(|error| Uncoded { error, ..directory }));
    }
    failed
}
