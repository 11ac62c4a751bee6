//! Coherence of file lengths: appends and truncations from two nodes.

use super::{assert_holds, assert_same, bytes, on_two_nodes, program, with_nodes};
use firefly_tests::eventually;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::time::{Duration, Instant};

fn appender(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).unwrap()
}

/// A line that identifies its writer. Lengths vary, and some exceed a block.
fn line(who: &str, number: usize) -> Vec<u8> {
    let length = if number % 7 == 3 { 9000 } else { number * 13 % 90 };
    format!("{who} {number:05} {}\n", who.repeat(length)).into_bytes()
}

#[test]
fn alternating_appends_from_two_nodes_are_stored_in_call_order() {
    on_two_nodes(|here, there| {
        for (name, is_synced) in [("synced", true), ("not synced", false)] {
            let mut files = [("a", appender(&here.join(name))), ("b", appender(&there.join(name)))];
            let mut expected = Vec::new();
            for number in 0..40 {
                for (who, file) in &mut files {
                    // Sometimes a node appends twice in a row.
                    for part in 0..=usize::from(number % 5 == 2) {
                        let line = line(who, number + 1000 * part);
                        file.write_all(&line).unwrap();
                        expected.extend(line);
                        if is_synced {
                            file.sync_all().unwrap();
                        }
                    }
                    assert_eq!(file.metadata().unwrap().len(), expected.len() as u64, "after {who} {number}");
                }
            }
            drop(files);
            assert_holds(&here.join(name), &expected);
            assert_holds(&there.join(name), &expected);
        }
    });
}

#[test]
fn a_log_that_is_opened_for_each_line_on_either_node_keeps_every_line() {
    on_two_nodes(|here, there| {
        let mut expected = Vec::new();
        for number in 0..60 {
            let directory = if number % 2 == 0 { here } else { there };
            appender(&directory.join("log")).write_all(&line("x", number)).unwrap();
            expected.extend(line("x", number));
        }
        assert_holds(&here.join("log"), &expected);
        assert_holds(&there.join("log"), &expected);
    });
}

#[test]
fn concurrent_appends_are_atomic_and_complete() {
    const LINES: usize = 60;
    on_two_nodes(|here, there| {
        let writers = [("a", here), ("b", there), ("c", here), ("d", there)];
        let barrier = Barrier::new(writers.len());
        std::thread::scope(|scope| {
            for (who, directory) in writers {
                let barrier = &barrier;
                scope.spawn(move || {
                    let mut log = appender(&directory.join("log"));
                    barrier.wait();
                    (0..LINES).for_each(|number| log.write_all(&line(who, number)).unwrap());
                });
            }
        });
        let found = fs::read(there.join("log")).unwrap();
        let mut next = [0; 4];
        for found in found.split_inclusive(|byte| *byte == b'\n') {
            let writer = writers.iter().position(|(who, _)| found.starts_with(who.as_bytes()));
            let start = String::from_utf8_lossy(&found[..found.len().min(40)]);
            let writer = writer.unwrap_or_else(|| panic!("nobody wrote {start:?}"));
            assert_same(found, &line(writers[writer].0, next[writer]), "the next line of its writer");
            next[writer] += 1;
        }
        assert_eq!(next, [LINES; 4], "lines of each writer");
        assert_holds(&here.join("log"), &found);
    });
}

/// `tail -f`, TensorBoard and log shippers never read an offset twice.
#[test]
fn a_reader_that_follows_a_growing_file_sees_the_data_and_no_zeros() {
    const FILES: usize = 3;
    let content = bytes(0, 8 << 20);
    on_two_nodes(|here, there| {
        std::thread::scope(|scope| {
            for number in 0..FILES {
                let (name, content) = (format!("log {number}"), &content);
                File::create(here.join(&name)).unwrap();
                // The last writer makes large writes that cross chunk boundaries.
                let max_bytes = if number == FILES - 1 { 100_000 } else { 40 };
                let synced = Arc::new(AtomicUsize::new(0));
                let writer = scope.spawn({
                    let (mut log, synced) = (appender(&here.join(&name)), Arc::clone(&synced));
                    move || write_steadily(&mut log, content, max_bytes, &synced)
                });
                let mut log = File::open(there.join(&name)).unwrap();
                scope.spawn(move || {
                    let (mut length, mut piece, mut is_last) = (0, vec![0; 1 << 20], false);
                    while !is_last {
                        is_last = writer.is_finished();
                        let min_length = synced.load(Ordering::SeqCst);
                        while let count @ 1.. = log.read(&mut piece).unwrap() {
                            assert_same(&piece[..count], &content[length..length + count], &name);
                            length += count;
                        }
                        assert!(
                            length >= min_length,
                            "{name}: {min_length} bytes were synced, {length} can be read"
                        );
                        std::thread::sleep(Duration::from_millis(5));
                    }
                });
            }
        });
        for name in (0..FILES).map(|number| format!("log {number}")) {
            let length = fs::metadata(here.join(&name)).unwrap().len() as usize;
            assert_holds(&there.join(&name), &content[..length]);
        }
    });
}

/// Appends up to `max_bytes` at a time for a few seconds, and stores the synced length in `synced`.
fn write_steadily(log: &mut File, content: &[u8], max_bytes: usize, synced: &AtomicUsize) {
    let (mut length, started) = (0, Instant::now());
    for step in 0.. {
        let end = (length + 1 + step * 7919 % max_bytes).min(content.len());
        log.write_all(&content[length..end]).unwrap();
        length = end;
        if step % 50 == 49 {
            log.sync_all().unwrap();
            synced.store(length, Ordering::SeqCst);
        }
        if started.elapsed() > Duration::from_secs(4) || end == content.len() {
            break;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

type Truncation = fn(&Path);

const TRUNCATIONS: [(&str, usize, Truncation); 4] = [
    ("reopened", 0, |path| drop(File::create(path).unwrap())),
    ("truncated by name", 0, |path| truncate(path, 0)),
    ("truncated to a part", 1500, |path| truncate(path, 1500)),
    ("truncated and written", 10, |path| fs::write(path, bytes(9, 10)).unwrap()),
];

fn truncate(path: &Path, length: u64) {
    OpenOptions::new().write(true).open(path).unwrap().set_len(length).unwrap();
}

/// As with logrotate's `copytruncate`, or opening a file with "w" while another process writes to it.
#[test]
fn a_writer_continues_in_a_file_that_another_node_has_truncated() {
    on_two_nodes(|here, there| {
        for (what, left, truncation) in TRUNCATIONS {
            for appends in [true, false] {
                let name = format!("{what} {appends}");
                let old = bytes(1, 5000);
                fs::write(there.join(&name), &old).unwrap();
                let mut options = OpenOptions::new();
                let file = options.read(true).write(true).append(appends).open(here.join(&name)).unwrap();
                let mut offset = old.len();
                let mut expected = old;
                for round in 0..3 {
                    // A positioned write leaves a hole. With O_APPEND the offset is ignored.
                    let text = bytes(round + 20, 100);
                    let at = if appends { expected.len() } else { offset };
                    file.write_all_at(&text, offset as u64).unwrap();
                    offset += text.len();
                    expected.resize(expected.len().max(at + text.len()), 0);
                    expected[at..at + text.len()].copy_from_slice(&text);
                    file.sync_all().unwrap();
                    assert_holds(&there.join(&name), &expected);
                    truncation(&there.join(&name));
                    expected.truncate(left);
                    if what == "truncated and written" {
                        expected = bytes(9, 10);
                    }
                    assert_eq!(file.metadata().unwrap().len(), left as u64, "{name}, round {round}");
                }
                drop(file);
                assert_holds(&here.join(&name), &expected);
                assert_holds(&there.join(&name), &expected);
            }
        }
    });
}

#[test]
fn an_extended_range_reads_as_zeros_on_both_nodes() {
    type Grow = fn(&File, u64);
    let ways: [(&str, Grow); 3] = [
        ("truncate", |file, length| file.set_len(length).unwrap()),
        ("write", |file, length| file.write_all_at(&[0], length - 1).unwrap()),
        ("fallocate", |file, length| {
            // SAFETY: the call takes no pointer; the descriptor is open.
            assert_eq!(unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, length as i64) }, 0);
        }),
    ];
    on_two_nodes(|here, there| {
        for (what, grow) in ways {
            for (length, truncation) in
                [(2_500_000, 1_000_001), (4096, 4095), (1_100_000, 1 << 20), (300_000, 0)]
            {
                let name = format!("{what} {length}");
                let mut expected = bytes(3, length);
                fs::write(here.join(&name), &expected).unwrap();
                // In the caches of both.
                assert_holds(&there.join(&name), &expected);
                truncate(&here.join(&name), truncation as u64);
                let file = OpenOptions::new().write(true).open(there.join(&name)).unwrap();
                grow(&file, length as u64);
                drop(file);
                expected[truncation..].fill(0);
                assert_holds(&here.join(&name), &expected);
                assert_holds(&there.join(&name), &expected);
            }
        }
    });
}

/// During a truncation, the kernel may replace the size in the mount's reply with its cached one.
#[test]
fn stat_during_a_slow_truncation_does_not_return_an_outdated_size() {
    with_nodes(|nodes| {
        let paths = nodes.directory().map(|directory| directory.join("file"));
        fs::write(&paths[0], bytes(1, 100_000)).unwrap();
        let [here, there] = paths.map(|path| OpenOptions::new().write(true).open(path).unwrap());
        let size = |file: &File| file.metadata().unwrap().len();
        assert_eq!(size(&here), 100_000);
        there.write_all_at(&bytes(2, 300_000), 0).unwrap();
        let signal_storage = |signal| {
            for node in 3..=5 {
                let pid = nodes.cluster.local.running(&format!("storage-{node}")).unwrap().pid;
                // SAFETY: kill takes no pointers, and the process belongs to this test's cluster.
                assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
            }
        };
        // The truncation commits, and then waits for the storage servers to remove the data.
        signal_storage(libc::SIGSTOP);
        let (sender, sizes) = mpsc::channel();
        let early = std::thread::scope(|scope| {
            scope.spawn(|| here.set_len(200_000).unwrap());
            eventually("the truncation commits", || size(&there) == 200_000);
            scope.spawn(|| sender.send(size(&here)).unwrap());
            let early = sizes.recv_timeout(Duration::from_millis(300)).ok();
            signal_storage(libc::SIGCONT);
            early
        });
        assert!(early.is_none_or(|size| size == 200_000), "stat returned {early:?} bytes");
        assert_eq!(size(&here), 200_000);
        eventually("every chain is healthy again", || nodes.cluster.is_whole());
    });
}

/// Ranks often each preallocate a shared file, and then write their own parts.
#[test]
fn preallocation_never_overwrites_another_nodes_writes() {
    const BLOCK: usize = 64 << 10;
    on_two_nodes(|here, there| {
        for round in 0..4 {
            let name = format!("parts {round}");
            let mut expected = vec![0; 384 * BLOCK];
            let allocator = File::create(here.join(&name)).unwrap();
            let writes = OpenOptions::new().write(true).open(there.join(&name)).unwrap();
            // SAFETY: the call takes no pointer; the descriptor is open.
            assert_eq!(unsafe { libc::posix_fallocate(allocator.as_raw_fd(), 0, expected.len() as i64) }, 0);
            std::thread::scope(|scope| {
                let zeros = scope.spawn(|| allocator.sync_all().unwrap());
                for at in (0..384).map(|nth| nth * 37 % 384 * BLOCK).take_while(|_| !zeros.is_finished()) {
                    expected[at..at + BLOCK].fill(7);
                    writes.write_all_at(&expected[at..at + BLOCK], at as u64).unwrap();
                }
            });
            drop((allocator, writes));
            assert_holds(&here.join(&name), &expected);
        }
    });
}

#[test]
fn a_read_beside_a_delayed_local_truncation_returns_no_zeros() {
    on_two_nodes(|here, _| drop(program("read_beside_a_delayed_truncation", &[here]).ok()));
}
