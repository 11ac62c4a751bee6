//! Files that stay open while another node changes them. The kernel discards overlapping attribute replies.

use crate::with_nodes;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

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
