//! One user's accidents, beside another user's work on the same node.

mod mistakes;

use crate::training::status;
use crate::users::{create_token, token_command};
use firefly_local::Shape;
use firefly_tests::images::{Tree, is_supported, sh};
use firefly_tests::{Cluster, Ran, eventually, observe, ran};
use firefly_types::ByteSize;
use mistakes::{MISTAKES, Sizes};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const DAEMONS: [&str; 2] = ["scheduler", "agent-1"];
/// The journal's cache and the allocator keep some memory.
const MAX_MEMORY_GROWTH_KIB: u64 = 64 << 10;
/// Surviving allocations are spread over the heap that a full queue has used, and glibc returns only whole pages. A job
/// in the queue takes about 1.5 KiB, so a leak of jobs exceeds this.
const MAX_FRAGMENTED_BYTES_PER_JOB: u64 = 256;
const MAX_EXTRA_WAIT: Duration = Duration::from_secs(10);

/// A cluster with one node, whose agent has a small disk of its own.
struct Site {
    cluster: Cluster,
    /// The agent's disk is mounted here. Below /tmp, jobs would get no private /tmp.
    node: TempDir,
    /// A directory that both users can write to.
    shared: PathBuf,
    /// The tokens of the user who works, and of the user who makes the mistakes.
    worker: String,
    culprit: String,
    /// The jobs that the culprit's large arrays put in the queue.
    array_jobs: u64,
}

impl Site {
    fn start(sizes: &Sizes) -> Self {
        let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 1 };
        let mut cluster = Cluster::laid_out(&shape);
        fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755)).unwrap();
        let node = tempfile::tempdir_in("/var/tmp").unwrap();
        let disk = format!(
            "mkdir -m 1777 shared; truncate -s {}M disk; mkfs.ext4 -q -m 0 disk; mount -o loop disk {}",
            sizes.disk_mib,
            node.path().display()
        );
        sh(cluster.dir(), &disk).ok();
        cluster.configure("agent-1", |config| {
            let agent = config.agent.as_mut().unwrap();
            (agent.data_dir, agent.slots) = (node.path().join("agent"), Some(16));
            agent.limits.tmp_capacity = Some(ByteSize(u64::from(sizes.disk_mib) << 18));
        });
        let mut array_jobs = 0;
        cluster.configure("scheduler", |config| {
            let policy = &mut config.scheduler.as_mut().unwrap().policy;
            // Retained jobs would count as memory that was not returned.
            policy.max_finished_jobs = 1_000;
            array_jobs = policy.max_jobs_per_user.min(u64::from(sizes.arrays) * 10_000);
        });
        cluster.up();
        eventually("every chain serves", || cluster.is_whole());
        cluster.mount();
        Tree::new("1", &[]).import(&cluster, "box");
        let [worker, culprit] = ["nobody", "daemon"].map(|name| create_token(&cluster, &[name]));
        Self { shared: cluster.dir().join("shared"), cluster, node, worker, culprit, array_jobs }
    }

    fn command(&self, token: &str, args: &[&str]) -> Command {
        let mut command = token_command(&self.cluster, &self.shared, token, args);
        command.current_dir(&self.shared);
        command
    }

    fn as_worker(&self, args: &[&str]) -> Ran {
        ran(self.command(&self.worker, args))
    }

    fn as_culprit(&self, args: &[&str]) -> Ran {
        ran(self.command(&self.culprit, args))
    }

    /// Submits a job, and waits until it runs.
    fn start_job(&self, token: &str, args: &[&str]) -> String {
        let job = ran(self.command(token, &[&["job", "submit"], args].concat())).ok().trim().to_owned();
        eventually("the job runs", || status(&self.cluster, &job)["state"] == "running");
        job
    }

    fn pids(&self) -> [i32; 2] {
        DAEMONS.map(|name| self.cluster.local.running(name).expect(name).pid)
    }

    fn memory_kib(&self, field: &str) -> [u64; 2] {
        self.pids().map(|pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
            line.trim_end_matches("kB").trim().parse().unwrap()
        })
    }

    /// Runs a short job and looks at the queue and the node. Returns how long that took.
    fn work(&self) -> Duration {
        let started = Instant::now();
        assert_eq!(self.as_worker(&["run", "--", "echo", "done"]).ok(), "done\n");
        self.as_worker(&["squeue"]).ok();
        let duration = started.elapsed();
        let nodes: Value = serde_json::from_str(&self.as_worker(&["--json", "node", "ls"]).ok()).unwrap();
        assert_eq!(nodes[0]["state"], "ready", "{nodes}");
        duration
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.cluster.kill_mount();
        let _ = self.cluster.local.stop(Duration::from_secs(5), |_| ());
        sh("/".as_ref(), &format!("umount --lazy {}", self.node.path().display()));
    }
}

/// Ends the worker's loop, also if a mistake's check fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Commits each mistake in turn. Returns the longest delay of the other user's work, and the mistake that caused it.
fn survive(sizes: &Sizes) -> (Duration, &'static str) {
    let site = Site::start(sizes);
    let training = site.start_job(&site.worker, &["--", "sh", "-c", "until [ -e end ]; do sleep 1; done"]);
    let usual = site.work().min(site.work());
    let (pids, memory) = (site.pids(), site.memory_kib("RssAnon:"));
    let (is_done, rounds, current) = (AtomicBool::new(false), AtomicU64::new(0), Mutex::new(""));
    let longest = std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let mut longest = (Duration::ZERO, "");
            while !is_done.load(Ordering::Relaxed) {
                let name = *current.lock().unwrap();
                longest = longest.max((site.work().saturating_sub(usual), name));
                rounds.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(500));
            }
            longest
        });
        let stop = Stop(&is_done);
        for (name, mistake) in MISTAKES {
            *current.lock().unwrap() = name;
            let started = Instant::now();
            mistake(&site, sizes);
            eprintln!("{name}: {:.1?}, memory {:?} KiB", started.elapsed(), site.memory_kib("RssAnon:"));
            // The cleanup after a mistake belongs to it.
            let round = rounds.load(Ordering::Relaxed);
            eventually("the other user's job ends", || {
                rounds.load(Ordering::Relaxed) > round || worker.is_finished()
            });
            assert!(!worker.is_finished(), "the other user's work failed after: {name}");
            assert_eq!(site.pids(), pids, "a daemon restarted after: {name}");
        }
        drop(stop);
        worker.join().unwrap()
    });
    fs::write(site.shared.join("end"), "").unwrap();
    site.as_worker(&["job", "wait", &training]).ok();
    assert_eq!(status(&site.cluster, &training)["attempts"].as_array().unwrap().len(), 1);
    let peak = site.memory_kib("VmHWM:");
    eprintln!("longest delay: {longest:.1?}; memory before: {memory:?} KiB, peak: {peak:?} KiB");
    let fragmented_kib = [site.array_jobs * MAX_FRAGMENTED_BYTES_PER_JOB / 1024, 0];
    eventually("the daemons return their memory", || {
        let now = observe(site.memory_kib("RssAnon:"));
        (0..DAEMONS.len()).all(|n| now[n] < memory[n] + MAX_MEMORY_GROWTH_KIB + fragmented_kib[n])
    });
    eventually("the node's disk is free again", || {
        let used = sh(site.node.path(), "df --output=iused . | tail -1").ok();
        used.trim().parse::<u64>().unwrap() < 1_000
    });
    longest
}

#[test]
#[ignore = "slow"]
fn slow_one_users_mistakes_do_not_end_another_users_jobs() {
    if is_supported() {
        survive(&Sizes::QUICK);
    }
}

/// Only this test limits the delay, because slow tests have the machine to themselves.
#[test]
#[ignore = "creates and deletes millions of files"]
fn slow_one_users_large_mistakes_do_not_delay_another_users_jobs() {
    if is_supported() {
        let (delay, mistake) = survive(&Sizes::LARGE);
        assert!(delay < MAX_EXTRA_WAIT, "{mistake} delayed a job by {delay:?}");
    }
}
