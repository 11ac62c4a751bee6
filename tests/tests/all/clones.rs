//! Copy-on-write clones, made by `ff fs clone` and by `cp`, and used through two mounts.

use firefly_local::Shape;
use firefly_tests::member::{Members, shell_as};
use firefly_tests::space::{MIB, df, seek};
use firefly_tests::{Cluster, eventually};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;

const ANN: u32 = 1000;
const BIG: usize = 100 << 20;

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes as u64 / 8).flat_map(|n| (n * 0x9e37_79b9).to_le_bytes()).collect()
}

fn put(path: &Path, at: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, at).unwrap();
}

#[test]
#[ignore = "slow"]
fn slow_a_clone_shares_its_data_until_one_side_is_written() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    let members = Members::of(&cluster);
    let clone = |user, from, to| members.ff(user, &["fs", "clone", from, to]);

    let mut big = pattern(BIG);
    fs::write(here.join("big"), &big).unwrap();
    let mut used = 0;
    eventually("df sees what was written", || {
        used = df(&here).0;
        used >= BIG as u64
    });
    // The clone includes unsynced writes.
    let open = File::options().write(true).open(here.join("big")).unwrap();
    open.write_all_at(b"before", 5).unwrap();
    big[5..11].copy_from_slice(b"before");
    assert!(clone(0, "/big", "/copy").ok().contains("1 entry, 100MiB shared"));
    assert!(Command::new("cp").arg(here.join("big")).arg(here.join("cp")).status().unwrap().success());
    assert!(members.ff(0, &["fs", "stat", "/cp"]).ok().contains("shared  100 chunks"));
    open.write_all_at(b"after.", 5).unwrap();
    open.write_all_at(b"end", BIG as u64).unwrap();
    drop(open);
    put(&there.join("copy"), 50 << 20, b"there");
    put(&here.join("copy"), 7 << 20, b"here");
    let (mut original, mut copy) = (big.clone(), big.clone());
    original[5..11].copy_from_slice(b"after.");
    original.extend(b"end");
    copy[50 << 20..(50 << 20) + 5].copy_from_slice(b"there");
    copy[7 << 20..(7 << 20) + 4].copy_from_slice(b"here");
    for mount in [&here, &there] {
        for (name, expected) in [("big", &original), ("copy", &copy), ("cp", &big)] {
            assert!(fs::read(mount.join(name)).unwrap() == *expected, "{name}");
        }
    }
    // The figures of `df` lag by a few seconds, and nothing shows when they are current.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let more = df(&here).0.saturating_sub(used);
    assert!(more < 40 * MIB, "the clones used {} MiB", more / MIB);

    // A file with holes keeps them, and so does its copy when it is written.
    let sparse = File::create(here.join("sparse")).unwrap();
    sparse.set_len(20 << 30).unwrap();
    sparse.write_all_at(&[1; 4096], 700 * MIB).unwrap();
    drop(sparse);
    clone(0, "/sparse", "/holes").ok();
    put(&there.join("holes"), 9000 * MIB, &[2; 4096]);
    let holes = File::open(there.join("holes")).unwrap();
    let found = [0, 701 * MIB].map(|from| seek(&holes, from, libc::SEEK_DATA));
    assert_eq!(found, [Ok(700 * MIB), Ok(9000 * MIB)]);
    eventually("du counts no holes", || holes.metadata().unwrap().blocks() * 512 < 20 * MIB);
    for name in ["sparse", "holes"] {
        fs::remove_file(here.join(name)).unwrap();
    }

    // Clones survive a restart of the metadata server.
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.up();
    fs::remove_file(here.join("big")).unwrap();
    assert!(fs::read(there.join("copy")).unwrap() == copy);
    fs::remove_file(there.join("copy")).unwrap();
    assert!(fs::read(here.join("cp")).unwrap() == big);
    fs::remove_file(here.join("cp")).unwrap();
    eventually("the disk space is reclaimed", || df(&here).0 + 90 * MIB < used);
    assert!(members.ff(0, &["fs", "fsck"]).ok().contains("no orphaned data"));
}

#[test]
fn a_directory_is_cloned_with_all_its_contents() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    let members = Members::of(&cluster);
    let clone = |user, from, to| members.ff(user, &["fs", "clone", from, to]);

    let run = here.join("run");
    fs::create_dir_all(run.join("deep/er")).unwrap();
    for n in 0..600 {
        fs::write(run.join(format!("deep/er/{n}")), n.to_string()).unwrap();
    }
    fs::write(run.join("weights"), pattern(3 << 20)).unwrap();
    fs::hard_link(run.join("weights"), run.join("deep/same")).unwrap();
    symlink("deep/er/7", run.join("link")).unwrap();
    fs::set_permissions(run.join("deep"), fs::Permissions::from_mode(0o2750)).unwrap();
    let python = |what: &str, path: &Path| {
        shell_as(0, &format!("python3 -c 'import os, sys; {what}' \"$0\""), path).ok()
    };
    python("os.setxattr(sys.argv[1], \"user.note\", b\"kept\")", &run.join("weights"));
    chown(run.join("deep/er/1"), Some(ANN), Some(ANN)).unwrap();
    assert!(clone(0, "/run", "/snapshot").ok().contains("606 entries"));

    let copy = there.join("snapshot");
    assert!(Command::new("diff").arg("-r").arg(&run).arg(&copy).status().unwrap().success());
    let attributes = |path: &Path| {
        let found = fs::symlink_metadata(path).unwrap();
        (found.mode(), found.uid(), found.gid(), found.mtime(), found.mtime_nsec(), found.nlink())
    };
    for name in ["", "deep", "deep/er", "deep/er/1", "weights", "link"] {
        assert_eq!(attributes(&run.join(name)), attributes(&copy.join(name)), "{name:?}");
    }
    let inode = |path: &str| fs::metadata(copy.join(path)).unwrap().ino();
    assert_eq!(inode("weights"), inode("deep/same"));
    let note = python("print(os.getxattr(sys.argv[1], \"user.note\"))", &copy.join("weights"));
    assert_eq!(note.trim(), "b'kept'");
    put(&run.join("weights"), 9, b"changed");
    assert!(fs::read(copy.join("deep/same")).unwrap() == pattern(3 << 20));

    clone(0, "/run", "/snapshot").fails(1, "/snapshot: already exists");
    clone(0, "/run", "/run/deep/inner").fails(1, "/run: a directory cannot be cloned into itself");
    clone(0, "/run", "/none/copy").fails(1, "/none");
    clone(0, "/none", "/copy").fails(1, "/none");
    fs::set_permissions(run.join("weights"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::create_dir(here.join("ann")).unwrap();
    chown(here.join("ann"), Some(ANN), Some(ANN)).unwrap();
    clone(ANN, "/run/weights", "/ann/weights").fails(1, "/run/weights");
    clone(ANN, "/run", "/ann/run").fails(1, "/run");
    assert_eq!(fs::read_dir(there.join("ann")).unwrap().count(), 0, "a failed clone leaves nothing behind");
    members.ff(0, &["fs", "quota", "set", "/ann", "--size", "2MiB"]).ok();
    eventually("the quota is enforced", || {
        let refused = clone(0, "/run/weights", "/ann/weights");
        let _ = fs::remove_file(here.join("ann/weights"));
        refused.code != 0
    });
    clone(0, "/run/weights", "/ann/weights").fails(1, "quota");
}
