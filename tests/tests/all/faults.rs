//! Faults on real processes: servers are ended with SIGKILL under a load that checks itself. The
//! model is kept apart from the system: a map from file to the content that was acknowledged.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually};
use firefly_types::{ByteSize, ErrorKind};
use fs3_client::{ClientOptions, Credentials, Durability, FileRange, Fs3, OpenMode};
use futures::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// Files under a folder, and what an fsync has acknowledged of each.
struct Load {
    rng: ChaCha8Rng,
    dir: PathBuf,
    acknowledged: BTreeMap<String, Vec<u8>>,
}

impl Load {
    fn new(seed: u64, dir: PathBuf) -> Self {
        println!("seed {seed}");
        std::fs::create_dir_all(&dir).unwrap();
        Self { rng: ChaCha8Rng::seed_from_u64(seed), dir, acknowledged: BTreeMap::new() }
    }

    /// One operation on one of a few files: write somewhere (and fsync), rename, remove, or read
    /// and compare.
    fn step(&mut self) {
        let name = format!("f{}", self.rng.random_range(0..12));
        let path = self.dir.join(&name);
        match self.rng.random_range(0..10) {
            0..6 => {
                let offset = self.rng.random_range(0..3 << 20);
                let length = self.rng.random_range(1..200_000);
                let byte = self.rng.random::<u8>();
                let data: Vec<u8> = (0..length).map(|i| byte.wrapping_add((i % 251) as u8)).collect();
                let mut file = OpenOptions::new()
                    .create(true)
                    .truncate(false)
                    .write(true)
                    .open(&path)
                    .expect("open to write");
                file.seek(SeekFrom::Start(offset as u64)).unwrap();
                file.write_all(&data).expect("write");
                file.sync_all().expect("fsync");
                let model = self.acknowledged.entry(name).or_default();
                if model.len() < offset + length {
                    model.resize(offset + length, 0);
                }
                model[offset..offset + length].copy_from_slice(&data);
            }
            6 => {
                let to = format!("f{}", self.rng.random_range(0..12));
                if let Some(content) = self.acknowledged.remove(&name) {
                    std::fs::rename(&path, self.dir.join(&to)).expect("rename");
                    self.acknowledged.insert(to, content);
                }
            }
            7 => {
                if self.acknowledged.remove(&name).is_some() {
                    std::fs::remove_file(&path).expect("remove");
                }
            }
            _ => self.check(&name, self.acknowledged.get(&name)),
        }
    }

    fn check(&self, name: &str, expected: Option<&Vec<u8>>) {
        match (File::open(self.dir.join(name)), expected) {
            (Ok(mut file), Some(expected)) => {
                let mut found = Vec::new();
                file.read_to_end(&mut found).expect("read");
                assert_eq!(found.len(), expected.len(), "length of {name}");
                if let Some(at) = (0..found.len()).find(|&i| found[i] != expected[i]) {
                    panic!("{name} differs first at byte {at} of {}", found.len());
                }
            }
            (Err(error), None) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{name}"),
            (Ok(_), None) => panic!("{name} was removed and is there"),
            (Err(error), Some(_)) => panic!("{name}: {error}"),
        }
    }

    fn check_all(&self, dir: &Path) {
        let through = Self { rng: self.rng.clone(), dir: dir.to_owned(), acknowledged: BTreeMap::new() };
        for i in 0..12 {
            let name = format!("f{i}");
            through.check(&name, self.acknowledged.get(&name));
        }
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_storage_servers_are_killed_one_after_the_other() {
    let mut cluster = Cluster::start();
    let mount = cluster.mount();
    let mut load = Load::new(0xf1ef1e, mount.join("load"));
    for victim in ["storage-3", "storage-4", "storage-5"] {
        for _ in 0..25 {
            load.step();
        }
        assert!(cluster.local.kill_role(victim).unwrap());
        for _ in 0..25 {
            load.step();
        }
        cluster.local.start_role(&firefly_tests::ff(), victim).unwrap();
        for _ in 0..10 {
            load.step();
        }
        eventually("every chain is healthy again", || cluster.is_whole());
    }
    load.check_all(&load.dir);
    // A second mount has nothing in its caches.
    let second = cluster.mount();
    load.check_all(&second.join("load"));
}

/// What a loader of training data does, while one server after the other is killed: many small samples at
/// a time, each of which must come, whole and right.
#[test]
fn samples_come_in_hundreds_though_servers_die() {
    const SAMPLES: usize = 300;
    let cluster = Cluster::start();
    let seed = 0x5a3b1e5;
    println!("seed {seed}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut content = vec![0; 8 << 20];
    rng.fill(&mut content[..]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (fs, file) = runtime.block_on(async {
        let fs = Fs3::connect(client(&cluster)).await.unwrap();
        let file = fs.create_at(&Credentials::ROOT, b"/samples", 0o644).await.unwrap();
        file.write_at(0, &content, Durability::Synced).await.unwrap();
        (fs, file)
    });
    let mut load = |times: usize| {
        for _ in 0..times {
            let places: Vec<(usize, usize)> = (0..SAMPLES)
                .map(|_| (rng.random_range(0..content.len()), rng.random_range(1..20_000)))
                .collect();
            let ranges: Vec<FileRange<'_>> = places
                .iter()
                .map(|(offset, len)| FileRange { file: &file, offset: *offset as u64, len: *len })
                .collect();
            let samples = runtime.block_on(fs.read_ranges(&ranges));
            for ((offset, len), sample) in places.into_iter().zip(samples) {
                let expected = &content[offset..(offset + len).min(content.len())];
                assert!(sample.unwrap() == expected, "{len} bytes from {offset}");
            }
        }
    };
    for victim in ["storage-3", "storage-4", "storage-5"] {
        load(3);
        assert!(cluster.local.kill_role(victim).unwrap());
        load(3);
        cluster.local.start_role(&firefly_tests::ff(), victim).unwrap();
        load(3);
        eventually("every chain is healthy again", || cluster.is_whole());
    }
}

pub(crate) fn client(cluster: &Cluster) -> ClientOptions {
    let context = cluster.local.context().unwrap();
    ClientOptions::new(context.cluster.manager.clone(), context.identity("test").unwrap())
}

/// A process that still runs though its job has started anew elsewhere: cut off, or only slow to die.
///
/// This covers `ClientOptions::attempt` only. Mounts pass no attempt, so jobs that write through one are not fenced.
#[test]
fn a_library_client_of_an_earlier_attempt_is_fenced() {
    const CHUNKS: u64 = 12;
    let cluster = Cluster::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let begin =
            async |attempt| Fs3::connect(ClientOptions { attempt: (attempt, 7), ..client(&cluster) }).await;
        let content = vec![1; (CHUNKS as usize) << 20];
        let before = begin(1).await.unwrap();
        let file = before.create_at(&Credentials::ROOT, b"/state", 0o644).await.unwrap();
        file.write_at(0, &content, Durability::Synced).await.unwrap();
        let next = begin(2).await.unwrap();
        // On every chain, before the next attempt has said a word to any server.
        let late = (0..CHUNKS).map(|chunk| file.write_at(chunk << 20, &[2; 4096], Durability::Direct));
        for written in join_all(late).await {
            let refusal = written.expect_err("the attempt is fenced");
            assert_eq!(refusal.kind(), ErrorKind::PermissionDenied, "{refusal}");
            assert!(refusal.to_string().contains("a2 has started"), "{refusal}");
        }
        let inode = next.resolve(&Credentials::ROOT, b"/state", true).await.unwrap();
        let (_, file) = next.open(&Credentials::ROOT, inode.inode_id, OpenMode::default()).await.unwrap();
        assert!(*file.read_at(0, content.len(), true).await.unwrap() == content[..]);
        let again = begin(1).await.err().expect("a fenced attempt cannot reconnect");
        assert_eq!(again.kind(), ErrorKind::PermissionDenied, "{again}");
    });
}

/// 256 writers with more in their hands than the server may hold: it takes what it can and lets the others
/// ask again, and every write is done.
#[test]
fn a_crowd_of_writers_neither_stalls_a_server_nor_bloats_it() {
    const CLIENTS: usize = 16;
    const WRITERS: usize = 16;
    const WRITE: usize = 4 << 20;
    // Payload memory, and a quarter of it for everything else.
    const MOST: u64 = (512 + 128) << 20;
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 1 };
    let cluster = Cluster::start_shape(&shape);
    let server = cluster.local.running("storage-3").expect("the server").pid;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let written = runtime.block_on(async {
        let clients = (0..CLIENTS).map(async |number| {
            let fs = Fs3::connect(client(&cluster)).await.unwrap();
            let path = format!("/{number}");
            let file = fs.create_at(&Credentials::ROOT, path.as_bytes(), 0o644).await.unwrap();
            let mut payload = fs.buffer(WRITE).await;
            payload.fill(number as u8 + 1);
            let payload = payload.freeze();
            let writes = (0..WRITERS)
                .map(|writer| file.write_buf((writer * WRITE) as u64, &payload, Durability::Direct));
            join_all(writes).await.into_iter().for_each(|done| done.expect("every write succeeds"));
            file.length()
        });
        join_all(clients).await.into_iter().sum::<u64>()
    });
    assert_eq!(written, (CLIENTS * WRITERS * WRITE) as u64);
    let status = std::fs::read_to_string(format!("/proc/{server}/status")).unwrap();
    let most = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("its peak");
    let most = most.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10;
    println!("peak memory {} with {} in flight", ByteSize(most), ByteSize(written));
    assert!(most < MOST, "the server held {}", ByteSize(most));
}

#[test]
#[ignore = "slow"]
fn slow_what_a_server_held_is_rebuilt_elsewhere_when_it_stays_away() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, storage_servers: 4, ..Shape::default() });
    cluster.configure("manager", |config| {
        // The least that the manager takes with its other times.
        config.manager.as_mut().unwrap().settings.timing.rebuild_after_ms = 5000;
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let mount = cluster.mount();
    let mut load = Load::new(0x4eb0, mount.join("load"));
    for _ in 0..40 {
        load.step();
    }
    assert!(cluster.local.kill_role("storage-3").unwrap());
    eventually("the manager detects the failure", || {
        load.step();
        !cluster.is_whole()
    });
    eventually("every chain is rebuilt on other servers", || {
        load.step();
        cluster.is_whole()
    });
    // Had its chains kept only the copy that was left, some would now have none.
    for other in ["storage-4", "storage-5", "storage-6"] {
        assert!(cluster.local.kill_role(other).unwrap());
        load.check_all(&load.dir);
        cluster.local.start_role(&firefly_tests::ff(), other).unwrap();
        eventually("the chains are healthy again", || cluster.is_whole());
    }
    // What it held is void when it returns: it is an empty server now.
    cluster.local.start_role(&firefly_tests::ff(), "storage-3").unwrap();
    let held = cluster.local.state().join("storage-3");
    eventually("the returning server removes its old targets", || {
        !std::fs::read_dir(&held).unwrap().any(|entry| entry.unwrap().file_type().unwrap().is_dir())
    });
    let fresh = cluster.mount();
    load.check_all(&fresh.join("load"));
}

#[test]
fn a_total_outage_loses_nothing() {
    let mut cluster = Cluster::start();
    let mount = cluster.mount();
    let mut load = Load::new(0x0ff, mount.join("load"));
    for _ in 0..40 {
        load.step();
    }
    // This writer stops only at an error, so a write or an fsync is in flight during the outage.
    const BLOCK: usize = 100_000;
    let block = |nth: usize| vec![(nth % 255) as u8 + 1; BLOCK];
    let (mut log, synced) = (File::create(mount.join("log")).unwrap(), Arc::new(AtomicUsize::new(0)));
    let writer = std::thread::spawn({
        let synced = Arc::clone(&synced);
        move || {
            while log.write_all(&block(synced.load(SeqCst))).and_then(|()| log.sync_all()).is_ok() {
                synced.fetch_add(1, SeqCst);
            }
        }
    });
    eventually("the writer has synced some blocks", || synced.load(SeqCst) >= 10);
    assert!(!writer.is_finished(), "the writer failed before the outage");
    for role in cluster.local.roles().unwrap() {
        assert!(cluster.local.kill_role(&role).unwrap(), "{role}");
    }
    cluster.kill_mount();
    writer.join().unwrap();
    cluster.ff(&["up"]).ok();
    let mount = cluster.mount();
    load.check_all(&mount.join("load"));
    let (mut log, mut found) = (File::open(mount.join("log")).unwrap(), vec![0; BLOCK]);
    for nth in 0..synced.load(SeqCst) {
        log.read_exact(&mut found).unwrap_or_else(|error| panic!("synced block {nth}: {error}"));
        assert!(found == block(nth), "synced block {nth} differs");
    }
}

#[test]
fn the_manager_and_the_meta_server_can_die_under_load() {
    let mut cluster = Cluster::start();
    let mount = cluster.mount();
    let mut load = Load::new(0xde7a, mount.join("load"));
    for victim in ["meta", "manager", "meta"] {
        for _ in 0..20 {
            load.step();
        }
        assert!(cluster.local.kill_role(victim).unwrap());
        cluster.local.start_role(&firefly_tests::ff(), victim).unwrap();
        for _ in 0..20 {
            load.step();
        }
    }
    load.check_all(&load.dir);
}

#[test]
fn a_running_job_survives_the_scheduler_and_the_agents() {
    let cluster = Cluster::start();
    let out = cluster.dir().join("out");
    // Each rank writes its name, waits to be let go, and writes again: a second start would show.
    let script = format!(
        "echo started >> {out}.$RANK; while [ ! -e {out}.go ]; do sleep 0.05; done; echo ended >> {out}.$RANK",
        out = out.display()
    );
    cluster.ff(&["run", "-n", "2", "--name", "survivor", "-d", "--", "sh", "-c", &script]).ok();
    let written =
        |rank: u32| std::fs::read_to_string(format!("{}.{rank}", out.display())).unwrap_or_default();
    eventually("both ranks run", || written(0) == "started\n" && written(1) == "started\n");
    for victim in ["scheduler", "agent-1", "agent-2"] {
        assert!(cluster.local.kill_role(victim).unwrap(), "{victim}");
    }
    cluster.ff(&["up"]).ok();
    File::create(format!("{}.go", out.display())).unwrap();
    eventually("the job succeeds", || {
        let shown = cluster.ff(&["--json", "job", "status", "survivor"]).ok();
        assert!(!shown.to_lowercase().contains("failed"), "{shown}");
        shown.to_lowercase().contains("succeeded")
    });
    assert_eq!(written(0), "started\nended\n");
    assert_eq!(written(1), "started\nended\n");
}

#[test]
fn a_killed_rank_brings_the_job_back_with_the_reason_shown() {
    let cluster = Cluster::start();
    let script =
        "if [ $TORCHELASTIC_RESTART_COUNT = 0 ] && [ $RANK = 1 ]; then kill -9 $$; fi; sleep 0.2; echo fine";
    let run =
        cluster.ff(&["run", "-n", "2", "--name", "phoenix", "--max-restarts", "1", "--", "sh", "-c", script]);
    assert_eq!(run.code, 0, "{run:?}");
    assert!(run.out.contains("fine"), "{run:?}");
    let shown = cluster.ff(&["job", "status", "phoenix"]).ok();
    assert!(shown.contains("SIGKILL") && shown.contains("rank 1"), "{shown}");
}

#[test]
fn a_full_cluster_refuses_writes_keeps_what_it_has_and_recovers() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    for node in 3..=5 {
        cluster.configure(&format!("storage-{node}"), |config| {
            config.storage.as_mut().unwrap().capacity = Some(ByteSize(8 << 20));
        });
    }
    cluster.up();
    let mount = cluster.mount();
    std::fs::write(mount.join("kept"), "acknowledged").unwrap();
    let mut big = File::create(mount.join("big")).unwrap();
    let megabyte = vec![7u8; 1 << 20];
    // Six chains of 8 MiB hold less than this, whatever the layout.
    let refused = (0..64).find_map(|_| big.write_all(&megabyte).and_then(|()| big.sync_all()).err());
    let refused = refused.expect("64 MiB went into a cluster of 48 MiB");
    assert_eq!(refused.raw_os_error(), Some(libc::ENOSPC), "{refused}");
    drop(big);
    assert_eq!(std::fs::read(mount.join("kept")).unwrap(), b"acknowledged");
    std::fs::remove_file(mount.join("big")).unwrap();
    eventually("garbage collection reclaims the space", || {
        let path = mount.join("again");
        let mut file = File::create(&path).unwrap();
        file.write_all(&megabyte[..1 << 19]).and_then(|()| file.sync_all()).is_ok()
    });
}
