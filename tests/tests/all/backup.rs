//! Restoring the control plane from its backup after the loss of its disks.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually};
use std::time::Duration;

#[test]
fn lost_servers_are_restored_from_their_backup_and_reuse_no_id() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let backup = cluster.dir().join("backup");
    cluster.ff(&["up", "--backup", backup.to_str().unwrap()]).ok();
    let mount = cluster.mount();
    for i in 0..50 {
        std::fs::write(mount.join(i.to_string()), i.to_string()).unwrap();
    }
    cluster.ff(&["run", "-n", "1", "--name", "before", "--", "true"]).ok();
    cluster.unmount();
    cluster.ff(&["fs", "key", "create", "stolen"]).ok();
    cluster.ff(&["token", "create", "ann", "--uid", "4001"]).ok();
    cluster.await_backup(&["manager", "meta", "scheduler"]);

    // The storage servers and agents keep running, with state that is newer than the backup.
    let (state, old) = (cluster.local.state().to_owned(), cluster.dir().join("old"));
    std::fs::rename(&backup, &old).unwrap();
    cluster.ff(&["fs", "key", "revoke", "stolen"]).ok();
    cluster.ff(&["token", "revoke", "1"]).ok();
    let pid = cluster.dir().join("pid");
    let late = format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 1000", pid.display());
    cluster.ff(&["run", "-d", "-n", "1", "--name", "late", "--", "sh", "-c", &late]).ok();
    eventually("the late job runs", || pid.exists());
    let roles = ["manager", "meta", "scheduler"];
    for role in roles {
        cluster.local.kill_role(role).unwrap();
        std::fs::remove_dir_all(state.join(role)).unwrap();
    }
    // The servers may have started a new backup.
    let _ = std::fs::remove_dir_all(&backup);
    std::fs::rename(&old, &backup).unwrap();
    cluster.ff(&["up"]).fails(1, "ff store restore");
    let restored = cluster.ff(&["store", "restore"]);
    for returned in ["Valid access keys: stolen", "Valid tokens: 1 (ann)"] {
        assert!(restored.err.contains(returned), "{restored:?}");
    }
    let printed = restored.ok();
    assert_eq!(printed.matches("restored to its state at 20").count(), 3, "{printed}");
    cluster.ff(&["store", "restore"]).fails(1, "nothing to restore");

    cluster.ff(&["up"]).ok();
    eventually("every chain is healthy", || cluster.is_whole());
    let mount = cluster.mount();
    for i in 0..50 {
        assert_eq!(std::fs::read_to_string(mount.join(i.to_string())).unwrap(), i.to_string());
    }
    std::fs::write(mount.join("after"), "new").unwrap();
    let known = cluster.ff(&["job", "ls", "--all"]).ok();
    assert!(known.contains("before") && !known.contains("late"), "{known}");
    let process = format!("/proc/{}", std::fs::read_to_string(&pid).unwrap().trim());
    eventually("the job that the backup lacks is killed", || !std::path::Path::new(&process).exists());
    cluster.ff(&["run", "-n", "1", "--name", "after", "--", "true"]).ok();
    let jobs = cluster.ff(&["--json", "job", "ls", "--all"]).ok();
    let jobs: serde_json::Value = serde_json::from_str(&jobs).unwrap();
    let ids = jobs.as_array().unwrap().iter().map(|job| job["job_id"].as_u64().unwrap());
    assert!(
        ids.clone().max().unwrap() > ids.min().unwrap() + 1000,
        "job ids that agents know must not be reused: {jobs}"
    );
}

#[test]
fn a_backup_that_loses_files_is_rewritten_and_an_unmounted_one_keeps_an_empty_role_from_starting() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let (backup, unmounted) = (cluster.dir().join("backup"), cluster.dir().join("unmounted"));
    cluster.ff(&["up", "--backup", backup.to_str().unwrap()]).ok();
    let is_healthy = || {
        let status = cluster.status();
        status["backups"].as_array().unwrap().iter().filter(|backup| backup["healthy"] == true).count() == 3
    };
    eventually("healthy backups", is_healthy);
    let files = std::fs::read_dir(&backup).unwrap().next().unwrap().unwrap().path().join("scheduler");
    let first_files = || {
        let paths = std::fs::read_dir(&files).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.to_str().unwrap().ends_with("-000000.backup")).collect::<Vec<_>>()
    };
    // As a lifecycle rule does.
    first_files().iter().for_each(|path| std::fs::remove_file(path).unwrap());
    cluster.ff(&["run", "-n", "1", "--name", "after-the-loss", "--", "true"]).ok();
    eventually("a new full copy", || !first_files().is_empty() && is_healthy());

    cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
    std::fs::remove_dir_all(cluster.local.state().join("scheduler")).unwrap();
    std::fs::rename(&backup, &unmounted).unwrap();
    std::fs::create_dir(&backup).unwrap();
    cluster.ff(&["up"]).fails(1, "mount its file system");
    cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
    std::fs::remove_dir_all(&backup).unwrap();
    std::fs::rename(&unmounted, &backup).unwrap();

    std::fs::write(files.join("9000000000000-000000.backup"), "damaged").unwrap();
    cluster.ff(&["store", "restore"]).fails(1, "--skip-damaged");
    let printed = cluster.ff(&["store", "restore", "--skip-damaged"]).ok();
    assert!(printed.contains("WARNING") && printed.contains("9000000000000-000000.backup"), "{printed}");
    cluster.ff(&["up"]).ok();
    assert!(cluster.ff(&["job", "ls", "--all"]).ok().contains("after-the-loss"));
    eventually("the restored role continues the backup", is_healthy);
}

#[test]
fn files_are_salvaged_from_storage_when_the_metadata_is_lost() {
    let mut cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let mount = cluster.mount();
    let large: Vec<u8> = (0..9_000_000u32).flat_map(|i| (i / 7).to_le_bytes()).take(9_000_000).collect();
    std::fs::create_dir(mount.join("dir")).unwrap();
    std::fs::write(mount.join("dir/large"), &large).unwrap();
    // Even smaller files are stored inline, and would be lost with the metadata.
    let small = vec![7; 20_000];
    std::fs::write(mount.join("small"), &small).unwrap();
    let printed = cluster.ff(&["fs", "fsck"]).ok();
    assert!(printed.contains("no orphaned data"), "{printed}");
    let lose_metadata = |cluster: &mut Cluster| {
        cluster.unmount();
        cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
        std::fs::remove_dir_all(cluster.local.state().join("meta")).unwrap();
        // An empty file system would hide the loss.
        cluster.ff(&["up"]).fails(1, "has had a file system");
        assert_ne!(cluster.ff(&["status", "--check"]).code, 0);
        let config = cluster.local.state().join("conf/meta.toml");
        cluster.ff(&["store", "found", config.to_str().unwrap(), "meta", "--yes"]).ok();
        cluster.up();
        eventually("every chain serves", || cluster.is_whole());
    };
    lose_metadata(&mut cluster);

    // A new file must not expose the orphaned chunks.
    let mount = cluster.mount();
    std::fs::File::create(mount.join("new")).unwrap().set_len(2_000_000).unwrap();
    assert!(std::fs::read(mount.join("new")).unwrap().iter().all(|byte| *byte == 0));
    let printed = cluster.ff(&["fs", "fsck"]).ok();
    assert!(printed.contains("2 orphans"), "{printed}");
    cluster.ff(&["fs", "fsck", "--salvage"]).ok();
    let mut found: Vec<Vec<u8>> = std::fs::read_dir(mount.join("lost+found"))
        .unwrap()
        .map(|entry| std::fs::read(entry.unwrap().path()).unwrap())
        .collect();
    found.sort_by_key(Vec::len);
    assert!(found == [small, large], "{:?}", found.iter().map(Vec::len).collect::<Vec<_>>());
    // Salvaged files are ordinary files.
    let printed = cluster.ff(&["fs", "fsck"]).ok();
    assert!(printed.contains("no orphaned data"), "{printed}");
    std::fs::remove_file(
        std::fs::read_dir(mount.join("lost+found")).unwrap().next().unwrap().unwrap().path(),
    )
    .unwrap();

    // Nothing is deleted without `--yes`.
    lose_metadata(&mut cluster);
    for command in ["gc", "fsck"] {
        let printed = cluster.ff(&["fs", command]).ok();
        assert!(printed.contains("without a file") && printed.contains("gc --yes"), "{printed}");
    }
    cluster.ff(&["fs", "gc", "--yes"]).ok();
    let printed = cluster.ff(&["fs", "fsck"]).ok();
    assert!(printed.contains("no orphaned data"), "{printed}");
}
