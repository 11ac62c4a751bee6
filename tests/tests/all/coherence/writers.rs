//! Writers other than programs on a live mount: `ff fs put`, and mounts that crash.

use super::{assert_holds, assert_same, bytes, with_nodes};
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

#[test]
fn a_file_that_is_put_again_holds_what_was_put_last() {
    with_nodes(|nodes| {
        let [one, other] = nodes.directory();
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

/// The mount crashes after it has stored data, and before it has committed the new length.
#[test]
fn uncommitted_data_of_a_crashed_writer_never_reappears() {
    // Smaller files are stored inline.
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
        let [one, _] = nodes.directory();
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
            // A client may also buffer the data until it can commit the length, so this wait may time out.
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
            // The whole range, also if the file first grew only a little.
            let file = OpenOptions::new().write(true).open(one.join(name)).unwrap();
            file.set_len(3 * NEW as u64).unwrap();
            expected.resize(3 * NEW, 0);
            assert_holds(&one.join(name), &expected);
        }
    });
}

#[test]
fn a_log_keeps_its_synced_data_and_stays_writable_after_its_writer_crashes() {
    with_nodes(|nodes| {
        for round in 0..3 {
            let [one, other] = nodes.directory();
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
