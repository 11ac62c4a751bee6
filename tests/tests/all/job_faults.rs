//! Incidents of real processes, and the actions that follow. The simulator of `scheduler-diagnosis` has the other faults.

use crate::notifications::webhook;
use firefly_tests::{Cluster, WAIT_TIMEOUT, eventually};
use serde_json::Value;

fn json(cluster: &Cluster, command: &str, job: &str) -> Value {
    serde_json::from_str(&cluster.ff(&["--json", "job", command, job]).ok()).expect("JSON")
}

#[test]
fn a_hang_is_reported_and_restarted_elsewhere_while_a_working_job_keeps_running() {
    let cluster = Cluster::start();
    let submit = |options: &str, script: &str| {
        let args = ["job", "submit", "--grace=0"].into_iter().chain(options.split(' '));
        cluster.ff(&args.chain(["--", "sh", "-c", script]).collect::<Vec<_>>()).ok().trim().to_owned()
    };
    let working = submit("--progress-timeout=12s", "while :; do echo working; sleep 1; done");
    let silent = submit("--progress-timeout=12s", "exec sleep 600");
    let (url, notifications) = webhook();
    let stops_once = "[ $FIREFLY_EPOCH = 1 ] || exit 0; kill -STOP $$";
    let options =
        format!("--hang-timeout=1s --on-hang=restart --notify=incident --env=FIREFLY_WEBHOOK={url}");
    let restarted = submit(&options, stops_once);
    let reported = submit("--hang-timeout=1s", stops_once);

    let notification = notifications.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!((&notification["event"], &notification["incident"]), (&"incident".into(), &"hang".into()));
    eventually("the second attempt succeeds", || {
        json(&cluster, "status", &restarted)["state"] == "succeeded"
    });
    let status = json(&cluster, "status", &restarted);
    let node = |attempt: usize| Value::from(format!("n{}", status["attempts"][attempt]["ranks"][0]["node"]));
    assert_ne!(node(0), node(1), "{status}");
    assert_eq!(
        (&status["incidents"][0]["cause"], &status["incidents"][0]["node"]),
        (&"stopped".into(), &node(0))
    );
    assert!(cluster.ff(&["job", "why", &restarted]).ok().contains("attempt 1 ended: hang in rank 0"));
    assert!(cluster.ff(&["job", "stacks", "--saved", &restarted]).ok().contains("stopped"));

    eventually("the hang is logged", || {
        let log = cluster.ff(&["job", "logs", &reported]);
        format!("{}{}", log.out, log.err).contains("rank 0 is stopped")
    });
    assert_eq!(json(&cluster, "status", &reported)["state"], "running");

    eventually("the silent job times out", || json(&cluster, "status", &silent)["state"] == "failed");
    assert_eq!(json(&cluster, "status", &working)["state"], "running");

    cluster.ff(&["down"]).ok();
    cluster.up();
    for job in [&restarted, &reported] {
        let why = json(&cluster, "why", job);
        assert_eq!(why["incidents"].as_array().unwrap().len(), 1, "{why}");
        assert!(why["why"].to_string().contains("(attempt 1; ended after"), "{why}");
        assert_eq!(why["why"].to_string().matches("rank 0 is stopped").count(), 1, "{why}");
    }
}
