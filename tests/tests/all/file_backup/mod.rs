//! `ff backup`: round trips, incremental runs, parts, damage, and restic as the second reader.

mod disasters;
mod histories;
pub(crate) mod site;

use firefly_tests::servers::S3;
use firefly_tests::{eventually, ff, ran};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use site::{MIB, Site, assert_same, describe, has_restic, paths_below, random_bytes, set_xattr};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::process::{Child, Command, Stdio};

/// An ACL that lets user 1000 read.
fn acl() -> Vec<u8> {
    let entries =
        [(1u16, 7u16, u32::MAX), (2, 4, 1000), (4, 0, u32::MAX), (0x10, 5, u32::MAX), (0x20, 0, u32::MAX)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2u32.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

/// Creates `/data` with every kind of file and attribute.
fn fill(site: &Site) {
    site.shell(
        r#"mkdir -p data/{empty,acl,sub/deep,tuned/plain}; cd data
        echo small > sub/small; : > sub/nothing; echo odd > $'odd \xff"\\\n name'; ln sub/small sub/deep/link
        echo '{"nodes":[]}' > like-a-tree; echo kept > acl/without; echo x > setuid; echo y > closed
        ln -s ../missing sub/symlink; mkfifo fifo; mknod char c 1 3; mknod block b 259 70000
        chown 1000:2000 setuid sub; chown -h 1001:2001 sub/symlink; chmod 6755 setuid; chmod 0 closed; chmod 3775 sub
        touch -h -d '1969-07-20 20:17:40.123456789' sub/small sub/symlink"#,
    );
    let data = site.mount.join("data");
    fs::write(data.join("tuned/large"), random_bytes(1, 4 * MIB + 12_345)).unwrap();
    let sparse = File::create(data.join("sparse")).unwrap();
    sparse.write_all_at(&random_bytes(2, 70_000), 4 * MIB - 100).unwrap();
    sparse.set_len(9 * MIB).unwrap();
    set_xattr(&data, b"user.top", b"\0\xff");
    set_xattr(&data.join("closed"), b"user.empty", b"");
    set_xattr(&data.join("closed"), b"user.\xfe", b"raw name");
    set_xattr(&data.join("sub/small"), b"trusted.note", b"root only");
    set_xattr(&data.join("tuned/large"), b"system.posix_acl_access", &acl());
    set_xattr(&data.join("acl"), b"system.posix_acl_default", &acl());
    set_xattr(&data.join("tuned"), b"fs3.layout", b"chunk=1MiB stripe=1");
    set_xattr(&data.join("tuned"), b"fs3.trash", b"7d");
}

/// Asserts that restic finds no fault, and restores `/data` as it is now.
#[track_caller]
fn assert_restic_restores(site: &Site) {
    ran(site.restic("check --read-data")).ok();
    let restored = ran(site.restic("restore latest --tag complete --path /data --target rescued"));
    assert_eq!((restored.code, restored.err.as_str()), (0, ""), "{}", restored.out);
    let rescued = site.cluster.dir().join("rescued");
    assert_same(&describe(&site.mount.join("data"), false), &describe(&rescued.join("data"), false));
    fs::remove_dir_all(rescued).unwrap();
}

fn work(report: &Value) -> Value {
    json!([report["method"], report["directories_listed"], report["files_read"]])
}

fn spawn(mut command: Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
}

/// The snapshots that are not deleted.
fn snapshots(site: &Site) -> Vec<fs3_client::Snapshot> {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let all =
            site.cluster.client().await.snapshots(&fs3_client::Credentials::user(0, 0), None, false).await;
        all.unwrap().into_iter().filter(|snapshot| !snapshot.is_deleted).collect()
    })
}

fn delete_snapshot(site: &Site, id: u64, force: bool) -> bool {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        site.cluster
            .client()
            .await
            .delete_snapshot(&fs3_client::Credentials::user(0, 0), id, force)
            .await
            .is_ok()
    })
}

#[test]
fn every_kind_of_file_is_restored_by_ff_and_by_restic() {
    let Some(site) = has_restic().then(Site::start) else { return };
    fill(&site);
    site.cluster.ff(&["fs", "quota", "set", "/data/sub", "--files", "301"]).ok();
    let mount = site.mount.display();
    site.backup(&format!("init --repo {mount}/repo")).fails(1, "lost with the cluster");
    site.json("init");
    assert_eq!(site.json("run /data")["method"], "first");
    site.shell("echo more >> data/sub/deep/link");
    // The file is read once, and the three directories above its two links are listed.
    assert_eq!(work(&site.json("run /data")), json!(["diff", 3, 1]));
    assert_eq!(snapshots(&site).len(), 1);

    site.json(&format!("restore {mount}/data --to {mount}/copy"));
    site.shell("chmod 600 copy/like-a-tree; chown 7 copy/closed");
    set_xattr(&site.mount.join("copy/sparse"), b"user.added", b"later");
    site.cluster.ff(&["fs", "quota", "set", "/copy/sub", "--files", "302"]).ok();
    let again = site.json("restore --to /copy --resume --overwrite");
    assert_eq!(json!([again["files"], again["attributes_restored"]]), json!([0, 3]));
    assert!(again["changed_settings"][0].as_str().unwrap().contains("302 files to"), "{again}");
    site.assert_equal("data", "copy");
    let quotas = site.cluster.ff(&["fs", "quota", "ls"]).ok();
    assert!(quotas.lines().any(|line| line.contains("/copy/sub") && line.contains("301")), "{quotas}");
    assert_restic_restores(&site);

    // The largest pack starts with the blob of one file, and has those of other files.
    let pack = &site.objects("data")[0];
    let mut bytes = fs::read(pack).unwrap();
    bytes[20] ^= 1;
    fs::write(pack, bytes).unwrap();
    let restore = |to: &str| {
        let report: Value = serde_json::from_str(&site.backup(&format!("restore --to {to}")).out).unwrap();
        assert_eq!(report["failures"].as_array().unwrap().len(), 1, "{report}");
        report
    };
    let before = restore("/before");
    assert!(before["failures"][0]["error"].as_str().unwrap().contains("is damaged"), "{before}");
    let repaired = site.json("repair-repository --read-data");
    assert_eq!(repaired["damaged_backups"].as_array().unwrap().len(), 2, "{repaired}");
    assert_eq!(restore("/after")["files"], before["files"]);
    site.json("run /data");
    assert_restic_restores(&site);
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_incremental_backups_follow_random_changes() {
    let Some(site) = has_restic().then(Site::start) else { return };
    site.shell("mkdir -p data/{a,b,c}/{d,e}; for d in data/*/*; do echo $d > $d/f; done");
    site.json("init");
    let (data, mut rng) = (site.mount.join("data"), ChaCha8Rng::seed_from_u64(7));
    for round in 0..8 {
        for _ in 0..25 {
            let all = paths_below(&data);
            let directories: Vec<_> = all.iter().filter(|path| !path.is_symlink() && path.is_dir()).collect();
            let old = all[1..].choose(&mut rng).unwrap_or(&data);
            // Few names, so that entries replace each other. Many of the calls fail, which changes nothing.
            let new = directories
                .choose(&mut rng)
                .unwrap()
                .join(["a", "b", "d", "f", "g"].choose(&mut rng).unwrap());
            let _ = match rng.random_range(0..11) {
                0 | 1 => fs::write(&new, random_bytes(rng.random(), rng.random_range(0..40_000))),
                2 => fs::create_dir_all(new.join("d")),
                3 | 4 => fs::rename(old, &new),
                5 => fs::hard_link(old, &new),
                6 => symlink("nowhere/at/all", &new),
                7 => fs::remove_file(old),
                // Another directory, with an entry of the same name.
                8 => fs::remove_dir_all(&new)
                    .and_then(|()| fs::create_dir(&new))
                    .and_then(|()| fs::write(new.join("f"), "new")),
                // The size and the modification time stay.
                9 => File::options().write(true).open(old).and_then(|file| {
                    let time = file.metadata()?.modified()?;
                    file.write_all_at(&[rng.random()], 0).and_then(|()| file.set_modified(time))
                }),
                _ => {
                    set_xattr(old, b"trusted.round", &[round]);
                    Ok(())
                }
            };
        }
        if round == 5 {
            assert!(delete_snapshot(&site, snapshots(&site)[0].id, true));
        }
        let method = [(0, "first"), (5, "walk")]
            .into_iter()
            .find(|(at, _)| *at == round)
            .map_or("diff", |(_, method)| method);
        assert_eq!(site.json("run /data")["method"], method);
        site.json(&format!("restore --to /copy{round}"));
        site.assert_equal("data", &format!("copy{round}"));
    }
    // A backup that visits everything finds nothing new, not even a tree.
    assert_eq!(site.json("run /data --full")["bytes_added"], 0);
    assert_eq!(work(&site.json("run /data")), json!(["diff", 0, 0]));
    assert_eq!(site.json("forget --keep-last 1")["removed"].as_array().unwrap().len(), 9);
    let checked = site.json("check --read-data --sample 10");
    assert_eq!(checked, json!({ "sampled": 10, "compared": 10, "problems": [] }));
    ran(site.restic("check --read-data")).ok();
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_holes_cost_nothing_and_an_incomplete_backup_never_counts() {
    let site = Site::start();
    site.shell("mkdir -p data/sub; echo a > data/a; truncate -s 100G data/sub/huge");
    let huge = File::options().write(true).open(site.mount.join("data/sub/huge")).unwrap();
    [0, 50 << 30].into_iter().for_each(|at| huge.write_all_at(&random_bytes(at, MIB), at).unwrap());
    drop(huge);
    site.json("init");
    let good = site.json("run /data");
    assert!(good["bytes_read"].as_u64().unwrap() < 9 * MIB, "{good}");
    assert!(site.json("restore --to /copy")["bytes"].as_u64().unwrap() < 9 * MIB);
    site.assert_equal("data", "copy");

    site.shell("echo b > data/b; truncate -s 17T data/very-sparse");
    // One fails in its only chunk, and one after its first.
    for (name, size) in [("data/lost-small", 100_000), ("data/lost-large", 6 * MIB)] {
        fs::write(site.mount.join(name), random_bytes(3, size)).unwrap();
        File::open(site.mount.join(name)).unwrap().sync_all().unwrap();
        crate::missing_data::destroy_from(&site.cluster, name, size - 50_000);
    }
    site.backup("run /data").fails(1, r"2 files could not be read:\n  /data/lost-large: ");
    let kept = site.json("forget --keep-last 1")["kept"].clone();
    assert_eq!(
        json!([kept[0]["id"], kept[1]["complete"], kept[2]]),
        json!([good["backup"]["id"], false, null])
    );
    site.json("restore /data/b --to /b");
    site.backup("restore /data/c --to /c").fails(1, "not in any backup");
    assert!(site.backup("restore --to /whole").err.contains("is newer, but incomplete"));
    site.assert_equal("copy", "whole");
    site.backup(&format!("restore --to /rest --backup-id {}", kept[1]["id"].as_str().unwrap()))
        .fails(1, "lacks it");
    assert_eq!(fs::read(site.mount.join("rest/b")).unwrap(), b"b\n");
    site.shell("rm data/lost-*");
    assert_eq!(work(&site.json("run /data")), json!(["diff", 1, 0]));
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_restore_replaces_files_only_on_request() {
    let site = Site::start();
    fill(&site);
    site.shell("ln -s $'\\xff' data/raw-target");
    drop(std::os::unix::net::UnixListener::bind(site.mount.join("data/socket")).unwrap());
    site.json("init");
    site.json("run /");
    let before = describe(&site.mount.join("data"), true);
    site.backup("restore /data").fails(1, "it exists");
    site.shell("cd data; rm -r sub/deep acl; printf y > closed; chmod 1644 closed");
    // The mode alone does not make it the remains of a killed restore.
    site.shell("echo > data/setuid; chmod 1600 data/setuid");
    // A killed restore can also leave a small file with its attributes, and without its data.
    site.shell("cd data; touch -r like-a-tree ../time; : > like-a-tree; touch -r ../time like-a-tree");
    site.backup("restore --resume").fails(1, "/data/setuid: it exists and differs");
    assert_eq!(fs::read(site.mount.join("data/setuid")).unwrap(), b"\n");

    // The new file must not inherit the directory's default ACL.
    site.shell("echo damaged > data/acl/without");
    let list = site.cluster.dir().join("list");
    fs::write(&list, "/data/setuid\nfs3://data/acl/without\n").unwrap();
    assert_eq!(site.json(&format!("restore --overwrite --paths-from {}", list.display()))["files"], 2);
    assert_eq!(site.json("restore /data --resume")["files"], 0);
    assert_same(&before, &describe(&site.mount.join("data"), true));

    site.shell("rm -r data/sub");
    site.json("restore /data/sub/deep/link");
    assert_eq!(site.mount.join("data/sub").metadata().unwrap().mode() & 0o7777, 0o3775);

    site.cluster.ff(&["fs", "snapshot", "schedule", "set", "/data/tuned", "--daily", "7"]).ok();
    site.json("run /data");
    site.shell("mkdir -m 700 again");
    site.json("restore /data --to /again");
    assert_eq!(site.mount.join("again").metadata().unwrap().mode() & 0o777, 0o700);
    let schedules = site.cluster.ff(&["fs", "snapshot", "schedule", "show"]).ok();
    assert!(schedules.contains("/again/tuned"), "{schedules}");
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_damage_and_bad_destinations_are_reported() {
    let Some(mut site) = has_restic().then(Site::start) else { return };
    site.shell("mkdir data");
    fs::write(site.mount.join("data/file"), random_bytes(1, 2 * MIB)).unwrap();
    fs::create_dir(&site.repo).unwrap();
    site.backup("run /data").fails(1, "there is no repository");
    let repo = site.repo.display().to_string();
    site.shell(&format!("mount -t tmpfs -o size=1M tmpfs {repo}"));
    site.json("init");
    site.backup("init").fails(1, "there is one already");
    site.backup("run /data").fails(1, "No space left on device");
    assert_eq!((site.objects("snapshots").len(), snapshots(&site).len()), (0, 0));
    site.shell(&format!("mount -o remount,size=64M {repo}"));
    site.json("run /data");

    let flip = |path: &std::path::Path| {
        let mut bytes = fs::read(path).unwrap();
        bytes[50] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let heal = |site: &Site, options: &str| {
        assert_eq!(site.json(&format!("repair-repository{options}"))["lost"].as_array().unwrap().len(), 1);
        site.json("run /data");
        site.json("check --read-data");
    };
    flip(&site.objects("data")[0]);
    site.backup("check").fails(1, "/data/file: cannot read blob");
    site.backup("restore /data --overwrite").fails(1, "/data/file: cannot read blob");
    assert_eq!(fs::read(site.mount.join("data/file")).unwrap(), random_bytes(1, 2 * MIB));
    heal(&site, " --read-data");

    File::options().write(true).open(&site.objects("data")[0]).unwrap().set_len(1000).unwrap();
    site.backup("run /data").fails(1, "has the wrong size");
    site.backup("restore --to /truncated").fails(1, "is truncated");
    heal(&site, "");

    flip(&site.objects("index")[0]);
    site.backup("run /data").fails(1, "is damaged");
    heal(&site, "");

    flip(&site.objects("snapshots")[0]);
    site.backup("restore --to /unknown").fails(1, "cannot tell which backup is the newest");
    site.backup("forget --keep-last 1").fails(1, "is damaged");
    heal(&site, "");

    // Lost data that fs3 no longer has.
    site.shell("echo new > data/file");
    fs::remove_file(&site.objects("data")[0]).unwrap();
    site.json("repair-repository");
    site.json("run /data");
    site.backup("check").fails(1, "of /data has lost data");
    site.backup("forget --keep-last 2").fails(1, "cannot prune");
    site.json("forget --keep-last 1");
    assert_restic_restores(&site);

    site.variables.insert("RESTIC_PASSWORD", "wrong".into());
    site.backup("list").fails(1, "the password is wrong");
    site.shell(&format!("umount {repo}"));
}

#[test]
#[ignore = "it uploads several packs"]
fn slow_a_killed_run_is_resumed_and_locks_keep_pruning_away() {
    let Some(site) = has_restic().then(Site::start) else { return };
    site.shell("mkdir data");
    fs::write(site.mount.join("data/file"), random_bytes(1, 40 * MIB)).unwrap();
    site.json("init");
    let mut run = spawn(site.command("run /data --limit-rate 2MiB"));
    eventually("the first pack", || !site.objects("data").is_empty());
    site.shell(&format!("kill -STOP {}", run.id()));
    assert!(!delete_snapshot(&site, snapshots(&site)[0].id, false));
    site.backup("forget --keep-last 1").fails(1, &format!("is locked by process {}", run.id()));
    ran(site.restic("prune")).fails(1, "already locked");
    run.kill().and_then(|()| run.wait()).unwrap();
    assert!(site.objects("snapshots").is_empty());

    // Two runs at once, which both find the pack.
    let mut second = spawn(site.command("run /data"));
    assert!(site.json("run /data")["bytes_added"].as_u64().unwrap() < 25 * MIB);
    assert!(second.wait().unwrap().success());
    assert_restic_restores(&site);

    let mut restic =
        site.restic("backup --stdin").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    eventually("restic's lock", || !site.objects("locks").is_empty());
    site.backup("forget --keep-last 1").fails(1, &format!("is locked by process {}", restic.id()));
    std::io::Write::write_all(&mut restic.stdin.take().unwrap(), b"restic's own backup").unwrap();
    assert!(restic.wait().unwrap().success());
    site.json("forget --keep-last 1");
    assert_eq!(site.objects("snapshots").len(), 2);
    assert_restic_restores(&site);
}

#[test]
#[ignore = "it runs many commands, and each derives the key"]
fn slow_a_killed_restore_is_resumed_without_remains() {
    let site = Site::start();
    site.shell(
        "mkdir data; cd data; for i in {1..300}; do echo $i | tee $i-acl > $i-plain; ln -s $i $i-link; done",
    );
    for number in 1..=300 {
        set_xattr(&site.mount.join(format!("data/{number}-acl")), b"system.posix_acl_access", &acl());
    }
    site.json("init");
    site.json("run /data");
    for entries in [100, 300, 500] {
        let mut restore = spawn(site.command("restore --to /copy --resume"));
        let restored = || fs::read_dir(site.mount.join("copy")).map_or(0, Iterator::count);
        while restored() < entries && restore.try_wait().unwrap().is_none() {}
        restore.kill().and_then(|()| restore.wait()).unwrap();
    }
    site.json("restore --to /copy --resume");
    site.assert_equal("data", "copy");

    // No later backup can use the snapshot of a directory that was replaced.
    site.shell("rm -r data; mkdir data");
    site.json("run /data");
    assert_eq!(snapshots(&site).len(), 1);
}

#[test]
#[ignore = "it throttles a backup"]
fn slow_a_backup_continues_when_servers_are_killed() {
    let Some(site) = has_restic().then(Site::start) else { return };
    fill(&site);
    fs::write(site.mount.join("data/file"), random_bytes(1, 40 * MIB)).unwrap();
    site.json("init");
    let before = describe(&site.mount.join("data"), true);
    let mut run = spawn(site.command("run /data --limit-rate 2MiB"));
    eventually("the snapshot", || !snapshots(&site).is_empty());
    // Only the snapshot has the old data now.
    fs::write(site.mount.join("data/file"), "new").unwrap();
    for role in ["meta", "storage-3", "manager"] {
        assert!(run.try_wait().unwrap().is_none(), "the backup has ended before {role} was killed");
        assert!(site.cluster.local.kill_role(role).unwrap());
        site.cluster.up();
    }
    assert!(run.wait().unwrap().success());
    site.json("restore --to /copy");
    assert_same(&before, &describe(&site.mount.join("copy"), true));
    assert_eq!(site.json("run /data")["method"], "diff");
}

#[test]
#[ignore = "it starts an S3 server"]
fn slow_a_job_spreads_a_backup_to_s3_and_its_restore() {
    let Some(mut site) = has_restic().then(Site::start) else { return };
    let Some(mut server) = S3::start(&site.cluster.dir().join("s3")) else { return };
    site.variables.extend([
        ("FIREFLY_BACKUP_REPO", "s3://backups/files".into()),
        ("RESTIC_REPOSITORY", format!("s3:{}/backups/files", server.endpoint())),
        ("AWS_ENDPOINT_URL", server.endpoint()),
        ("AWS_ACCESS_KEY_ID", S3::KEYS.0.into()),
        ("AWS_SECRET_ACCESS_KEY", S3::KEYS.1.into()),
    ]);
    fill(&site);
    site.shell("mkdir data/many; for i in {1..40}; do echo $i > data/many/$i; done");
    site.json("init");
    // A job does not inherit credentials from the environment.
    let (credentials, (key, secret)) = (site.cluster.dir().join("credentials"), S3::KEYS);
    let keys = format!("aws_access_key_id = {key}\naws_secret_access_key = {secret}");
    fs::write(&credentials, format!("[default]\n{keys}\nendpoint_url = {}\n", server.endpoint())).unwrap();
    let job = |words: &str| {
        let rank = site.command(&format!("{words} --credentials-file {}", credentials.display()));
        let mut job = Command::new(ff());
        job.arg("--state")
            .arg(site.cluster.local.state())
            .args("run -n 2 --secret-env RESTIC_PASSWORD --".split(' '));
        job.arg(rank.get_program()).args(rank.get_args()).envs(&site.variables);
        ran(job).ok()
    };
    let output = job("run /data --spread");
    // Each of the 48 files with content is read once.
    assert!(output.contains(r#""files_read": 48"#), "{output}");
    job("restore --spread --resume --to /copy");
    site.assert_equal("data", "copy");
    assert_restic_restores(&site);

    site.shell("rm data/tuned/large");
    site.json("run /data");
    site.json("forget --keep-last 1");
    site.json("check --read-data");
    assert_restic_restores(&site);
    server.down();
    site.backup("run /data").fails(1, "is unavailable");
}

#[test]
fn a_corrupt_file_is_named_and_restored_and_the_status_then_passes() {
    let site = Site::start();
    let content = random_bytes(5, 2 * MIB);
    fs::write(site.mount.join("weights"), &content).unwrap();
    site.backup("init").ok();
    site.backup("run /").ok();
    crate::damage::blocks(&site.cluster)[&content[..16]].iter().for_each(crate::damage::corrupt);
    let scrub = site.cluster.ff(&["fs", "scrub", "start", "--wait"]);
    assert!(scrub.out.contains("/weights: data are missing or corrupt"), "{scrub:?}");
    scrub.fails(1, "ff backup repair");
    site.cluster.ff(&["status"]).fails(1, "data are damaged in 1 file");
    assert_eq!(site.json("repair")["files"][0]["verdict"], "restored");
    // The backup's snapshot still has the damaged version.
    site.cluster.ff(&["status", "--check"]).ok();
    assert!(fs::read(site.mount.join("weights")).unwrap() == content);
}
