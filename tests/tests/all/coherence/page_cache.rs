//! Files that stay open while another node changes them. The kernel discards overlapping attribute replies.

use super::with_nodes;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;
use std::sync::Barrier;
use std::time::Duration;

/// The kernel's permission check, without a lookup of the file's name.
fn is_executable(file: &File) -> bool {
    // SAFETY: the descriptor is open, and the path is a C string.
    unsafe { libc::faccessat(file.as_raw_fd(), c"".as_ptr(), libc::X_OK, libc::AT_EMPTY_PATH) == 0 }
}

#[test]
fn a_read_sees_the_last_write_while_other_threads_stat_and_read_the_file() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory();
        for (name, stride) in [("overwritten", 0), ("appended", 8)] {
            fs::write(there.join(name), [0; 8]).unwrap();
            let reader = File::open(here.join(name)).unwrap();
            let writer = OpenOptions::new().write(true).open(there.join(name)).unwrap();
            let follow = || {
                for round in 1..100_u64 {
                    writer.write_all_at(&round.to_le_bytes(), round * stride).unwrap();
                    let mut found = [0; 8];
                    let length = reader.read_at(&mut found, round * stride).unwrap();
                    assert_eq!((length, u64::from_le_bytes(found)), (8, round), "{name}");
                }
            };
            std::thread::scope(|scope| {
                let follower = scope.spawn(follow);
                let repeat = |call: fn(&File) -> bool| {
                    while !follower.is_finished() {
                        assert!(call(&reader));
                    }
                };
                std::thread::scope(|scope| {
                    scope.spawn(|| repeat(|file| file.read_at(&mut [0], 0).is_ok()));
                    scope.spawn(|| repeat(|file| file.metadata().is_ok()));
                    repeat(|file| file.metadata().is_ok());
                });
            });
        }
    });
}

#[test]
fn the_first_call_after_a_change_sees_the_new_size_and_mode() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory().map(|directory| directory.join("file"));
        fs::write(&there, [0; 100]).unwrap();
        let mut file = OpenOptions::new().read(true).write(true).open(&here).unwrap();
        for length in [50, 5000, 7000, 0] {
            OpenOptions::new().write(true).open(&there).unwrap().set_len(length).unwrap();
            assert_eq!(file.seek(SeekFrom::End(0)).unwrap(), length);
            // The kernel raises its size without a reply.
            file.write_all_at(&[1], 6000).unwrap();
        }
        drop(file);
        fs::write(&there, "#!/bin/sh\n").unwrap();
        for mode in [0o755, 0o644, 0o755] {
            fs::read(&here).unwrap();
            fs::set_permissions(&there, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(Command::new(&here).status().is_ok(), mode == 0o755, "mode {mode:o}");
        }
    });
}

#[test]
fn a_new_mode_applies_to_a_file_that_did_not_fit_into_a_listing() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory();
        let names: Vec<_> = (0..20).map(|number| format!("{number:0255}")).collect();
        names.iter().for_each(|name| fs::write(there.join(name), "text").unwrap());
        let files: Vec<_> = names.iter().map(|name| File::open(here.join(name)).unwrap()).collect();
        for name in &names {
            fs::set_permissions(there.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let (directory, mut buffer) = (File::open(&here).unwrap(), [0_u8; 4096]);
        // SAFETY: the buffer has this length. That of `read_dir` would hold all names.
        let length = unsafe {
            libc::syscall(libc::SYS_getdents64, directory.as_raw_fd(), buffer.as_mut_ptr(), buffer.len())
        };
        assert!(length > 0);
        // The mount repeats a new mode for 250 ms, which would hide a reply that it never sent.
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(files.iter().position(|file| !is_executable(file)), None);
    });
}

#[test]
fn a_new_mode_applies_to_all_concurrent_permission_checks() {
    const THREADS: usize = 4;
    with_nodes(|nodes| {
        let [here, there] = nodes.directory().map(|directory| directory.join("file"));
        fs::write(&there, "text").unwrap();
        let (file, start) = (File::open(here).unwrap(), Barrier::new(THREADS));
        let mut wrong = 0;
        for mode in [0o755, 0o644].repeat(100) {
            fs::set_permissions(&there, fs::Permissions::from_mode(mode)).unwrap();
            let is_wrong = || {
                start.wait();
                usize::from(is_executable(&file) != (mode == 0o755))
            };
            std::thread::scope(|scope| {
                for thread in [(); THREADS].map(|()| scope.spawn(is_wrong)) {
                    wrong += thread.join().unwrap();
                }
            });
        }
        assert_eq!(wrong, 0);
    });
}

#[test]
fn a_new_mode_and_a_smaller_size_apply_to_calls_that_overlap_a_read() {
    with_nodes(|nodes| {
        let [here, there] = nodes.directory().map(|directory| directory.join("file"));
        fs::write(&there, [1; 8]).unwrap();
        let (file, writer) =
            (File::open(here).unwrap(), OpenOptions::new().write(true).open(&there).unwrap());
        let start = Barrier::new(6);
        for (mode, length) in [(0o755, 8), (0o644, 8), (0o755, 4), (0o644, 9000)].repeat(50) {
            writer.set_len(length).unwrap();
            fs::set_permissions(&there, fs::Permissions::from_mode(mode)).unwrap();
            let check = |nth: u32| {
                start.wait();
                match nth % 3 {
                    0 => assert_eq!(file.read_at(&mut [0; 10_000], 0).unwrap() as u64, length),
                    1 => assert_eq!((&file).seek(SeekFrom::End(0)).unwrap(), length),
                    _ => assert_eq!(is_executable(&file), mode == 0o755),
                }
            };
            std::thread::scope(|scope| (0..6).for_each(|nth| drop(scope.spawn(move || check(nth)))));
        }
    });
}
