//! People who do not hold the cluster's secret, on a machine that is no member, and what they may do there.

use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// `ff` as a person runs it who has a token and nothing else.
fn with_token(cluster: &Cluster, home: &Path, token: &str, args: &[&str]) -> Ran {
    let mut command = Command::new(ff());
    let schedulers = cluster.local.context().expect("the cluster").cluster.scheduler;
    command.env_remove("FIREFLY_STATE").env_remove("XDG_STATE_HOME").env("HOME", home).current_dir("/");
    command.env("FIREFLY_TOKEN", token).env("FIREFLY_SCHEDULER", schedulers).args(args);
    ran(command)
}

#[test]
fn a_person_with_a_token_works_from_elsewhere_whichever_scheduler_leads() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
    cluster.ff(&["up"]).ok();
    std::fs::set_permissions(cluster.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let home = tempfile::tempdir().unwrap();
    let create = |args: &[&str]| {
        let said = cluster.ff(&[&["--json", "token", "create"], args].concat()).ok();
        let made: Value = serde_json::from_str(&said).unwrap();
        (made["id"].to_string(), made["token"].as_str().unwrap().to_owned())
    };
    cluster.ff(&["token", "create", "no-such-user"]).fails(1, "--uid");
    cluster.ff(&["token", "create", "nobody", "--expires", "0s"]).fails(1, "lifetime must be more than zero");
    let (id, token) = create(&["nobody", "--expires", "1h"]);
    let person = |args: &[&str]| with_token(&cluster, home.path(), &token, args);

    // The job is nobody's, and does not get the token.
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } == 0 {
        let said = person(&["run", "--", "sh", "-c", "id -un; env"]).ok();
        assert!(said.starts_with("nobody\n") && !said.contains("fft_"), "{said}");
    } else {
        firefly_types::testing::skip("only root can run a job as another user");
    }
    let roots = cluster.ff(&["job", "submit", "--hold", "--name", "roots", "--", "true"]).ok();
    person(&["job", "submit", "--hold", "--name", "own", "--", "true"]).ok();
    let listed = person(&["job", "ls"]).ok();
    assert!(listed.contains("own") && !listed.contains("roots"), "{listed}");
    // "Mine" are those of the token's user, whoever uses it on this machine.
    assert_eq!(person(&["squeue", "--me", "-h", "-o", "%j"]).ok(), "own\n");
    person(&["job", "stop", roots.trim()]).fails(1, "belongs to another user");
    person(&["node", "cordon", "n1"]).fails(1, "the operator role");
    person(&["token", "ls"]).fails(1, "the admin role");
    person(&["fs", "ls", "/"]).fails(1, "requires the cluster secret");
    with_token(&cluster, home.path(), "hush", &["job", "ls"]).fails(1, "invalid user token");
    with_token(&cluster, home.path(), "fft_00", &["job", "ls"]).fails(1, "this token is invalid");

    // Another scheduler leads now. An operator's token is in a file, beside the cluster's description.
    let (_, operator) = create(&["root", "--role", "operator"]);
    assert!(cluster.local.kill_role("scheduler").unwrap());
    eventually("the new leader accepts the token", || person(&["job", "hold", "own"]).code == 0);
    let folder = home.path().join("cluster");
    std::fs::create_dir(&folder).unwrap();
    std::fs::copy(cluster.local.state().join("cluster.toml"), folder.join("cluster.toml")).unwrap();
    std::fs::write(folder.join("token"), format!("{operator}\n")).unwrap();
    let mut command = Command::new(ff());
    command.arg("--state").arg(&folder).args(["job", "stop", "own", "--reason", "wrong data"]);
    ran(command).ok();

    // Who did it, and the end of the token.
    let acts: Value = serde_json::from_str(&cluster.ff(&["--json", "audit", "nobody"]).ok()).unwrap();
    let newest = &acts[0];
    assert_eq!(
        (&newest["did"], &newest["user"], &newest["detail"]),
        (&"stop".into(), &"root".into(), &"wrong data".into())
    );
    assert!(person(&["audit"]).ok().contains("wrong data"), "users see what others did to their jobs");
    cluster.ff(&["token", "revoke", &id]).ok();
    person(&["job", "ls"]).fails(1, "this token was revoked");
    assert!(!cluster.ff(&["token", "ls"]).ok().contains("nobody"));
}
