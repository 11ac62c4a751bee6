//! Coherence of file data: writes on one node, and reads on the other through an open descriptor with cached
//! pages.

use super::{assert_holds, assert_same, bytes, on_two_nodes, with_nodes};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The way in which a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Commit {
    Fsync,
    Close,
    Flag(i32),
}

const ALL: [Commit; 5] = [
    Commit::Fsync,
    Commit::Close,
    Commit::Flag(libc::O_SYNC),
    Commit::Flag(libc::O_DSYNC),
    Commit::Flag(libc::O_DIRECT),
];

fn writer(path: &Path, commit: Commit) -> File {
    let flag = if let Commit::Flag(flag) = commit { flag } else { 0 };
    OpenOptions::new().read(true).write(true).custom_flags(flag).open(path).unwrap()
}

#[test]
#[ignore = "slow"]
fn slow_an_acknowledged_write_replaces_the_cached_pages_of_the_other_node() {
    const LENGTH: usize = 1_300_000;
    on_two_nodes(|here, there| {
        let mut rng = ChaCha8Rng::seed_from_u64(7);
        for commit in ALL {
            let name = format!("{commit:?}");
            let mut expected = bytes(1, LENGTH);
            fs::write(here.join(&name), &expected).unwrap();
            let readers = [here, there].map(|directory| File::open(directory.join(&name)).unwrap());
            let mut found = vec![0; LENGTH];
            for round in 0..24 {
                // The nodes alternate, and the reader has the whole file cached.
                let (from, to) = if round % 2 == 0 { (here, 1) } else { (there, 0) };
                readers[to].read_exact_at(&mut found, 0).unwrap();
                let mut length = [17, 5000, 300_000][rng.random_range(0..3)];
                let mut at = rng.random_range(0..LENGTH - length);
                if commit == Commit::Flag(libc::O_DIRECT) && round % 3 > 0 {
                    (at, length) = (
                        at / 4096 * 4096,
                        length.next_multiple_of(4096).min(LENGTH / 4096 * 4096 - at / 4096 * 4096),
                    );
                }
                let text = bytes(round + 2, length);
                let file = writer(&from.join(&name), commit);
                file.write_all_at(&text, at as u64).unwrap();
                match commit {
                    Commit::Fsync => file.sync_data().unwrap(),
                    Commit::Close => drop(file),
                    Commit::Flag(_) => {}
                }
                expected[at..at + length].copy_from_slice(&text);
                readers[to].read_exact_at(&mut found, 0).unwrap();
                assert_same(&found, &expected, &format!("{name}, round {round}"));
            }
        }
    });
}

/// Each thread increments its own counter in a shared file, and must always read back its own last write.
#[test]
fn a_writer_reads_its_own_writes_despite_concurrent_writers() {
    with_nodes(|nodes| {
        let [one, other] = nodes.directory();
        let cases: [(&str, [&Path; 4]); 2] =
            [("on one node", [&one; 4]), ("on two nodes", [&one, &other, &one, &other])];
        for (what, directories) in cases {
            for commit in ALL.into_iter().filter(|commit| *commit != Commit::Close) {
                let path = one.join(format!("slots {what} {commit:?}"));
                fs::write(&path, [0; 8192]).unwrap();
                std::thread::scope(|scope| {
                    for (slot, directory) in directories.into_iter().enumerate() {
                        let file = writer(&directory.join(path.file_name().unwrap()), commit);
                        scope.spawn(move || count_up(&file, slot as u64 * 1000, commit, what));
                    }
                });
            }
        }
    });
}

fn count_up(file: &File, at: u64, commit: Commit, what: &str) {
    let started = Instant::now();
    let mut number = 0u64;
    while started.elapsed() < Duration::from_millis(1500) {
        let mut found = [0; 8];
        file.read_exact_at(&mut found, at).unwrap();
        assert_eq!(u64::from_le_bytes(found), number, "{what}, {commit:?}, at byte {at}");
        number += 1;
        file.write_all_at(&number.to_le_bytes(), at).unwrap();
        if commit == Commit::Fsync {
            file.sync_all().unwrap();
        }
    }
}

/// Longer than the metadata server remembers a read-only open.
const BEYOND_OPEN_EXPIRY: Duration = Duration::from_secs(7);

#[test]
fn an_open_file_stays_readable_after_another_node_removes_or_replaces_it() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory();
        let content = bytes(5, 3_000_000);
        let names = ["removed", "replaced", "removed and written"];
        for name in names {
            fs::write(here.join(name), &content).unwrap();
        }
        let files = names.map(|name| match name {
            "removed and written" => writer(&here.join(name), Commit::Fsync),
            _ => File::open(here.join(name)).unwrap(),
        });
        fs::remove_file(there.join("removed")).unwrap();
        fs::remove_file(there.join("removed and written")).unwrap();
        fs::write(there.join("new"), "new").unwrap();
        fs::rename(there.join("new"), there.join("replaced")).unwrap();
        let started = Instant::now();
        let mut found = vec![0; content.len()];
        while started.elapsed() < BEYOND_OPEN_EXPIRY {
            for (name, file) in names.iter().zip(&files) {
                // Drop the cached pages, so that the read reaches the servers.
                // SAFETY: the call takes no pointer; the descriptor is open.
                unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
                file.read_exact_at(&mut found, 0).unwrap_or_else(|error| panic!("{name}: {error}"));
                assert_same(&found, &content, name);
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        files[2].write_all_at(b"more", content.len() as u64).unwrap();
        files[2].sync_all().unwrap();
        assert_eq!(files[2].metadata().unwrap().len(), content.len() as u64 + 4);
        assert_holds(&here.join("replaced"), b"new");
    });
}
