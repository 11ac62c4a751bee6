//! The servers under test: processes of their own, as in a cluster, all on loopback and one disk.
//!
//! The bench starts itself again for each. A server ends when its standard input does, so none
//! outlives the bench.

use firefly_net::Identity;
use firefly_proto::mgmtd::PublicState;
use firefly_types::{ByteSize, ClusterId, ClusterSecret, NodeId};
use fs3_client::{ClientOptions, Fs3};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// First argument of a process that is a server.
pub(crate) const SERVE: &str = "--serve";

fn identity(name: &str) -> Identity {
    Identity { cluster: ClusterId(11), secret: ClusterSecret::from_bytes([11; 32]), name: name.into() }
}

/// What a cluster is like.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// Name of its folder.
    pub(crate) name: &'static str,
    /// Storage servers.
    pub(crate) nodes: u32,
    /// Replicas of each chunk.
    pub(crate) replication: u32,
    /// Size of chunks.
    pub(crate) chunk_bytes: u64,
}

struct Server {
    process: Child,
    address: String,
}

impl Server {
    fn start(arguments: &[String]) -> Self {
        let me = std::env::current_exe().expect("the bench has a file");
        let mut process = Command::new(me)
            .arg(SERVE)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the bench can start itself");
        let mut address = String::new();
        let out = process.stdout.take().expect("it is piped");
        BufReader::new(out).read_line(&mut address).expect("the server says where it listens");
        assert!(!address.is_empty(), "a server did not start; see its output above");
        Self { process, address: address.trim().into() }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

/// A cluster at work.
pub(crate) struct Cluster {
    /// Dropped first, so that nobody misses the manager.
    storage: Vec<Server>,
    control: Server,
}

impl Cluster {
    /// Starts the servers on the cluster's folder, which may hold data of an earlier start.
    pub(crate) fn start(dir: &Path, shape: Shape) -> Self {
        let dir = dir.join(shape.name);
        let text = |path: PathBuf| path.display().to_string();
        let numbers = [u64::from(shape.nodes), u64::from(shape.replication), shape.chunk_bytes];
        let mut arguments = vec!["control".to_owned(), text(dir.clone())];
        arguments.extend(numbers.map(|n| n.to_string()));
        let control = Server::start(&arguments);
        let storage = (1..=shape.nodes).map(|node| {
            let data = text(dir.join(format!("n{node}")));
            Server::start(&["storage".into(), data, node.to_string(), control.address.clone()])
        });
        Self { storage: storage.collect(), control }
    }

    /// A client of it, once every chain serves.
    pub(crate) async fn connect(&self) -> Arc<Fs3> {
        let options = ClientOptions::new(&self.control.address, identity("bench"));
        let client = Fs3::connect(options).await.expect("the manager answers");
        loop {
            let routing = client.routing().current();
            let states = routing.table().chains.iter().flat_map(|chain| &chain.states);
            let all_serve = states.clone().all(|state| *state == i32::from(PublicState::Serving));
            if states.count() > 0 && all_serve && client.statfs(fs3_client::ROOT).await.is_ok() {
                return client;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Processor time of the storage servers so far.
    pub(crate) fn processor_time(&self) -> Duration {
        self.storage.iter().map(|server| processor_time(server.process.id())).sum()
    }

    /// Memory of the largest storage server, bytes.
    pub(crate) fn memory(&self) -> u64 {
        let memory = |server: &Server| {
            let path = format!("/proc/{}/status", server.process.id());
            let status = std::fs::read_to_string(path).expect("the server runs");
            let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).expect("every process has it");
            line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
        };
        self.storage.iter().map(memory).max().unwrap_or(0)
    }
}

/// Processor time of a process so far, all its threads together.
pub(crate) fn processor_time(process: u32) -> Duration {
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: both calls only write to what they are given.
    let failed = unsafe {
        libc::clock_getcpuclockid(process as libc::pid_t, &mut clock) != 0
            || libc::clock_gettime(clock, &mut time) != 0
    };
    assert!(!failed, "process {process} has no clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Runs a server until standard input ends.
pub(crate) fn serve(arguments: &[String]) {
    let runtime = firefly_net::runtime().expect("threads");
    let stop = CancellationToken::new();
    let dir = PathBuf::from(&arguments[1]);
    let listen = "127.0.0.1:0".parse().expect("an address");
    let number = |at: usize| arguments[at].parse::<u64>().expect("a number");
    runtime.block_on(async {
        let end = {
            let stop = stop.clone();
            tokio::task::spawn_blocking(move || {
                let _ = std::io::stdin().read(&mut [0]);
                stop.cancel();
            })
        };
        if arguments[0] == "control" {
            let nodes = (1..=number(2) as u32).map(NodeId).collect();
            let mut settings = fs3_mgmtd::MgmtdSettings::new(nodes);
            settings.replication = Some(number(3) as u32);
            settings.chunk_bytes = ByteSize(number(4));
            let config = fs3_mgmtd::MgmtdConfig {
                listen,
                data_dir: dir.join("manager"),
                identity: identity("manager"),
                settings,
            };
            let manager = fs3_mgmtd::serve(config, stop.clone()).await.expect("the manager starts");
            let config = fs3_meta::MetaConfig {
                node_id: NodeId(1000),
                listen,
                manager: manager.addr.to_string(),
                data_dir: dir.join("meta"),
                identity: identity("meta"),
                settings: fs3_meta::MetaSettings::default(),
            };
            let meta = fs3_meta::serve(config, stop).await.expect("the meta server starts");
            println!("{}", manager.addr);
            meta.stopped().await.expect("the meta server ends well");
            manager.finished().await.expect("the manager ends well");
        } else {
            let config = fs3_storage::StorageConfig {
                node_id: NodeId(number(2) as u32),
                listen,
                advertise: None,
                manager: arguments[3].clone(),
                data_dir: dir,
                identity: identity("storage"),
                capacity_bytes: u64::MAX,
                map_cache_bytes: 64 << 20,
            };
            let running = fs3_storage::serve(config, stop).await.expect("the storage server starts");
            println!("{}", running.addr);
            running.stopped().await;
        }
        let _ = end.await;
    });
    runtime.shutdown_background();
}
