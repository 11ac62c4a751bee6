//! Submission throughput with many clients, and query latency under that load.
//!
//! ```text
//! cargo bench --workspace --bench crowd -- [--dir DIR] [--seconds S] [--clients N]
//! ```
//!
//! N clients (100) submit jobs in a loop, each on its own connection. A job counts once it is durable.
//! Ten more clients each request a pending reason and their job list ten times a second. All clients
//! connect at once, which is reported separately; the measurement starts when all are connected. The
//! scheduler runs in its own process, with 64 fake nodes that are all busy. The disk's sync rate is
//! printed for comparison.

use firefly_control::Link;
use firefly_proto::scheduler::agent_report::Report;
use firefly_proto::scheduler::{
    AgentHello, AgentReport, GetJobRequest, JobSpec, ListJobsRequest, Ping, SubmitRequest,
};
use firefly_types::ClusterSecret;
use scheduler_server::{SchedulerConfig, serve};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;

const NODES: u32 = 64;
const QUERY_CLIENTS: usize = 10;
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

fn secret() -> ClusterSecret {
    ClusterSecret::from_bytes([5; 32])
}

async fn scheduler(dir: &Path) {
    let at = "127.0.0.1:0".parse().expect("an address");
    let config = SchedulerConfig::new(at, dir.to_owned(), secret());
    let running = serve(config, CancellationToken::new()).await.expect("a scheduler");
    println!("{}", running.addr);
    running.wait().await;
}

/// The scheduler's process, which is killed on drop.
struct Server(Child);

impl Server {
    fn start(dir: &Path) -> (Self, String) {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        let mut child = command.arg("scheduler").arg(dir).stdout(Stdio::piped()).spawn().expect("a process");
        let mut address = String::new();
        let out = child.stdout.take().expect("a pipe");
        BufReader::new(out).read_line(&mut address).expect("its address");
        (Self(child), address.trim().to_owned())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn link(address: &str) -> Link {
    Link::open(address, &secret()).expect("an address")
}

/// A fake node that registers and then only sends pings.
async fn node(address: String, number: u32) {
    let hello = AgentHello {
        node_id: number,
        host: format!("node{number}"),
        address: "127.0.0.1".into(),
        cores: 1,
        slots: 1,
        memory_bytes: 1 << 30,
        incarnation: 1,
        ..AgentHello::default()
    };
    let first = futures::stream::iter([AgentReport { report: Some(Report::Hello(hello)) }]);
    let pings = futures::stream::unfold(0, |sequence| async move {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Some((AgentReport { report: Some(Report::Ping(Ping { sequence })) }, sequence + 1))
    });
    let stream = link(&address).gateway().attach(futures::StreamExt::chain(first, pings)).await;
    let mut orders = stream.expect("a place").into_inner();
    while orders.next().await.is_some() {}
}

async fn submit(link: &Link, user: usize, number: usize) -> String {
    let spec = JobSpec {
        name: "one of many".into(),
        user: format!("user{user}"),
        command: vec!["true".into()],
        nodes: 1,
        ranks_per_node: 1,
        ..JobSpec::default()
    };
    let request = SubmitRequest { spec: Some(spec), idempotency_key: format!("{user}-{number}") };
    let reply = link.scheduler().submit(request).await.expect("a job").into_inner();
    format!("j{}", reply.job_id)
}

#[derive(Default)]
struct Latencies {
    first: Vec<f64>,
    submits: Vec<f64>,
    why: Vec<f64>,
    list: Vec<f64>,
}

async fn timed<T>(into: &mut Vec<f64>, what: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let done = what.await;
    into.push(began.elapsed().as_secs_f64() * 1000.0);
    done
}

async fn crowd(address: &str, clients: usize, time: Duration) -> Latencies {
    for number in 0..NODES {
        tokio::spawn(node(address.to_owned(), number + 1));
    }
    let first = link(address);
    // Fill the nodes, and queue one more job.
    for number in 0..=NODES as usize {
        submit(&first, 0, number).await;
    }
    let all_connected = Arc::new(Barrier::new(clients + QUERY_CLIENTS));
    let mut all = JoinSet::new();
    for user in 1..=clients {
        let (link, all_connected) = (link(address), all_connected.clone());
        all.spawn(async move {
            let mut took = Latencies::default();
            timed(&mut took.first, submit(&link, user, 0)).await;
            all_connected.wait().await;
            let until = Instant::now() + time;
            for number in 1.. {
                if Instant::now() > until {
                    break;
                }
                timed(&mut took.submits, submit(&link, user, number)).await;
            }
            took
        });
    }
    for user in 1..=QUERY_CLIENTS {
        let (link, all_connected) = (link(address), all_connected.clone());
        all.spawn(async move {
            let mut took = Latencies::default();
            let job = timed(&mut took.first, submit(&link, user, usize::MAX)).await;
            all_connected.wait().await;
            let (until, mut every) = (Instant::now() + time, tokio::time::interval(QUERY_INTERVAL));
            while Instant::now() < until {
                every.tick().await;
                let mut scheduler = link.scheduler();
                let why = scheduler.why_job(GetJobRequest { job: job.clone() });
                timed(&mut took.why, why).await.expect("an answer");
                let own = ListJobsRequest { user: format!("user{user}"), arrays: true, ..Default::default() };
                timed(&mut took.list, scheduler.list_jobs(own)).await.expect("a list");
            }
            took
        });
    }
    let mut together = Latencies::default();
    while let Some(took) = all.join_next().await {
        let took = took.expect("no panic");
        together.first.extend(took.first);
        together.submits.extend(took.submits);
        together.why.extend(took.why);
        together.list.extend(took.list);
    }
    together
}

/// The rate at which the disk appends and syncs 200 bytes.
fn syncs(dir: &Path) -> f64 {
    let mut file = std::fs::File::create(dir.join("pace")).expect("a file");
    let (began, mut count) = (Instant::now(), 0.0);
    while began.elapsed() < Duration::from_secs(1) {
        file.write_all(&[1; 200]).expect("room");
        file.sync_data().expect("a sound disk");
        count += 1.0;
    }
    count / began.elapsed().as_secs_f64()
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if let [role, dir] = &words[..]
        && role == "scheduler"
    {
        return runtime.block_on(scheduler(Path::new(dir)));
    }
    let option = |name: &str| words.iter().position(|word| word == name).and_then(|at| words.get(at + 1));
    let number =
        |name: &str, usual: usize| option(name).map_or(usual, |text| text.parse().expect("a number"));
    let (clients, seconds) = (number("--clients", 100), number("--seconds", 10));
    let scratch = tempfile::tempdir().expect("a scratch folder");
    let dir = option("--dir").map_or_else(|| scratch.path().to_owned(), PathBuf::from);
    let syncs = syncs(&dir);
    let (_server, address) = Server::start(&dir.join("scheduler"));
    let mut took = runtime.block_on(crowd(&address, clients, Duration::from_secs(seconds as u64)));
    println!(
        "| {clients} clients | a second | p50, ms | p99, ms | longest, ms |\n| --- | --- | --- | --- | --- |"
    );
    for (what, took) in [
        ("first submit, with the connection", &mut took.first),
        ("submit", &mut took.submits),
        ("why", &mut took.why),
        ("list", &mut took.list),
    ] {
        took.sort_by(f64::total_cmp);
        let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
        let rate = took.len() as f64 / seconds as f64;
        println!("| {what} | {rate:.0} | {:.1} | {:.1} | {:.1} |", at(0.5), at(0.99), at(1.0));
    }
    println!("the disk syncs {syncs:.0} times a second");
}
