//! Code snapshots.

use crate::containers::script;
use crate::training::status;
use firefly_tests::eventually;
use firefly_tests::images::{is_supported, mounted_cluster};

const PROJECT: &str = "mkdir -p lib data; echo 'echo old' > lib/code.sh; echo large > data/set; echo data > .gitignore
    printf '#!/bin/sh\\n. lib/link.sh; cat data/set 2>/dev/null; echo result > result\\n' > run.sh; chmod +x run.sh
    ln -s code.sh lib/link.sh";

#[test]
fn a_rerun_starts_clean_keeps_the_first_results_and_takes_overrides() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let run = |text: &str| script(&cluster, &mount, text);
    let train = "echo 'echo lr $LR >> lib/result; mkdir checkpoint' >> run.sh";
    run(&format!(
        "mkdir a; cd a; {PROJECT}; {train}; LR=1 ff run --snapshot ./run.sh; echo 'echo new' > lib/code.sh"
    ))
    .ok();
    let rerun = |options: &str| {
        run(&format!("job=$(ff job rerun {options}); ff job wait $job >&2; ff job logs $job"))
    };
    assert_eq!(rerun("j1 -e LR=2").ok(), "old\nlarge\n");
    let result = |job: &str| {
        let snapshot = mount.join(&status(&cluster, job)["snapshot"].as_str().unwrap()[1..]);
        std::fs::read_to_string(snapshot.join("lib/result")).unwrap()
    };
    assert_eq!(["j1", "j2"].map(result), ["lr 1\n", "lr 2\n"]);

    assert_eq!(rerun("j2 -- sh -c 'echo $LR; echo >> lib/code.sh'").ok(), "2\n");
    rerun("j3").fails(1, "1 of its files have been changed or removed; pass --snapshot");
    assert_eq!(rerun("j1 --snapshot").ok(), "new\nlarge\n");
}

#[test]
fn a_job_runs_the_code_of_its_submission() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let finish =
        "echo 'echo new' > lib/code.sh; ff job resume run.sh >&2; ff job wait run.sh >&2; ff job logs run.sh";
    // A repository on fs3 is cloned, and its ignored files stay reachable.
    let git = "git init -q; git add -A; git -c user.name=a -c user.email=a@example.org commit -qm a";
    let text =
        format!("mkdir a; cd a; {PROJECT}; {git}; ff job submit --hold --snapshot $PWD/run.sh >&2; {finish}");
    assert_eq!(script(&cluster, &mount, &text).ok(), "old\nlarge\n");
    let (job, commit) = (status(&cluster, "j1"), script(&cluster, &mount, "git -C a rev-parse HEAD").ok());
    assert_eq!(job["git_commit"], commit.trim());
    let first = mount.join(&job["snapshot"].as_str().unwrap()[1..]);
    assert!(first.join("result").exists() && !first.join(".git").exists());

    // Any other directory is uploaded.
    let text = format!("mkdir b; cd b; {PROJECT}; ff job submit --hold --snapshot ./run.sh >&2; {finish}");
    assert_eq!(script(&cluster, cluster.dir(), &text).ok(), "old\n");
    let rerun = "job=$(ff job rerun j2); ff job wait $job >&2; ff job logs $job";
    assert_eq!(script(&cluster, cluster.dir(), rerun).ok(), "old\n");

    let count = || std::fs::read_dir(mount.join(".firefly/snapshots")).unwrap().count();
    let (before, local) = (count(), cluster.dir().join("b"));
    script(&cluster, &local, "ff run --snapshot --on n9 true").fails(2, "no node");
    script(&cluster, &local, "truncate -s 2G big; ff run --snapshot true").fails(1, ".gitignore");
    assert_eq!(count(), before);

    // Links that leave the directory or return to it, and empty directories, on fs3 and elsewhere.
    let text = "mkdir -p sets c/{logs,out/empty,cache}; cd c; echo set > ../sets/a; echo old > code; touch cache/a.tmp
        printf '*.tmp\nhidden\n' > .gitignore; ln -s ../sets data; ln -s $PWD/../sets hidden; ln -s ../c/code back
        job=$(ff job submit --hold --snapshot -- sh -ec 'cat data/a hidden/a back; touch logs/a out/empty/a cache/a')
        echo new > code; ff job resume $job >&2; ff job wait $job >&2; ff job logs $job";
    for (dir, is_local) in [(&*mount, false), (cluster.dir(), true)] {
        let ran = script(&cluster, dir, text);
        assert_eq!(
            ran.err.contains("the link \"data\" leads out of the code snapshot"),
            is_local,
            "{}",
            ran.err
        );
        assert!(ran.err.contains(&format!("go to {}/.firefly/", mount.display())), "{}", ran.err);
        assert_eq!(ran.ok(), "set\nset\nold\n");
    }
    let print_commit = "ff run --snapshot printenv FIREFLY_GIT_COMMIT";
    assert_eq!(script(&cluster, &mount.join("a"), print_commit).ok(), format!("{}-dirty\n", commit.trim()));
    script(&cluster, &mount, "FIREFLY_GIT_COMMIT=parent ff run printenv FIREFLY_GIT_COMMIT")
        .fails(1, "code 1");
    script(&cluster, cluster.dir(), "git init -q d; chown nobody d; cd d; ff run --snapshot true")
        .fails(1, "ownership");

    // The site's default applies to repositories.
    cluster.configure_commands(|description| description.snapshot_code = true);
    let directory =
        |dir: &std::path::Path, options: &str| script(&cluster, dir, &format!("ff run {options} pwd")).ok();
    assert!(directory(&mount.join("a"), "").contains(".firefly/snapshots"));
    assert!(!directory(&mount.join("a"), "--no-snapshot").contains(".firefly/snapshots"));
    assert!(!directory(&local, "").contains(".firefly/snapshots"));
    let has_snapshot = |keys: &str, options: &str| {
        let text = format!(
            "printf 'command = [\"true\"]\n{keys}' > ../job.toml; ff job submit {options} -f ../job.toml"
        );
        status(&cluster, script(&cluster, &mount.join("a"), &text).ok().trim())["snapshot"].is_string()
    };
    assert!(has_snapshot("workdir = \".\"", "") && has_snapshot("snapshot = false", "--snapshot"));
    assert!(!has_snapshot("workdir = \".\"\nsnapshot = false", ""));

    // Once the job is forgotten, its code goes, and its results stay.
    let policy = "printf '\\n[scheduler.policy]\\nmax_finished_jobs = 1\\n' >> conf/scheduler.toml; ff job policy --reload";
    script(&cluster, cluster.local.state(), policy).ok();
    eventually("the code is removed", || {
        directory(&mount.join("a"), "");
        !first.join("run.sh").exists()
    });
    assert_eq!(script(&cluster, &first, "ls -A").ok(), "result\n");
    assert!(mount.join("a/data/set").exists());
}

#[test]
fn a_restart_without_a_snapshot_warns_if_the_program_has_changed() {
    let cluster = firefly_tests::Cluster::start();
    let restarted = |program: &str| {
        let text = format!("echo '{program}' > train.sh; ff run --max-restarts 1 sh train.sh");
        script(&cluster, cluster.dir(), &text)
            .err
            .contains("train.sh has changed since the job was submitted")
    };
    assert!(!restarted("exit 1"));
    assert!(restarted("sleep 0.1; echo true > train.sh; exit 1"));
}
