//! Writers that are no program on a mount that lives: `ff fs put`, and mounts that die.

use crate::{assert_holds, assert_same, bytes, with_nodes};
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

#[test]
fn a_file_that_is_put_again_holds_what_was_put_last() {
    with_nodes(|nodes| {
        let [one, other] = nodes.folder();
        let source = nodes.cluster.dir().join("source");
        let target = format!("/{}/copy", one.file_name().unwrap().to_str().unwrap());
        fs::write(other.join("copy"), "made by a program").unwrap();
        for (round, length) in [2000, 2000, 3_000_000, 70, 0, 1].into_iter().enumerate() {
            let content = bytes(round as u8, length);
            fs::write(&source, &content).unwrap();
            assert!(one.join("copy").exists() && other.join("copy").exists());
            nodes.cluster.ff(&["fs", "put", source.to_str().unwrap(), &target]).ok();
            assert_holds(&one.join("copy"), &content);
            assert_holds(&other.join("copy"), &content);
        }
    });
}

/// The mount dies after it has stored bytes, and before the meta server has heard of the new length.
#[test]
fn what_a_dead_writer_left_beyond_the_end_does_not_come_back() {
    // Smaller files have nothing on storage.
    const OLD: usize = 20_000;
    const NEW: usize = 1 << 20;
    type Grow = fn(&File);
    let ways: [(&str, Grow); 4] = [
        ("truncate", |file| file.set_len(2 * NEW as u64).unwrap()),
        ("write", |file| file.write_all_at(&[0], 2 * NEW as u64 - 1).unwrap()),
        ("write near the end", |file| file.write_all_at(&[0], OLD as u64 + 100).unwrap()),
        ("fallocate", |file| {
            // SAFETY: the call takes no pointer; the descriptor is open.
            assert_eq!(unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, 2 * NEW as i64) }, 0);
        }),
    ];
    with_nodes(|nodes| {
        let [one, _] = nodes.folder();
        let dying = nodes.cluster.mount();
        let there = dying.join(one.file_name().unwrap());
        let open = |name: &str| {
            fs::write(one.join(name), bytes(1, OLD)).unwrap();
            OpenOptions::new().write(true).open(there.join(name)).unwrap()
        };
        let files = ways.map(|(name, _)| open(name));
        let before = fs3_mount::stats(&dying).unwrap().bytes_written;
        assert!(nodes.cluster.local.kill_role("meta").unwrap());
        std::thread::scope(|scope| {
            for file in files {
                scope.spawn(move || {
                    let _ = file.write_all_at(&[0x55; NEW], OLD as u64);
                    file.sync_all().expect_err("fsync cannot succeed without the metadata server");
                });
            }
            // A client may as well keep the bytes until somebody hears of them.
            let (started, all) = (Instant::now(), before + (ways.len() * NEW) as u64);
            while fs3_mount::stats(&dying).is_ok_and(|stats| stats.bytes_written < all)
                && started.elapsed() < Duration::from_secs(5)
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            nodes.cluster.kill_mount();
        });
        nodes.cluster.up();
        for (name, grow) in ways {
            grow(&OpenOptions::new().write(true).open(one.join(name)).unwrap());
            let mut expected = bytes(1, OLD);
            expected.resize(if name == "write near the end" { OLD + 101 } else { 2 * NEW }, 0);
            assert_holds(&one.join(name), &expected);
            // All of it, also where the file has grown by little first.
            let file = OpenOptions::new().write(true).open(one.join(name)).unwrap();
            file.set_len(3 * NEW as u64).unwrap();
            expected.resize(3 * NEW, 0);
            assert_holds(&one.join(name), &expected);
        }
    });
}

#[test]
fn a_log_whose_writer_dies_holds_what_was_synced_and_can_be_written_on() {
    with_nodes(|nodes| {
        for round in 0..3 {
            let [one, other] = nodes.folder();
            let dying = nodes.cluster.mount().join(one.file_name().unwrap());
            let (content, synced) = (bytes(round, 4 << 20), AtomicUsize::new(0));
            let mut log = OpenOptions::new().create(true).append(true).open(dying.join("log")).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for (step, piece) in content.chunks(701).enumerate() {
                        if log.write_all(piece).is_err() || (step % 5 == 4 && log.sync_all().is_err()) {
                            return;
                        }
                        if step % 5 == 4 {
                            synced.store((step + 1) * 701, Ordering::SeqCst);
                        }
                    }
                });
                firefly_tests::eventually("the writer writes", || synced.load(Ordering::SeqCst) > 50_000);
                nodes.cluster.kill_mount();
            });
            let found = fs::read(other.join("log")).unwrap();
            let synced = synced.into_inner();
            assert!(found.len() >= synced, "{synced} bytes were synced, {} are there", found.len());
            assert_same(&found, &content[..found.len()], "what the dead writer left");
            let mut log = OpenOptions::new().append(true).open(other.join("log")).unwrap();
            log.write_all(b"the next").unwrap();
            drop(log);
            assert_holds(&one.join("log"), &[&found, b"the next".as_slice()].concat());
        }
    });
}
