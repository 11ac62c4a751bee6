//! Tests of node health checks.

use crate::support::{Cluster, until};
use std::fs;
use std::os::unix::fs::PermissionsExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_plugin_cordons_the_node_until_it_passes() {
    let cluster = Cluster::with_settings(1, |dir| {
        // The plug-in runs as nobody.
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
        let plugins = dir.join("plugins");
        fs::create_dir(&plugins).unwrap();
        let fan = plugins.join("fan");
        let broken = dir.join("broken").display().to_string();
        fs::write(
            &fan,
            format!("#!/bin/sh\n[ ! -e {broken} ] || {{ echo 'fan 3 stands|rpm=0'; exit 2; }}\n"),
        )
        .unwrap();
        fs::set_permissions(&fan, fs::Permissions::from_mode(0o755)).unwrap();
        format!(r#"{{"checks": {{"interval_ms": 100, "plugins": {plugins:?}}}}}"#)
    })
    .await;
    let broken = cluster.dir.path().join("broken");
    fs::write(&broken, "").unwrap();
    let node =
        until("the node is cordoned", async || cluster.node().await.filter(|n| n.state == "cordoned")).await;
    assert_eq!(node.reason, "the check site/fan failed: fan 3 stands");
    assert!(node.checks.iter().any(|check| check.name == "site/fan" && check.since_unix_ms > 0), "{node:?}");
    fs::remove_file(&broken).unwrap();
    cluster.nodes_ready(1).await;
}
