//! Snapshots on real servers: schedules, space, `fsck`, `gc`, erasure coding and full disks.

use crate::faults::client;
use firefly_local::Shape;
use firefly_tests::space::{MIB, SmallCluster, df, fill};
use firefly_tests::{Cluster, eventually};
use firefly_types::{ChainId, DataId, Generation};
use fs3_client::{ChunkClient, Credentials, Fs3};
use fs3_core::layout::Layout;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use tokio::runtime::Runtime;

const BYTES: usize = 256 << 10;

fn fs_json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json", "fs"], args].concat()).out).unwrap()
}

/// Three storage servers that delete and encode without delay. Files have small chunks.
fn start(runtime: &Runtime) -> (Cluster, std::sync::Arc<Fs3>) {
    let cluster =
        Cluster::laid_out(&Shape { port_base: 0, storage_servers: 3, agents: 0, ..Shape::default() });
    cluster.configure("meta", |config| {
        let settings = &mut config.meta.as_mut().unwrap().settings;
        (settings.erasure_coding_delay_s, settings.garbage_delay_s) = (0, 0);
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let fs = runtime.block_on(Fs3::connect(client(&cluster))).unwrap();
    runtime.block_on(fs.setxattr(&Credentials::ROOT, 1, b"fs3.layout", b"chunk=64KiB", 0)).unwrap();
    (cluster, fs)
}

#[test]
fn a_scheduled_snapshot_holds_space_that_is_reported_checked_and_never_collected() {
    let runtime = Runtime::new().unwrap();
    let (mut cluster, fs) = start(&runtime);
    let home = cluster.mount().join("home");
    fs::create_dir_all(home.join("sub")).unwrap();
    cluster.ff(&["fs", "quota", "set", "/home", "--size", "1GiB", "--wait"]).ok();
    for (name, bytes) in [("sub/removed", BYTES), ("appended", BYTES + 5), ("inline", 100)] {
        fs::write(home.join(name), vec![7; bytes]).unwrap();
    }
    let schedule = |args: &[&str]| cluster.ff(&[&["fs", "snapshot", "schedule"], args].concat());
    schedule(&["set", "/home", "--every", "5s=1"]).fails(1, "from 1 minute");
    schedule(&["set", "/home", "--monthly", "2", "--exclude", "tmp"]).ok();
    let shown = &fs_json(&cluster, &["snapshot", "schedule", "show"])[0];
    assert_eq!(json!([shown["path"], shown["rules"][0]["keep"], shown["error"]]), json!(["/home", 2, null]));
    let snapshots = || runtime.block_on(fs.snapshots(&Credentials::ROOT, None, true)).unwrap();
    eventually("the first snapshot is taken", || snapshots().len() == 1);
    schedule(&["remove", "/home"]).ok();
    schedule(&["show", "/home"]).fails(1, "has no snapshot schedule");
    let name = snapshots().remove(0).name;

    let removed = runtime.block_on(fs.resolve(&Credentials::ROOT, b"/home/sub/removed", false)).unwrap();
    fs::remove_dir_all(home.join("sub")).unwrap();
    fs::remove_file(home.join("inline")).unwrap();
    File::options().append(true).open(home.join("appended")).unwrap().write_all(b"more").unwrap();
    let held = BYTES + 5 + 100;
    eventually("`ff status` shows the space", || cluster.status()["snapshot_bytes"] == held);
    assert_eq!(snapshots()[0].exclusive_bytes, Some(held as u64));
    assert_eq!(fs_json(&cluster, &["df"])["snapshot_bytes"], held);
    assert_eq!(fs_json(&cluster, &["quota", "ls"])[0]["snapshot_bytes"], held);

    let clean = fs_json(&cluster, &["fsck"]);
    assert_eq!(clean["files"], 4, "one live file and three versions");
    assert_eq!(["missing_data", "warnings", "without_file"].map(|field| &clean[field]), [&json!([]); 3]);
    cluster.ff(&["fs", "gc", "--yes"]).ok();
    assert!(fs::read(home.join(format!(".snapshots/{name}/sub/removed"))).unwrap() == [7; BYTES]);

    runtime.block_on(async {
        let (options, stored) = (client(&cluster), removed.layout.unwrap());
        let chunks = ChunkClient::connect(&options.manager, options.identity).await.unwrap();
        let layout =
            Layout::new(stored.chunk_bytes, stored.chains.into_iter().map(ChainId).collect()).unwrap();
        chunks.cut(DataId(removed.data_id), Generation(removed.generation), &layout, 1).await.unwrap();
    });
    let found = fs_json(&cluster, &["fsck"]);
    let [lost] = &found["missing_data"].as_array().unwrap()[..] else { panic!("{found}") };
    let expected = json!([format!("/home/.snapshots/{name}/sub/removed"), true, BYTES - 1]);
    assert_eq!(json!([lost["path"], lost["in_snapshot"], lost["missing_bytes"]]), expected);
    cluster.ff(&["fs", "snapshot", "delete", "/home", &name]).ok();
    cluster.ff(&["fs", "fsck"]).ok();
}

#[test]
fn files_that_were_sized_before_they_were_written_are_erasure_coded() {
    let runtime = Runtime::new().unwrap();
    let (mut cluster, fs) = start(&runtime);
    let mount = cluster.mount();
    cluster.ff(&["fs", "erasure-coding", "on", "/", "--scheme", "2+1"]).ok();
    for name in ["truncated", "preallocated"] {
        let mut file = File::create(mount.join(name)).unwrap();
        match name {
            "truncated" => file.set_len(BYTES as u64).unwrap(),
            // SAFETY: the descriptor is open.
            _ => assert_eq!(unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, BYTES as i64) }, 0),
        }
        file.write_all(&[7; BYTES]).unwrap();
    }
    for name in ["truncated", "preallocated"] {
        let inode = || runtime.block_on(fs.resolve(&Credentials::ROOT, name.as_bytes(), false)).unwrap();
        eventually("the file is erasure-coded", || !inode().coded.is_empty());
        assert!(!inode().has_holes && fs::read(mount.join(name)).unwrap() == [7; BYTES]);
    }
}

#[test]
#[ignore = "fills a disk, and waits for two deletion delays"]
fn slow_a_full_disk_names_the_snapshots_and_deleting_them_frees_it() {
    let up = SmallCluster::new(300 * MIB);
    let (big, before) = (up.at().join("big"), df(&up.at()).0);
    fs::write(&big, vec![1; 30 << 20]).unwrap();
    up.ff(&["fs", "snapshot", "create", "/", "one"]).ok();
    fs::remove_file(big).unwrap();
    eventually("the space is counted", || up.ff(&["fs", "df"]).ok().contains("30MiB"));
    let written = fill(&up.at().join("filler"));

    let local = tempfile::NamedTempFile::new().unwrap();
    fs::write(&local, vec![2; 20 << 20]).unwrap();
    up.ff(&["fs", "put", local.path().to_str().unwrap(), "/more"]).fails(1, "snapshots hold 30MiB");
    eventually("`ff status` names them", || {
        up.ff(&["status"]).out.contains("% full, and snapshots hold 30MiB")
    });
    up.ff(&["fs", "snapshot", "delete", "/", "one"]).ok();
    eventually("their space is free", || df(&up.at()).0 < before + written + 10 * MIB);
}
