//! The metadata cache and batched changes, on real mounts with real programs.

use super::*;
use fs3_mount::How;

fn shell(at: &Path, script: &str) -> String {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]).current_dir(at);
    firefly_tests::ran(command).ok()
}

/// Creates 20 directories with 20 files each, of up to 38 KB.
const CREATE_TREE: &str = "mkdir tree; for d in {1..20}; do mkdir tree/$d; ln -s 1 tree/$d/link
    for f in {1..20}; do printf '%*s' $((f * f * 95)) $d >tree/$d/$f; done; chmod 750 tree/$d; done
    touch -h -d @1000000000 tree tree/* tree/*/*";

/// Prints the attributes and the contents of a tree.
const DESCRIBE_TREE: &str = "find tree -printf '%p %y %m %n %T@ %l\\n' | sort; cat tree/*/* | cksum";

#[test]
#[ignore = "slow"]
fn slow_a_tree_is_the_same_on_every_mount_and_survives_a_crash_after_a_sync() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let local = cluster.dir().join("local");
    fs::create_dir(&local).unwrap();
    shell(&local, CREATE_TREE);
    let expected = shell(&local, DESCRIBE_TREE);
    let reader = cluster.mount_as(How { metadata_cache: Some("64KiB".parse().unwrap()), ..How::default() });
    for relaxed_close in [false, true] {
        let writer = cluster.mount_as(How { relaxed_close, ..How::default() });
        shell(&writer, CREATE_TREE);
        for mount in [&reader, &writer] {
            assert_eq!(shell(mount, DESCRIBE_TREE), expected, "{}", mount.display());
        }
        shell(&writer, "rm -r tree");
        assert_eq!(shell(&reader, "ls"), "");

        shell(&writer, &format!("tar -C {} -c tree | tar -x; sync .", local.display()));
        cluster.kill_mount();
        assert_eq!(shell(&reader, DESCRIBE_TREE), expected, "relaxed_close={relaxed_close}");
        shell(&reader, "rm -r tree");
    }
}

#[test]
#[ignore = "slow"]
fn slow_attributes_and_renames_after_a_close_reach_other_mounts() {
    // Both set attributes by path after the close. rsync then renames each file out of another directory.
    const COPIES: [&str; 2] = [
        "python3 -c 'import shutil, sys; shutil.copytree(sys.argv[1], \"tree\", symlinks=True)' $source",
        "mkdir tmp; rsync -a --temp-dir=$PWD/tmp $source/ new; mv new tree; rmdir tmp",
    ];
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let (local, reader) = (cluster.dir().join("local"), cluster.mount());
    fs::create_dir(&local).unwrap();
    let expected = shell(
        &local,
        &format!("{CREATE_TREE}; rm -r tree/??; chmod 404 tree/*/1?; touch -d @5 tree; {DESCRIBE_TREE}"),
    );
    for relaxed_close in [false, true] {
        let writer = cluster.mount_as(How { relaxed_close, ..How::default() });
        for copy in COPIES {
            shell(&writer, &format!("source={}/tree; {copy}", local.display()));
            for mount in [&reader, &writer] {
                assert_eq!(shell(mount, DESCRIBE_TREE), expected, "{copy}, relaxed_close={relaxed_close}");
            }
            shell(&writer, "rm -r tree; sync .");
        }
    }
}

#[test]
fn a_mount_sees_each_change_of_a_tree_that_it_has_cached() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let (writer, reader) = (cluster.mount(), cluster.mount());
    shell(&writer, CREATE_TREE);
    let requests = || firefly_tests::metadata_requests(&reader);
    // Polls count too, and files that have just been changed get no lease.
    eventually("reading the tree again needs fewer requests than it has directories", || {
        let before = requests();
        shell(&reader, DESCRIBE_TREE);
        requests() - before < 20
    });
    for change in
        ["echo x >tree/1/1", "echo x >tree/2/new", "rm tree/3/3", "mv tree/4/4 tree/5", "chmod 600 tree/6/6"]
    {
        shell(&writer, change);
        assert_eq!(shell(&reader, DESCRIBE_TREE), shell(&writer, DESCRIBE_TREE), "{change}");
    }
}
