//! Compatibility with the state that earlier releases have stored.

use firefly_local::Shape;
use firefly_store::{Kv, Store, StoreOptions};
use firefly_tests::{Cluster, eventually, ff, images, ran};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn data() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data")
}

fn check_files(mount: &Path) {
    let mut check = Command::new("python3");
    check.arg(data().join("files.py")).arg("check").arg(mount);
    ran(check).ok();
}

/// The minor version of the release that wrote an archive.
fn release_of(archive: &Path) -> u32 {
    match archive.file_name().unwrap().to_str().unwrap() {
        "e8f8e46.tar.xz" => 1,
        "6c8025c.tar.xz" => 2,
        "9a669be.tar.xz" => 3,
        "7265e90.tar.xz" => 4,
        "80959cc.tar.xz" => 5,
        other => panic!("add the release of {other}"),
    }
}

/// Checks the live files that make.sh has stored in `/features`.
fn check_feature_files(mount: &Path) {
    let read = |name: &str| std::fs::read(mount.join("features").join(name)).unwrap();
    let large = std::fs::read(mount.join("large")).unwrap();
    let (mut punched, mut clone) = (large.clone(), large.clone());
    punched[1_000_000..2_500_000].fill(0);
    clone[..7].copy_from_slice(b"changed");
    for (name, content) in [("staged", &large[..100_000]), ("punched", &punched), ("clone", &clone)] {
        assert!(read(name) == content, "{name} differs");
    }
}

fn check_stored_snapshot(cluster: &Cluster, mount: &Path) {
    let (live, snapshot) =
        (mount.join("features/history"), mount.join("features/history/.snapshots/released"));
    let read = |path: PathBuf| std::fs::read(path).unwrap();
    assert!(read(snapshot.join("truncated")) == read(mount.join("features/staged")));
    assert!(read(live.join("truncated")).is_empty());
    assert_eq!(
        [live, snapshot].map(|dir| ["old", "new"].map(|name| dir.join(name).exists())),
        [[false, true], [true, false]]
    );
    cluster.ff(&["fs", "snapshot", "delete", "/features/history", "released"]).fails(1, "protected");
}

/// Checks the files, the trash, the quota and the key of `/features`.
fn check_features(cluster: &Cluster, mount: &Path) {
    check_feature_files(mount);
    let read = |name: &str| std::fs::read(mount.join("features").join(name)).unwrap();
    cluster.ff(&["fs", "trash", "restore", "/features/tree/deleted"]).ok();
    assert_eq!(read("tree/deleted"), b"deleted\n");
    let quotas: Value = serde_json::from_str(&cluster.ff(&["--json", "fs", "quota", "ls"]).ok()).unwrap();
    let quota = &quotas[0];
    assert!(quota["path"] == "/features" && quota["files"] == 100, "{quota}");
    assert_eq!(quota["used_bytes"], 100_000 + 2 * read("clone").len() + "inline\ndeleted\n".len());

    let (state, reader) = (cluster.local.state(), cluster.dir().join("reader"));
    std::fs::create_dir(&reader).unwrap();
    std::fs::copy(state.join("cluster.toml"), reader.join("cluster.toml")).unwrap();
    std::fs::copy(state.join("reader.key"), reader.join("secret")).unwrap();
    let cat_with_key = |path: &str| {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&reader).args(["fs", "cat", path]);
        ran(command)
    };
    assert_eq!(cat_with_key("/features/tree/inline").ok(), "inline\n");
    assert_ne!(cat_with_key("/features/staged").code, 0, "the key reaches beyond its directory");
}

/// Takes a snapshot of the stored files, and then changes and deletes all of them.
fn check_snapshots(cluster: &Cluster, mount: &Path) {
    cluster.ff(&["fs", "snapshot", "create", "/", "stored"]).ok();
    std::fs::write(mount.join("large"), "other").unwrap();
    for entry in std::fs::read_dir(mount).unwrap() {
        cluster.ff(&["fs", "rm", "-r", &format!("/{}", entry.unwrap().file_name().display())]).ok();
    }
    check_files(&mount.join(".snapshots/stored"));
    cluster.ff(&["fs", "fsck"]).ok();
}

/// Names and states of the jobs, in the order of the names.
fn jobs(cluster: &Cluster) -> Vec<(String, String)> {
    let reported: serde_json::Value =
        serde_json::from_str(&cluster.ff(&["--json", "job", "ls", "--all"]).ok()).unwrap();
    let jobs = reported.as_array().or_else(|| reported["jobs"].as_array()).expect("a list of jobs");
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_lowercase();
    let mut jobs: Vec<_> = jobs.iter().map(|job| (text(&job["name"]), text(&job["state"]))).collect();
    jobs.sort();
    jobs
}

/// Adds the dotted paths of all fields of a record to `names`.
fn fields(record: &Value, at: &str, names: &mut BTreeSet<String>) {
    match record {
        Value::Object(parts) => {
            for (name, part) in parts {
                // Numbers are keys of maps.
                let name = if name.parse::<u64>().is_ok() { "0" } else { name };
                names.insert(format!("{at}.{name}"));
                fields(part, &format!("{at}.{name}"), names);
            }
        }
        Value::Array(parts) => parts.iter().for_each(|part| fields(part, at, names)),
        _ => {}
    }
}

/// All fields that the scheduler's records have in a state directory whose roles do not run.
fn scheduler_fields(state: &Path) -> BTreeSet<String> {
    let store = Store::open(&state.join("scheduler/store"), StoreOptions::default()).unwrap();
    let mut names = BTreeSet::new();
    for (key, value) in store.begin().snapshot_range(b"scheduler/v1/", b"scheduler/v2/", 10_000).unwrap() {
        let kind = String::from_utf8_lossy(&key).split('/').nth(2).unwrap().to_owned();
        fields(&serde_json::from_slice(&value).unwrap(), &kind, &mut names);
    }
    names
}

fn has_older_format(cluster: &Cluster) -> bool {
    let printed: Value = serde_json::from_str(&cluster.ff(&["--json", "upgrade", "status"]).ok()).unwrap();
    printed["may_go_back"].as_bool().unwrap()
}

#[test]
fn clusters_of_earlier_releases_open_with_every_file_and_job() {
    let archives = std::fs::read_dir(data()).unwrap().map(|entry| entry.unwrap().path());
    let archives: Vec<_> = archives.filter(|path| path.extension().is_some_and(|e| e == "xz")).collect();
    assert!(archives.len() >= 5);
    for archive in archives {
        println!("{}", archive.display());
        let mut cluster = Cluster::unpacked(&archive);
        let known = scheduler_fields(cluster.local.state());
        cluster.up();
        assert!(!has_older_format(&cluster), "the manager raises the format when it starts");
        eventually("every chain serves", || cluster.is_whole());
        let mount = cluster.mount();
        check_files(&mount);
        if release_of(&archive) >= 3 {
            check_features(&cluster, &mount);
        }
        if release_of(&archive) >= 4 {
            check_stored_snapshot(&cluster, &mount);
        }
        if release_of(&archive) >= 5 {
            assert!(cluster.ff(&["user", "ls"]).ok().contains("departed"));
        }
        let pair = |(name, state): (&str, &str)| (name.to_owned(), state.to_owned());
        let stored = [("failed", "failed"), ("finished", "succeeded"), ("waiting", "held")].map(pair);
        assert_eq!(jobs(&cluster), stored);

        // Modify the cluster, and then reopen it.
        cluster.ff(&["job", "resume", "waiting"]).ok();
        eventually("the job that waited runs", || jobs(&cluster)[2].1 == "succeeded");
        std::fs::write(mount.join("new"), "text").unwrap();
        std::fs::remove_file(mount.join("new")).unwrap();
        cluster.unmount();
        cluster.ff(&["down"]).ok();
        if release_of(&archive) >= 5 {
            // A rollback to that release must find all its fields.
            let found = scheduler_fields(cluster.local.state());
            let lost: Vec<_> = known.difference(&found).collect();
            assert!(
                !known.is_empty() && lost.is_empty(),
                "fields that the previous release needs are missing: {lost:?}"
            );
        }
        cluster.up();
        assert!(cluster.ff(&["upgrade", "finish"]).ok().contains("already finalised"));
        let mount = cluster.mount();
        check_files(&mount);
        // The later archives have a protected snapshot already.
        if release_of(&archive) < 4 {
            check_snapshots(&cluster, &mount);
        }
    }
}

#[test]
fn control_planes_are_restored_from_the_backups_of_earlier_releases_and_run_their_images() {
    for archive in std::fs::read_dir(data().join("control-planes")).unwrap() {
        let mut cluster = Cluster::unpacked(&archive.unwrap().path());
        assert_eq!(cluster.ff(&["store", "restore"]).ok().matches("restored to its state at").count(), 3);
        cluster.up();
        eventually("every chain serves", || cluster.is_whole());
        let numbers: Vec<String> = (1..=20_000).map(|number| number.to_string()).collect();
        assert!(cluster.ff(&["fs", "cat", "/numbers"]).ok().lines().eq(&numbers));
        assert_eq!(jobs(&cluster), [("finished".to_owned(), "succeeded".to_owned())]);
        assert!(cluster.ff(&["token", "ls"]).ok().contains("ann"));
        assert!(cluster.ff(&["image", "ls"]).ok().contains("stored:v1"));
        if cfg!(target_arch = "x86_64") && images::is_supported() {
            cluster.mount();
            let job =
                cluster.ff(&["run", "--image", "stored:v1", "--entrypoint", "-w", "/", "--", "ignored"]);
            assert_eq!(job.code, 42, "{job:?}");
        }
    }
}

#[test]
fn clusters_recover_from_the_file_backups_of_earlier_releases() {
    for archive in std::fs::read_dir(data().join("backups")).unwrap() {
        let mut cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
        std::fs::remove_dir_all(cluster.local.state()).unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xJf").arg(archive.unwrap().path()).arg("-C").arg(cluster.dir());
        ran(tar).ok();
        let [file, repository, report] =
            ["recovery", "repository", "report"].map(|name| cluster.dir().join(name).display().to_string());
        let up = ["up", "--port-base=0", "--storage-servers=1", "--replication=1", "--agents=1"];
        cluster.ff(&[&up[..], &["--recover", &file, "--repo", &repository]].concat()).ok();
        cluster.ff(&["backup", "recover", "--report", &report]).ok();
        let mount = cluster.mount();
        check_files(&mount);
        check_feature_files(&mount);
        assert!(cluster.ff(&["fs", "quota", "ls"]).ok().contains("/features"));
    }
}
