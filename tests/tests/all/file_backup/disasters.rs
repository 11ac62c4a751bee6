//! Backups on the day that they are needed: gaps, copies, full destinations, and files that must fit again.

use super::site::{MIB, Site, assert_same, describe, has_restic, paths_below, random_bytes};
use crate::missing_data::destroy_from;
use firefly_tests::{eventually, ran};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;

fn write_synced(site: &Site, name: &str, bytes: &[u8]) {
    fs::write(site.mount.join(name), bytes).unwrap();
    File::open(site.mount.join(name)).unwrap().sync_all().unwrap();
}

#[test]
#[ignore = "it recovers several clusters"]
fn slow_a_recovery_takes_the_newest_files_that_a_copy_of_the_repository_has() {
    let Some(site) = has_restic().then(Site::start) else { return };
    site.shell("mkdir -p ann bob; echo old > ann/thesis; echo x > bob/deleted");
    write_synced(&site, "bob/damaged", &random_bytes(1, MIB));
    site.schedule();
    site.shell("echo new > ann/thesis; rm bob/deleted; truncate -s 17T bob/sparse; echo end >> bob/sparse");
    for name in ["bob/damaged", "bob/never-stored"] {
        write_synced(&site, name, &random_bytes(2, MIB));
        destroy_from(&site.cluster, name, 0);
    }
    // Without the schedule, only this test takes backups.
    site.backup("run /").fails(1, "2 files could not be read");
    site.backup("schedule off").ok();
    site.shell("echo newest > ann/notes");
    let partial = site.json("run /ann")["backup"]["id"].take();
    site.json("forget --keep-last 1");
    ran(site.restic("-r offsite init")).ok();
    ran(site.restic(&format!(
        "-r offsite copy --from-repo {} --from-password-file password",
        site.repo.display()
    )))
    .ok();
    ran(site.restic("-r offsite tag --set audited")).ok();

    let offsite = site.cluster.dir().join("offsite");
    let before = describe(&offsite, false);
    let (rehearsal, outcome) = site.rehearse("--repo offsite");
    assert_same(&before, &describe(&offsite, false));
    let paths =
        |kind: &str| Value::from_iter(outcome[kind].as_array().unwrap().iter().map(|it| it["path"].clone()));
    assert_eq!([paths("older"), paths("lost")], [json!(["/bob/damaged"]), json!(["/bob/never-stored"])]);
    assert!(outcome["notes"][0].as_str().unwrap().contains("of /ann"), "{outcome} {partial}");
    assert_eq!(rehearsal.read("/ann/thesis").unwrap(), b"new\n");
    assert_eq!(rehearsal.read("/bob/damaged").unwrap(), random_bytes(1, MIB));
    assert_eq!(rehearsal.read("/bob/deleted"), None);
    rehearsal.ff(&["backup", "run", "/"]).fails(1, "a rehearsal only reads");
    drop(rehearsal);

    site.json("restore /bob/deleted --to /undeleted --repo offsite");
    site.json("restore /bob/sparse --to /sparse --repo offsite");
    site.shell("test $(stat -c %s sparse) = $(stat -c %s bob/sparse); test $(tail -c 4 sparse) = end");
    // The copy can take further backups, although restic has created it.
    site.json("run /ann --repo offsite");
    ran(site.restic("-r offsite check --read-data")).ok();
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_damaged_file_comes_from_an_older_backup() {
    let site = Site::start();
    write_synced(&site, "model", &random_bytes(1, MIB));
    site.schedule();
    site.shell("mkdir dir; echo kept > dir/file");
    write_synced(&site, "model", &random_bytes(2, 2 * MIB));
    site.json("run /");
    site.backup("schedule off").ok();
    fs::remove_file(&site.objects("data")[0]).unwrap();
    let (rehearsal, outcome) = site.rehearse("/model");
    assert_eq!(json!([outcome["older"][0]["path"], outcome["lost"]]), json!(["/model", []]));
    assert_eq!(rehearsal.read("/model").unwrap(), random_bytes(1, MIB));
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_full_destination_is_pruned_and_a_read_only_one_is_checked() {
    let site = Site::start();
    let repo = site.repo.display();
    site.shell(&format!("mkdir data {repo}; mount -t tmpfs -o size=64M tmpfs {repo}"));
    site.json("init");
    // The packs of the first backup mix a file that stays with one that goes.
    for (day, names) in [(1, &["a", "b", "c", "d"][..]), (2, &["a", "c"]), (3, &["a", "c"])] {
        for (name, seed) in names.iter().zip(10 * day..) {
            write_synced(&site, &format!("data/{name}"), &random_bytes(seed, 3 * MIB));
        }
        site.json("run /data");
    }
    site.shell(&format!("! cat /dev/zero > {repo}/filler"));
    site.json("forget --keep-last 1");
    site.json("check --read-data");
    write_synced(&site, "data/a", &random_bytes(4, 3 * MIB));
    site.json("run /data");

    site.shell(&format!("mount -o remount,ro {repo}"));
    assert_eq!(site.json("check")["compared"], 4);
    site.shell(&format!("umount {repo}"));
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_full_destination_is_pruned_although_no_pack_is_wholly_unused() {
    let site = Site::start();
    let repo = site.repo.display();
    site.shell(&format!("mkdir data {repo}; mount -t tmpfs -o size=160M tmpfs {repo}"));
    site.json("init");
    for nth in 0..40 {
        write_synced(&site, &format!("data/{nth:02}"), &random_bytes(nth, 2 * MIB));
    }
    site.json("run /data");
    site.shell("rm data/?[1-46-9]");
    site.json("run /data");
    site.shell(&format!("! cat /dev/zero > {repo}/filler; truncate -s -100K {repo}/filler"));
    // Without space for one copy, the command must not claim success.
    site.backup("forget --keep-last 1").fails(1, "free 32");
    site.shell(&format!("truncate -s -10M {repo}/filler"));
    site.json("forget --keep-last 1");
    let stored: u64 = site.objects("data").iter().map(|pack| pack.metadata().unwrap().len()).sum();
    assert!(stored < 18 * MIB, "{stored} bytes are stored for 16 MiB of files");
    site.json("check --read-data");
    site.shell(&format!("umount {repo}"));
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_resumed_restore_removes_the_temporary_copies_of_files_that_it_skips() {
    let site = Site::start();
    site.shell("mkdir data; for i in {1..200}; do echo $i > data/$i; done");
    site.json("init");
    site.json("run /data");
    let has_copies = || fs::read_dir(site.mount.join("data")).unwrap().count() > 200;
    for resume in ["restore /data --overwrite --resume", "restore /data --resume"] {
        // A copy has its temporary name only for a moment.
        eventually("a killed restore leaves a temporary copy", || {
            let mut restore = super::spawn(site.command("restore /data --overwrite"));
            while !has_copies() && restore.try_wait().unwrap().is_none() {
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            restore.kill().unwrap();
            restore.wait().unwrap();
            has_copies()
        });
        site.json(resume);
        assert!(!has_copies(), "{resume}");
    }
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_huge_hole_takes_no_time_and_restic_restores_thousands_of_holes() {
    let Some(site) = has_restic().then(Site::start) else { return };
    site.shell("mkdir data far; truncate -s 2P far/file; echo end >> far/file");
    let file = File::create(site.mount.join("data/sieve")).unwrap();
    (1..5000).for_each(|nth| file.write_all_at(&[1; 4096], nth * 8192).unwrap());
    file.sync_all().unwrap();
    drop(file);
    site.json("init");
    let started = std::time::Instant::now();
    site.json("run /far");
    assert!(started.elapsed().as_secs() < 60, "the backup took {:?}", started.elapsed());
    site.json("restore /far --to /near");
    site.shell("test $(stat -c %s near/file) = $(stat -c %s far/file); test $(tail -c 4 near/file) = end");
    site.json("run /data");
    super::assert_restic_restores(&site);
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_checks_reach_every_file_and_fail_without_a_comparison() {
    let site = Site::start();
    site.shell("mkdir data; for i in {1..5}; do echo $i > data/$i; done");
    write_synced(&site, "data/damaged", &random_bytes(1, MIB));
    site.json("init");
    let old = site.json("run /data")["backup"]["id"].take();
    assert_eq!(site.json("run /data --reread")["files_read"], 6);
    site.backup(&format!("check --backup-id {}", old.as_str().unwrap())).fails(1, "nothing was compared");
    destroy_from(&site.cluster, "data/damaged", 0);
    assert!(
        (0..3).any(|_| site.backup("check --sample 2").code == 1),
        "three checks have missed one of six files"
    );
    site.backup("check --sample 2").fails(1, "/data/damaged");
}

#[test]
#[ignore = "it starts a cluster on a small disk"]
fn slow_copies_are_restored_as_clones_with_their_owners_schedules() {
    let site = Site::start();
    site.shell("mkdir -p data/own closed/hidden; chmod 700 closed; chown 1234 data/own");
    write_synced(&site, "data/model", &random_bytes(1, 24 * MIB));
    site.shell("for i in {1..6}; do cp data/model data/copy$i; done; ln data/copy1 data/link");
    site.cluster.ff(&["fs", "snapshot", "create", "/closed/hidden", "one"]).ok();
    site.cluster.ff(&["fs", "snapshot", "schedule", "set", "/closed/hidden", "--daily", "1"]).ok();
    let (user, runtime) =
        (fs3_client::Credentials::user(1234, 1234), tokio::runtime::Runtime::new().unwrap());
    let fs = runtime.block_on(site.cluster.client());
    let set_schedule = |path: &str, keep| {
        let inode_id = runtime.block_on(fs.resolve_directory(&user, path.as_bytes())).unwrap().inode_id;
        let rules = vec![fs3_client::SnapshotRule { name: "daily".into(), interval_s: 86_400, keep }];
        let schedule = fs3_client::SnapshotSchedule { inode_id, rules, ..Default::default() };
        runtime.block_on(fs.set_snapshot_schedule(&user, &schedule)).unwrap();
    };
    set_schedule("/data/own", 3);
    let listings = runtime
        .block_on(async { (fs.snapshots(&user, None, false).await, fs.snapshot_schedules(&user).await) });
    assert!(listings.0.unwrap().iter().all(|snapshot| !snapshot.path.starts_with(b"/closed")));
    assert_eq!(Vec::from_iter(listings.1.unwrap().into_iter().map(|schedule| schedule.path)), [b"/data/own"]);
    site.schedule();

    let small = site.cluster.dir().join("small");
    site.shell(&format!("mkdir {0}; mount -t tmpfs -o size=160M tmpfs {0}", small.display()));
    site.backup("rehearse --recovery-file recovery --dir small/cluster").ok();
    site.json("restore /data --to /again");
    site.assert_equal("data", "again");
    set_schedule("/again/own", 5);

    for seed in 2..7 {
        write_synced(&site, &format!("data/other{seed}"), &random_bytes(seed, 32 * MIB));
    }
    site.json("run /");
    site.backup("rehearse --recovery-file recovery --dir small/cluster").fails(1, "they need 184");
    assert_eq!(paths_below(&small), std::slice::from_ref(&small));
    site.shell(&format!("umount -l {}", small.display()));
}

/// restic's commands that change a repository, or take its exclusive lock. An older restic lacks some.
const RESTIC_COMMANDS: [&str; 13] = [
    "check --read-data",
    "tag --add audited",
    "tag --set other",
    "backup password",
    "forget --keep-last 2",
    "prune --max-unused 0",
    "rebuild-index --read-all-packs",
    "recover",
    "key add --new-password-file password",
    "unlock",
    "repair snapshots --forget",
    "rewrite --exclude 1 --forget",
    "rewrite --new-host elsewhere --forget",
];

#[test]
#[ignore = "it runs dozens of commands, and each derives the key"]
fn slow_every_restic_command_is_a_safe_neighbour() {
    let Some(mut site) = has_restic().then(Site::start) else { return };
    let newer = firefly_tests::project().join(".cache/restic/bin/restic");
    if !newer.exists() {
        return firefly_types::testing::skip("the newer restic is missing: run `deploy/setup.sh backups`");
    }
    for (program, name) in [("restic".into(), "old"), (newer, "new")] {
        (site.restic, site.repo) = (program, site.cluster.dir().join(name));
        site.variables.extend(
            ["FIREFLY_BACKUP_REPO", "RESTIC_REPOSITORY"].map(|key| (key, site.repo.display().to_string())),
        );
        site.shell(&format!("mkdir {name}"));
        site.json("init");
        for (round, command) in RESTIC_COMMANDS.into_iter().enumerate() {
            write_synced(&site, &format!("{name}/{round}"), &random_bytes(round as u64, 50_000));
            // restic starts during our operation, which the rate prolongs. It then follows that, and precedes the next.
            let ours = [
                format!("run /{name} --limit-rate 32KiB"),
                "forget --keep-last 3".into(),
                "check --read-data --no-compare".into(),
            ];
            if round % 3 > 0 {
                site.json(&format!("run /{name}"));
            }
            let mut child =
                site.command(&ours[round % 3]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            eventually("our lock", || {
                !site.objects("locks").is_empty() || child.try_wait().unwrap().is_some()
            });
            let (during, output) = (ran(site.restic(command)), child.wait_with_output().unwrap());
            assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
            let theirs = if during.code == 0 { during } else { ran(site.restic(command)) };
            let is_refused =
                ["unknown ", "cannot encode tree"].iter().any(|cause| theirs.err.contains(cause));
            assert!(theirs.code == 0 || is_refused, "{command}: {}", theirs.err);
            let restored = site.backup(&format!("restore /{name} --to /{name}{round}"));
            if command.starts_with("repair") && !is_refused {
                restored.fails(1, "restic has rewritten its directories");
            } else {
                restored.ok();
            }
            site.assert_equal(name, &format!("{name}{round}"));
        }
        site.json("forget --keep-last 1");
        ran(site.restic("check --read-data")).ok();
    }
}
