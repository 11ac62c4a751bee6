//! Full disks and role restarts in a cluster of `ff up`, whose servers all share one small file system.

use firefly_control::process::start_ticks;
use firefly_local::LocalCluster;
use firefly_tests::eventually;
use firefly_tests::space::{MIB, SmallCluster, df, fill, seek};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "slow"]
fn slow_a_full_disk_rejects_writes_but_allows_deletes_and_restarts() {
    let mut up = SmallCluster::new(500 * MIB);
    let new = up.disk.usage().0;
    assert!(new < 120 * MIB, "a new cluster takes {} MiB", new / MIB);
    let (used, available) = df(&up.at());
    fs::write(up.at().join("first"), vec![1; 40 << 20]).unwrap();
    let mut now = (0, 0);
    eventually("df sees what was written", || {
        now = df(&up.at());
        now.0 >= used + 39 * MIB && now.1 + 30 * MIB < available
    });
    fs::remove_file(up.at().join("first")).unwrap();
    eventually("df sees what was removed", || {
        now = df(&up.at());
        now.0 < used + 10 * MIB && now.1 + 30 * MIB > available
    });

    let big = up.at().join("big");
    let written = fill(&big);
    println!("wrote {} MiB; df had shown {} MiB as available", written / MIB, available / MIB);
    assert!(
        written < available * 5 / 4 && written > available * 3 / 5,
        "{written} bytes of {available} were written"
    );
    // There are two replicas, and an eighth of the disk is reserved for other users.
    assert!(written > 120 * MIB, "only {} MiB were written", written / MIB);
    let left = up.disk.usage().1;
    assert!(left > 40 * MIB, "only {} MiB are left for other users of the disk", left / MIB);
    up.restart();

    // Another program fills the rest of the disk.
    let rest = up.disk.path().join("rest");
    let reserved_bytes = || {
        let found = std::process::Command::new("find")
            .arg(up.disk.path().join("state"))
            .args(["-xdev", "-name", "reserve", "-printf", "%b\n"])
            .output();
        String::from_utf8(found.unwrap().stdout)
            .unwrap()
            .lines()
            .map(|blocks| 512 * blocks.parse::<u64>().unwrap())
            .sum::<u64>()
    };
    let before = reserved_bytes();
    assert!(before > 0);
    fill(&rest);
    let _ = fs::write(up.disk.path().join("last"), vec![1; 1 << 20]);
    // A store that commits on the full disk deletes its reserve file. Nothing else may have become free.
    let free = up.disk.usage().1;
    assert!(free < MIB + before.saturating_sub(reserved_bytes()), "{free} bytes are free");
    let refused = fs::write(up.at().join("more"), "text").unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    up.restart();
    fs::remove_file(&big).unwrap();
    eventually("the disk space is reclaimed", || up.disk.usage().1 > written);

    fs::remove_file(rest).unwrap();
    eventually("files can be written again", || fs::write(up.at().join("next"), vec![1; 50 << 20]).is_ok());
}

#[test]
fn on_full_disks_write_fails_df_agrees_and_deleted_space_is_usable_at_once() {
    let up = SmallCluster::new(300 * MIB);
    let big = up.at().join("big");
    fill(&big);
    let mut names = (0..).map(|number: u32| number.to_string());
    // Reservations expire, so space that was refused a moment ago may have become free.
    eventually("writes fail, and df shows no free space", || {
        let mut refused_in_a_row = 0;
        while refused_in_a_row < 50 {
            let mut file = File::create(up.at().join(names.next().unwrap())).unwrap();
            match file.write_all(&[1; 64_000]) {
                Ok(()) => refused_in_a_row = 0,
                Err(error) => {
                    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
                    refused_in_a_row += 1;
                }
            }
            file.sync_all().expect("no error is left for fsync or close");
        }
        df(&up.at()).1 < MIB
    });
    fs::remove_file(big).unwrap();
    let mut next = File::create(up.at().join("next")).unwrap();
    next.write_all(&vec![1; 4 << 20]).and_then(|()| next.sync_all()).unwrap();
}

fn allocate(file: &File, at: u64, len: u64) -> io::Result<()> {
    // SAFETY: the call takes no pointer; the descriptor is open.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), at as i64, len as i64) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

#[test]
fn preallocated_space_is_writable_after_others_have_filled_the_disks() {
    let up = SmallCluster::new(500 * MIB);
    let new =
        |name| File::options().read(true).write(true).create_new(true).open(up.at().join(name)).unwrap();
    let sent = || {
        let stats = up.ff(&["fs", "stats", "--json", up.at().to_str().unwrap()]).ok();
        serde_json::from_str::<serde_json::Value>(&stats).unwrap()[0]["stats"]["bytes_written"]
            .as_u64()
            .unwrap()
    };
    eventually("df shows the available space", || df(&up.at()).1 > 100 * MIB);

    // Preallocating and then filling a range writes it only once.
    let (filled, before) = (new("filled"), sent());
    allocate(&filled, 0, 4 * MIB).unwrap();
    filled.write_all_at(&vec![1; 4 << 20], 0).unwrap();
    filled.sync_all().unwrap();
    assert_eq!(sent() - before, 4 * MIB);

    // A large range is allocated immediately. A small one is allocated on fsync, or when the file is idle.
    let (large, synced, idle) = (new("large"), new("synced"), new("idle"));
    large.write_all_at(b"stays", 20 * MIB).unwrap();
    allocate(&large, 0, 40 * MIB).unwrap();
    assert_eq!(seek(&large, 0, libc::SEEK_HOLE), Ok(40 * MIB));
    allocate(&synced, MIB, 3 * MIB).unwrap();
    synced.sync_data().unwrap();
    assert_eq!(
        (seek(&synced, 0, libc::SEEK_DATA), seek(&synced, MIB, libc::SEEK_HOLE)),
        (Ok(MIB), Ok(4 * MIB))
    );
    allocate(&idle, 0, 2 * MIB).unwrap();
    eventually("space is allocated for a file that stays open", || {
        seek(&idle, 0, libc::SEEK_HOLE) == Ok(2 * MIB)
    });
    let mut expected = vec![0; 40 << 20];
    expected[20 << 20..][..5].copy_from_slice(b"stays");
    assert!(fs::read(up.at().join("large")).unwrap() == expected);

    fill(&up.at().join("rest"));
    assert_eq!(allocate(&new("late"), 0, 40 * MIB).unwrap_err().kind(), io::ErrorKind::StorageFull);
    for (file, from, to) in [(large, 0, 40), (synced, 1, 4), (idle, 0, 2)] {
        file.write_all_at(&vec![2; (to - from) << 20], from as u64 * MIB).unwrap();
        file.sync_all().unwrap();
    }
    assert!(fs::read(up.at().join("large")).unwrap() == vec![2; 40 << 20]);
}

#[test]
fn holes_use_no_space_and_are_found_by_lseek() {
    let up = SmallCluster::new(500 * MIB);
    let path = up.at().join("sparse");
    let sparse = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
    sparse.set_len(20 << 30).unwrap();
    let blocks = [(3 * 4096, 4096), (700 * MIB, 100), (5000 * MIB, 3 * MIB)];
    for (at, len) in blocks {
        sparse.write_all_at(&vec![1; len as usize], at).unwrap();
    }
    let mut at = 0;
    for (start, len) in blocks {
        assert_eq!(seek(&sparse, at, libc::SEEK_HOLE), Ok(at));
        assert_eq!(seek(&sparse, at, libc::SEEK_DATA), Ok(start));
        at = seek(&sparse, start, libc::SEEK_HOLE).unwrap();
        assert!(at >= start + len && at < start + len + 4096, "{at} behind {start} and {len}");
    }
    assert_eq!(seek(&sparse, at, libc::SEEK_DATA), Err(libc::ENXIO));

    let taken = |path: &Path| fs::metadata(path).unwrap().blocks() * 512;
    eventually("du counts no holes", || taken(&path) < 20 * MIB);
    let copy = up.at().join("copy");
    assert!(Command::new("cp").args([&path, &copy]).status().unwrap().success());
    assert_eq!(fs::metadata(&copy).unwrap().len(), 20 << 30);
    eventually("the copy has the holes, too", || taken(&copy) < 20 * MIB);

    let dense = up.at().join("whole");
    fs::write(&dense, vec![1; 3 << 20]).unwrap();
    assert_eq!(taken(&dense), 3 * MIB);
    let dense = File::open(dense).unwrap();
    assert_eq!(seek(&dense, 0, libc::SEEK_HOLE), Ok(3 * MIB), "a dense file has a hole only at its end");
}

#[test]
fn a_crashed_role_is_restarted_and_a_stopped_one_is_not() {
    let up = SmallCluster::new(500 * MIB);
    let local = LocalCluster::at(&up.state);
    let before = local.running("meta").unwrap().pid;
    assert!(local.kill_role("meta").unwrap());
    fs::write(up.at().join("after"), "it goes on").unwrap();
    assert_ne!(local.running("meta").unwrap().pid, before);
    eventually("the restart is counted", || local.restarts("meta").count == 1);
    assert!(up.ff(&["status"]).ok().contains("meta was restarted once"));

    let agent = local.running("agent-1").unwrap();
    assert!(Command::new("kill").arg(agent.pid.to_string()).status().unwrap().success());
    eventually("the agent stops", || local.running("agent-1").is_none());
    // The supervisor's second backoff for `meta` is longer than its first one for the agent would be.
    assert!(local.kill_role("meta").unwrap());
    eventually("the supervisor restarts meta again", || local.restarts("meta").count == 2);
    assert_eq!(local.restarts("agent-1").count, 0);
    assert!(local.running("agent-1").is_none(), "it was asked to stop");
    up.ff(&["up"]).ok();
    assert!(local.running("agent-1").is_some());

    let supervisor = local.running("supervisor").unwrap();
    assert!(up.ff(&["down"]).ok().contains("meta"));
    eventually("the supervisor exits", || start_ticks(supervisor.pid) != Some(supervisor.start_ticks));
    assert!(local.running("meta").is_none(), "meta was restarted after `ff down`");
}
