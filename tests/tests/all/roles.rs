//! Jobs with several roles, on real nodes.

use firefly_tests::{Cluster, eventually};
use serde_json::Value;

/// The server leaves its address and its pid in a file. The trainer compares that with what it was told.
const JOB: &str = r#"
name = "grpo"
main = "trainer"
env.HF_TOKEN = "hf_0123456789abcdefghij"

[roles.trainer]
nodes = 2
command = ["sh", "-c", """
until [ -e stop ]; do sleep 0.05; done
echo "$FIREFLY_ROLE $RANK of $WORLD_SIZE sees $FIREFLY_ROLES at $FIREFLY_ROLE_ROLLOUT_ADDR_API"
"""]

[roles.rollout]
port = ["api"]
max-restarts = 1
command = ["sh", "-c", "test ${#HF_TOKEN} = 23 || exit; echo $$ $MASTER_PORT $MASTER_ADDR:$FIREFLY_PORT_API > new; mv new server-$FIREFLY_EPOCH; exec sleep 600"]

[roles.setup]
command = ["true"]
"#;

#[test]
fn a_killed_server_returns_at_its_address_and_ends_with_the_trainer() {
    let (cluster, dir) = (Cluster::start(), tempfile::tempdir().unwrap());
    let ff = |args: &[&str]| cluster.ff(args).ok();
    let status = |job: &str| serde_json::from_str::<Value>(&ff(&["--json", "job", "status", job])).unwrap();
    let file = dir.path().join("job.toml").display().to_string();
    std::fs::write(&file, format!("workdir = {:?}\n{JOB}", dir.path())).unwrap();
    let server = |epoch: u32| {
        let path = dir.path().join(format!("server-{epoch}"));
        eventually("the server runs", || path.exists());
        let text = std::fs::read_to_string(path).unwrap();
        let (pid, ports) = text.trim().split_once(' ').unwrap();
        (pid.to_owned(), ports.to_owned())
    };
    let kill =
        |pid: &str| assert!(std::process::Command::new("kill").args(["-9", pid]).status().unwrap().success());

    assert_eq!(ff(&["job", "submit", "-f", &file]), "j1\n");
    let (pid, ports) = server(1);
    kill(&pid);
    assert_eq!(server(2).1, ports);
    assert!(ff(&["job", "status", "grpo"]).contains(", attempt 2)"));
    eventually("the third role has ended", || status("grpo")["roles"][2]["state"] == "succeeded");
    cluster.ff(&["job", "stop", "grpo+rollout"]).fails(1, "stop j1 with all its roles");
    std::fs::write(dir.path().join("stop"), "").unwrap();
    ff(&["job", "wait", "grpo"]);
    let (job, role) = (status("grpo"), status("1+1"));
    assert_eq!((&job["restarts"], &role["restarts"]), (&0.into(), &1.into()));
    assert_eq!((&role["name"], &role["state"]), (&"grpo+rollout".into(), &"succeeded".into()));
    let address = ports.split_once(' ').unwrap().1;
    let line = format!("[trainer] r1 | trainer 1 of 2 sees trainer,rollout,setup at {address}\n");
    assert!(ff(&["job", "logs", "grpo"]).contains(&line), "{line}");
    assert!(ff(&["job", "logs", "grpo+trainer"]).starts_with('r'));

    // A rerun has all roles. A server that has used up its restarts fails the job.
    ["stop", "server-1", "server-2"]
        .iter()
        .for_each(|name| std::fs::remove_file(dir.path().join(name)).unwrap());
    assert_eq!(ff(&["job", "rerun", "grpo"]), "j4\n");
    (1..=2).for_each(|epoch| kill(&server(epoch).0));
    eventually("the job fails", || status("j4")["state"] == "failed");
    assert!(status("j4")["reason"].as_str().unwrap().starts_with("role rollout: rank 0 on"));
    std::fs::write(&file, ff(&["job", "describe", "j4"])).unwrap();
    ff(&["job", "submit", "--hold", "-f", &file]);
    assert_eq!(status("j7")["roles"][1]["job"], "j8");
}

#[test]
fn two_jobs_on_two_nodes_run_side_by_side_unless_one_is_exclusive() {
    let cluster = Cluster::start();
    for options in [&[][..], &[], &["--exclusive"]] {
        cluster.ff(&[&["job", "submit", "-n", "2"], options, &["--", "sleep", "600"]].concat()).ok();
    }
    eventually("both run", || {
        let jobs: Vec<Value> = serde_json::from_str(&cluster.ff(&["--json", "job", "ls"]).ok()).unwrap();
        Vec::from_iter(jobs.iter().map(|job| &job["state"])) == ["running", "running", "pending"]
    });
}
