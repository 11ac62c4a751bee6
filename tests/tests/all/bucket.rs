//! Control plane backups on a real S3 server.

use firefly_local::Shape;
use firefly_tests::servers::S3;
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use serde_json::Value;
use std::process::Command;

/// Each role's backup status.
fn backups(cluster: &Cluster) -> Vec<Value> {
    let status = cluster.status();
    status["backups"].as_array().expect("backups").clone()
}

fn is_fresh(cluster: &Cluster) -> bool {
    let backups = backups(cluster);
    backups.len() == 3
        && backups
            .iter()
            .all(|backup| backup["why"].is_null() && backup["age_ms"].as_u64().is_some_and(|ms| ms < 3000))
}

#[test]
#[ignore = "slow"]
fn slow_an_s3_backup_catches_up_after_an_outage_and_restores_lost_servers() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let Some(mut server) = S3::start(&cluster.dir().join("s3")) else { return };
    let endpoint = server.endpoint();
    // The credentials are in the environment, which the roles inherit.
    let with = |secret: &str, args: &[&str]| -> Ran {
        let mut command = Command::new(ff());
        command.arg("--state").arg(cluster.local.state()).args(args);
        command.env_remove("AWS_PROFILE").env("HOME", cluster.dir()).env("AWS_ENDPOINT_URL", &endpoint);
        command.env("AWS_ACCESS_KEY_ID", S3::KEYS.0).env("AWS_SECRET_ACCESS_KEY", secret);
        ran(command)
    };
    let secret = S3::KEYS.1;
    let refused = with("wrong", &["up", "--backup", "s3://backups/here"]);
    refused.fails(1, "the secret key is not the one that belongs to the access key");
    with(secret, &["up", "--backup", "s3://no-such-bucket"]).fails(1, "no such bucket");
    with(secret, &["up", "--backup", "s3://backups/here"]).ok();
    eventually("a backup", || is_fresh(&cluster));
    cluster.ff(&["run", "-n", "1", "--name", "before", "--", "true"]).ok();

    server.down();
    cluster.ff(&["run", "-n", "1", "--name", "meanwhile", "--", "true"]).ok();
    eventually("the status shows why the backup lags", || {
        backups(&cluster)
            .iter()
            .any(|backup| backup["why"].as_str().is_some_and(|why| why.contains("is unavailable")))
    });
    let table = cluster.ff(&["store", "status"]).ok();
    assert!(table.contains("is unavailable"), "{table}");
    server.up();
    eventually("the backup catches up", || is_fresh(&cluster));

    for role in ["manager", "meta", "scheduler"] {
        cluster.local.kill_role(role).unwrap();
        std::fs::remove_dir_all(cluster.local.state().join(role)).unwrap();
    }
    with(secret, &["up"]).fails(1, "ff store restore");
    with("wrong", &["store", "restore"]).fails(1, "the secret key is not the one");
    with(secret, &["store", "restore", "--from", "s3://backups/elsewhere"]).fails(1, "holds no backup");
    assert_eq!(with(secret, &["store", "restore"]).ok().matches("restored to its state at 20").count(), 3);
    with(secret, &["up"]).ok();
    let known = cluster.ff(&["job", "ls", "--all"]).ok();
    assert!(known.contains("before") && known.contains("meanwhile"), "{known}");

    let logs = std::fs::read_dir(cluster.local.logs()).unwrap();
    for log in logs {
        let text = std::fs::read_to_string(log.unwrap().path()).unwrap();
        assert!(!text.contains(secret) && !text.contains("X-Amz"), "a log contains credentials");
    }
}
