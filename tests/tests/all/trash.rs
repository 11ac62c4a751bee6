//! The trash: deleting through a real mount, and restoring with `ff`.

use firefly_local::Shape;
use firefly_tests::member::{Members, shell_as};
use firefly_tests::space::df;
use firefly_tests::{Cluster, eventually};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

const ANN: u32 = 1000;
const BOB: u32 = 1001;

/// The contents of all files under a directory.
fn content(top: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut found, mut dirs) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                found.insert(path.strip_prefix(top).unwrap().to_owned(), fs::read(&path).unwrap());
            }
        }
    }
    found
}

#[test]
#[ignore = "slow"]
fn slow_deleted_files_can_be_restored_until_the_trash_is_emptied() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    let members = Members::of(&cluster);
    let trash = |user, args: &[&str]| members.ff(user, &[&["fs", "trash"], args].concat());
    let entries = |user, path| -> Vec<Value> {
        let printed = members.ff(user, &["--json", "fs", "trash", "ls", path]).ok();
        serde_json::from_str(&printed).expect("JSON")
    };

    // Without a trash, deletion is final.
    fs::write(here.join("early"), "text").unwrap();
    fs::remove_file(here.join("early")).unwrap();
    assert!(trash(0, &["ls"]).ok().contains("`ff fs trash on DIR`"));
    trash(0, &["restore", "/early"]).fails(1, "not in the trash");
    trash(0, &["on", "/", "--keep", "7 weeks"]).fails(2, "invalid duration");
    trash(0, &["on", "/", "--keep", "99999d"]).fails(1, "3650 days");
    for name in ["ann", "bob"] {
        fs::create_dir(here.join(name)).unwrap();
        let user = if name == "ann" { ANN } else { BOB };
        chown(here.join(name), Some(user), Some(user)).unwrap();
    }
    assert!(trash(0, &["on", "/"]).ok().contains("7d (3 directories)"));

    // A tree with unusual names, and with enough files that the mount gets a delegation for their removal.
    let run = here.join("ann/run");
    fs::create_dir_all(run.join("deep/er")).unwrap();
    for name in [&b"two words"[..], b"<b>bold<b> | $(x)", b"two\nlines", b"\xff\xfe"] {
        fs::write(run.join("deep").join(OsStr::from_bytes(name)), name).unwrap();
    }
    for n in 0..300 {
        fs::write(run.join(format!("deep/er/{n}")), n.to_string()).unwrap();
    }
    fs::write(run.join("big"), vec![7; 8 << 20]).unwrap();
    let before = content(&run);
    shell_as(0, "chown -R 1000:1000 \"$0\"", &run).ok();
    let open_directory = fs::File::open(&run).unwrap();
    shell_as(0, "rm -r \"$0\"", &run).ok();
    assert!(!there.join("ann/run").exists());
    // The trash survives a restart of the metadata server.
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.up();

    let found = entries(ANN, "/");
    assert_eq!(
        (found.len(), &found[0]["path"]),
        (1, &"/ann/run".into()),
        "expected one trash entry: {found:?}"
    );
    assert!(entries(BOB, "/").is_empty());
    trash(BOB, &["restore", "/ann/run"]).fails(1, "not in the trash");
    trash(BOB, &["empty", "/"]).ok();
    trash(ANN, &["restore", "/ann/run"]).ok();
    assert!(content(&there.join("ann/run")) == before);
    fs::write(here.join("ann/run/new"), "it is a directory like others").unwrap();
    fs::remove_file(there.join("ann/run/new")).unwrap();
    drop(open_directory);

    // Two deleted files with the same path, which is in use again.
    for text in ["first", "second"] {
        fs::write(here.join("ann/notes"), text).unwrap();
        fs::remove_file(there.join("ann/notes")).unwrap();
    }
    fs::write(here.join("ann/notes"), "third").unwrap();
    trash(0, &["restore", "/ann/notes"]).fails(1, "--to");
    trash(0, &["restore", "/ann/notes", "--to", "/ann/before"]).ok();
    assert_eq!(fs::read_to_string(there.join("ann/before")).unwrap(), "second");
    trash(0, &["restore", "/ann/notes", "--removed", "1970"]).fails(1, "was deleted at 2");

    // After an interrupted `rm -r`, the deleted entries are merged into the remaining tree.
    fs::remove_file(here.join("ann/run/big")).unwrap();
    fs::remove_dir_all(here.join("ann/run/deep/er")).unwrap();
    trash(ANN, &["restore", "/ann/run"]).fails(1, "use -r to restore");
    trash(ANN, &["restore", "-r", "/ann/run"]).ok();
    fs::remove_file(there.join("ann/run/new")).unwrap();
    assert!(content(&there.join("ann/run")) == before);

    // Atomic removal by `ff fs rm -r`, and then emptying the trash.
    members.ff(ANN, &["fs", "rm", "-r", "/ann/run"]).ok();
    trash(ANN, &["restore", "/ann/run", "--to", "/ann/again"]).ok();
    // This file was deleted just before the tree, so it is restored with it.
    fs::remove_file(there.join("ann/again/new")).unwrap();
    assert!(content(&there.join("ann/again")) == before);
    members.ff(ANN, &["fs", "rm", "-r", "/ann/again"]).ok();
    let (used, _) = df(&here);
    assert!(used > 8 << 20, "the trash still uses disk space: {used}");
    trash(ANN, &["empty", "/ann"]).ok();
    assert!(entries(0, "/ann").is_empty());
    eventually("the disk space is reclaimed", || df(&here).0 < used - (7 << 20));
    trash(ANN, &["off", "/ann"]).ok();
    fs::remove_file(here.join("ann/before")).unwrap();
    assert!(entries(0, "/ann").is_empty());
    // This user owns none of the directories.
    trash(1002, &["off", "/"]).fails(1, "belongs to another user");
}

#[test]
fn moved_and_cloned_trees_and_the_directory_with_the_trash_are_restored() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let mount = cluster.mount();
    let members = Members::of(&cluster);
    let ff = |args: &[&str]| members.ff(ANN, &[&["fs"], args].concat()).ok();
    let shell = |script: &str| shell_as(ANN, &format!("cd \"$0\" && {script}"), &mount.join("data")).ok();
    fs::create_dir(mount.join("data")).unwrap();
    chown(mount.join("data"), Some(ANN), Some(ANN)).unwrap();
    shell("mkdir -p home set/inner && echo text > set/inner/file && cp -r set other && chmod -R a-w set");
    ff(&["trash", "on", "/data/home"]);
    ff(&["clone", "/data/set", "/data/home/cloned"]);
    let modes = |top| shell(&format!("stat -c %a {top} {top}/inner {top}/inner/file"));
    assert_eq!(modes("home/cloned"), modes("set"));
    shell("chmod -R u+w home/cloned && mv other home/moved && rm -r home/moved home/cloned");
    ff(&["trash", "restore", "/data/home/moved", "/data/home/cloned"]);
    let expected =
        ["cloned", "moved"].map(|top| (Path::new(top).join("inner/file"), b"text\n".to_vec())).into();
    assert_eq!(content(&mount.join("data/home")), expected);

    for by_shell in [true, false] {
        drop(if by_shell { shell("rm -r home") } else { ff(&["rm", "-r", "/data/home"]) });
        assert!(ff(&["trash", "ls", "/data"]).contains("/data/home/"));
        ff(&["trash", "restore", "/data/home"]);
        assert_eq!(content(&mount.join("data/home")), expected);
    }
}
