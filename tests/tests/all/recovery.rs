//! Scheduled file backups, the repair of damaged files, and the recovery from total loss.

use crate::file_backup::site::{assert_same, describe, set_xattr};
use crate::joining::{ask, command_in};
use crate::missing_data::destroy_from;
use firefly_local::Shape;
use firefly_tests::host::Host;
use firefly_tests::netns::{HUB, Lab};
use firefly_tests::servers::S3;
use firefly_tests::{Cluster, digits, eventually, eventually_within, ran};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const BACKUP_TIMEOUT: Duration = Duration::from_secs(300);

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json"], args].concat()).out).unwrap()
}

#[test]
#[ignore = "slow"]
fn slow_a_schedule_repairs_damaged_files_and_recovers_a_single_machine() {
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 0, ..Shape::default() };
    let mut cluster = Cluster::start_shape(&shape);
    let (mount, outside) = (cluster.mount(), tempfile::tempdir().unwrap());
    let [repository, file, report] = ["files", "recovery", "report"].map(|name| outside.path().join(name));
    let [repository, file, report] = [&repository, &file, &report].map(|path| path.to_str().unwrap());
    let data = |byte: u8| vec![byte; 100_000];
    for name in ["same", "changed", "intact"] {
        fs::write(mount.join(name), data(1)).unwrap();
    }
    fs::hard_link(mount.join("same"), mount.join("same-link")).unwrap();
    assert_eq!(cluster.status()["file_backup"], Value::Null);
    let set = |args: &[&str]| cluster.ff(&[&["backup", "schedule", "set"], args].concat());
    set(&[repository, "--exclude", "/a/*"]).fails(1, "cannot exclude");
    set(&[repository]).fails(1, "--recovery-file");
    set(&[repository, "--recovery-file", mount.join("file").to_str().unwrap()])
        .fails(1, "lost with the cluster");
    // No agent takes the second part.
    set(&[
        repository,
        "--recovery-file",
        file,
        "--nodes",
        "2",
        "--exclude",
        mount.join("k").to_str().unwrap(),
    ])
    .ok();
    assert_eq!(json_of(&cluster, &["backup", "schedule", "show"])["settings"]["exclude"], json!(["k/"]));
    let is_backed_up = || cluster.status()["file_backup"]["healthy"] == true;
    eventually_within(BACKUP_TIMEOUT, "the first backup and its check", is_backed_up);
    let metrics = crate::metrics::scrape(&cluster, "meta");
    for line in ["age_seconds ", "check_age_seconds ", "unhealthy 0"] {
        assert!(metrics.contains(&format!("\nfirefly_file_backup_{line}")), "{metrics}");
    }
    let backed_up = describe(&mount, true);

    let mtime = fs::metadata(mount.join("changed")).unwrap().modified().unwrap();
    for name in ["changed", "new"] {
        fs::write(mount.join(name), data(2)).unwrap();
        fs::File::open(mount.join(name)).unwrap().set_modified(mtime).unwrap();
    }
    ["/same", "/changed", "/new"].iter().for_each(|path| destroy_from(&cluster, path, 0));
    let verdicts = |args: &[&str]| {
        let files = json_of(&cluster, &[&["backup", "repair"], args].concat())["files"].take();
        let verdicts = files.as_array().unwrap().iter().map(|file| file["verdict"].clone());
        // The backup's snapshot has the damaged versions too.
        verdicts.filter(|verdict| verdict != "not_live").collect::<Value>()
    };
    assert_eq!(verdicts(&[]), json!(["changed", "not_in_backup", "restored"]));
    assert_eq!(verdicts(&["--accept-older"]), json!(["restored_older", "not_in_backup"]));
    fs::remove_file(mount.join("new")).unwrap();
    let mut repaired = describe(&mount, true);
    repaired.insert(PathBuf::new(), backed_up[Path::new("")].clone());
    assert_same(&backed_up, &repaired);

    let mut successor = Cluster::laid_out(&shape);
    fs::remove_dir_all(successor.local.state()).unwrap();
    let recover =
        ["up", "--recover", file, "--port-base=0", "--storage-servers=1", "--replication=1", "--agents=1"];
    successor.ff(&recover).fails(1, "it is running");
    cluster.ff(&recover).fails(1, "it holds a cluster");
    cluster.ff(&["backup", "recover"]).fails(1, "not created by a recovery");
    let (dir, list) = (format!("{report}-cluster"), format!("{report}-list"));
    let rehearsal = json_of(
        &cluster,
        &["backup", "rehearse", "/intact", "--recovery-file", file, "--dir", &dir, "--report", &list],
    );
    assert!(rehearsal["restored_files"] == 1 && !Path::new(&dir).exists(), "{rehearsal}");
    let older = json_of(&cluster, &["backup", "list"])["backups"][0]["id"].take();
    cluster.ff(&["backup", "schedule", "run"]).ok();
    let newer = json_of(&cluster, &["backup", "list"])["backups"][1]["id"].take();
    let [older, newer] = [&older, &newer].map(|id| &id.as_str().unwrap()[..8]);
    drop(cluster);
    successor.ff(&[&recover[..], &["--repo", report]].concat()).fails(1, "location with --repo");
    successor.ff(&[&recover[..], &["--backup-id", older]].concat()).ok();
    successor.ff(&["status", "--check"]).fails(1, "ff backup recover");
    successor.ff(&["backup", "schedule", "run"]).fails(1, "not finished");
    let notes = successor.ff(&["backup", "recover", "--report", report]).ok();
    assert!(notes.contains("tokens, access keys and jobs are lost"), "{notes}");
    let mount = successor.mount();
    assert_same(&backed_up, &describe(&mount, true));
    fs::remove_file(mount.join("intact")).unwrap();
    successor.ff(&["backup", "recover", "--report", report]).ok();
    assert!(!mount.join("intact").exists(), "a finished recovery must not restore files again");

    // The successor's backup is the newest, but it lacks the original cluster's last changes.
    successor.ff(&["backup", "schedule", "run"]).ok();
    assert!(successor.ff(&["backup", "list"]).ok().contains("CLUSTER"));
    let third = Cluster::laid_out(&shape);
    fs::remove_dir_all(third.local.state()).unwrap();
    let refused = third.ff(&recover);
    assert!(
        refused.err.contains(&format!("recovered from backup {older}\n  backup {newer}")),
        "{}",
        refused.err
    );
    refused.fails(1, "--backup-id");
}

/// Whether a file below `dir` contains `marker`.
fn contains(dir: &Path, marker: &str) -> bool {
    let mut grep = Command::new("grep");
    grep.args(["-rqF", marker]).arg(dir);
    ran(grep).code == 0
}

#[test]
fn the_backups_reveal_nothing_and_the_recovery_file_alone_recovers_everything() {
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, ..Shape::default() };
    let (mut cluster, outside) = (Cluster::laid_out(&shape), tempfile::tempdir().unwrap());
    let backups = outside.path().join("backups");
    let paths =
        ["backups/control", "backups/files", "recovery", "report"].map(|name| outside.path().join(name));
    let [control, repository, file, report] = paths.each_ref().map(|path| path.to_str().unwrap());
    let markers @ [contents, name, variable] =
        ["marker-in-a-file", "marker-in-a-name", "marker-in-a-variable"];
    cluster.ff(&["up", "--backup", control]).ok();
    let small_file = cluster.mount().join(name);
    fs::write(&small_file, contents).unwrap();
    fs::File::open(&small_file).unwrap().sync_all().unwrap();
    cluster.ff(&["run", "--name", "before", "--env", &format!("SETTING={variable}"), "--", "true"]).ok();
    cluster.ff(&["backup", "schedule", "set", repository, "--recovery-file", file]).ok();
    cluster.ff(&["backup", "schedule", "run"]).ok();
    cluster.await_backup(&["manager", "meta", "scheduler"]);
    for marker in markers {
        assert!(contains(cluster.local.state(), marker), "the search misses {marker} in the stores");
        assert!(!contains(&backups, marker), "a backup has {marker} in clear");
    }

    drop(cluster);
    let successor = Cluster::laid_out(&shape);
    fs::remove_dir_all(successor.local.state()).unwrap();
    successor.ff(&["up", "--recover", file, "--port-base=0", "--storage-servers=1", "--replication=1"]).ok();
    successor.ff(&["backup", "recover", "--report", report]).ok();
    assert_eq!(successor.ff(&["fs", "cat", &format!("fs3://{name}")]).ok(), contents);
    assert!(successor.ff(&["job", "ls", "--all"]).ok().contains("before"));
    assert!(contains(successor.local.state(), variable));
}

/// Trains one epoch at a time, up to the number in the file `$1`. `$0` is the directory of its checkpoints.
const TRAINER: &str = r#"set -e; mkdir -p $0; step=${FIREFLY_RESUME_STEP:-0}; echo "from step $step"
while [ $step -lt 6 ]; do
    until [ "$(cat $1)" -gt $step ]; do sleep 0.2; done
    step=$((step + 1))
    ff native-train --data /mnt/fs3/digits --checkpoint $0 --epochs $step
    echo saved $step $0 > $FIREFLY_CONTROL/say
done"#;

const FILES: &str = r#"set -e; cd /mnt/fs3; chmod 751 .
mkdir -p ann/shared/deep bob scratch 'odd
name'
head -c 3000000 /dev/urandom > ann/large; ln ann/large ann/shared/link; ln -s ../large ann/shared/symlink
truncate -s 40M ann/sparse; echo end >> ann/sparse; mkfifo ann/fifo; : > ann/empty
echo ann > ann/shared/deep/file; echo bob > bob/file; echo temporary > scratch/file
chown -R 2001:2002 ann; chmod 2750 ann; chmod 4711 ann/large; touch -d '2001-02-03 04:05:06.789' ann/empty
ff fs quota set /ann --files 1000 --wait; ff fs quota set --user 2001 --files 2000 --wait; ff fs trash on /bob
mkdir /run/image; echo 1 > /run/image/version; mksquashfs /run/image /run/image.sqsh -quiet
ff image import /run/image.sqsh train:1"#;

/// An ACL that lets user 2003 read.
fn acl() -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] = [(1, 7, !0), (2, 5, 2003), (4, 5, !0), (0x10, 5, !0), (0x20, 0, !0)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2u32.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

#[test]
#[ignore = "runs two clusters, an S3 server and restic"]
fn slow_a_cluster_recovers_from_total_loss_on_other_machines() {
    let (Some(digits), Some(lab)) = (digits(), Lab::enter(&[2, 3, 4, 5, 6, 7])) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let Some(s3) = S3::start_on(HUB, &scratch.path().join("s3")) else { return };
    let ((key, secret), outside) = (S3::KEYS, scratch.path().display());
    let install = |n| {
        let host = Host::install(&lab, n, scratch.path());
        let keys = format!(
            "aws_access_key_id={key}\naws_secret_access_key={secret}\nendpoint_url={}",
            s3.endpoint()
        );
        fs::write(host.path("/run/aws"), keys).unwrap();
        host
    };
    let with_s3 = |line: &str| format!("AWS_SHARED_CREDENTIALS_FILE=/run/aws {line}");
    let join = |host: &Host, created: &str| {
        host.run(&with_s3(&format!("{} --disks /mnt/disk1", command_in(created)))).ok()
    };
    let saved_step = |host: &Host| ask(host, "job status j1")["saved_step"].clone();
    let train_until = |step: u32| fs::write(scratch.path().join("limit"), step.to_string()).unwrap();
    let settings = |host: &Host| ["fs quota ls", "image ls", "job policy"].map(|command| ask(host, command));

    let old = [2, 3, 4].map(install);
    let first = &old[0];
    let created =
        first.run(&with_s3("ff cluster create --disks /mnt/disk1 --backup s3://backups/control")).ok();
    old[1..].iter().for_each(|host| drop(join(host, &created)));
    for host in &old {
        host.run("printf '[meta.settings]\\nerasure_coding_delay_s = 0\\n' >> /etc/firefly/node.toml").ok();
        host.run("mkdir -p ~/.aws; cp /run/aws ~/.aws/credentials").ok();
        crate::unix_auth::restart_daemon(host);
        host.run("ff status --wait").ok();
    }
    first.run("mkdir /mnt/fs3/coded; ff fs erasure-coding on /coded --scheme 2+1").ok();
    first.run("head -c 20000000 /dev/urandom > /mnt/fs3/coded/shard").ok();
    let is_coded = |host: &Host| ask(host, "fs stat /coded/shard")["data"]["coded_chunks"].as_u64() > Some(0);
    eventually_within(BACKUP_TIMEOUT, "the file is erasure-coded", || is_coded(first));
    for host in &old {
        host.run(
            "printf '[[scheduler.policy.quotas]]\\nuser = \"ann\"\\nnodes = 2\\n' >> /etc/firefly/node.toml",
        )
        .ok();
    }
    first.run("ff job policy --reload").ok();
    first.run(FILES).ok();
    set_xattr(&first.path("/mnt/fs3/ann/large"), b"user.origin", b"\0camera");
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        set_xattr(&first.path("/mnt/fs3/ann/shared"), name.as_bytes(), &acl());
    }
    let samples = firefly_demo::digits::parse_csv_gz(&digits).unwrap();
    firefly_demo::digits::write(&samples[..160], &first.path("/mnt/fs3/digits"), |_| ()).unwrap();
    let create_key = |name: &str, path: &str| {
        first.run(&format!("ff fs key create {name} --path {path} --no-root-squash")).ok()
    };
    let (shared_key, revoked_key) = (create_key("shared", "/ann/shared"), create_key("revoked", "/"));
    fs::write(scratch.path().join("trainer"), TRAINER).unwrap();
    let trainer =
        |dir: &str| format!("-w /mnt/fs3 -- sh -c \"$(cat {outside}/trainer)\" {dir} {outside}/limit");
    train_until(2);
    first.run(&format!("ff job submit {}", trainer("/mnt/fs3/checkpoints"))).ok();
    eventually_within(BACKUP_TIMEOUT, "the second checkpoint", || saved_step(first) == 2);

    let schedule =
        format!("ff backup schedule set s3://backups/files --recovery-file {outside}/recovery --nodes 3");
    first.run(&with_s3(&format!("{schedule} --exclude /scratch"))).ok();
    let is_backed_up = |host: &Host| {
        let health = ask(host, "status")["file_backup"].take();
        assert!(!health["problems"].to_string().contains("failed"), "{health}");
        health["healthy"] == true
    };
    eventually_within(BACKUP_TIMEOUT, "the first backup and its check", || is_backed_up(first));
    let jobs = ask(first, "job ls --all");
    let parts = jobs.as_array().unwrap().iter().filter(|job| job["name"] == "ff-backup");
    assert_eq!(parts.map(|job| job["state"].clone()).collect::<Value>(), json!(["succeeded", "succeeded"]));
    let [backed_up, without_settings] = [true, false].map(|has_settings| {
        let mut all = describe(&first.path("/mnt/fs3"), has_settings);
        all.retain(|path, _| !path.starts_with("scratch"));
        all
    });
    let old_settings = settings(first);

    // The control plane's backup has all of this, and the file backup none.
    train_until(4);
    eventually_within(BACKUP_TIMEOUT, "the fourth checkpoint", || saved_step(first) == 4);
    first.run("cd /mnt/fs3; mv ann/shared ann/moved; mkdir ann/shared late; echo more >> bob/file").ok();
    let late_key = create_key("late", "/late");
    let token = first.run("ff fs key revoke revoked > /dev/null; ff token create ann --uid 2001:2002").ok();
    let late_job = ask(first, "job submit --nodes 3 -w /mnt/fs3/late -- true")["job"].take();
    let written = std::time::Instant::now();
    eventually("the control plane's backup is current", || {
        let elapsed = written.elapsed().as_millis() as u64;
        let backups = ask(first, "status")["backups"].take();
        backups
            .as_array()
            .unwrap()
            .iter()
            .all(|backup| backup["age_ms"].as_u64().is_some_and(|age| age < elapsed))
    });
    let recovery_file = fs::read_to_string(scratch.path().join("recovery")).unwrap();
    let password =
        toml::from_str::<toml::Table>(&recovery_file).unwrap()["password"].as_str().unwrap().to_owned();
    for host in &old {
        let listings = "cat /proc/[0-9]*/cmdline; ff --json job ls --all; ff --json backup schedule show";
        let shown =
            host.run(&format!("{{ {listings}; cat /var/lib/firefly/node.log; }} | tr -cd '[:print:]'")).ok();
        assert!(!shown.contains(&password) && !shown.contains(secret));
    }

    let restic = |repository: &str, words: &[&str]| {
        let mut restic = Command::new("restic");
        restic.args(["--no-cache", "-r", &format!("s3:{}/backups/{repository}", s3.endpoint())]).args(words);
        restic.envs([("AWS_ACCESS_KEY_ID", key), ("AWS_SECRET_ACCESS_KEY", secret)]);
        restic.envs(["RESTIC_PASSWORD", "RESTIC_FROM_PASSWORD"].map(|name| (name, &password)));
        ran(restic).ok()
    };
    restic("copy", &["init"]);
    restic("copy", &["copy", "--from-repo", &format!("s3:{}/backups/files", s3.endpoint())]);

    let new = [5, 6, 7].map(install);
    let create =
        format!("ff cluster create --recover {outside}/recovery --repo s3://backups/copy --disks /mnt/disk1");
    let (first, create) = (&new[0], with_s3(&create));
    first.run(&create).fails(1, "it is running");
    drop(old);
    (2..=4).for_each(|n| fs::remove_dir_all(scratch.path().join(format!("gpu{n}"))).unwrap());
    train_until(2);
    // This leaves the configuration and one of the stores.
    assert!(first.run_until_call(&format!("env {create}"), &[libc::SYS_rename], 9));
    first.run("ff cluster create --disks /mnt/disk1").fails(1, "--recover");
    let created = first.run(&create).ok();
    new[1..].iter().for_each(|host| drop(join(host, &created)));
    assert_eq!(ask(first, "job status j1")["state"], "held");
    let mut interrupted =
        "ff backup recover --report /run/report & until [ -e /mnt/fs3/digits ]; do sleep 0.01; done"
            .to_owned();
    interrupted += "; kill -9 $!";
    new[1].run(&interrupted).ok();
    assert_eq!(ask(first, "job status j1")["state"], "held");
    let outcome = ask(first, "backup recover --report /run/report");

    assert_same(&backed_up, &describe(&new[1].path("/mnt/fs3"), true));
    assert!(fs::metadata(first.path("/mnt/fs3/ann/sparse")).unwrap().blocks() < 8192, "the hole is filled");
    assert_eq!(settings(first), old_settings);
    assert!(new[1].run("cat /etc/firefly/node.toml").ok().contains("user = \"ann\""));
    assert_eq!(outcome["jobs"]["released"], json!([["j1", 2]]));
    assert_eq!(outcome["jobs"]["held"][0][0], late_job);
    let report = first.run("cat /run/report").ok();
    for line in
        ["missing\t/late", "missing\t/scratch/file", "missing\t/ann/moved/link", "outdated\t/bob/file"]
    {
        assert!(report.lines().any(|found| found == line), "{line}: {report}");
    }
    assert!(report.contains("undeleted\t/ann/shared/deep") && !report.contains("/digits"), "{report}");

    let with_key = |key: &str, command: &str| {
        first.run("mkdir -p /run/key; cp /etc/firefly/cluster.toml /run/key").ok();
        fs::write(first.path("/run/key/secret"), key).unwrap();
        first.run(&format!("chmod 600 /run/key/secret; ff --state /run/key fs {command}"))
    };
    assert_eq!(with_key(&shared_key, "cat /ann/shared/deep/file").ok(), "ann\n");
    assert_ne!(with_key(&shared_key, "cat /bob/file").code, 0);
    first.run("ff fs key create new").ok();
    [late_key, revoked_key].iter().for_each(|key| with_key(key, "ls /").fails(1, "revoked"));
    let login = format!("echo {} | ff --state /run/ann login {}:7401", token.trim(), Lab::address(5));
    assert_eq!(
        first.run(&format!("{login} > /dev/null; ff --state /run/ann fs cat /ann/shared/deep/file")).ok(),
        "ann\n"
    );

    restic(
        "copy",
        &["restore", outcome["backup"].as_str().unwrap(), "--target", &format!("{outside}/restic")],
    );
    assert_same(&without_settings, &describe(&scratch.path().join("restic/fs3"), false));

    eventually_within(BACKUP_TIMEOUT, "the file is erasure-coded again", || is_coded(first));
    train_until(6);
    first.run(&format!("ff job wait j1; ff run {}", trainer("/mnt/fs3/uninterrupted"))).ok();
    assert!(first.run("ff job logs j1").ok().contains("from step 2"));
    first.run("diff -r /mnt/fs3/checkpoints /mnt/fs3/uninterrupted").ok();
    eventually_within(BACKUP_TIMEOUT, "the new cluster's own backup", || is_backed_up(first));
    assert!(first.run("ff backup list").ok().contains(&outcome["backup"].as_str().unwrap()[..8]));
}
