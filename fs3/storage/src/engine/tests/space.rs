//! Allocation and release of a volume's disk space.

use super::*;

const MIB: u64 = 1 << 20;

fn fill(engine: &Engine, disk: &MemDisk, indices: std::ops::Range<u32>) -> Result<(), WriteError> {
    for index in indices {
        apply(
            engine,
            disk,
            0,
            update(chunk(index), Kind::Write, 0, 0, Some(vec![index as u8 + 1; 1 << 20])),
        )?;
    }
    Ok(())
}

fn remove(engine: &Engine, disk: &MemDisk, indices: std::ops::Range<u32>) {
    for index in indices {
        apply(engine, disk, 1, update(chunk(index), Kind::Remove, 0, 0, None)).unwrap();
    }
    engine.run(disk);
}

/// Repeats the usage check of a server's heartbeat until the volume stops shrinking.
fn settle(engine: &Engine, disk: &MemDisk) {
    for _ in 0..20 {
        engine.usage(disk);
        if !engine.shrinks() {
            return;
        }
        engine.run(disk);
    }
    panic!("the volume never stops shrinking");
}

#[test]
fn a_volume_allocates_little_more_than_its_data() {
    let disk = MemDisk::default();
    let (engine, _) = open(&disk, EngineOptions::default());
    assert!(disk.taken() < 6 * MIB, "{} bytes for nothing", disk.taken());
    for megabytes in [1, 10, 90] {
        let first = engine.chunks() as u32;
        fill(&engine, &disk, first..megabytes).unwrap();
        let most = u64::from(megabytes) * MIB * 8 / 5 + 12 * MIB;
        assert!(disk.taken() < most, "{} bytes for {megabytes} MiB", disk.taken());
    }
    engine.run(&disk);
    engine.audit(&disk).unwrap();
    drop(engine);
    // The log has moved as the volume grew.
    let (engine, recovered) = open(&disk, EngineOptions::default());
    assert_eq!(recovered.committed.len(), 90);
    assert!(content(&engine, &disk, chunk(89)).unwrap().iter().all(|byte| *byte == 90));
}

#[test]
fn an_emptied_volume_keeps_little_free_space() {
    for megabytes in [1, 5, 9] {
        let disk = MemDisk::default();
        let (engine, _) = open(&disk, EngineOptions::default());
        let empty = disk.taken();
        fill(&engine, &disk, 0..megabytes).unwrap();
        for index in 0..megabytes {
            remove(&engine, &disk, index..index + 1);
            settle(&engine, &disk);
        }
        assert!(
            disk.taken() <= empty + 3 * MIB,
            "{} bytes after {megabytes} MiB, {empty} before",
            disk.taken()
        );
    }
}

#[test]
fn a_volume_on_a_small_disk_leaves_the_free_space_to_other_volumes() {
    let disk = MemDisk::with_limit(150 * MIB);
    let (engine, _) = open(&disk, EngineOptions::default());
    for first in (0..100).step_by(5) {
        fill(&engine, &disk, first..first + 5).unwrap();
        settle(&engine, &disk);
    }
    // Its data, the first log, and the blocks for overwrites and checkpoints.
    assert!(disk.taken() < 116 * MIB, "{} MiB", disk.taken() / MIB);
}

#[test]
fn a_disk_with_free_space_accepts_every_write_of_a_group() {
    let disk = MemDisk::default();
    let (engine, _) = open(&disk, EngineOptions { grow_bytes: 4096, ..EngineOptions::default() });
    for index in 0..8 {
        engine.write(1, 0, 1, update(chunk(index), Kind::Write, 0, 0, Some(vec![1; 1 << 20])), false);
    }
    let is_written = |done: &Done<Bytes>| matches!(done, Done::Written { result: Ok(_), .. });
    assert_eq!(engine.run(&disk).into_iter().filter(is_written).count(), 8);
}

#[test]
fn removal_releases_space_and_truncates_the_volume() {
    let disk = MemDisk::default();
    let (engine, _) = open(&disk, EngineOptions { log_bytes: 16 * MIB, ..EngineOptions::default() });
    fill(&engine, &disk, 0..100).unwrap();
    settle(&engine, &disk);
    let size = disk.size().unwrap();
    // First punch holes, then remove everything after the first few chunks.
    for (removed, held) in [(10..50, 60), (50..100, 10)] {
        remove(&engine, &disk, removed);
        settle(&engine, &disk);
        engine.audit(&disk).unwrap();
        // Its data, its log, a quarter for the next writes, and the checkpoint reserve.
        let most = (held + 16) * MIB * 5 / 4 + 2 * MIB;
        assert!(disk.taken() < most, "{} bytes for {held} MiB", disk.taken());
    }
    assert!(disk.size().unwrap() < size, "the volume is truncated");
    drop(engine);
    let (engine, recovered) = open(&disk, EngineOptions::default());
    assert_eq!(recovered.committed.len(), 10);
    engine.audit(&disk).unwrap();
    fill(&engine, &disk, 100..180).unwrap();
    for index in (0..10).chain(100..180) {
        let bytes = content(&engine, &disk, chunk(index)).unwrap();
        assert!(bytes.iter().all(|byte| *byte == index as u8 + 1), "chunk {index}");
    }
}

/// A stored volume with a large log from the start, and all free blocks allocated.
#[test]
fn a_fully_allocated_volume_releases_space_after_opening() {
    let disk = MemDisk::default();
    let old = EngineOptions { first_log_bytes: 32 << 20, ..EngineOptions::default() };
    let (engine, _) = open(&disk, old);
    fill(&engine, &disk, 0..50).unwrap();
    remove(&engine, &disk, 0..50);
    engine.close();
    engine.run(&disk);
    drop(engine);
    let before = disk.taken();
    let (engine, _) = open(&disk, EngineOptions::default());
    settle(&engine, &disk);
    assert!(disk.taken() < before / 2, "{} of {before} bytes are left", disk.taken());
    fill(&engine, &disk, 0..50).unwrap();
}

#[test]
fn a_full_disk_and_a_quota_refuse_writes_and_nothing_else() {
    for is_quota in [false, true] {
        let disk = MemDisk::with_limit(40 * MIB);
        if is_quota {
            disk.make_quota();
        }
        let (engine, _) = open(&disk, EngineOptions::default());
        assert_eq!(fill(&engine, &disk, 0..100), Err(WriteError::NoSpace));
        assert!(engine.failed().is_none(), "{:?}", engine.failed());
        let held = engine.chunks() as u32;
        assert!(held > 25, "{held} MiB of 40 were used");
        engine.run(&disk);
        drop(engine);
        // Others have used the last bytes. The volume still opens, reads and removes.
        disk.set_limit(Some(disk.taken()));
        let (engine, recovered) = open(&disk, EngineOptions::default());
        assert_eq!(recovered.committed.len() as u32, held);
        assert!(content(&engine, &disk, chunk(0)).unwrap().iter().all(|byte| *byte == 1));
        remove(&engine, &disk, 0..held);
        settle(&engine, &disk);
        assert!(engine.failed().is_none(), "{:?}", engine.failed());
        fill(&engine, &disk, 0..held / 2).unwrap();
        engine.run(&disk);
        engine.audit(&disk).unwrap();
    }
}

#[test]
fn data_on_a_full_disk_can_be_overwritten_repeatedly() {
    let disk = MemDisk::with_limit(40 * MIB);
    let (engine, _) = open(&disk, EngineOptions::default());
    assert_eq!(fill(&engine, &disk, 0..100), Err(WriteError::NoSpace));
    let held = engine.chunks() as u32;
    let block = |index, at, byte| update(chunk(index), Kind::Write, at, 0, Some(vec![byte; 4096]));
    for index in 100.. {
        if apply(&engine, &disk, 0, block(index, 0, 1)).is_err() {
            break;
        }
    }
    disk.set_limit(Some(disk.taken()));
    // Enough writes that the log alone would use up the free space.
    for nth in 0..3000 {
        apply(&engine, &disk, u64::from(1 + nth / held), block(nth % held, nth / held * 4096, 0)).unwrap();
        if nth % 500 == 0 {
            settle(&engine, &disk);
        }
    }
    let whole = update(chunk(held - 1), Kind::Write, 0, 0, Some(vec![9; 1 << 20]));
    apply(&engine, &disk, u64::from(1 + 3000 / held), whole).unwrap();
    assert_eq!(fill(&engine, &disk, held..held + 1), Err(WriteError::NoSpace));
    engine.run(&disk);
    engine.audit(&disk).unwrap();
}

#[test]
fn the_disk_reserve_is_an_eighth_and_at_most_a_gibibyte() {
    let gib = 1u64 << 30;
    for (total, reserve) in [(0, 0), (2 * gib, gib / 4), (8 * gib, gib), (40 * gib, gib), (5000 * gib, gib)] {
        assert_eq!(reserve_of(total), reserve, "{total}");
    }
}

/// Checks the allocated size that a real file system reports.
#[test]
fn volume_files_are_sparse() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path()).unwrap();
    let taken = || std::fs::metadata(dir.path().join("volume")).unwrap().blocks() * 512;
    disk.reserve(0..16 * MIB, false).unwrap();
    assert_eq!((disk.size().unwrap(), taken() / MIB), (16 * MIB, 16));
    disk.punch(4 * MIB..12 * MIB).unwrap();
    assert_eq!((disk.size().unwrap(), taken() / MIB), (16 * MIB, 8));
    disk.reserve(4 * MIB..6 * MIB, false).unwrap();
    disk.cut(14 * MIB).unwrap();
    assert_eq!((disk.size().unwrap(), taken() / MIB), (14 * MIB, 8));
    let all = disk.free_bytes() + (1 << 40);
    assert!(is_full(&disk.reserve(14 * MIB..all, false).unwrap_err()));
    assert_eq!((disk.size().unwrap(), taken() / MIB), (14 * MIB, 8), "a refusal changes nothing");
}

#[test]
fn only_essential_allocations_use_the_disk_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let run = |command: &str, args: &[&str]| {
        std::process::Command::new(command)
            .args(args)
            .arg(dir.path())
            .status()
            .is_ok_and(|done| done.success())
    };
    if !run("mount", &["-t", "tmpfs", "-o", "size=64m", "none"]) {
        return firefly_types::testing::skip("mounting a tmpfs needs root");
    }
    let tried = std::panic::catch_unwind(|| {
        let disk = FileDisk::open(dir.path()).unwrap();
        assert_eq!(disk.free_bytes(), 56 * MIB);
        assert!(is_full(&disk.reserve(0..60 * MIB, false).unwrap_err()));
        assert_eq!((disk.size().unwrap(), disk.free_bytes()), (0, 56 * MIB));
        disk.reserve(0..60 * MIB, true).unwrap();
        assert_eq!(disk.free_bytes(), 0);
    });
    assert!(run("umount", &["-l"]));
    tried.unwrap();
}
