//! Heartbeat latency of a manager under load.
//!
//! ```text
//! cargo bench -p fs3-mgmtd --bench heartbeats -- [--dir DIR] [--seconds S] [--clients N]
//! ```
//!
//! The manager, the clients and the disk load are separate processes. Ten servers send ten heartbeats a second
//! over loopback, in a cluster of a hundred storage nodes.
//!
//! * `table`: a new routing table each second, for which N clients (1,000) wait.
//! * `sync`: clients continuously open sessions, each of which must become durable, while another process
//!   continuously writes to the same disk and syncs it.

use firefly_control::{Link, Manager};
use firefly_net::Identity;
use firefly_proto::mgmtd::{GetRoutingRequest, HeartbeatRequest, NodeRole, OpenSessionRequest};
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_mgmtd::{MgmtdConfig, MgmtdSettings, serve};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const SERVERS: u32 = 10;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between routing tables in the case `table`.
const TABLE_INTERVAL: Duration = Duration::from_secs(1);

fn secret() -> ClusterSecret {
    ClusterSecret::from_bytes([5; 32])
}

/// A child process of this program, which is killed on drop.
struct Helper(Child);

impl Helper {
    fn start(args: &[&str]) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        let child = command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Self(child.expect("another process of it"))
    }

    /// The line that it prints when it is ready.
    fn ready(&mut self) -> String {
        let mut line = String::new();
        let out = self.0.stdout.as_mut().expect("a pipe");
        BufReader::new(out).read_line(&mut line).expect("its ready line");
        line.trim().to_owned()
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn print_line(line: &str) {
    println!("{line}");
    std::io::stdout().flush().expect("an open stdout");
}

async fn manager(dir: &Path) {
    let nodes = (100..200).map(NodeId).collect();
    let config = MgmtdConfig {
        listen: "127.0.0.1:0".parse().expect("an address"),
        data_dir: dir.to_owned(),
        identity: Identity { cluster: ClusterId(1), secret: secret(), name: "manager".into() },
        settings: MgmtdSettings::new(nodes),
    };
    let running = serve(config, CancellationToken::new()).await.expect("a manager");
    print_line(&running.addr.to_string());
    running.finished().await.expect("the manager keeps running");
}

/// Clients that wait for new tables, forty on each connection.
async fn wait_for_tables(address: &str, clients: usize) {
    let mut all = JoinSet::new();
    for _ in 0..clients.div_ceil(40) {
        let link = Link::open(address, &secret()).expect("an address");
        for _ in 0..40 {
            let link = link.clone();
            all.spawn(async move {
                let mut known_version = 1;
                loop {
                    let request = GetRoutingRequest { known_version, wait_ms: 10_000, ..Default::default() };
                    match link.get_routing(request).await {
                        Ok(table) => known_version = table.version,
                        Err(_) => tokio::time::sleep(HEARTBEAT_INTERVAL).await,
                    }
                }
            });
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    print_line("ready");
    while all.join_next().await.is_some() {}
}

async fn open_sessions(address: &str) {
    let link = Link::open(address, &secret()).expect("an address");
    print_line("ready");
    let mut all = JoinSet::new();
    for _ in 0..8 {
        let link = link.clone();
        all.spawn(async move { while link.open_session(OpenSessionRequest::default()).await.is_ok() {} });
    }
    while all.join_next().await.is_some() {}
}

fn sync_disk(dir: &Path) {
    let (data, path) = (vec![1; 4 << 20], dir.join("busy"));
    print_line("ready");
    loop {
        let mut file = std::fs::File::create(&path).expect("a file");
        for _ in 0..16 {
            file.write_all(&data).expect("disk space");
            file.sync_all().expect("a sound disk");
        }
    }
}

fn beat(node_id: u32, role: NodeRole, address: String) -> HeartbeatRequest {
    HeartbeatRequest {
        node_id,
        role: role.into(),
        incarnation: 1,
        address,
        format_version: fs3_core::format::NEWEST,
        ..HeartbeatRequest::default()
    }
}

/// The latency of each heartbeat, in milliseconds.
async fn beats(link: &Link, time: Duration, changes: bool) -> Vec<f64> {
    let until = Instant::now() + time;
    let mut servers = JoinSet::new();
    for server in 0..SERVERS {
        let mut manager = link.manager();
        servers.spawn(async move {
            let (mut took, mut every) = (Vec::new(), tokio::time::interval(HEARTBEAT_INTERVAL));
            while Instant::now() < until {
                every.tick().await;
                let began = Instant::now();
                let request = beat(100 + server, NodeRole::Storage, format!("127.0.0.1:{}", 1000 + server));
                manager.heartbeat(request).await.expect("an answer");
                took.push(began.elapsed().as_secs_f64() * 1000.0);
            }
            took
        });
    }
    let mut manager = link.manager();
    let moving = tokio::spawn(async move {
        for port in (2000..3000).cycle() {
            tokio::time::sleep(TABLE_INTERVAL).await;
            // Each new address causes a new routing table.
            let address = format!("127.0.0.1:{}", if changes { port } else { 2000 });
            let _ = manager.heartbeat(beat(2, NodeRole::Meta, address)).await;
        }
    });
    let mut all = Vec::new();
    while let Some(took) = servers.join_next().await {
        all.extend(took.expect("no panic"));
    }
    moving.abort();
    all.sort_by(f64::total_cmp);
    all
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["manager", dir] => return runtime.block_on(manager(Path::new(dir))),
        ["clients", address, number] => {
            return runtime.block_on(wait_for_tables(address, number.parse().expect("a number")));
        }
        ["sessions", address] => return runtime.block_on(open_sessions(address)),
        ["disk", dir] => return sync_disk(Path::new(dir)),
        _ => {}
    }
    let option = |name: &str| args.iter().position(|arg| arg == name).and_then(|at| args.get(at + 1));
    let time = Duration::from_secs(option("--seconds").map_or(10, |text| text.parse().expect("seconds")));
    let clients = option("--clients").map_or("1000", String::as_str);
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = option("--dir").map_or_else(|| scratch.path().to_owned(), PathBuf::from).join("manager");
    let mut manager = Helper::start(&["manager", &dir.display().to_string()]);
    let address = manager.ready();
    let _context = runtime.enter();
    let link = Link::open(&address, &secret()).expect("an address");
    println!("| manager | heartbeats | p50, ms | p99, ms | longest, ms |\n| --- | --- | --- | --- | --- |");
    let measure = |what: &str, changes: bool| {
        let took = runtime.block_on(beats(&link, time, changes));
        let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
        println!("| {what} | {} | {:.1} | {:.1} | {:.1} |", took.len(), at(0.5), at(0.99), at(1.0));
    };
    measure("idle", false);
    let mut waiting = Helper::start(&["clients", &address, clients]);
    waiting.ready();
    measure(&format!("{clients} clients wait for a new table each second"), true);
    drop(waiting);
    let mut busy = Helper::start(&["disk", &dir.display().to_string()]);
    let mut sessions = Helper::start(&["sessions", &address]);
    busy.ready();
    sessions.ready();
    measure("sessions are opened, and the disk syncs", false);
}
