//! A job's files, paths and identity harm neither the agent nor other jobs.

use crate::support::{Cluster, quick, running, script, until};
use firefly_proto::scheduler::{self as wire, JobState};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};
use rustix::thread::UnshareFlags;
use scheduler_server::Policy;
use std::ffi::CString;
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Gives the test's thread, and the agents that it starts, mounts of their own. Returns false without root.
fn has_private_mounts() -> bool {
    // SAFETY: the table of descriptors stays shared.
    let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) };
    let private = MountPropagationFlags::REC | MountPropagationFlags::PRIVATE;
    let has_them = unshared.and_then(|()| mount_change("/", private)).is_ok();
    if !has_them {
        firefly_types::testing::skip("needs root to mount");
    }
    has_them
}

struct Mount(PathBuf);

impl Mount {
    fn new(path: PathBuf, kind: &str, options: &str) -> Self {
        fs::create_dir(&path).unwrap();
        mount("test", &path, kind, MountFlags::empty(), &*CString::new(options).unwrap()).unwrap();
        Self(path)
    }

    /// A FUSE mount whose server, the returned device, never answers.
    fn hung(path: PathBuf) -> (Self, fs::File) {
        let device = fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        (Self::new(path, "fuse", &options), device)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

async fn cluster_of(policy: Policy, slots: u32, before: impl FnOnce(&Cluster) -> Mount) -> (Cluster, Mount) {
    let mut cluster = Cluster::start(policy, &[]).await;
    let mount = before(&cluster);
    fs::write(cluster.dir.path().join("agent1.json"), r#"{"checks": {"disabled": ["disk"]}}"#).unwrap();
    cluster.start_agent(1, slots, None);
    cluster.nodes_ready(1).await;
    (cluster, mount)
}

async fn stop(cluster: &Cluster, job: u64) -> wire::Job {
    let request = wire::StopJobRequest { job: job.to_string(), ..Default::default() };
    cluster.client().await.stop_job(request).await.unwrap();
    cluster.wait_state(job, JobState::Stopped).await
}

async fn exists(path: &Path) {
    until("the job has created its file", async || path.exists().then_some(())).await;
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_full_disk_the_lease_is_renewed_and_jobs_stop_and_end() {
    if !has_private_mounts() {
        return;
    }
    let small = |cluster: &Cluster| Mount::new(cluster.agent_dir(1), "tmpfs", "size=2m,nr_inodes=200");
    let (mut cluster, disk) = cluster_of(quick(), 2, small).await;
    let dir = cluster.dir.path().to_owned();
    let wait = |name: &str| format!("cd {}; touch {name}; until [ -e go ]; do sleep 0.05; done", text(&dir));
    let stopped = script(1, 1, &format!("trap 'touch saved; exit 0' TERM; {}", wait("first")));
    let stopped = cluster.submit(wire::JobSpec { grace_ms: 60_000, ..stopped }).await;
    let report = "for n in 1 2 3; do echo saved $n >$FIREFLY_CONTROL/say; sleep 0.05; done";
    let finished = cluster.submit(script(1, 1, &format!("{}; {report}", wait("second")))).await;
    exists(&dir.join("first")).await;
    exists(&dir.join("second")).await;

    let fill = || {
        let _ = fs::write(disk.0.join(format!("filler.{:?}", std::time::Instant::now())), vec![1; 2 << 20]);
        (0..200).for_each(|n| drop(fs::write(disk.0.join(format!("empty.{n}")), "")));
    };
    fill();
    cluster.kill_agent(1);
    cluster.start_agent(1, 2, None);
    let full_since = firefly_types::clock::boottime().0;
    let renewed = || fs::read_to_string(disk.0.join("lease")).ok()?.trim().parse::<u64>().ok();
    until("the lease is renewed", async || renewed().filter(|at| *at > full_since)).await;

    stop(&cluster, stopped).await;
    assert!(dir.join("saved").exists(), "the job got SIGTERM");
    let ranks = || fs::read_dir(disk.0.join("ranks")).unwrap().count();
    until("the stopped rank is deleted", async || (ranks() == 1).then_some(())).await;
    fill();
    fs::write(dir.join("go"), "").unwrap();
    let done = cluster.wait_state(finished, JobState::Succeeded).await;
    assert_eq!((done.epoch, done.saved_step), (1, 3), "{done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_meets_a_full_disk_starts_once_there_is_space() {
    if !has_private_mounts() {
        return;
    }
    let mut disk = None;
    let mut cluster = Cluster::with_settings(1, |dir| {
        disk = Some(Mount::new(dir.join("agent1"), "tmpfs", "size=2m"));
        r#"{"checks": {"min_free_space": "4KiB"}}"#.to_owned()
    })
    .await;
    let filler = cluster.agent_dir(1).join("filler");
    // The rest has space for the rank's order, but not for its reserved files.
    fs::write(&filler, vec![1; 2 << 20]).unwrap_err();
    let length = filler.metadata().unwrap().len();
    fs::File::options().write(true).open(&filler).unwrap().set_len(length - (12 << 10)).unwrap();
    let job = cluster.submit(script(1, 1, "true")).await;
    let node =
        until("the node is cordoned", async || cluster.node().await.filter(|n| n.state == "cordoned")).await;
    assert!(node.reason.starts_with("the check disk failed"), "{node:?}");
    fs::remove_file(filler).unwrap();
    // A new agent runs its checks at once.
    cluster.kill_agent(1);
    cluster.start_agent(1, 1, None);
    cluster.wait_state(job, JobState::Succeeded).await;
    drop((cluster, disk));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_with_blocking_paths_fail_or_stop_and_the_node_stays_ready() {
    if !has_private_mounts() {
        return;
    }
    let mut device = None;
    let hung = |cluster: &Cluster| {
        let (mount, server) = Mount::hung(cluster.dir.path().join("hung"));
        device = Some(server);
        mount
    };
    let (cluster, hung) = cluster_of(Policy { strikes: 1, ..quick() }, 4, hung).await;
    let fifo = cluster.dir.path().join("fifo");
    rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
    let job = || script(1, 1, "true");
    let without_reader = cluster.submit(wire::JobSpec { output: text(&fifo), ..job() }).await;
    let failed = cluster.wait_state(without_reader, JobState::Failed).await;
    assert!(failed.reason.contains("a FIFO needs a reader"), "{}", failed.reason);

    let mut blocked = Vec::new();
    for spec in [
        wire::JobSpec { output: text(hung.0.join("out")), ..job() },
        wire::JobSpec { env: [(firefly_types::STATE.into(), text(&hung.0))].into(), ..job() },
        wire::JobSpec { working_directory: text(hung.0.join("work")), ..job() },
        wire::JobSpec { command: vec![text(hung.0.join("program"))], ..job() },
    ] {
        blocked.push(cluster.submit(spec).await);
    }
    for job in &blocked[2..] {
        cluster.wait(*job, "its process exists", running).await;
    }
    for job in blocked {
        let stopped = stop(&cluster, job).await;
        assert!(!format!("{stopped:?}").contains("its shim"), "the shim itself has ended it: {stopped:?}");
    }
    cluster.wait_state(cluster.submit(job()).await, JobState::Succeeded).await;
    assert_eq!(cluster.node().await.unwrap().state, "ready");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the timeouts of an output file and of a stuck shim"]
async fn slow_a_hung_output_file_fails_the_job_and_a_stuck_shim_is_killed() {
    if !has_private_mounts() {
        return;
    }
    let mut cluster = Cluster::start(Policy { strikes: 1, max_fault_requeues: 0, ..quick() }, &[1]).await;
    let (hung, _device) = Mount::hung(cluster.dir.path().join("hung"));
    let job =
        cluster.submit(wire::JobSpec { output: text(hung.0.join("out")), ..script(1, 1, "true") }).await;
    cluster.wait_state(job, JobState::Starting).await;
    cluster.start_agent(2, 1, Some(&cluster.dir.path().join("never")));
    let stuck = cluster.submit(script(1, 1, "true")).await;
    exists(&cluster.rank_dir(2, "j2.a1.r0")).await;
    stop(&cluster, stuck).await;
    let failed = cluster.wait_state(job, JobState::Failed).await;
    assert!(failed.reason.contains("hung/out: its file system has not responded"), "{}", failed.reason);
    cluster.nodes_ready(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the timeout of an output file"]
async fn slow_a_job_outlasts_an_outage_of_its_output_file_system() {
    if !has_private_mounts() {
        return;
    }
    let cluster = Cluster::start(Policy { strikes: 1, restart_initial_ms: 3_000, ..quick() }, &[1]).await;
    let (hung, device) = Mount::hung(cluster.dir.path().join("hung"));
    let output = hung.0.join("out");
    let job = cluster.submit(wire::JobSpec { output: text(&output), ..script(1, 1, "echo result") }).await;
    let has_ended = |job: &wire::Job| job.attempts.first().is_some_and(|first| first.ended_unix_ms > 0);
    let requeued = cluster.wait(job, "the first attempt has ended", has_ended).await;
    assert_ne!(requeued.state(), JobState::Failed, "{}", requeued.reason);
    drop((hung, device));
    cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(fs::read_to_string(output).unwrap(), "result\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jobs_directories_are_private_limited_and_deleted() {
    if !has_private_mounts() {
        return;
    }
    let cluster = Cluster::with_settings(2, |_| r#"{"limits": {"tmp": "1MiB"}}"#.into()).await;
    let dir = cluster.dir.path();
    fs::set_permissions(dir, fs::Permissions::from_mode(0o1777)).unwrap();
    let of = |user: &str, uid, text: &str| wire::JobSpec {
        user: user.into(),
        uid,
        gid: 65_534,
        umask: Some(0o002),
        ..script(1, 1, text)
    };
    let owner = format!(
        "cd {}; for t in /proc/$PPID/task/*; do kill -0 ${{t##*/}} 2>/dev/null && echo signalled; done
         mkdir -p $FIREFLY_SHADOW/$(seq -s/ 300); chmod 0 $FIREFLY_SHADOW/1
         fallocate -l 65M $FIREFLY_STATUS/large 2>/dev/null || echo limited
         echo $FIREFLY_STATUS $FIREFLY_SHADOW $FIREFLY_TRACE agent1/tmp/j1.a1 >new; mv new paths; sleep 1000",
        text(dir)
    );
    let owner =
        cluster.submit(wire::JobSpec { output: text(dir.join("out")), ..of("nobody", 65_534, &owner) }).await;
    exists(&dir.join("paths")).await;
    let other = format!(
        "cd {}; exec 2>/dev/null; for path in $(cat paths); do ls $path || echo denied; done
         mkdir ${{FIREFLY_SHADOW%/*}}/j3 || echo denied",
        text(dir)
    );
    assert_eq!(cluster.lines(cluster.submit(of("daemon", 1, &other)).await).await, ["0: denied"; 5]);
    let paths = fs::read_to_string(dir.join("paths")).unwrap();
    let paths: Vec<_> = paths.split_whitespace().map(|path| dir.join(path)).collect();
    assert!(paths.iter().all(|path| path.is_dir()), "{paths:?}");
    stop(&cluster, owner).await;
    assert_eq!(cluster.lines(owner).await, ["0: limited"]);
    let is_gone = || !paths.iter().any(|path| path.exists()) && !paths[1].parent().unwrap().exists();
    until("the directories are deleted", async || is_gone().then_some(())).await;

    let mistaken =
        cluster.wait_state(cluster.submit(of("daemon", 65_534, "true")).await, JobState::Failed).await;
    assert!(mistaken.reason.contains("on n1, that UID belongs to nobody"), "{}", mistaken.reason);
}
