//! Coherence of permissions, timestamps and link counts. A denied call must change nothing.

use super::{assert_holds, bytes, on_two_nodes, program, with_nodes};
use firefly_tests::member::shell_as;
use firefly_tests::{Ran, eventually, observe};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// An unprivileged user.
const USER: u32 = 1000;

fn as_user(script: &str, path: &Path) -> Ran {
    shell_as(USER, script, path)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_denied_change_leaves_the_data_intact() {
    type Revoke = fn(&Path);
    let revocations: [(&str, Revoke); 3] = [
        ("mode", |path| set_mode(path, 0o644)),
        ("owner", |path| chown(path, Some(0), Some(0)).unwrap()),
        ("folder", |path| set_mode(path.parent().unwrap(), 0o700)),
    ];
    let changes = [
        ("truncate", "truncate -s 0 \"$0\""),
        ("shorten", "truncate -s 5000 \"$0\""),
        ("overwrite", "echo new > \"$0\""),
        ("append", "echo new >> \"$0\""),
    ];
    on_two_nodes(|here, there| {
        for (what, revoke) in revocations {
            for (change, script) in changes {
                let directory = format!("{what} {change}");
                let names = [here, there].map(|node| node.join(&directory).join("file"));
                fs::create_dir(here.join(&directory)).unwrap();
                let content = bytes(1, 8000);
                fs::write(&names[0], &content).unwrap();
                match what {
                    "owner" => chown(&names[0], Some(USER), Some(USER)).unwrap(),
                    _ => set_mode(&names[0], 0o666),
                }
                // The other node caches the write permission.
                as_user("test -w \"$0\" && cat \"$0\" > /dev/null", &names[1]).ok();
                revoke(&names[0]);
                let refused = as_user(script, &names[1]);
                assert!(refused.code != 0 && refused.err.contains("denied"), "{directory}: {refused:?}");
                assert_holds(&names[0], &content);
                assert_holds(&names[1], &content);
            }
        }
    });
}

#[test]
fn a_permission_change_applies_at_once_on_the_other_node() {
    on_two_nodes(|here, there| {
        fs::write(here.join("file"), "text").unwrap();
        for round in 0..10 {
            set_mode(&here.join("file"), if round % 2 == 0 { 0o600 } else { 0o644 });
            let read = as_user("cat \"$0\"", &there.join("file"));
            assert_eq!(read.code == 0, round % 2 == 1, "round {round}: {read:?}");
        }
    });
}

/// A service opens its files as root and then drops its privileges. The descriptor stays writable.
#[test]
fn a_descriptor_stays_writable_when_its_process_drops_privileges() {
    on_two_nodes(|here, there| {
        for (length, left) in [("0", 0), ("3000", 3000), ("9000", 9000)] {
            let mut content = bytes(1, 8000);
            fs::write(here.join("data"), &content).unwrap();
            set_mode(&here.join("data"), 0o600);
            program("truncate_without_privileges", &[there.join("data").to_str().unwrap(), length]).ok();
            content.resize(left, 0);
            assert_holds(&here.join("data"), &content);
        }
    });
}

#[test]
fn times_are_the_same_on_both_nodes_and_stay_as_they_were_set() {
    on_two_nodes(|here, there| {
        let path = here.join("copied");
        let modified = SystemTime::UNIX_EPOCH + Duration::new(1_100_000_000, 987_654_321);
        let check = |when: &str| {
            for directory in [here, there] {
                let found = fs::metadata(directory.join("copied")).unwrap().modified().unwrap();
                assert_eq!(found, modified, "{when}, {}", directory.display());
            }
        };
        let set = |file: &File| file.set_times(FileTimes::new().set_modified(modified)).unwrap();
        // As with `cp -p`, tar and rsync, the data may still be in flight.
        let mut file = File::create(&path).unwrap();
        file.write_all(&bytes(1, 3_000_001)).unwrap();
        set(&file);
        check("set while it was written");
        drop(file);
        check("closed");
        fs::read(there.join("copied")).unwrap();
        let file = File::options().write(true).open(there.join("copied")).unwrap();
        set(&file);
        file.sync_all().unwrap();
        drop(file);
        check("synced and closed elsewhere");
        set_mode(&path, 0o600);
        fs::rename(&path, here.join("moved")).unwrap();
        fs::rename(there.join("moved"), there.join("copied")).unwrap();
        check("moved away and back");
        // As `make` compares them.
        let mut last = SystemTime::UNIX_EPOCH;
        for step in 0..30 {
            let node = if step % 2 == 0 { here } else { there };
            fs::write(node.join(format!("step {step}")), "x").unwrap();
            let time = fs::metadata(node.join(format!("step {step}"))).unwrap().modified().unwrap();
            assert!(time >= last, "step {step} is older than the one before it");
            last = time;
        }
    });
}

/// Cleanup tools delete by atime. So a read must update it, or the mount must show `noatime`.
#[test]
fn a_read_updates_atime_unless_the_mount_is_noatime() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory();
        let path = here.join("file");
        fs::write(&path, "text").unwrap();
        let old = SystemTime::UNIX_EPOCH + Duration::from_secs(1_500_000_000);
        File::open(&path).unwrap().set_times(FileTimes::new().set_accessed(old)).unwrap();
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = here.parent().unwrap().to_str().unwrap();
        let options = mounts.lines().find(|line| line.split(' ').nth(1) == Some(mount)).expect("the mount");
        let is_noatime = options.split([' ', ',']).any(|option| option == "noatime");
        fs::read(there.join("file")).unwrap();
        let accessed = fs::metadata(&path).unwrap().accessed().unwrap();
        assert!(
            is_noatime || accessed > old,
            "a read did not update atime, and the mount is not noatime: {options}"
        );
    });
}

#[test]
fn atime_updates_of_a_relatime_mount_are_visible_on_other_nodes() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory();
        let (path, relatime_mount) = (here.join("file"), nodes.cluster.dir().join("relatime"));
        fs::write(&path, "text").unwrap();
        let old = SystemTime::now() - Duration::from_secs(3 * 24 * 60 * 60);
        let times = FileTimes::new().set_accessed(old).set_modified(old - Duration::from_secs(1));
        File::open(&path).unwrap().set_times(times).unwrap();
        nodes.cluster.ff(&["fs", "mount", "--relatime", relatime_mount.to_str().unwrap()]).ok();
        let file = relatime_mount.join(there.file_name().unwrap()).join("file");
        let accessed = || fs::metadata(&path).unwrap().accessed().unwrap();
        let read = || assert_eq!(fs::read(&file).unwrap(), b"text");
        let before_reading = SystemTime::now();
        eventually("a read updates the access time", || {
            read();
            observe(accessed()) > old
        });
        let first = accessed();
        // File times may come from a coarser clock.
        assert!(first + Duration::from_secs(1) > before_reading, "{first:?}");
        // `relatime` updates it once a day at most.
        for _ in 0..20 {
            read();
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(accessed(), first);
        nodes.cluster.ff(&["fs", "umount", relatime_mount.to_str().unwrap()]).ok();
    });
}

#[test]
fn links_are_counted_alike_on_both_nodes() {
    on_two_nodes(|here, there| {
        fs::write(here.join("0"), "text").unwrap();
        let open = File::open(there.join("0")).unwrap();
        let links = |node: &Path, name: &str| fs::metadata(node.join(name)).unwrap().nlink();
        for count in 1..6u64 {
            let node = if count % 2 == 0 { here } else { there };
            fs::hard_link(node.join("0"), node.join(count.to_string())).unwrap();
            assert_eq!((links(here, "0"), links(there, "0")), (count + 1, count + 1));
        }
        for left in (0..6u64).rev() {
            let node = if left % 2 == 0 { here } else { there };
            fs::remove_file(node.join(left.to_string())).unwrap();
            assert_eq!(open.metadata().unwrap().nlink(), left, "of the open file");
        }
    });
}

/// Link counts stay exact while a mount defers removals under a delegation.
#[test]
#[ignore = "slow"]
fn slow_links_are_counted_right_while_a_program_removes_many_names() {
    on_two_nodes(|here, there| {
        // Created on the other node, so that this kernel must look up each name: once in order, once out of
        // order.
        for stride in [1, 77] {
            let dir = format!("by {stride}");
            fs::create_dir(there.join(&dir)).unwrap();
            let name = |top: &std::path::Path, nth: u32, end| top.join(&dir).join(format!("{nth:03}{end}"));
            for nth in 0..200 {
                fs::write(name(there, nth, 'a'), "").unwrap();
                fs::hard_link(name(there, nth, 'a'), name(there, nth, 'b')).unwrap();
            }
            let began = std::time::Instant::now();
            for nth in (0..200).map(|nth| nth * stride % 200) {
                fs::remove_file(name(here, nth, 'a')).unwrap();
                assert_eq!(fs::metadata(name(here, nth, 'b')).unwrap().nlink(), 1, "{nth} by {stride}");
                assert!(!name(here, nth, 'a').exists());
                // A mount gets the delegation only after the other node's leases have expired.
                if began.elapsed().as_secs() < 2 {
                    std::thread::sleep(std::time::Duration::from_millis(20));
                }
            }
        }
    });
}

#[test]
fn an_open_directory_that_was_removed_or_replaced_is_empty_and_has_no_links() {
    on_two_nodes(|here, there| {
        for remover in [here, there] {
            for way in ["removed", "replaced"] {
                for node in [here, there] {
                    assert_eq!(fs::read_dir(node).unwrap().count(), 0, "left over before {way}");
                }
                fs::create_dir(here.join("folder")).unwrap();
                let open = File::open(here.join("folder")).unwrap();
                let ctime = || open.metadata().map(|found| (found.ctime(), found.ctime_nsec())).unwrap();
                let before = ctime();
                match way {
                    "removed" => fs::remove_dir(remover.join("folder")).unwrap(),
                    _ => {
                        fs::create_dir(remover.join("new")).unwrap();
                        fs::rename(remover.join("new"), remover.join("folder")).unwrap();
                    }
                }
                let what = format!("{way}, {}", if remover == here { "here" } else { "elsewhere" });
                let found = open.metadata().unwrap_or_else(|error| panic!("{what}: {error}"));
                assert_eq!(found.nlink(), 0, "{what}");
                assert!(ctime() > before && ctime() == (found.ctime(), found.ctime_nsec()), "{what}");
                let inside = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
                let listed = fs::read_dir(inside).unwrap_or_else(|error| panic!("{what}: {error}"));
                assert_eq!(listed.count(), 0, "{what}");
                if way == "replaced" {
                    fs::remove_dir(here.join("folder")).unwrap();
                }
            }
        }
    });
}

#[test]
fn every_change_of_the_data_by_another_user_clears_the_set_id_bits() {
    let changes = [
        "fallocate -l 100000 \"$0\"",
        "fallocate --punch-hole -l 4096 \"$0\"",
        "fallocate --zero-range -l 4096 \"$0\"",
        "truncate -s 10 \"$0\"",
        "echo new >> \"$0\"",
        "cp \"$0.source\" \"$0\"",
    ];
    on_two_nodes(|here, there| {
        fs::write(here.join("file.source"), bytes(2, 100_000)).unwrap();
        for change in changes {
            fs::write(here.join("file"), bytes(1, 8000)).unwrap();
            set_mode(&here.join("file"), 0o6777);
            as_user(change, &there.join("file")).ok();
            assert_eq!(fs::metadata(here.join("file")).unwrap().mode() & 0o7777, 0o777, "{change}");
        }
    });
}
