//! Erasure coding on eight real servers, any two of which may fail.

use firefly_local::Shape;
use firefly_tests::space::{MIB, df};
use firefly_tests::{Cluster, eventually};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Several full stripes and a partial one.
const BYTES: usize = (64 << 20) + 12_345;

fn pattern() -> Vec<u8> {
    (0..BYTES as u64 / 8 + 1).flat_map(|n| (n * 0x9e37_79b9).to_le_bytes()).take(BYTES).collect()
}

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json", "fs"], args].concat()).ok()).expect("JSON")
}

fn coded_chunks(cluster: &Cluster, path: &str) -> u64 {
    json(cluster, &["stat", path])["data"]["coded_chunks"].as_u64().expect("a number")
}

/// Corrupts one byte in each data block of a server's targets.
fn damage(server: &Path) {
    for target in
        fs::read_dir(server).unwrap().flatten().map(|entry| entry.path()).filter(|path| path.is_dir())
    {
        let files = fs::read_dir(target).unwrap().flatten().map(|entry| entry.path());
        let length = |path: &PathBuf| path.metadata().unwrap().len();
        // The log is small.
        let Some(data) = files.max_by_key(length).filter(|path| length(path) > MIB) else { continue };
        let file = File::options().read(true).write(true).open(data).unwrap();
        let mut block = vec![0; 64 << 10];
        for at in (0..file.metadata().unwrap().len()).step_by(block.len()) {
            if file.read_exact_at(&mut block, at).is_ok() && block[77] != 0 {
                file.write_all_at(&[!block[77]], at + 77).unwrap();
            }
        }
        file.sync_all().unwrap();
    }
}

#[test]
fn files_survive_the_loss_of_any_two_servers_and_use_two_thirds_of_the_space() {
    let shape = Shape { port_base: 0, storage_servers: 8, agents: 0, ..Shape::default() };
    let mut cluster = Cluster::laid_out(&shape);
    cluster.configure("manager", |config| {
        config.manager.as_mut().unwrap().settings.timing.rebuild_after_ms = 5000;
    });
    cluster.configure("meta", |config| {
        let settings = &mut config.meta.as_mut().unwrap().settings;
        (settings.erasure_coding_delay_s, settings.garbage_delay_s) = (0, 0);
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let (here, there) = (cluster.mount(), cluster.mount());
    let mut text = pattern();
    fs::create_dir(here.join("data")).unwrap();
    fs::write(here.join("data/set"), &text).unwrap();
    let used = || df(&here).0 as f64 / BYTES as f64;
    eventually("df sees what was written", || used() >= 1.0);

    cluster
        .ff(&["fs", "erasure-coding", "on", "/data", "--scheme", "7+2"])
        .fails(1, "needs 9 storage servers");
    cluster.ff(&["fs", "erasure-coding", "on", "/data", "--scheme", "six"]).fails(2, "such as 6+2");
    assert!(cluster.ff(&["fs", "erasure-coding", "on", "/data"]).ok().contains("erasure-coded as 6+2"));
    eventually("the file is erasure-coded", || coded_chunks(&cluster, "/data/set") == 65);
    assert!(fs::read(there.join("data/set")).unwrap() == text);
    eventually("the replicas are removed", || used() < 0.75);
    assert!(cluster.ff(&["fs", "fsck"]).ok().contains("no orphaned data"));

    // Reads succeed while two servers are down.
    let got = cluster.dir().join("got");
    let get = |cluster: &Cluster| {
        cluster.ff(&["fs", "get", "/data/set", got.to_str().unwrap()]).ok();
        let bytes = fs::read(&got).unwrap();
        fs::remove_file(&got).unwrap();
        bytes
    };
    let lose = |cluster: &Cluster, role| assert!(cluster.local.kill_role(role).unwrap());
    lose(&cluster, "storage-3");
    lose(&cluster, "storage-7");
    assert!(get(&cluster) == text);

    cluster.up();
    eventually("every chain serves again", || cluster.is_whole());

    // A replaced disk is rebuilt.
    lose(&cluster, "storage-7");
    fs::remove_dir_all(cluster.local.state().join("storage-7")).unwrap();
    cluster.up();
    eventually("every chain serves again, with all chunks", || cluster.is_whole());
    lose(&cluster, "storage-4");
    lose(&cluster, "storage-9");
    assert!(get(&cluster) == text);
    cluster.up();
    eventually("every chain serves again", || cluster.is_whole());

    // Corrupt chunks are reconstructed on read, and all of them after a scrub.
    lose(&cluster, "storage-6");
    damage(&cluster.local.state().join("storage-6"));
    cluster.up();
    eventually("every chain serves again", || cluster.is_whole());
    assert!(get(&cluster) == text);
    let scrub = || json(&cluster, &["scrub", "start", "--rate", "1GiB", "--wait"]);
    assert_eq!(scrub()["damage"]["files"], Value::Array(vec![]));
    assert_eq!(scrub()["chunks_bad"], 0);

    // New writes are replicated, and tolerate the loss of one server.
    lose(&cluster, "storage-5");
    let file = File::options().write(true).open(there.join("data/set")).unwrap();
    for chunk in 0..8 {
        file.write_all_at(b"written", chunk * MIB + 7).unwrap();
        let at = (chunk * MIB) as usize + 7;
        text[at..at + 7].copy_from_slice(b"written");
    }
    drop(file);
    assert!(fs::read(here.join("data/set")).unwrap() == text);
    cluster.up();

    // A mount does not wait for a stripe that has lost three chunks.
    eventually("every chain serves again", || cluster.is_whole());
    for server in ["storage-3", "storage-4", "storage-8"] {
        damage(&cluster.local.state().join(server));
    }
    let mut rest = vec![0; text.len() - 12 * MIB as usize];
    let read = File::open(cluster.mount().join("data/set")).unwrap().read_exact_at(&mut rest, 12 * MIB);
    assert_eq!(read.unwrap_err().raw_os_error(), Some(libc::EIO));

    // Back to replication, and then deleted.
    cluster.ff(&["fs", "erasure-coding", "off", "/data"]).ok();
    fs::write(here.join("data/set"), &text).unwrap();
    assert_eq!(coded_chunks(&cluster, "/data/set"), 0);
    fs::remove_file(there.join("data/set")).unwrap();
    eventually("the disk space is reclaimed", || used() < 0.2);
}
