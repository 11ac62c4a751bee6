//! State directories that are copied, moved or partly broken.

use firefly_local::{LocalCluster, Shape};
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SMALL: Shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 1 };

/// A state directory that no [`Cluster`] manages.
struct StateDirectory(PathBuf);

impl StateDirectory {
    fn ff(&self, args: &[&str]) -> Ran {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&self.0).args(args);
        ran(command)
    }
}

impl Drop for StateDirectory {
    fn drop(&mut self) {
        let _ = LocalCluster::at(&self.0).stop(Duration::from_secs(5), |_| ());
    }
}

fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(from).arg(to);
    ran(cp).ok();
}

fn is_held(job: &serde_json::Value) -> bool {
    job["state"].as_str().unwrap().eq_ignore_ascii_case("held")
}

#[test]
fn a_copy_of_the_state_directory_does_not_affect_the_original() {
    let mut cluster = Cluster::start_shape(&SMALL);
    let mount = cluster.mount();
    std::fs::write(mount.join("before"), "one").unwrap();
    cluster.ff(&["run", "-d", "--hold", "--name", "waits", "--", "true"]).ok();
    cluster.unmount();
    cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
    let directory = StateDirectory(cluster.dir().join("copy"));
    copy(cluster.local.state(), &directory.0);
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let mount = cluster.mount();
    std::fs::write(mount.join("after"), "two").unwrap();
    // A copy of a running cluster also has the original's process records.
    let live_copy = StateDirectory(cluster.dir().join("hasty"));
    copy(cluster.local.state(), &live_copy.0);

    for directory in [&directory, &live_copy] {
        assert!(directory.ff(&["down"]).ok().contains("nothing was running"));
        directory.ff(&["up"]).fails(1, "is a copy of");
    }
    directory.ff(&["up", "--as-copy"]).ok();
    assert_eq!(directory.ff(&["fs", "ls", "/"]).ok().matches("before").count(), 1);
    assert!(!directory.ff(&["fs", "ls", "/"]).ok().contains("after"), "it shows the original's files");
    directory.ff(&["fs", "rm", "/before"]).ok();
    let jobs = |text: String| serde_json::from_str::<Vec<serde_json::Value>>(&text).unwrap();
    assert!(!jobs(directory.ff(&["--json", "job", "ls", "--all"]).ok()).iter().any(is_held));
    assert!(jobs(cluster.ff(&["--json", "job", "ls"]).ok()).iter().any(is_held));
    directory.ff(&["down"]).ok();
    assert_eq!(std::fs::read_to_string(mount.join("before")).unwrap(), "one");

    // From now on it is a cluster like any other, and can be moved.
    let moved = StateDirectory(cluster.dir().join("moved"));
    std::fs::rename(&directory.0, &moved.0).unwrap();
    assert!(moved.ff(&["up"]).ok().contains("moved here from"));
    assert!(!moved.ff(&["fs", "ls", "/"]).ok().contains("before"));
    assert!(cluster.is_whole());
}

#[test]
fn a_role_that_cannot_start_does_not_block_the_others() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let data = cluster.local.state().join("storage-3");
    std::fs::write(&data, "not a folder").unwrap();
    cluster.ff(&["up"]).fails(1, "storage-3");
    let down: Vec<String> = cluster
        .local
        .roles()
        .unwrap()
        .into_iter()
        .filter(|role| cluster.local.running(role).is_none())
        .collect();
    assert_eq!(down, ["storage-3"]);
    std::fs::remove_file(&data).unwrap();
    eventually("the server is restarted and every chain serves", || cluster.is_whole());

    // Data of another cluster, for instance from a backup of its directory.
    cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
    std::fs::write(cluster.local.state().join("meta/cluster"), format!("{:032x}", 7)).unwrap();
    cluster.ff(&["up"]).fails(1, "meta: it holds data of cluster");
}

#[test]
fn a_new_binary_is_deployed_while_a_mount_and_a_job_keep_running() {
    let mut cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let mount = cluster.mount();
    std::fs::write(mount.join("file"), "text").unwrap();
    let directory = cluster.dir().join("new");
    std::fs::create_dir(&directory).unwrap();
    let new = directory.join("ff");
    std::fs::copy(ff(), &new).unwrap();
    let run = |args: &[&str]| {
        let mut command = Command::new(&new);
        command.arg("--state").arg(cluster.local.state()).args(args);
        ran(command).ok()
    };
    run(&[
        "run",
        "-d",
        "--name",
        "goes-on",
        "--",
        "sh",
        "-c",
        "while [ ! -e /proc/1/nothing ]; do sleep 0.1; done",
    ]);
    assert!(run(&["status"]).contains("running a different binary than this"));
    run(&["up", "--restart"]);
    assert!(!run(&["status"]).contains("running a different binary than this"));
    assert_eq!(std::fs::read_to_string(mount.join("file")).unwrap(), "text");
    std::fs::write(mount.join("file"), "more").unwrap();
    let jobs: Vec<serde_json::Value> = serde_json::from_str(&run(&["--json", "job", "ls"])).unwrap();
    assert_eq!(
        (jobs.len(), &jobs[0]["state"], &jobs[0]["epoch"]),
        (1, &"running".into(), &1.into()),
        "{jobs:?}"
    );
}

#[test]
#[ignore = "waits for the deadlines of the command"]
fn slow_down_stops_a_cluster_whose_scheduler_hangs() {
    let cluster = Cluster::start_shape(&SMALL);
    // SAFETY: kill takes no pointers.
    unsafe { libc::kill(cluster.local.running("scheduler").unwrap().pid, libc::SIGSTOP) };
    let down = cluster.ff(&["down"]);
    assert!(down.err.contains("cannot stop the jobs"), "{}", down.err);
    down.ok();
    assert!(cluster.local.roles().unwrap().iter().all(|role| cluster.local.running(role).is_none()));
}

#[test]
fn simulated_nodes_have_their_own_names_and_gpus() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = StateDirectory(dir.path().join("state"));
    let ff = |line: &str| cluster.ff(&Vec::from_iter(line.split(' ')));
    let nodes = "--node big,gpus=4,gpu-type=H100,label=ib --node small,gpu-type=L4,gpu-memory=24GiB";
    ff(&format!("up --port-base 0 --storage-servers 1 --replication 1 {nodes}")).ok();
    let listed = ff("--json node ls").ok();
    for (wish, host, devices) in [("--gpus 4 --constraint ib", "big", 4), ("--gpu-type l4", "small", 1)] {
        let ran = ff(&format!("run {wish} -- printenv CUDA_VISIBLE_DEVICES"));
        assert_eq!(ran.ok().split(',').count(), devices);
        assert!(listed.contains(&format!("\"{host}\"")), "{listed}");
    }
    assert_eq!(ff("srun -w small printenv SLURMD_NODENAME").ok(), "small\n");
    let srun = format!("{} --state {} srun", firefly_tests::ff().display(), cluster.0.display());
    let step = |gpu_type| format!("{srun} -N1 --gres=gpu:{gpu_type}:1 printenv SLURMD_NODENAME");
    assert_eq!(ff(&format!("salloc -N2 {}", step("l4"))).ok(), "small\n");
    ff(&format!("salloc -w big --gres=gpu:1 {}", step("l4"))).fails(2, "no GPU of the type l4");
}

#[test]
fn a_job_needs_a_group_if_every_simulated_node_has_one() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = StateDirectory(dir.path().join("state"));
    let ff = |line: &str| cluster.ff(&Vec::from_iter(line.split(' ')));
    ff("up --port-base 0 --storage-servers 1 --replication 1 --node a,group=train").ok();
    ff("job submit -- true").fails(2, "choose from train");
    ff("job submit --group train -n 2 -- true").fails(2, "has only 1");
}

#[test]
fn a_team_keeps_its_quota_and_reservation_and_is_charged_by_gpu_type() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = StateDirectory(dir.path().join("state"));
    let ff = |line: &str| cluster.ff(&Vec::from_iter(line.split(' ')));
    let nodes = "--node big,gpus=4,gpu-type=H100 --node small,gpu-type=L4";
    ff(&format!("up --port-base 0 --storage-servers 1 --replication 1 {nodes}")).ok();
    ff("srun -A =grant --gres=gpu:l4:1 true").ok();
    let user = ff("sacct -nXP -o User").ok().trim().to_owned();
    let path = cluster.0.join("conf/scheduler.toml");
    let policy = format!(
        "[scheduler.policy]\ngpu_prices = {{ h100 = 3600, l4 = 0.5 }}\nteams.speech = {{}}\n\
         [scheduler.policy.teams.vision]\nusers = {{ {user:?} = 1 }}\ngpus = {{ h100 = 2 }}\n\
         max_time_limit_ms = 3600000\nbudget_gpu_hours = 5\n"
    );
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + "\n" + &policy).unwrap();
    ff("job policy --reload").ok();

    ff("run --gpus 3 -- true").fails(2, "2 of the GPU type h100");
    ff("srun -A speech true").fails(2, "not a member");
    ff("node reserve big --team speech --for 1h").ok();
    assert_eq!(ff("sinfo -h -t resv -o %N").ok(), "big\n");
    assert!(ff("run -d --gpus 2 -- true").err.contains("gets the maximum of 1h"));
    assert!(ff("job why j2").ok().contains("reserved for the team speech"));
    ff("node maintenance rm 1").ok();
    ff("job wait j2").ok();

    let csv = ff("job acct --by account,gpu-type --csv").ok();
    let row = |start: &str| csv.lines().find_map(|line| line.strip_prefix(start)).expect(&csv);
    assert_eq!(row("account,gpu_type,"), "gpu_hours,idle_gpu_hours,core_hours,rank_hours,node_hours,cost");
    row("'=grant,L4,");
    let figures = Vec::from_iter(row("vision,H100,").split(',').map(|cell| cell.parse::<f64>().unwrap()));
    assert!(figures[5] > 0.0 && (figures[5] - figures[0] * 3_600.0).abs() < 0.01, "{csv}");
    assert!(ff("job acct -A vision").ok().contains("of its budget of 5.0 GPU hours"));
    assert_eq!(ff("sacct -nXP -A vision -o JobID,Account").ok(), "2|vision\n");
}
