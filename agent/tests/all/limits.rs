//! Tests of job resource limits.

use crate::support::{Cluster, alive, kill, running, script, until};
use firefly_proto::scheduler as wire;
use std::path::PathBuf;
use wire::JobState;

/// Starts a cluster, or skips the test if the agent cannot use cgroups.
async fn cluster(settings: &str) -> Option<Cluster> {
    let cluster = Cluster::with_settings(4, |_| settings.to_owned()).await;
    let uncontained = cluster.agent_logs().contains("job resource limits are not enforced");
    if uncontained {
        firefly_types::testing::skip("cgroups cannot be used here");
    }
    (!uncontained).then_some(cluster)
}

/// The cgroups of a process in all hierarchies.
fn groups(pid: u32) -> Vec<PathBuf> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    text.lines().filter(|line| line.contains("/firefly-")).map(PathBuf::from).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_over_its_memory_limit_is_killed_with_a_reason() {
    let Some(cluster) = cluster("{}").await else { return };
    // `tail` buffers the whole unterminated line.
    let greedy = script(1, 1, "head -c 200000000 /dev/zero | tail > /dev/null");
    let limited = wire::JobSpec { memory_per_node_bytes: 64 << 20, ..greedy.clone() };
    let job = cluster.submit(limited).await;
    let done = cluster.wait_state(job, JobState::Failed).await;
    let reason = "out of memory: the job used 64MiB on this node and requested 64MiB; request more \
         with --memory";
    assert_eq!(done.reason, format!("rank 0 on n1 exited with code 137: {reason}"));
    assert!(cluster.lines(job).await.contains(&format!("0: {reason}")));
    // A job without a memory request, or with whole nodes, has no limit.
    let job = cluster.submit(greedy.clone()).await;
    cluster.wait_state(job, JobState::Succeeded).await;
    let job =
        cluster.submit(wire::JobSpec { exclusive: true, memory_per_node_bytes: 64 << 20, ..greedy }).await;
    cluster.wait_state(job, JobState::Succeeded).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_bomb_stops_at_the_limit_and_ends_with_its_job() {
    let Some(cluster) = cluster(r#"{"limits": {"processes": 30}}"#).await else { return };
    let text = "bomb() { bomb | bomb & }; bomb 2> /dev/null; sleep 0.3
                n=0; while [ $n -lt 40 ]; do sleep 1000 & n=$((n + 1)); done; echo more than allowed";
    let job = cluster.submit(script(1, 1, text)).await;
    let up = cluster.wait(job, "it has run", |job| running(job) || job.state() == JobState::Failed).await;
    let done = cluster.wait_state(job, JobState::Failed).await;
    assert!(!cluster.lines(job).await.contains(&"0: more than allowed".to_owned()), "{done:?}");
    assert!(!alive(up.attempts[0].ranks[0].pid));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_detached_daemon_ends_with_its_job_even_if_the_shim_was_killed() {
    let Some(mut cluster) = cluster("{}").await else { return };
    let file = cluster.dir.path().join("daemon");
    let text = format!(
        "env -i setsid sh -c 'echo $$ > {0}.new; mv {0}.new {0}; exec sleep 1000' & exec sleep 1000",
        file.display()
    );
    let job = cluster.submit(script(1, 1, &text)).await;
    let rank = cluster.wait(job, "it runs", running).await.attempts[0].ranks[0].pid;
    let daemon: u32 =
        until("there is a daemon", async || std::fs::read_to_string(&file).ok()?.trim().parse().ok()).await;
    let held = groups(daemon);
    assert!(!held.is_empty() && held == groups(rank), "{held:?}");
    // A new agent adopts the running rank.
    cluster.kill_agent(1);
    cluster.start_agent(1, 4, None);
    cluster.nodes_ready(1).await;
    assert!(alive(daemon) && groups(daemon) == held);
    let status =
        std::fs::read_to_string(cluster.rank_dir(1, &format!("j{job}.a1.r0")).join("status.json")).unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    kill(u32::try_from(status["shim"]["pid"].as_u64().unwrap()).unwrap());
    cluster.wait(job, "the attempt is over", |job| job.epoch == 2).await;
    until("the daemon is gone", async || (!alive(daemon)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_without_limits_leave_the_reserve_and_spare_a_job_within_its_request() {
    // An agent without a reserve reports the machine's memory.
    let Some(first) = cluster(r#"{"limits": {"reserved_memory": "0"}}"#).await else { return };
    let total = first.node().await.unwrap().memory_bytes;
    drop(first);
    let settings = format!(r#"{{"limits": {{"reserved_memory": "{}MiB"}}}}"#, (total >> 20) - 96);
    let Some(cluster) = cluster(&settings).await else { return };
    assert_eq!(cluster.node().await.unwrap().memory_bytes, 96 << 20);
    let hold = script(1, 1, "dd if=/dev/zero bs=48M count=1 | sleep 1000");
    let modest = wire::JobSpec { memory_per_node_bytes: 64 << 20, ..hold };
    let modest = cluster.submit(modest).await;
    let pid = cluster.wait(modest, "it runs", running).await.attempts[0].ranks[0].pid;
    until("it has its memory", async || (resident_mib(pid) >= 48).then_some(())).await;
    // The first worker that is killed ends the job.
    let workers = "for n in $(seq 40); do (dd if=/dev/zero of=/dev/null bs=4M || kill $$) & done; wait";
    let greedy = cluster.submit(script(1, 1, workers)).await;
    let reason = cluster.wait_state(greedy, JobState::Failed).await.reason;
    assert!(reason.contains("the node ran out of memory"), "{reason}");
    assert!(resident_mib(pid) >= 48, "the job within its request was killed");
}

/// The memory of a process's children.
fn resident_mib(pid: u32) -> u64 {
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let kib = |child: &str| {
        let status = read(format!("/proc/{child}/status"));
        status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<u64>().ok()
    };
    read(format!("/proc/{pid}/task/{pid}/children")).split_whitespace().filter_map(kib).sum::<u64>() >> 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_cgroups_jobs_are_warned_and_lose_their_oom_score_beyond_their_request() {
    let cluster = Cluster::with_settings(4, |_| r#"{"limits": {"cgroups": false}}"#.into()).await;
    let cause = "the agent's configuration has `cgroups = false`";
    let unavailable = cluster.node().await.unwrap().unavailable;
    for feature in ["memory-limit", "cpu-limit", "process-limit", "device-filter"] {
        assert_eq!(unavailable[feature], cause);
    }
    let unlimited = cluster.submit(script(1, 1, "cat /proc/self/oom_score_adj")).await;
    assert_eq!(cluster.lines(unlimited).await, ["0: 1000"]);
    // Each rank stays below the request, but the two together exceed it.
    let text = "score() { cat /proc/self/oom_score_adj; }
                [ $RANK = 1 ] || [ $(score) = 1000 ] || echo protected
                { head -c 20M /dev/zero; until [ $(score) = 1000 ]; do sleep 0.1; done; } | tail > /dev/null";
    let job = cluster.submit(wire::JobSpec { memory_per_node_bytes: 32 << 20, ..script(1, 2, text) }).await;
    let warning = format!("0: ff: warning: unavailable on this node: memory-limit, process-limit: {cause}");
    assert_eq!(cluster.lines(job).await, [warning.as_str(), "0: protected"]);
}

/// A file system of its own. The agent reserves a tenth of its disk, which the machine's disk may not have free.
struct ScratchDisk(tempfile::TempDir);

impl ScratchDisk {
    fn mount(options: &str) -> Option<Self> {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let options = std::ffi::CString::new(options).unwrap();
        let flags = rustix::mount::MountFlags::empty();
        rustix::mount::mount("scratch", dir.path(), "tmpfs", flags, Some(options.as_c_str())).ok()?;
        Some(Self(dir))
    }
}

impl Drop for ScratchDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.0.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_requested_tmp_is_private_limited_and_removed() {
    let Some(disk) = ScratchDisk::mount("size=160m") else {
        return firefly_types::testing::skip("needs root to mount");
    };
    let settings = format!(r#"{{"limits": {{"tmp_capacity": "100MiB", "tmp_dir": {:?}}}}}"#, disk.0.path());
    let cluster = Cluster::with_settings(4, |_| settings).await;
    if cluster.node().await.unwrap().tmp_bytes == 0 {
        return firefly_types::testing::skip("needs root, loop devices and mkfs.ext4");
    }
    let wants = |mib: u64, text: &str| wire::JobSpec { tmp_per_node_bytes: mib << 20, ..script(1, 1, text) };
    // Any user can use the full requested size, but not much more.
    let greedy = cluster
        .submit(wants(
            60,
            "ls -A /tmp; stat -c %a /tmp; head -c 60M /dev/zero > /tmp/all && echo enough
             head -c 20M /dev/zero > /tmp/more 2> /dev/null || echo full; touch /var/tmp && echo others go on",
        ))
        .await;
    assert_eq!(cluster.lines(greedy).await, ["0: 1777", "0: enough", "0: full", "0: others go on"]);
    let mounts = cluster.agent_dir(1).join("tmp");
    let files = std::fs::read_dir(disk.0.path()).unwrap().next().unwrap().unwrap().path();
    let is_empty = |dir: &PathBuf| std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none());
    until("it is gone", async || (is_empty(&mounts) && is_empty(&files)).then_some(())).await;
    // A job waits while other jobs hold the space.
    let first = cluster.submit(wants(60, "exec sleep 1000")).await;
    cluster.wait(first, "it runs", running).await;
    let second = cluster.submit(wants(60, "exec sleep 1000")).await;
    let request = wire::GetJobRequest { job: second.to_string() };
    let why = cluster.client().await.why_job(request).await.unwrap().into_inner();
    assert!(why.binding == "no-room" && why.lines[0].contains("60 MiB for a /tmp"), "{why:?}");
    for job in [second, first] {
        let request = wire::StopJobRequest { job: job.to_string(), reason: String::new() };
        cluster.client().await.stop_job(request).await.unwrap();
    }
    until("nothing is left", async || (is_empty(&mounts) && is_empty(&files)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_of_a_job_share_the_default_private_tmp() {
    if !rustix::process::geteuid().is_root() {
        return firefly_types::testing::skip("needs root to mount");
    }
    let cluster = Cluster::with_settings(4, |_| r#"{"limits": {"tmp": "1MiB"}}"#.into()).await;
    let text = "if [ $RANK = 0 ]; then ls -A /tmp; echo hello > /tmp/new; mv /tmp/new /tmp/word; head -c 2000000 /dev/zero > /tmp/much || echo full
                else until [ -e /tmp/word ]; do sleep 0.02; done; cat /tmp/word; fi";
    let job = cluster.submit(script(1, 2, text)).await;
    let mut lines = cluster.lines(job).await;
    lines.retain(|line| !line.contains("No space"));
    lines.sort();
    assert_eq!(lines, ["0: full", "1: hello"]);
    let dir = cluster.agent_dir(1).join("tmp");
    until("it is gone", async || (std::fs::read_dir(&dir).ok()?.count() == 0).then_some(())).await;
}
