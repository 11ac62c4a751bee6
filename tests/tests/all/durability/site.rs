//! The cluster of the durability test, and its operator's recovery steps.

use firefly_local::Shape;
use firefly_sim::durability::Workload;
use firefly_tests::{Cluster, eventually, ff, ran};
use fs3_client::{ChunkClient, ClientOptions, Fs3};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// One more than a stripe of 2+1 needs, so that a server can be drained.
pub(super) const SERVERS: [u32; 4] = [3, 4, 5, 6];
/// Larger than an inline file, and small enough for many chunks per second.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The operator waits this long for chains to recover by themselves, and then promotes survivors.
const PROMOTE_AFTER: Duration = Duration::from_secs(20);
/// A cluster that is not healthy by then will never be.
const HEAL_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) struct Site {
    pub(super) runtime: Runtime,
    pub(super) cluster: Cluster,
    pub(super) mount: PathBuf,
}

pub(super) fn role(server: u32) -> String {
    format!("storage-{server}")
}

pub(super) fn replace(directory: &Path, with: &Path) {
    std::fs::remove_dir_all(directory).expect("the disk is there");
    std::fs::rename(with, directory).expect("the other disk is there");
}

impl Site {
    pub(super) fn start() -> Self {
        let shape =
            Shape { port_base: 0, agents: 0, storage_servers: SERVERS.len() as u32, ..Shape::default() };
        let mut cluster = Cluster::laid_out(&shape);
        std::fs::remove_file(cluster.local.state().join("conf/scheduler.toml"))
            .expect("the scheduler is laid out");
        let backup = |role: &str| {
            let directory = cluster.dir().join(format!("backup-{role}"));
            Some(directory.to_str().expect("a readable path").parse().expect("a backup location"))
        };
        cluster.configure("manager", |config| {
            config.backup = backup("manager");
            let settings = &mut config.manager.as_mut().unwrap().settings;
            settings.chunk_bytes = firefly_types::ByteSize(CHUNK_BYTES as u64);
            settings.min_write_replicas = Some(2);
        });
        cluster.configure("meta", |config| {
            config.backup = backup("meta");
            let settings = &mut config.meta.as_mut().unwrap().settings;
            // Shorter than the lag of a backup.
            (settings.erasure_coding_delay_s, settings.garbage_delay_s) = (1, 3);
        });
        cluster.local.start(&ff(), |_| ()).expect("every role starts");
        eventually("every chain serves", || cluster.is_whole());
        let mount = cluster.mount();
        Self { runtime: Runtime::new().expect("a runtime"), cluster, mount }
    }

    fn client_options(&self) -> ClientOptions {
        let context = self.cluster.local.context().expect("a layout");
        ClientOptions::new(&context.cluster.manager, context.identity("durability").expect("an identity"))
    }

    pub(super) fn client(&self) -> Arc<Fs3> {
        self.runtime.block_on(self.connect())
    }

    pub(super) async fn connect(&self) -> Arc<Fs3> {
        Fs3::connect(self.client_options()).await.expect("the manager runs")
    }

    pub(super) fn chunk_client(&self) -> ChunkClient {
        let ClientOptions { manager, identity, .. } = self.client_options();
        self.runtime.block_on(ChunkClient::connect(&manager, identity)).expect("the manager runs")
    }

    /// The data directory of a role.
    pub(super) fn directory(&self, role: &str) -> PathBuf {
        self.cluster.local.state().join(role)
    }

    /// Null if the command prints no JSON.
    pub(super) fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.cluster.ff(&[&["--json"], args].concat()).out).unwrap_or_default()
    }

    pub(super) fn kill(&self, role: &str) {
        self.cluster.local.kill_role(role).expect("the process ends");
    }

    /// Copies the directory of a running server, as a snapshot of its disk would.
    pub(super) fn copy_disk(&self, server: u32, image: &Path) {
        let pid = self.cluster.local.running(&role(server)).expect("it runs").pid;
        // SAFETY: kill takes no pointers, and the process belongs to this test's cluster.
        let signal = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
        let mut copy = Command::new("cp");
        copy.arg("-a").arg(self.directory(&role(server))).arg(image);
        signal(libc::SIGSTOP);
        let copied = ran(copy);
        signal(libc::SIGCONT);
        copied.ok();
    }

    pub(super) fn start_all(&self) {
        self.cluster.local.start(&ff(), |_| ()).expect("every role starts");
    }

    /// A manager that has just started still shows the chains of its predecessor, so it must also know the current processes.
    pub(super) fn is_healthy(&self) -> bool {
        let nodes = self.json(&["fs", "node", "ls"]);
        let is_current = |server: &u32| {
            let incarnation = std::fs::read_to_string(self.directory(&role(*server)).join("incarnation"));
            let node = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["node"] == *server));
            node.zip(incarnation.ok())
                .is_some_and(|(node, text)| node["incarnation"].as_u64() == text.parse().ok())
        };
        SERVERS.iter().all(is_current) && self.cluster.is_whole()
    }

    /// Starts all roles and follows the advice of `ff status` until every replica serves.
    pub(super) fn heal(&self, workload: &Workload) {
        self.start_all();
        let began = Instant::now();
        while !self.is_healthy() {
            let recovery = &self.json(&["status"])["recovery"];
            for disk in recovery["refused_disks"].as_array().into_iter().flatten() {
                if self.cluster.ff(&["fs", "node", "accept-disk", &disk["node"].to_string()]).code == 0 {
                    workload.record("disks accepted by the operator");
                }
            }
            let is_down = recovery["down_chains"].as_array().is_some_and(|chains| !chains.is_empty());
            if is_down
                && began.elapsed() > PROMOTE_AFTER
                && self.cluster.ff(&["fs", "chain", "promote", "--yes"]).code == 0
            {
                workload.record("survivors promoted by the operator");
            }
            assert!(
                began.elapsed() < HEAL_TIMEOUT,
                "the cluster does not recover:\n{}{}",
                self.cluster.ff(&["status"]).out,
                self.cluster.ff(&["fs", "target", "ls"]).out
            );
            std::thread::sleep(Duration::from_millis(250));
        }
    }
}
