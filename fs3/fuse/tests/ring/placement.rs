//! Ring I/O whose transport uses the program's memory directly. Over TCP, that holds for reads and for writes.

use super::{mount_with, random_bytes, read, writable, write};
use crate::{World, skipped};
use firefly_net::Fabric;
use fs3ring::Ring;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::mm::{MapFlags, ProtFlags};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

/// Chunks have 64 KiB.
const CHUNK: usize = 64 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placed_reads_return_holes_buffered_writes_and_the_end_of_the_file() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = mount_with(&world, Fabric::tcp()).await;
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let (file, mut model) = (writable(&mount.path().join("sparse")), vec![0; 12 * CHUNK + 77]);
        let mut ring = Ring::open(&file, 64, 4 << 20).unwrap();
        let id = ring.add(&file).unwrap();
        let writes = [
            (11 * CHUNK, CHUNK + 77),
            (0, 3 * CHUNK + 5),
            (5 * CHUNK + 9, 99),
            (CHUNK - 50, 5000),
            (0, 12 * CHUNK),
        ];
        for (round, (at, len)) in writes.into_iter().enumerate() {
            model[at..at + len].copy_from_slice(&random_bytes(&mut random, len));
            file.write_all_at(&model[at..at + len], at as u64).unwrap();
            if round != 3 {
                file.sync_all().unwrap();
            }
            let mut parts = vec![(1, 5 * CHUNK), (7 * CHUNK as u64, 6 * CHUNK), (0, 0)];
            parts.extend(
                (0..60).map(|_| (random.random_range(0..13 * CHUNK as u64), random.random_range(1..20_000))),
            );
            ring.fill(0, &vec![0xff; ring.size()]);
            for (&(offset, len), bytes) in parts.iter().zip(read(&mut ring, id, &parts)) {
                let within = |at: usize| at.min(model.len());
                let expected = &model[within(offset as usize)..within(offset as usize + len)];
                assert!(bytes.unwrap() == expected, "round {round}: {len} bytes from {offset}");
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_changes_frees_and_unmaps_its_buffers_harms_nobody() {
    const READS: usize = 16;
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = mount_with(&world, Fabric::tcp()).await;
    tokio::task::block_in_place(|| {
        let data = random_bytes(&mut ChaCha8Rng::seed_from_u64(1), READS * CHUNK);
        let [source, target] = ["source", "target"].map(|name| writable(&mount.path().join(name)));
        source.write_all_at(&data, 0).unwrap();
        source.sync_all().unwrap();
        let [mut careless, mut other] =
            [(); 2].map(|()| Ring::open(&source, READS as u32, data.len()).unwrap());
        let ids = [careless.add(&source), careless.add(&target), other.add(&source)].map(Result::unwrap);
        let parts: Vec<(u64, usize)> = (0..READS).map(|read| ((read * CHUNK) as u64, CHUNK)).collect();
        let mut check_other = || {
            let bytes: Vec<Vec<u8>> =
                read(&mut other, ids[2], &parts).into_iter().map(Result::unwrap).collect();
            assert!(bytes.concat() == data);
        };
        let (memory, is_done) = (careless.memory().expose_provenance(), AtomicBool::new(false));
        let scribble = || {
            for round in (0..).take_while(|_| !is_done.load(Relaxed)) {
                let buffer = std::ptr::with_exposed_provenance_mut::<u8>(memory + round % READS * CHUNK);
                // SAFETY: the ring outlives this thread, and its data area has a buffer for each read.
                unsafe {
                    if round % 61 == 0 {
                        assert_eq!(libc::madvise(buffer.cast(), CHUNK, libc::MADV_REMOVE), 0);
                    }
                    buffer.write_volatile((round % 251) as u8);
                }
                std::thread::yield_now();
            }
        };
        let results = std::thread::scope(|scope| {
            scope.spawn(scribble);
            let mut results = Vec::new();
            for round in 0..6 {
                for &(offset, len) in &parts {
                    let queued = match round % 2 {
                        0 => careless.read(ids[0], offset, offset as usize, len, 0),
                        _ => careless.write(ids[1], offset, offset as usize, len, 0),
                    };
                    queued.unwrap();
                }
                let _ = careless.wait(READS, TIMEOUT);
                results.extend(std::iter::from_fn(|| careless.take()).map(|completion| completion.result));
            }
            is_done.store(true, Relaxed);
            results
        });
        assert_eq!(results, [CHUNK as i64; 6 * READS]);
        parts
            .iter()
            .for_each(|&(offset, len)| careless.read(ids[0], offset, offset as usize, len, 0).unwrap());
        careless.submit().unwrap();
        drop(careless);
        check_other();
        // The replicas take turns.
        let id = other.add(&target).unwrap();
        let stored = [(); 4].map(|()| read(&mut other, id, &parts));
        assert!(stored.iter().all(|bytes| *bytes == stored[0] && bytes.iter().all(Result::is_ok)));
        assert_eq!(mount.fs.stats().checksum_mismatches, 0, "a replica was blamed");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_write_invalidates_only_the_pages_that_it_changes() {
    const PAGES: usize = 64;
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mounts = [world.mount().await, world.mount().await];
    tokio::task::block_in_place(|| {
        // SAFETY: it takes no pointers.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        // On another mount, because a file that is written here is opened without the page cache.
        std::fs::write(mounts[0].path().join("mapped"), vec![1; PAGES * page]).unwrap();
        let path = mounts[1].path().join("mapped");
        let (reader, null) = (std::fs::File::open(&path).unwrap(), std::ptr::null_mut());
        // SAFETY: the kernel chooses the address.
        let mapping =
            unsafe { rustix::mm::mmap(null, PAGES * page, ProtFlags::READ, MapFlags::SHARED, &reader, 0) };
        let mapping = mapping.unwrap();
        // SAFETY: all offsets below are within the mapping.
        let byte = |at: usize| unsafe { mapping.cast::<u8>().add(at).read_volatile() };
        let file = writable(&path);
        let mut ring = Ring::open(&file, 1, page).unwrap();
        let id = ring.add(&file).unwrap();
        // The first write takes the lease.
        assert_eq!(write(&mut ring, id, &[(0, &[1])]), [1]);
        assert!((0..PAGES).all(|number| byte(number * page) == 1));
        assert_eq!(write(&mut ring, id, &[(3 * page as u64 - 1, &[2, 2])]), [2]);
        let mut is_resident = [0; PAGES];
        // SAFETY: the vector has a byte for each page of the mapping.
        assert_eq!(unsafe { libc::mincore(mapping, PAGES * page, is_resident.as_mut_ptr()) }, 0);
        let dropped: Vec<usize> = (0..PAGES).filter(|number| is_resident[*number] & 1 == 0).collect();
        let bytes = [2, 1, 0].map(|before| byte(3 * page - before));
        // SAFETY: nothing uses the mapping afterwards.
        unsafe { rustix::mm::munmap(mapping, PAGES * page) }.unwrap();
        assert_eq!((dropped, bytes), (vec![2, 3], [1, 2, 2]));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dirty_page_of_a_mapping_does_not_undo_a_write_whoever_has_read_that_page() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mounts = [world.mount().await, world.mount().await];
    tokio::task::block_in_place(|| {
        for reader in ["earlier handle", "other handle", "mapping"] {
            // On another mount, because a file that is written here is opened without the page cache.
            std::fs::write(mounts[0].path().join(reader), b"......").unwrap();
            let path = mounts[1].path().join(reader);
            let cached = std::fs::File::open(&path).unwrap();
            let read_if = |name| (reader == name).then(|| cached.read_exact_at(&mut [0], 0).unwrap());
            read_if("earlier handle");
            let (file, access) = (writable(&path), ProtFlags::READ | ProtFlags::WRITE);
            // SAFETY: the kernel chooses the address.
            let mapping =
                unsafe { rustix::mm::mmap(std::ptr::null_mut(), 1, access, MapFlags::SHARED, &file, 0) };
            let mapping = mapping.unwrap();
            read_if("other handle");
            // SAFETY: the byte is within the mapping.
            unsafe { mapping.cast::<u8>().write_volatile(b'M') };
            let mut ring = Ring::open(&file, 1, 1).unwrap();
            let id = ring.add(&file).unwrap();
            assert_eq!(write(&mut ring, id, &[(2, b"RR")]), [2]);
            // SAFETY: nothing uses the mapping afterwards.
            unsafe { rustix::mm::munmap(mapping, 1) }.unwrap();
            file.sync_all().unwrap();
            assert_eq!(std::fs::read(mounts[0].path().join(reader)).unwrap(), b"M.RR..", "{reader}");
        }
    });
}
