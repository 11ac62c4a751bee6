//! `firefly.scale` under the scheduler: failures and preemption are transparent to the training script.

use firefly_tests::{Cluster, HANG, eventually, eventually_within, python};
use serde_json::Value;
use std::time::Duration;

fn train(cluster: &Cluster, python: &str, options: &[&str], trainer: &[&str]) {
    let mut all = vec!["job", "submit", "-e", "OMP_NUM_THREADS=1", "-e", "PYTHONUNBUFFERED=1"];
    all.extend(options);
    all.extend(["--", python, "-m", "firefly.examples.digits", "--plan", "reproducible microbatch=16"]);
    all.extend(["--epochs", "6"]);
    all.extend(trainer);
    cluster.ff(&all).ok();
}

pub(crate) fn status(cluster: &Cluster, job: &str) -> Value {
    serde_json::from_str(&cluster.ff(&["--json", "job", "status", job]).ok()).unwrap()
}

/// Shell commands that exit with a job's code, and print its reason to standard error.
pub(crate) fn wait_and_explain(job: &str) -> String {
    format!("ff job wait {job} || {{ code=$?; ff job why {job} >&2; exit $code; }}")
}

/// Waits until the job's log contains `what`. Returns the whole log.
pub(crate) fn await_log(cluster: &Cluster, job: &str, what: &str) -> String {
    let mut logs = String::new();
    // Training takes minutes on a busy machine.
    eventually_within(HANG, what, || {
        // Each poll takes CPU time from the ranks.
        std::thread::sleep(Duration::from_millis(500));
        let ran = cluster.ff(&["job", "logs", job]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        logs = ran.out + &ran.err;
        assert!(status(cluster, job)["state"] != "failed", "{logs}");
        logs.contains(what)
    });
    logs
}

fn signal(pid: i32, signal: i32) {
    // SAFETY: kill takes no pointers; the cluster has just named this process.
    assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
}

/// The final digest of the weights and the optimizer state.
fn final_digest(cluster: &Cluster, job: &str) -> String {
    let logs = await_log(cluster, job, "weights and optimizer: ");
    let (_, final_digest) = logs.rsplit_once("weights and optimizer: ").unwrap_or_default();
    final_digest.lines().next().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_training_is_bitwise_reproducible_across_faults_suspensions_and_node_counts() {
    let Some(python) = python() else { return };
    let python = python.to_str().unwrap();
    let cluster = Cluster::start();
    let directory = cluster.dir().join("checkpoints");
    // Nothing is saved to disk before the suspension, so the killed rank recovers from the in-memory
    // checkpoint.
    let directory = ["--checkpoints", directory.to_str().unwrap(), "--every", "1000"];
    train(&cluster, python, &["-n", "2", "--suspendable=30s", "--max-restarts=3"], &directory);
    await_log(&cluster, "j1", "step 40:");
    let ranks = &status(&cluster, "j1")["attempts"][0]["ranks"];
    let pid = ranks[1]["pid"].as_i64().unwrap_or_else(|| panic!("{ranks:#}"));
    signal(pid as i32, libc::SIGKILL);
    let logs = await_log(&cluster, "j1", "resuming after step ");
    let (_, after) = logs.split_once("resuming after step ").unwrap();
    let after: u32 = after.lines().next().unwrap().parse().unwrap();
    assert!(after >= 39, "at most one of 40 steps may be repeated: {logs}");
    await_log(&cluster, "j1", "step 100:");
    cluster.ff(&["job", "suspend", "--wait", "j1"]).ok();
    cluster.ff(&["job", "resume", "j1"]).ok();
    let disturbed = final_digest(&cluster, "j1");
    // On another number of ranks, too.
    train(&cluster, python, &[], &[]);
    assert_eq!(final_digest(&cluster, "j2"), disturbed);
    shorten_timeouts(&cluster);
    let directory = cluster.dir().join("elastic");
    let directory = ["--checkpoints", directory.to_str().unwrap(), "--every", "20"];
    train(&cluster, python, &["-n", "1:2", "--suspendable=30s", "--max-restarts=3"], &directory);
    fail_one_node(&cluster, "j3");
    assert_eq!(final_digest(&cluster, "j3"), disturbed);
}

/// Shortens the timeouts. By default, declaring a silent node dead takes ten minutes, and so does growing a
/// job.
fn shorten_timeouts(cluster: &Cluster) {
    let path = cluster.local.state().join("conf/scheduler.toml");
    let before = std::fs::read_to_string(&path).unwrap();
    let policy = "agent_lease_ms = 8000\norphan_lease_ms = 9000\norphan_margin_ms = 1000\n\
                  quantum_ms = 500\nquantum_costs = 1\nsuspend_cost_ms = 500";
    std::fs::write(&path, format!("{before}\n[scheduler.policy]\n{policy}\n")).unwrap();
    cluster.ff(&["job", "policy", "--reload"]).ok();
}

/// Takes one of two nodes down until the job has resumed on the other.
fn fail_one_node(cluster: &Cluster, job: &str) {
    let runs_on = |nodes: u32| {
        eventually("the job runs on the available nodes", || {
            std::thread::sleep(Duration::from_millis(200));
            let status = status(cluster, job);
            let active = ["pending", "starting", "running", "suspending"];
            assert!(active.iter().any(|state| status["state"] == *state), "{status:#}");
            let newest = status["attempts"].as_array().and_then(|a| a.last()).cloned().unwrap_or_default();
            status["state"] == "running" && newest["nodes"] == nodes
        });
    };
    runs_on(2);
    await_log(cluster, job, "step 40:");
    // The job may have started on one node, and only the newest attempt lists its ranks.
    let newest = status(cluster, job)["attempts"].as_array().and_then(|a| a.last()).cloned().unwrap();
    let rank = &newest["ranks"][1];
    let agent = cluster.local.running(&format!("agent-{}", rank["node"])).unwrap().pid;
    // A node that is silent, and whose rank is gone.
    signal(agent, libc::SIGSTOP);
    signal(rank["pid"].as_i64().unwrap() as i32, libc::SIGKILL);
    runs_on(1);
    let steps = || cluster.ff(&["job", "logs", job]).ok().matches("step ").count();
    let before = steps();
    eventually("one node trains", || steps() > before);
    signal(agent, libc::SIGCONT);
}
