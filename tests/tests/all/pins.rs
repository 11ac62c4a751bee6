//! Jobs that pin their data.

use crate::containers::script;
use crate::training::{await_log, status, wait_and_explain};
use crate::users::{create_token, token_command};
use firefly_tests::images::{Tree, is_supported, mounted_cluster};
use firefly_tests::{eventually, ran};

#[test]
fn every_attempt_and_rerun_reads_the_pinned_snapshot() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let sh = |text: &str| script(&cluster, &mount, text);
    let output = |submit: &str| {
        sh(&format!("job=$({submit}); ff job wait $job >&2; ff job logs $job | grep -v ^ff:")).ok()
    };
    let snapshots = |dir: &str| sh(&format!("ls {dir}/.snapshots 2>/dev/null || true")).ok();
    sh("mkdir -p data/sub code; mkdir -m 700 private; echo one > data/sub/set; ln -s ../data code; touch code/a").ok();

    // The data change while the first attempt runs. The library sees the snapshot too.
    let program =
        "cat data/sub/set; until [ -e go ]; do sleep 0.05; done; cat data/sub/set; ff fs cat /data/sub/set
        ls data; touch data/new 2>/dev/null || echo read-only; [ -e second ] || { touch second; exit 1; }";
    sh(&format!("ff job submit --pin data --max-restarts 1 -e PATH=\"$PATH\" -- sh -c '{program}'")).ok();
    await_log(&cluster, "j1", "one");
    sh("echo two > data/sub/set; touch data/added go").ok();
    let attempt = "one\none\none\nsub\nread-only\n";
    assert_eq!(output("echo j1"), attempt.repeat(2));
    assert_eq!(output("ff job rerun j1"), attempt);
    let pin = status(&cluster, "j1")["pins"][0].clone();
    assert_eq!((pin["path"].as_str(), &status(&cluster, "j2")["pins"][0]), (Some("/data"), &pin));
    assert_eq!(output("ff job describe j1 > job.toml; ff job submit -f job.toml"), attempt);

    // An existing snapshot, through the link of a code snapshot, and in a container.
    let named = format!("{}{}", mount.display(), pin["snapshot"].as_str().unwrap());
    let submit =
        format!("cd code; ff job submit --snapshot --pin {named} -- cat data/sub/set {named}/sub/set");
    assert_eq!(output(&submit), "one\none\n");
    Tree::new("1", &[]).import(&cluster, "train");
    let submit = format!(
        "ff job submit --image train --mount $PWD/data/sub:/in --pin {named} -- cat data/sub/set /in/set"
    );
    assert_eq!(output(&submit), "one\none\n");
    assert_eq!(snapshots("data").lines().count(), 1);

    // A user with only a token pins what they may read. An array shares one snapshot.
    let token = create_token(&cluster, &["nobody"]);
    let as_user = |options: &[&str]| {
        let file = mount.join("data/sub/set").display().to_string();
        let line = [&["run"], options, &["--", "grep", "-q", "two", &file]].concat();
        ran(token_command(&cluster, cluster.dir(), &token, &line))
    };
    as_user(&["--pin", "fs3://data", "--array", "2"]).ok();
    as_user(&["--pin", "fs3://private"]).fails(1, "permission denied");
    as_user(&["--pin", "/private"]).fails(1, "permission denied");
    as_user(&["--pin", "/etc"]).fails(2, "not on this cluster's file system");
    as_user(&["--pin", "fs3://data", "--pin", "fs3://data/sub"]).fails(2, "overlaps");
    as_user(&["--pin", "fs3://data", "--on", "n9"]).fails(2, "no node");
    sh("ff run --pin data --output data/log true").fails(2, "read-only");
    eventually("the refused job's snapshot is deleted", || snapshots("data").lines().count() == 2);

    // A replaced directory ends a running attempt, and fails a later one.
    sh("ff job submit --name running --pin data -- sh -c 'echo started; while cat data/sub/set; do sleep 0.05; done; sleep 60'
        ff job submit --name later --pin data --hold true").ok();
    await_log(&cluster, "running", "started");
    sh("mv data old; mkdir data; ff job resume later").ok();
    let fails_with = |job: &str, message: &str| {
        sh(&format!("ff job wait {job} || {{ code=$?; ff job logs {job} >&2; exit $code; }}"))
            .fails(126, message);
    };
    fails_with("running", "no longer mounted");
    fails_with("later", "cannot find the pinned snapshot");
    sh("ff job rerun j1").fails(1, "cannot find the pinned snapshot");
    sh("rmdir data; mv old data").ok();
    assert_eq!(output("ff job rerun j1"), attempt);

    // A snapshot cannot be deleted while a job uses it, and another one with its name does not replace it.
    sh("ff fs snapshot create /data v1; ff job submit --hold --name named --pin data/.snapshots/v1 true")
        .ok();
    let holder = format!("job {} uses it", status(&cluster, "named")["job"].as_str().unwrap());
    eventually("the error names the job", || sh("ff fs snapshot delete /data v1").err.contains(&holder));
    sh("ff fs snapshot delete --force /data v1; ff fs snapshot create /data v1; ff job resume named").ok();
    fails_with("named", "cannot find the pinned snapshot");
    sh("ff job rerun named").fails(1, "cannot find the pinned snapshot");
    sh("ff run --pin data/.snapshots/v1 true").ok();

    // The snapshots go with the last jobs that use them.
    let policy = "printf '\\n[scheduler.policy]\\nfinished_retention_ms = 1\\n' >> conf/scheduler.toml; ff job policy --reload";
    sh("ff job submit --hold --name kept --pin code true").ok();
    script(&cluster, cluster.local.state(), policy).ok();
    eventually("the snapshots are released", || snapshots("data") == "v1\n");
    eventually("the hold is released", || sh("ff fs snapshot delete /data v1").code == 0);
    assert_eq!(snapshots("code").lines().count(), 1);
}

#[test]
fn a_job_pins_its_directories_once_its_dependencies_have_written_them() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let sh = |text: &str| script(&cluster, &mount, text);
    let output = |job: &str| sh(&format!("ff job wait {job} >&2; ff job logs {job} | grep -v ^ff:")).ok();
    sh("mkdir data; echo old > data/set; ff fs snapshot create /data v1
        ff job submit --hold --name prep -- sh -c 'echo new > data/set; mkdir -p made/sub; echo made > made/sub/set'
        ff job submit --name train --after prep --pin data -- cat data/set
        ff job submit --name named --after prep --pin data/.snapshots/v1 -- cat data/set")
    .ok();
    sh("ff job submit --name sweep --array 2 --after prep --pin made/sub -- grep -q made made/sub/set
        ff job submit --name typo --after prep --pin absent true")
    .ok();
    cluster.local.kill_role("scheduler").unwrap();
    cluster.up();
    sh("ff job resume prep").ok();
    assert_eq!([output("train"), output("named")], ["new\n", "old\n"]);
    assert_eq!(sh("ff job wait sweep >&2; ls made/sub/.snapshots").ok().lines().count(), 1);
    sh(&wait_and_explain("typo")).fails(1, "cannot pin /absent: there is no such directory");

    // A rerun keeps the snapshot, unless it has dependencies of its own.
    sh("ff job wait $(ff job submit --name again -- sh -c 'echo newer > data/set')").ok();
    sh("ff job rerun j2").ok();
    assert_eq!(output("train"), "new\n");
    sh("ff job rerun j2 --after again").ok();
    assert_eq!(output("train"), "newer\n");
}
