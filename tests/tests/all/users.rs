//! Token authentication and authorisation of users without the cluster secret.

use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Runs `ff` as a user who has only a token.
fn with_token(cluster: &Cluster, home: &Path, token: &str, args: &[&str]) -> Ran {
    let mut command = Command::new(ff());
    let schedulers = cluster.local.context().expect("the cluster").cluster.scheduler;
    command.env_remove("FIREFLY_STATE").env_remove("XDG_STATE_HOME").env("HOME", home).current_dir("/");
    command.env("FIREFLY_TOKEN", token).env("FIREFLY_SCHEDULER", schedulers).args(args);
    ran(command)
}

#[test]
fn a_user_with_a_token_works_remotely_and_across_a_failover() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
    cluster.ff(&["up"]).ok();
    std::fs::set_permissions(cluster.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let home = tempfile::tempdir().unwrap();
    let create = |args: &[&str]| {
        let printed = cluster.ff(&[&["--json", "token", "create"], args].concat()).ok();
        let made: Value = serde_json::from_str(&printed).unwrap();
        (made["id"].to_string(), made["token"].as_str().unwrap().to_owned())
    };
    cluster.ff(&["token", "create", "no-such-user"]).fails(1, "--uid");
    cluster.ff(&["token", "create", "nobody", "--expires", "0s"]).fails(1, "lifetime must be more than zero");
    let (id, token) = create(&["nobody", "--expires", "1h"]);
    let user = |args: &[&str]| with_token(&cluster, home.path(), &token, args);

    // The job runs as `nobody`, and does not receive the token.
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } == 0 {
        let printed = user(&["run", "--", "sh", "-c", "id -un; env"]).ok();
        assert!(printed.starts_with("nobody\n") && !printed.contains("fft_"), "{printed}");
    } else {
        firefly_types::testing::skip("only root can run a job as another user");
    }
    let roots = cluster.ff(&["job", "submit", "--hold", "--name", "roots", "--", "true"]).ok();
    user(&["job", "submit", "--hold", "--name", "own", "--", "true"]).ok();
    let listed = user(&["job", "ls"]).ok();
    assert!(listed.contains("own") && !listed.contains("roots"), "{listed}");
    // `--me` means the token's user, not the local one.
    assert_eq!(user(&["squeue", "--me", "-h", "-o", "%j"]).ok(), "own\n");
    user(&["job", "stop", roots.trim()]).fails(1, "belongs to another user");
    user(&["node", "cordon", "n1"]).fails(1, "the operator role");
    user(&["token", "ls"]).fails(1, "the admin role");
    user(&["fs", "ls", "/"]).fails(1, "copy the cluster's cluster.toml");
    user(&["status"]).fails(1, "requires the cluster secret");
    with_token(&cluster, home.path(), "hush", &["job", "ls"]).fails(1, "invalid user token");
    with_token(&cluster, home.path(), "fft_00", &["job", "ls"]).fails(1, "this token is invalid");

    // After a failover, an operator uses a token file next to the address file.
    let (_, operator) = create(&["root", "--role", "operator"]);
    assert!(cluster.local.kill_role("scheduler").unwrap());
    eventually("the new leader accepts the token", || user(&["job", "hold", "own"]).code == 0);
    let directory = home.path().join("cluster");
    std::fs::create_dir(&directory).unwrap();
    std::fs::copy(cluster.local.state().join("cluster.toml"), directory.join("cluster.toml")).unwrap();
    std::fs::write(directory.join("token"), format!("{operator}\n")).unwrap();
    let mut command = Command::new(ff());
    command.arg("--state").arg(&directory).args(["job", "stop", "own", "--reason", "wrong data"]);
    ran(command).ok();

    // The audit log, and revocation.
    let acts: Value = serde_json::from_str(&cluster.ff(&["--json", "audit", "nobody"]).ok()).unwrap();
    let newest = &acts[0];
    assert_eq!(
        (&newest["did"], &newest["user"], &newest["detail"]),
        (&"stop".into(), &"root".into(), &"wrong data".into())
    );
    assert!(user(&["audit"]).ok().contains("wrong data"), "users see what others did to their jobs");
    cluster.ff(&["token", "revoke", &id]).ok();
    user(&["job", "ls"]).fails(1, "this token was revoked");
    assert!(!cluster.ff(&["token", "ls"]).ok().contains("nobody"));
}
