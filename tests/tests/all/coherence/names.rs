//! Coherence of directory entries: creates, removals, renames and listings on two nodes.

use super::{assert_holds, on_two_nodes};
use firefly_tests::WAIT_TIMEOUT;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// An operation on an existing path and a new one.
type Make = fn(&Path, &Path);

const WAYS: [(&str, Make); 5] = [
    ("written", |_, new| fs::write(new, "text").unwrap()),
    ("folder", |_, new| fs::create_dir(new).unwrap()),
    ("symbolic link", |_, new| symlink("nowhere", new).unwrap()),
    ("hard link", |old, new| fs::hard_link(old, new).unwrap()),
    ("renamed", |old, new| fs::rename(old, new).unwrap()),
];

fn exists(path: &Path) -> bool {
    match path.symlink_metadata() {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

fn listed(directory: &Path) -> BTreeSet<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    fs::read_dir(directory).unwrap().map(name).collect()
}

#[test]
fn a_cached_negative_lookup_is_invalidated_by_a_create() {
    on_two_nodes(|here, there| {
        for (what, make) in WAYS {
            for round in 0..4 {
                let (old, new) = (format!("{what} {round} old"), format!("{what} {round}"));
                fs::write(here.join(&old), "text").unwrap();
                assert!(!exists(&there.join(&new)) && listed(there).contains(&old));
                make(&here.join(&old), &here.join(&new));
                assert!(exists(&there.join(&new)), "{new} is not found");
                assert!(listed(there).contains(&new), "{new} is not listed");
                assert_eq!(exists(&there.join(&old)), what != "renamed", "{old}");
            }
        }
    });
}

#[test]
fn a_removed_name_is_gone_and_can_be_reused() {
    on_two_nodes(|here, there| {
        for (what, make) in WAYS {
            for round in 0..4 {
                let (old, new) = (format!("{what} {round} old"), format!("{what} {round}"));
                fs::write(here.join(&old), "text").unwrap();
                make(&here.join(&old), &here.join(&new));
                assert!(exists(&there.join(&new)));
                match what {
                    "folder" => fs::remove_dir(here.join(&new)).unwrap(),
                    _ => fs::remove_file(here.join(&new)).unwrap(),
                }
                assert!(!exists(&there.join(&new)), "{new} is still found");
                assert!(!listed(there).contains(&new), "{new} is still listed");
                fs::create_dir(there.join(&new)).unwrap_or_else(|error| panic!("recreating {new}: {error}"));
                assert!(here.join(&new).is_dir(), "{new} is not a directory");
            }
        }
    });
}

/// A node that creates many files in a directory gets a delegation, and commits its creates later.
#[test]
fn deferred_creates_are_visible_on_the_other_node_at_once() {
    on_two_nodes(|here, there| {
        let (started, mut number) = (Instant::now(), 0);
        while started.elapsed() < Duration::from_secs(4) {
            let name = number.to_string();
            let mut file = File::create_new(here.join(&name)).unwrap();
            match number % 4 {
                0 => assert!(exists(&there.join(&name)), "{name} is not there while it is open"),
                1 => assert!(listed(there).contains(&name), "{name} is not listed while it is open"),
                _ => {}
            }
            file.write_all(name.as_bytes()).unwrap();
            drop(file);
            if number % 8 < 4 {
                assert_holds(&there.join(&name), name.as_bytes());
            }
            assert_eq!(fs::metadata(here.join(&name)).unwrap().len(), name.len() as u64);
            number += 1;
        }
        let last = File::create_new(here.join("last")).unwrap();
        File::create_new(there.join("last")).expect_err("the other has made it");
        drop(last);
        assert_eq!(listed(there).len(), number + 1);
        for name in 0..number {
            assert_holds(&there.join(name.to_string()), name.to_string().as_bytes());
        }
    });
}

/// A node with a delegation decides locally which names are free.
#[test]
fn a_node_with_a_delegation_sees_entries_created_in_other_ways() {
    on_two_nodes(|here, there| {
        for (what, make) in WAYS {
            for (maker, who) in [(here, "by itself"), (there, "by the other node")] {
                let directory = format!("{what} {who}");
                fs::create_dir(here.join(&directory)).unwrap();
                fs::write(here.join(format!("{directory} old")), "text").unwrap();
                for number in 0..40 {
                    fs::write(here.join(&directory).join(number.to_string()), "text").unwrap();
                }
                make(&maker.join(format!("{directory} old")), &maker.join(&directory).join("new"));
                assert!(exists(&here.join(&directory).join("new")), "{what}, made {who}, is not found");
                File::create_new(here.join(&directory).join("new")).expect_err("it is there");
                assert_eq!(listed(&there.join(&directory)).len(), 41);
            }
        }
    });
}

#[test]
fn a_directorys_mtime_changes_on_create_and_not_on_close() {
    on_two_nodes(|here, there| {
        let time = |node: &Path| node.join("folder").metadata().unwrap().modified().unwrap();
        fs::create_dir(here.join("folder")).unwrap();
        let mut last = time(here);
        for number in 0..40 {
            let mut file = File::create_new(here.join("folder").join(number.to_string())).unwrap();
            let made = time(here);
            assert!(made > last, "file {number} did not change the directory's mtime");
            file.write_all(b"text").unwrap();
            drop(file);
            assert_eq!(time(here), made, "after file {number} was closed");
            if number % 8 == 7 {
                assert_eq!(time(there), made, "on the other node, after file {number}");
            }
            last = made;
        }
    });
}

/// As with marker files and `latest`: the writer has cached a file that another node has just removed.
#[test]
fn a_write_after_a_removal_on_another_node_is_kept() {
    let removals: [(&str, Make); 3] = [
        ("removed", |path, _| fs::remove_file(path).unwrap()),
        ("renamed", |path, aside| fs::rename(path, aside).unwrap()),
        ("replaced", |path, aside| {
            fs::write(aside, "third").unwrap();
            fs::rename(aside, path).unwrap();
        }),
    ];
    on_two_nodes(|here, there| {
        for (what, remove) in removals {
            for appends in [false, true] {
                for round in 0..3 {
                    let name = format!("{what} {appends} {round}");
                    let aside = here.join(format!("{name} aside"));
                    fs::write(there.join(&name), "old text").unwrap();
                    assert_holds(&there.join(&name), b"old text");
                    remove(&here.join(&name), &aside);
                    let mut options = OpenOptions::new();
                    options.create(true).append(appends).write(true).truncate(!appends);
                    let mut file = options.open(there.join(&name)).unwrap();
                    file.write_all(b"new").unwrap();
                    file.sync_all().unwrap();
                    drop(file);
                    let expected: &[u8] = if appends && what == "replaced" { b"thirdnew" } else { b"new" };
                    assert_holds(&there.join(&name), expected);
                    assert_holds(&here.join(&name), expected);
                    if what == "renamed" {
                        assert_holds(&aside, b"old text");
                    }
                }
            }
        }
        fs::write(there.join("gone"), "old").unwrap();
        fs::remove_file(here.join("gone")).unwrap();
        let refused = OpenOptions::new().read(true).write(true).open(there.join("gone"));
        assert_eq!(refused.expect_err("it is gone").kind(), ErrorKind::NotFound);
    });
}

#[test]
fn logs_that_one_node_rotates_and_the_other_reopens_keep_their_lines() {
    on_two_nodes(|here, there| {
        let kept = 4;
        for day in 0..12 {
            for age in (1..kept).rev() {
                let name = |age: i32| if age == 0 { "log".to_owned() } else { format!("log.{age}") };
                match fs::rename(there.join(name(age - 1)), there.join(name(age))) {
                    Err(error) if error.kind() == ErrorKind::NotFound => assert!(day < age, "{error}"),
                    renamed => renamed.unwrap(),
                }
            }
            fs::write(here.join("log"), format!("day {day}\n")).unwrap();
            for age in 1..kept.min(day + 1) {
                let path = there.join(format!("log.{age}"));
                assert_holds(&path, format!("day {}\n", day - age).as_bytes());
            }
            assert_holds(&there.join("log"), format!("day {day}\n").as_bytes());
        }
    });
}

#[test]
fn a_file_that_is_replaced_by_rename_is_always_there_and_never_older_than_before() {
    on_two_nodes(|here, there| {
        // Versions differ in length, which exposes a length and contents from different versions.
        let version = |number: usize| format!("{number}\n").repeat(1 + number * 37 % 400);
        let put = |number: usize| {
            fs::write(here.join("latest.tmp"), version(number)).unwrap();
            fs::rename(here.join("latest.tmp"), here.join("latest")).unwrap();
        };
        for number in 0..25 {
            put(number);
            let length = fs::metadata(there.join("latest")).unwrap().len();
            assert_eq!(length, version(number).len() as u64, "length of version {number}");
            assert_holds(&there.join("latest"), version(number).as_bytes());
        }
        let (is_over, reads) = (AtomicBool::new(false), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut last = 0;
                while !is_over.load(Ordering::Relaxed) {
                    let found = fs::read_to_string(there.join("latest")).expect("it was always there");
                    let number = found.lines().next().expect("no version is empty").parse().unwrap();
                    assert!(found == version(number), "version {number} is incomplete");
                    assert!(number >= last, "version {number} after {last}");
                    last = number;
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
            let started = Instant::now();
            let mut number = 25;
            let needs_reads = || reads.load(Ordering::Relaxed) <= 10 && started.elapsed() < WAIT_TIMEOUT;
            while (started.elapsed() < Duration::from_secs(2) || needs_reads()) && !reader.is_finished() {
                put(number);
                number += 1;
            }
            is_over.store(true, Ordering::Relaxed);
            reader.join().expect("the reader finds nothing wrong");
            assert!(reads.load(Ordering::Relaxed) > 10, "the writer starved the reader");
        });
    });
}

/// Runs two calls concurrently, and returns their results.
fn concurrently<T: Send>(
    barrier: &Barrier,
    one: impl FnOnce() -> T + Send,
    other: impl FnOnce() -> T + Send,
) -> [T; 2] {
    std::thread::scope(|scope| {
        let one = scope.spawn(|| {
            barrier.wait();
            one()
        });
        barrier.wait();
        let other = other();
        [one.join().expect("the other call"), other]
    })
}

#[test]
fn one_of_two_concurrent_creates_fails_with_eexist() {
    type Try = fn(&Path, &Path) -> std::io::Result<()>;
    let ways: [(&str, Try); 4] = [
        ("exclusive", |path, from| {
            let mut file = File::create_new(path)?;
            file.write_all(from.to_str().unwrap().as_bytes())
        }),
        ("folder", |path, _| fs::create_dir(path)),
        ("symbolic link", |path, from| symlink(from, path)),
        ("hard link", |path, from| fs::hard_link(from, path)),
    ];
    on_two_nodes(|here, there| {
        let barrier = Barrier::new(2);
        for (what, make) in ways {
            for round in 0..15 {
                let name = format!("{what} {round}");
                let from =
                    [here, there].map(|directory| directory.join(format!("{name} {}", directory == here)));
                from.iter().for_each(|path| fs::write(path, path.to_str().unwrap()).unwrap());
                let done = concurrently(
                    &barrier,
                    || make(&here.join(&name), &from[0]),
                    || make(&there.join(&name), &from[1]),
                );
                let winners: Vec<_> = (0..2).filter(|i| done[*i].is_ok()).collect();
                let [winner] = winners[..] else { panic!("{name}: {done:?}") };
                let refused = done[1 - winner].as_ref().unwrap_err();
                assert_eq!(refused.kind(), ErrorKind::AlreadyExists, "{name}: {refused}");
                if what != "folder" {
                    assert_holds(&here.join(&name), from[winner].to_str().unwrap().as_bytes());
                    assert_holds(&there.join(&name), from[winner].to_str().unwrap().as_bytes());
                }
            }
        }
    });
}

#[test]
fn one_of_two_concurrent_renames_fails() {
    on_two_nodes(|here, there| {
        let barrier = Barrier::new(2);
        for round in 0..20 {
            let name = format!("task {round}");
            fs::write(here.join(&name), "text").unwrap();
            assert!(exists(&there.join(&name)));
            let take = |directory: &Path, who: &str| {
                fs::rename(directory.join(&name), directory.join(format!("{name} of {who}")))
            };
            let done = concurrently(&barrier, || take(here, "one"), || take(there, "other"));
            let winners = done.iter().filter(|done| done.is_ok()).count();
            assert_eq!(winners, 1, "{name}: {done:?}");
            let owners = listed(there).into_iter().filter(|found| found.starts_with(&format!("{name} ")));
            assert_eq!(owners.count(), 1, "{name}");
        }
    });
}

/// Each rank writes `config.json`.
#[test]
#[ignore = "slow"]
fn slow_one_of_two_texts_is_there_when_both_nodes_write_a_new_file_at_once() {
    on_two_nodes(|here, there| {
        let barrier = Barrier::new(2);
        // The kernel splits larger writes into several requests, and a truncation could fall between them.
        const ONE_REQUEST: usize = (1 << 20) - 4096;
        for (one, other) in [(100, 100), (3000, 70), (ONE_REQUEST, 9000)] {
            let texts = [vec![b'a'; one], vec![b'b'; other]];
            for round in 0..20 {
                let name = format!("config {one} {other} {round}");
                let done = concurrently(
                    &barrier,
                    || fs::write(here.join(&name), &texts[0]),
                    || fs::write(there.join(&name), &texts[1]),
                );
                done.into_iter().for_each(|done| done.unwrap());
                let found = fs::read(there.join(&name)).unwrap();
                // If both open the file before either writes, the second write overlays the first.
                let over = |first: usize, last: usize| {
                    let rest = texts[first].get(texts[last].len()..).unwrap_or_default();
                    [&texts[last], rest].concat()
                };
                let allowed = [texts[0].clone(), texts[1].clone(), over(0, 1), over(1, 0)];
                let runs: Vec<_> =
                    found.chunk_by(|a, b| a == b).map(|run| (char::from(run[0]), run.len())).collect();
                assert!(allowed.contains(&found), "{name}: {runs:?}");
                assert_holds(&here.join(&name), &found);
            }
        }
    });
}

#[test]
#[ignore = "slow"]
fn slow_every_file_is_listed_once_during_concurrent_creates_and_removals() {
    on_two_nodes(|here, there| {
        let all: BTreeSet<String> = (0..400).map(|i| format!("kept {i:04}")).collect();
        all.iter().for_each(|name| drop(File::create(here.join(name)).unwrap()));
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for i in (0..).map(|i| i * 37 % 400) {
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    let path = there.join(format!("kept {i:04} not"));
                    fs::write(&path, "x").unwrap();
                    fs::remove_file(&path).unwrap();
                }
            });
            let stays = |name: &String| !name.ends_with("not");
            for directory in [here, there] {
                let found = fs::read_dir(directory).unwrap();
                let mut found: Vec<_> =
                    found.map(|e| e.unwrap().file_name().into_string().unwrap()).filter(stays).collect();
                found.sort();
                assert!(found.iter().eq(all.iter()), "{} of {} are listed", found.len(), all.len());
            }
            // As `find -delete` and cleaners do.
            let mut removed = 0;
            for entry in fs::read_dir(here).unwrap() {
                let entry = entry.unwrap();
                if stays(&entry.file_name().into_string().unwrap()) {
                    fs::remove_file(entry.path()).unwrap();
                    removed += 1;
                }
            }
            is_over.store(true, Ordering::Relaxed);
            assert_eq!(removed, all.len());
        });
        assert_eq!(listed(there), BTreeSet::new());
    });
}

/// `rm -rf` of a tree that the other node writes into. It may fail with ENOTEMPTY but must not stall, and it
/// succeeds once the writer stops.
#[test]
fn a_tree_that_others_write_into_can_be_removed() {
    on_two_nodes(|here, there| {
        for i in 0..6 {
            fs::create_dir_all(here.join(format!("tree/{i}/deep"))).unwrap();
        }
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let (mut written, started) = (0, Instant::now());
                while !is_over.load(Ordering::Relaxed) && started.elapsed() < Duration::from_secs(1) {
                    for i in 0..6 {
                        let path = there.join(format!("tree/{i}/deep/{written}"));
                        match fs::write(&path, "x") {
                            Ok(()) => written += 1,
                            Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound, "{error}"),
                        }
                    }
                }
                written
            });
            // A failure is correct if a new file has appeared.
            while !writer.is_finished() && fs::remove_dir_all(here.join("tree")).is_err() {}
            is_over.store(true, Ordering::Relaxed);
            writer.join().expect("it gets no other error");
        });
        match fs::remove_dir_all(here.join("tree")) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.expect("nobody writes any more"),
        }
        assert!(!exists(&there.join("tree")) && !exists(&here.join("tree")));
    });
}
