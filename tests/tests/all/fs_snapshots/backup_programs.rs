//! Incremental backups of successive snapshots with restic, borg and rsync.

use super::{shell, small_cluster, snapshot, try_shell};

#[test]
#[ignore = "needs restic, borg and rsync"]
fn slow_backup_programs_read_only_the_changed_files_of_a_snapshot() {
    if try_shell(0, "/".as_ref(), "command -v restic; command -v borg; command -v rsync").code != 0 {
        return firefly_types::testing::skip(
            "restic, borg or rsync is missing; run `deploy/setup.sh backups`",
        );
    }
    let mut cluster = small_cluster();
    let (mount, work) = (cluster.mount(), cluster.dir().join("backups"));
    // borg always reads the newest file again.
    shell(&mount, "mkdir -p p/dir; cd p; for n in $(seq 20); do seq ${n}000 >dir/$n; done; echo 1 >changed");
    snapshot(&cluster, "create /p one").ok();
    shell(&mount, "echo 22 >p/changed; echo new >p/added");
    snapshot(&cluster, "create /p two").ok();
    shell(cluster.dir(), "mkdir -p backups/source");
    let run = |script: &str| {
        let environment =
            "export HOME=$PWD RESTIC_REPOSITORY=restic RESTIC_PASSWORD=test BORG_REPO=$PWD/borg";
        shell(&work, &format!("{environment}; {script}"))
    };
    run("restic init; borg init -e none");
    let back_up = |name: &str| {
        let source = mount.join("p/.snapshots").join(name);
        run(&format!(
            "unshare -m sh -ec 'mount --bind {} source
                 restic backup source | grep ^Files:
                 borg create --list --filter AM ::{name} source 2>&1 | sort
                 rsync -aHi source/ rsync | grep \"^>f\" | cut -d\" \" -f2' | tr -s ' '",
            source.display()
        ))
    };
    assert_eq!(back_up("one").lines().count(), 1 + 21 + 21);
    let second = back_up("two");
    let expected =
        "Files: 1 new, 1 changed, 20 unmodified\nA source/added\nA source/changed\nadded\nchanged\n";
    // Whether borg reports the changed file as modified depends on its cache.
    assert_eq!(second.replace("M source", "A source"), expected);
    let live = mount.join("p");
    run(&format!(
        "restic restore latest --target out; mkdir extracted; (cd extracted; borg extract ::two)
         for copy in out/source extracted/source rsync; do diff -r {} $copy; done",
        live.display()
    ));
}
