//! fs3 as its users meet it, client library and storage servers over loopback, against the raw disk
//! below the servers, in turns.
//!
//! ```text
//! cargo bench -p fs3-client -- [read] [random] [cold] [write] [latency] [memory]
//!     [--dir DIR] [--mib N] [--chunks N] [--rounds N] [--seconds S] [--prepare] [--keep] [--json FILE]
//! ```
//!
//! Every server is a process of its own. The denominators are fio (io_uring, direct) and, for
//! latencies, write + fdatasync, on a file in the same folder. Servers bypass the page cache, so what
//! matters is that the data is larger than the disk's own caches: `--mib` for files, `--chunks`
//! for the cluster of small chunks (8 KiB each). `--keep` leaves the data in DIR, where the next run finds it;
//! `--prepare` makes it and measures nothing.
//!
//! Figures are medians [smallest–largest] of the rounds. Use a quiet machine.

mod load;
#[path = "../../../storage/benches/common/raw.rs"]
#[allow(dead_code, reason = "shared with the engine's bench")]
mod raw;
mod servers;

use load::Figure;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use raw::{BLOCK, MIB, Raw, device_use, median, micros, text};
use servers::{Cluster, Shape};
use std::path::PathBuf;
use std::sync::Arc;

const ONE: Shape = Shape { name: "one", nodes: 1, replication: 1, chunk_bytes: 1 << 20 };
const TWO: Shape = Shape { name: "two", nodes: 2, replication: 2, chunk_bytes: 1 << 20 };
/// Two blocks each: the smallest chunks whose map is a page of its own, as that of large ones is.
const MANY: Shape = Shape { name: "many", nodes: 1, replication: 1, chunk_bytes: 8 << 10 };

/// Requests on the way where the disk is to be kept busy.
const DEPTH: usize = 32;
/// How many of them go together where a program asks for many at a time.
const BATCH: usize = 16;
/// Large durable writes on the way, and writes of the raw disk between two fdatasync.
const WRITES: usize = 8;

struct Settings {
    dir: PathBuf,
    rounds: usize,
    mib: usize,
    chunks: u64,
    seconds: f64,
    prepare: bool,
    keep: bool,
    json: Option<PathBuf>,
    parts: Vec<String>,
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|first| first == servers::SERVE) {
        return servers::serve(&arguments[1..]);
    }
    let settings = parse(arguments);
    std::fs::create_dir_all(&settings.dir).expect("the directory can be created");
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    println!("load average {}; {} MiB, {} rounds", load.trim(), settings.mib, settings.rounds);
    let way = match firefly_net::Fabric::shared().options().transport {
        firefly_net::Transport::Auto => "shared memory (FIREFLY_TRANSPORT=tcp for TCP)",
        _ => "TCP",
    };
    println!("transport: {way}");
    let runtime = firefly_net::runtime().expect("threads");
    let mut table = Table::default();
    runtime.block_on(measure(&settings, &mut table));
    runtime.shutdown_background();
    table.show(settings.json.as_deref());
    if !settings.keep {
        std::fs::remove_dir_all(&settings.dir).expect("the directory can be removed");
    }
}

fn parse(arguments: Vec<String>) -> Settings {
    let mut settings = Settings {
        dir: std::env::temp_dir().join("fs3-bench"),
        rounds: 5,
        mib: 2048,
        chunks: 1_000_000,
        seconds: 2.0,
        prepare: false,
        keep: false,
        json: None,
        parts: Vec::new(),
    };
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().expect("a value follows");
        match argument.as_str() {
            "--bench" => {}
            "--dir" => settings.dir = value().into(),
            "--rounds" => settings.rounds = value().parse().expect("a number"),
            "--mib" => settings.mib = value().parse().expect("a number"),
            "--chunks" => settings.chunks = value().parse().expect("a number"),
            "--seconds" => settings.seconds = value().parse().expect("a number"),
            "--json" => settings.json = Some(value().into()),
            "--prepare" => settings.prepare = true,
            "--keep" => settings.keep = true,
            part => settings.parts.push(part.to_owned()),
        }
    }
    settings.keep |= settings.prepare;
    settings
}

async fn measure(settings: &Settings, table: &mut Table) {
    let wants = |part: &str| settings.parts.is_empty() || settings.parts.iter().any(|p| p == part);
    let disk = Raw { dir: settings.dir.clone(), mib: settings.mib, seconds: settings.seconds };
    if !settings.dir.join("raw").exists() {
        disk.fill();
    }
    if wants("read") || wants("random") {
        reads(settings, &disk, table, wants("read"), wants("random")).await;
    }
    if wants("write") {
        for shape in [ONE, TWO] {
            writes(settings, &disk, table, shape).await;
        }
    }
    if wants("latency") {
        latency(settings, &disk, table).await;
    }
    if wants("cold") || wants("memory") {
        many_chunks(settings, &disk, table, wants("cold")).await;
    }
}

async fn reads(settings: &Settings, disk: &Raw, table: &mut Table, in_order: bool, at_random: bool) {
    let cluster = Cluster::start(&settings.dir, ONE);
    let client = Arc::new(cluster.connect().await);
    let bytes = (settings.mib * MIB) as u64;
    let (fresh, there) = load::open(&client, "/fresh", bytes).await;
    if !there {
        load::write_through(&cluster, &client, &fresh, WRITES).await;
    }
    // Made last, so that it is whole if it is there.
    let worn = match client.resolve(&fs3_client::Credentials::ROOT, b"/worn", true).await {
        _ if !in_order => None,
        Ok(_) => Some(load::open(&client, "/worn", bytes).await.0),
        Err(_) => {
            let (file, _) = load::open(&client, "/wearing", bytes).await;
            load::write_through(&cluster, &client, &file, WRITES).await;
            load::overwrite(&cluster, &file, 256, 3 * bytes / BLOCK as u64, 1e9).await;
            let root = fs3_client::ROOT;
            let who = fs3_client::Credentials::ROOT;
            client.rename(&who, (root, b"wearing"), (root, b"worn"), 0).await.expect("it can be renamed");
            Some(file)
        }
    };
    if settings.prepare {
        return;
    }
    for _ in 0..settings.rounds {
        if let Some(worn) = &worn {
            let raw = disk.timed(&["--rw=read", "--bs=1m", "--iodepth=4"]) / MIB as f64;
            let first = load::read_in_order(&cluster, &fresh, settings.seconds).await;
            table.put("sequential read 1 MiB, replication 1", "MiB/s", 0.85, raw, first);
            let second = load::read_in_order(&cluster, worn, settings.seconds).await;
            let name = "the same after 3 x random overwrites, to the row above";
            table.put(name, "MiB/s", 0.60, first.rate, second);
        }
        if at_random {
            let raw = disk.timed(&["--rw=randread", "--bs=4k", "--iodepth=32"]) / BLOCK as f64;
            let figure = load::read_at_random(&cluster, &fresh, DEPTH, settings.seconds).await;
            table.put("random read 4 KiB, depth 32, map hot", "IOPS", 0.5, raw, figure);
            table.limit("CPU time per read, µs", 20.0, figure.processor);
            let figure =
                load::read_batches(&cluster, &client, &fresh, (DEPTH, BATCH), settings.seconds).await;
            table.put("the same, 16 in each call", "IOPS", 0.5, raw, figure);
        }
    }
}

/// The data set onto new ground, and again over itself.
async fn writes(settings: &Settings, disk: &Raw, table: &mut Table, shape: Shape) {
    if settings.prepare {
        return;
    }
    let cluster = Cluster::start(&settings.dir, Shape { name: "written", ..shape });
    let client = cluster.connect().await;
    let copies = shape.replication;
    let bytes = (settings.mib * MIB) as u64 / u64::from(copies);
    for round in 0..settings.rounds {
        let path = format!("/{round}");
        let (file, _) = load::open(&client, &path, bytes).await;
        for what in ["new", "existing"] {
            let group = format!("--fdatasync={WRITES}");
            let raw = disk.fio(&["--rw=write", "--bs=1m", "--iodepth=8", &group]) / MIB as f64;
            let figure = load::write_through(&cluster, &client, &file, WRITES).await;
            let name = format!("durable write 1 MiB, replication {copies}, {what} chunks");
            table.put(&name, "MiB/s", 0.7, raw / f64::from(copies), figure);
        }
    }
    drop((client, cluster));
    std::fs::remove_dir_all(settings.dir.join("written")).expect("the directory can be removed");
}

async fn latency(settings: &Settings, disk: &Raw, table: &mut Table) {
    let cluster = Cluster::start(&settings.dir, TWO);
    let client = cluster.connect().await;
    let (file, there) = load::open(&client, "/file", (settings.mib * MIB) as u64 / 4).await;
    if !there {
        load::write_through(&cluster, &client, &file, WRITES).await;
    }
    if settings.prepare {
        return;
    }
    // Every chain serves from here on.
    load::overwrite(&cluster, &file, DEPTH, 1000, 10.0).await;
    for round in 0..settings.rounds {
        let raw = micros(&disk.latencies(&mut ChaCha8Rng::seed_from_u64(round as u64)));
        let figure = load::overwrite(&cluster, &file, 1, u64::MAX, settings.seconds).await;
        table.put_time("durable write 4 KiB, one at a time, replication 2", 2.5, raw, figure);
    }
}

async fn many_chunks(settings: &Settings, disk: &Raw, table: &mut Table, cold: bool) {
    let bytes = settings.chunks * MANY.chunk_bytes / MIB as u64 * MIB as u64;
    let cluster = Cluster::start(&settings.dir, MANY);
    let client = cluster.connect().await;
    let (file, there) = load::open(&client, "/file", bytes).await;
    if !there {
        load::write_through(&cluster, &client, &file, WRITES).await;
        println!(
            "server memory after {} chunks were written: {} MB",
            settings.chunks,
            cluster.memory() / 1_000_000
        );
    }
    drop((file, client, cluster));
    if settings.prepare {
        return;
    }
    for _ in 0..settings.rounds {
        // A new process knows no map.
        let cluster = Cluster::start(&settings.dir, MANY);
        let client = cluster.connect().await;
        let (file, _) = load::open(&client, "/file", bytes).await;
        table.limit("server memory after a start, MB", 300.0, cluster.memory() as f64 / 1e6);
        if !cold {
            continue;
        }
        let raw = disk.timed(&["--rw=randread", "--bs=4k", "--iodepth=32"]) / BLOCK as f64;
        let before = device_use(&settings.dir).reads;
        let figure = load::read_each_once(&cluster, &file, MANY.chunk_bytes, DEPTH, settings.seconds).await;
        let reads = (device_use(&settings.dir).reads - before) as f64;
        table.put("random read 4 KiB, depth 32, map cold", "IOPS", 0.25, raw, figure);
        table.limit("disk reads for each of them", 2.0, reads / figure.count as f64);
    }
}

/// What was measured, by the name of its row.
#[derive(Default)]
struct Table {
    rows: Vec<Row>,
}

struct Row {
    name: String,
    unit: &'static str,
    /// Least ratio, or most.
    bar: f64,
    at_most: bool,
    raw: Vec<f64>,
    ours: Vec<f64>,
    processor: Vec<f64>,
}

impl Table {
    fn row(&mut self, name: &str, unit: &'static str, bar: f64, at_most: bool) -> &mut Row {
        let at = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            let (raw, ours, processor) = (Vec::new(), Vec::new(), Vec::new());
            self.rows.push(Row { name: name.to_owned(), unit, bar, at_most, raw, ours, processor });
            self.rows.len() - 1
        });
        &mut self.rows[at]
    }

    fn put(&mut self, name: &str, unit: &'static str, bar: f64, raw: f64, figure: Figure) {
        let row = self.row(name, unit, bar, false);
        row.raw.push(raw);
        row.ours.push(figure.rate);
        row.processor.push(figure.processor);
    }

    fn put_time(&mut self, name: &str, bar: f64, raw: f64, figure: Figure) {
        let row = self.row(name, "µs", bar, true);
        row.raw.push(raw);
        row.ours.push(figure.median);
        row.processor.push(figure.processor);
    }

    /// A figure with a limit of its own.
    fn limit(&mut self, name: &str, bar: f64, value: f64) {
        self.row(name, "", bar, true).ours.push(value);
    }

    fn show(&self, json: Option<&std::path::Path>) {
        if self.rows.is_empty() {
            return;
        }
        println!("| benchmark | raw disk | fs3 | ratio | target | CPU time per operation, µs |");
        println!("| --- | --- | --- | --- | --- | --- |");
        let mut report = Vec::new();
        for row in &self.rows {
            let digits = if row.unit.is_empty() { 2 } else { 0 };
            let ours = median(row.ours.clone());
            let mut cells = [String::new(), text(ours, digits), String::new(), String::new(), String::new()];
            let mut judged = ours;
            if !row.raw.is_empty() {
                judged = median(row.raw.iter().zip(&row.ours).map(|(raw, ours)| ours / raw).collect());
                cells[0] = text(median(row.raw.clone()), 0);
                cells[2] = text(judged, 2);
                cells[4] = text(median(row.processor.clone()), 1);
            }
            let met = if row.at_most { judged.0 <= row.bar } else { judged.0 >= row.bar };
            let (sign, verdict) = (if row.at_most { "≤" } else { "≥" }, if met { "met" } else { "missed" });
            cells[3] = format!("{sign} {}: {verdict}", row.bar);
            println!("| {}, {} | {} |", row.name, row.unit, cells.join(" | "));
            report.push(serde_json::json!({
                "what": row.name, "unit": row.unit, "raw": row.raw, "fs3": row.ours, "met": met,
                "bar": row.bar, "at_most": row.at_most, "processor_us": row.processor,
            }));
        }
        if let Some(path) = json {
            let report = serde_json::json!({ "bench": "fs3 cluster", "rows": report });
            std::fs::write(path, format!("{report:#}\n")).expect("the report can be written");
        }
    }
}
