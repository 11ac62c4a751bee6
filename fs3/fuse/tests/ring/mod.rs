//! Tests of ring I/O on real mounts.

mod costs;
mod placement;
mod system_calls;

use super::{Mount, World, run, skipped};
use firefly_net::{Client, Fabric};
use fs3_client::{ClientOptions, Fs3, transport};
use fs3ring::layout::{
    Address, Admission, Hello, Layout, MAX_IO_BYTES, READ, Submission, WRITE, Welcome, ioctls,
};
use fs3ring::memory::Shared;
use fs3ring::{Completion, FileId, Ring};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::io::Errno;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A mount that reaches the servers through `fabric`.
async fn mount_with(world: &World, fabric: Fabric) -> Mount {
    let options = ClientOptions::new(world.manager.clone(), world.identity.clone());
    let net = firefly_net::ClientOptions { fabric, ..Default::default() };
    let servers = Client::with_options(world.identity.clone(), net);
    let transport = transport::over(servers, transport::connect(&options).unwrap().manager());
    let fs = Fs3::connect_through(transport, options).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mounted = fs3_fuse::mount(fs.clone(), dir.path(), Default::default()).unwrap();
    Mount { dir, fs, mounted: Some(mounted) }
}

/// Reads ranges of a file in one batch.
fn read(ring: &mut Ring, file: FileId, parts: &[(u64, usize)]) -> Vec<Result<Vec<u8>, i32>> {
    let (mut buffer_offset, mut buffer_offsets) = (0, Vec::new());
    for (tag, (offset, length)) in parts.iter().enumerate() {
        ring.read(file, *offset, buffer_offset, *length, tag as u64).unwrap();
        buffer_offsets.push(buffer_offset);
        buffer_offset += length;
    }
    assert_eq!(ring.wait(parts.len(), Some(Duration::from_secs(60))).unwrap(), parts.len());
    let mut read = vec![Err(0); parts.len()];
    while let Some(Completion { tag, result }) = ring.take() {
        read[tag as usize] = usize::try_from(result).map_err(|_| -result as i32).map(|length| {
            let mut bytes = vec![0; length];
            ring.copy(buffer_offsets[tag as usize], &mut bytes);
            bytes
        });
    }
    read
}

fn read_one(ring: &mut Ring, file: FileId, offset: u64, length: usize) -> Vec<u8> {
    read(ring, file, &[(offset, length)]).remove(0).unwrap()
}

/// Writes ranges of a file in one batch, and returns each result.
fn write(ring: &mut Ring, file: FileId, parts: &[(u64, &[u8])]) -> Vec<i64> {
    let mut buffer_offset = 0;
    for (tag, (offset, bytes)) in parts.iter().enumerate() {
        ring.fill(buffer_offset, bytes);
        ring.write(file, *offset, buffer_offset, bytes.len(), tag as u64).unwrap();
        buffer_offset += bytes.len();
    }
    assert_eq!(ring.wait(parts.len(), Some(Duration::from_secs(60))).unwrap(), parts.len());
    let mut results = vec![0; parts.len()];
    while let Some(Completion { tag, result }) = ring.take() {
        results[tag as usize] = result;
    }
    results
}

fn random_bytes(random: &mut ChaCha8Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random.fill_bytes(&mut bytes);
    bytes
}

fn writable(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// The number of rings of this size that this process has mapped, on either side.
fn mapped(hello: Hello) -> usize {
    let bytes = Layout::new(hello).unwrap().data().end;
    let is_one = |line: &&str| {
        let (from, to) = line.split(' ').next().unwrap().split_once('-').unwrap();
        let [from, to] = [from, to].map(|address| usize::from_str_radix(address, 16).unwrap());
        line.contains("/memfd:fs3-ring") && to - from == bytes
    };
    std::fs::read_to_string("/proc/self/maps").unwrap().lines().filter(is_one).count()
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(20), "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_reads_interleaved_writes_of_two_mounts() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mounts = [world.mount().await, world.mount().await];
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let files = mounts.each_ref().map(|mount| writable(&mount.path().join("shared")));
        let mut ring = Ring::open(&files[1], 64, 1 << 20).unwrap();
        let file = ring.add(&files[1]).unwrap();
        // The expected contents. Chunks have 64 KiB.
        let mut model: Vec<u8> = Vec::new();
        for round in 0..60 {
            // The second writer is on the reading node, so its writes stay buffered there for a
            // while.
            let writer = &files[round % 2];
            match round % 10 {
                7 => {
                    let length = random.random_range(0..400_000);
                    writer.set_len(length as u64).unwrap();
                    model.resize(length, 0);
                }
                _ => {
                    let (at, length) = (random.random_range(0..300_000), random.random_range(1..100_000));
                    let bytes = random_bytes(&mut random, length);
                    writer.write_all_at(&bytes, at as u64).unwrap();
                    model.resize(model.len().max(at + length), 0);
                    model[at..at + length].copy_from_slice(&bytes);
                }
            }
            let mut parts = vec![(0, 500_000)];
            parts.extend((0..20).map(|_| (random.random_range(0..450_000), random.random_range(0..20_000))));
            for (read, (offset, length)) in read(&mut ring, file, &parts).into_iter().zip(parts) {
                let from = model.len().min(offset as usize);
                let right = &model[from..model.len().min(from + length)];
                assert!(read.as_deref() == Ok(right), "round {round}: {length} bytes from {offset}");
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ring_writes_are_visible_on_every_node() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mounts = [world.mount().await, world.mount().await];
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(5);
        let files = mounts.each_ref().map(|mount| writable(&mount.path().join("written")));
        // Another reader on the ring's node, which uses the page cache.
        let beside = File::open(mounts[0].path().join("written")).unwrap();
        let mut ring = Ring::open(&files[0], 16, 1 << 20).unwrap();
        let file = ring.add(&files[0]).unwrap();
        let mut model: Vec<u8> = Vec::new();
        for round in 0..60 {
            let mut at = random.random_range(0..300_000);
            let mut parts: Vec<(u64, Vec<u8>)> = Vec::new();
            for _ in 0..random.random_range(1..8) {
                let length = random.random_range(1..100_000);
                parts.push((at as u64, random_bytes(&mut random, length)));
                at += length + random.random_range(0..2) * 5_000;
            }
            if round % 3 == 2 {
                // Interleave ordinary writes on this and another node.
                let (at, bytes) = &parts[0];
                files[round % 2].write_all_at(bytes, *at).unwrap();
                parts.truncate(1);
            } else {
                let parts: Vec<(u64, &[u8])> = parts.iter().map(|(at, bytes)| (*at, &bytes[..])).collect();
                let lengths: Vec<i64> = parts.iter().map(|(_, bytes)| bytes.len() as i64).collect();
                assert_eq!(write(&mut ring, file, &parts), lengths, "round {round}");
            }
            for (at, bytes) in &parts {
                let at = *at as usize;
                model.resize(model.len().max(at + bytes.len()), 0);
                model[at..at + bytes.len()].copy_from_slice(bytes);
            }
            for (reader, name) in [(&beside, "beside"), (&files[0], "here"), (&files[1], "there")] {
                assert_eq!(reader.metadata().unwrap().len(), model.len() as u64, "round {round}, {name}");
                let mut found = vec![0; model.len()];
                reader.read_exact_at(&mut found, 0).unwrap();
                assert!(found == model, "round {round}, {name}");
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_honours_the_open_flags() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = world.mount().await;
    tokio::task::block_in_place(|| {
        let path = mount.path().join("f");
        std::fs::write(&path, "content").unwrap();
        let reader = File::open(&path).unwrap();
        // SAFETY: the kernel chooses the address, and it stays mapped.
        let mapped = unsafe {
            use rustix::mm::{MapFlags, ProtFlags};
            rustix::mm::mmap(std::ptr::null_mut(), 4096, ProtFlags::READ, MapFlags::SHARED, &reader, 0)
        };
        let mapped = mapped.unwrap().cast::<u8>();
        // SAFETY: it is within the mapping.
        let mapped = |at| unsafe { std::ptr::read_volatile(mapped.add(at)) };
        let (reads, writes) = (File::open(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        let appends = File::options().append(true).open(&path).unwrap();
        let mut ring = Ring::open(&reads, 4, 1 << 16).unwrap();
        let [reads, writes, appends] = [&reads, &writes, &appends].map(|file| ring.add(file).unwrap());
        // This loads the page into the page cache.
        assert_eq!(mapped(3), b't');
        let bad = Errno::BADF.raw_os_error();
        assert_eq!(write(&mut ring, reads, &[(0, b"X")]), [-i64::from(bad)]);
        assert_eq!(read(&mut ring, writes, &[(0, 1)]), [Err(bad)]);
        assert_eq!(write(&mut ring, writes, &[(3, b"TENTS"), (0, b"")]), [5, 0]);
        // As with pwrite(2), `O_APPEND` ignores the offset.
        assert_eq!(write(&mut ring, appends, &[(0, b"!")]), [1]);
        assert_eq!(read_one(&mut ring, reads, 0, 100), b"conTENTS!");
        assert_eq!(mapped(3), b'T');
        assert_eq!(ring.write(writes, 0, 0, (1 << 16) + 1, 0).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(write(&mut ring, writes, &[(u64::MAX, b"X")]), [-i64::from(Errno::FBIG.raw_os_error())]);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_reads_open_files_of_its_mount_and_no_others() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let (mount, other) = (world.mount().await, world.mount().await);
    tokio::task::block_in_place(|| {
        let path = mount.path().join("f");
        std::fs::write(&path, "content").unwrap();
        let local = tempfile::tempfile().unwrap();
        assert_eq!(Ring::open(&local, 1, 1).unwrap_err().kind(), ErrorKind::Unsupported);
        let file = File::open(&path).unwrap();
        let mut ring = Ring::open(&file, 3, 1).unwrap();
        assert_eq!((ring.free_entries(), ring.size()), (4, 4096));
        let errno = |result: std::io::Result<FileId>| Errno::from_io_error(&result.unwrap_err()).unwrap();
        assert_eq!(errno(ring.add(File::open(mount.path()).unwrap())), Errno::ISDIR);
        assert_eq!(errno(ring.add(File::open(other.path().join("f")).unwrap())), Errno::NXIO);
        assert_eq!(errno(ring.add(&local)), Errno::NOTTY);
        let id = ring.add(&file).unwrap();
        // An unlinked file still works.
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read_one(&mut ring, id, 3, 100), b"tent");
        for _ in 0..4 {
            ring.read(id, 0, 0, 1, 0).unwrap();
        }
        assert_eq!(ring.read(id, 0, 0, 1, 0).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert_eq!(ring.wait(9, None).unwrap(), 4);
        while ring.take().is_some() {}
        assert_eq!(ring.read(id, 0, 4000, 97, 0).unwrap_err().kind(), ErrorKind::InvalidInput);
        // The file is not registered with this other ring.
        let mut stranger = Ring::open(&file, 1, 1).unwrap();
        assert_eq!(read(&mut stranger, id, &[(0, 1)]), [Err(Errno::BADF.raw_os_error())]);
        drop(file);
        // The kernel sends the release a moment later.
        until("closed files can be read", || {
            read(&mut ring, id, &[(0, 1)]) == [Err(Errno::BADF.raw_os_error())]
        });
    });
}

/// A ring without the client library, for a program that breaks the protocol.
struct RawRing {
    socket: UnixStream,
    shared: Shared,
    file: u64,
}

impl RawRing {
    fn open(file: &File, hello: Hello) -> RawRing {
        // SAFETY: the buffer has the size that the ioctl number encodes.
        let address = unsafe {
            rustix::ioctl::ioctl(file, rustix::ioctl::Getter::<{ ioctls::ADDRESS }, [u8; 64]>::new()).unwrap()
        };
        let name = Address::decode(&address).unwrap();
        let mut socket =
            UnixStream::connect_addr(&SocketAddr::from_abstract_name(name.name()).unwrap()).unwrap();
        socket.write_all(&hello.encode()).unwrap();
        let mut welcome = [0; 24];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = rustix::net::RecvAncillaryBuffer::new(&mut space);
        let into = &mut [std::io::IoSliceMut::new(&mut welcome)];
        rustix::net::recvmsg(&socket, into, &mut control, rustix::net::RecvFlags::empty()).unwrap();
        let memory: OwnedFd = control
            .drain()
            .find_map(|message| match message {
                rustix::net::RecvAncillaryMessage::ScmRights(mut memory) => memory.next(),
                _ => None,
            })
            .unwrap();
        // Shrinking the memory would crash the mount with SIGBUS.
        assert_eq!(rustix::fs::ftruncate(&memory, 0), Err(Errno::PERM));
        let ring = Welcome::decode(&welcome).unwrap().ring;
        let mut admission = Admission { ring, file: 0 }.encode();
        // SAFETY: as above.
        unsafe {
            rustix::ioctl::ioctl(file, rustix::ioctl::Updater::<{ ioctls::ADMIT }, _>::new(&mut admission))
                .unwrap();
        }
        let shared = Shared::open(&memory, Layout::new(hello).unwrap()).unwrap();
        RawRing { socket, shared, file: Admission::decode(&admission).file }
    }

    /// Overwrites the memory from offset `from` up to the data area with random bytes.
    fn scribble(&self, random: &mut ChaCha8Rng, from: usize) {
        let data = self.shared.layout().data().start;
        let noise = random_bytes(random, data - from);
        // SAFETY: it is within the mapping, and no reference into it exists.
        unsafe {
            let start = self.shared.data(0, 0).as_ptr().sub(data);
            std::ptr::copy_nonoverlapping(noise.as_ptr(), start.add(from), noise.len());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_corrupts_its_ring_harms_only_itself() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = world.mount().await;
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(2);
        let path = mount.path().join("f");
        let content = random_bytes(&mut random, 300_000);
        std::fs::write(&path, &content).unwrap();
        let file = File::open(&path).unwrap();
        let mut honest = Ring::open(&file, 8, 1 << 16).unwrap();
        let id = honest.add(&file).unwrap();
        let mut serves = |random: &mut ChaCha8Rng| {
            let at = random.random_range(0..200_000);
            assert!(read_one(&mut honest, id, at as u64, 50_000) == content[at..at + 50_000]);
        };
        let hello = Hello { entries: 16, bytes: 8192 };

        // Submissions with one invalid field each.
        let mut raw = RawRing::open(&file, hello);
        let right =
            Submission { kind: READ, file: raw.file, offset: 7, buffer_offset: 0, length: 100, tag: 5 };
        let huge = MAX_IO_BYTES + 1;
        let wrong = [
            (right, 100),
            (Submission { kind: 9, ..right }, -Errno::OPNOTSUPP.raw_os_error()),
            // The file is open for reading.
            (Submission { kind: WRITE, ..right }, -Errno::BADF.raw_os_error()),
            (Submission { file: 0, ..right }, -Errno::BADF.raw_os_error()),
            (Submission { file: u64::MAX, ..right }, -Errno::BADF.raw_os_error()),
            (Submission { buffer_offset: 8093, ..right }, -Errno::INVAL.raw_os_error()),
            (Submission { buffer_offset: u64::MAX - 50, ..right }, -Errno::INVAL.raw_os_error()),
            (Submission { length: u64::MAX, ..right }, -Errno::INVAL.raw_os_error()),
            (Submission { length: huge, ..right }, -Errno::INVAL.raw_os_error()),
            (Submission { offset: u64::MAX, ..right }, 0),
        ];
        for (nth, (submission, result)) in (0_u32..).zip(wrong) {
            raw.shared.set_submission(nth, &submission);
            raw.shared.submit(nth + 1);
            raw.socket.write_all(&[0]).unwrap();
            until("a completion", || raw.shared.completed() == nth + 1);
            assert_eq!(
                raw.shared.completion(nth),
                Completion { tag: 5, result: result.into() },
                "{submission:?}"
            );
        }

        // Randomise everything but the submission count, with occasional valid submissions.
        let mut submitted = wrong.len() as u32;
        for _ in 0..300 {
            raw.scribble(&mut random, 4);
            for _ in 0..random.random_range(0..8) {
                let submission = Submission {
                    kind: random.random_range(READ..=WRITE),
                    offset: random.random_range(0..400_000),
                    buffer_offset: random.random_range(0..9000),
                    length: random.random_range(0..9000),
                    ..right
                };
                raw.shared.set_submission(random.random(), &submission);
            }
            submitted = submitted.wrapping_add(random.random_range(1..=16));
            raw.shared.submit(submitted);
            raw.socket.write_all(&[random.random()]).unwrap();
            // Also while the mount is working, sparing the completion count.
            raw.scribble(&mut random, Layout::SLEEPS);
            until("all are completed", || raw.shared.completed() == submitted);
        }
        serves(&mut random);

        // More submissions than entries close this ring and no other.
        raw.socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        raw.shared.submit(submitted.wrapping_add(1 << 20));
        raw.socket.write_all(&[0]).unwrap();
        raw.socket.read_to_end(&mut Vec::new()).unwrap();
        for _ in 0..50 {
            let raw = RawRing::open(&file, hello);
            raw.scribble(&mut random, 0);
            let _ = (&raw.socket).write_all(&random_bytes(&mut random, 100));
            serves(&mut random);
        }
        drop(raw);
        until("all rings are unmapped", || mapped(hello) == 0);
        assert!(std::fs::read(&path).unwrap() == content);
    });
}

/// Compiles the example with the command in its first line.
fn example(directory: &Path) -> (PathBuf, PathBuf) {
    let mut library = std::env::current_exe().unwrap();
    while !library.join("libfs3ring.so").exists() {
        assert!(library.pop(), "libfs3ring.so was not built");
    }
    let ring = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ring");
    let program = directory.join("random_reads");
    let compiled = Command::new("cc")
        .args(["-std=c99", "-O1", "-Wall", "-Wextra", "-Werror", "-pedantic"])
        .arg(ring.join("examples/random_reads.c"))
        .arg(format!("-I{}", ring.join("include").display()))
        .arg(format!("-L{}", library.display()))
        .arg("-lfs3ring")
        .arg("-o")
        .arg(&program)
        .output()
        .unwrap();
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    (program, library)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_program_delays_nobody_and_its_ring_is_freed_when_it_is_killed() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = world.mount().await;
    tokio::task::block_in_place(|| {
        let directory = tempfile::tempdir().unwrap();
        let (program, library) = example(directory.path());
        run(&mount.path(), "head -c 1000000 /dev/urandom > f");
        let start = |seconds: &str| {
            let mut command = Command::new(&program);
            command
                .arg(mount.path().join("f"))
                .args(["4096", "32", seconds])
                .env("LD_LIBRARY_PATH", &library);
            command.stdout(Stdio::piped()).spawn().unwrap()
        };
        let whole = start("0.1").wait_with_output().unwrap();
        assert!(
            whole.status.success() && String::from_utf8_lossy(&whole.stdout).ends_with(" reads a second\n")
        );
        let hello = Hello { entries: 32, bytes: 32 * 4096 };
        let mut endless = start("1000");
        let reads = mount.fs.stats().reads;
        until("the program reads", || mapped(hello) == 1 && mount.fs.stats().reads > reads + 100);
        let pid = rustix::process::Pid::from_child(&endless);
        rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
        // A truncation waits for the reads of its file. With so many rings, one shares the program's shard.
        run(&mount.path(), "printf new > f");
        let file = File::open(mount.path().join("f")).unwrap();
        for mut ring in [(); 16].map(|()| Ring::open(&file, 1, 4096).unwrap()) {
            let id = ring.add(&file).unwrap();
            assert_eq!(read_one(&mut ring, id, 0, 100), b"new");
        }
        endless.kill().unwrap();
        endless.wait().unwrap();
        until("the killed program's ring is gone", || mapped(hello) == 0);
        run(&mount.path(), "rm f");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_continue_while_a_storage_server_restarts() {
    if skipped() {
        return;
    }
    let mut world = World::start().await;
    let mount = world.mount().await;
    let path = mount.path().join("f");
    let content = random_bytes(&mut ChaCha8Rng::seed_from_u64(3), 3_000_000);
    std::fs::write(&path, &content).unwrap();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let (report, finished_rounds) = std::sync::mpsc::channel::<()>();
    let reading = std::thread::spawn(move || {
        let mut random = ChaCha8Rng::seed_from_u64(4);
        let file = File::open(&path).unwrap();
        let mut ring = Ring::open(&file, 64, 1 << 20).unwrap();
        let id = ring.add(&file).unwrap();
        let mut rounds = 0;
        while stopped.try_recv().is_err() {
            let parts: Vec<_> = (0..64).map(|_| (random.random_range(0..2_990_000), 10_000)).collect();
            for (read, (offset, length)) in read(&mut ring, id, &parts).into_iter().zip(parts) {
                assert!(
                    read.as_deref() == Ok(&content[offset as usize..][..length]),
                    "{offset} in round {rounds}"
                );
            }
            rounds += 1;
            report.send(()).unwrap();
        }
        rounds
    });
    for node in 0..3 {
        world.restart_storage(node).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The second round from now begins after the restart.
        finished_rounds.try_iter().for_each(drop);
        assert_eq!(tokio::task::block_in_place(|| finished_rounds.iter().take(2).count()), 2);
    }
    stop.send(()).unwrap();
    assert!(tokio::task::block_in_place(|| reading.join()).unwrap() > 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mount_ends_with_its_last_open_file_not_its_last_ring() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mut mount: Mount = world.mount().await;
    std::fs::write(mount.path().join("f"), "content").unwrap();
    let file = File::open(mount.path().join("f")).unwrap();
    let mut ring = Ring::open(&file, 4, 4096).unwrap();
    let id = ring.add(&file).unwrap();
    let mounted = mount.mounted.take().unwrap();
    let unmounting = std::thread::spawn(move || mounted.unmount());
    tokio::task::block_in_place(|| {
        until("the mount is detached", || !mount.path().join("f").exists());
        // An open file keeps working as long as the mount process runs.
        assert_eq!(read_one(&mut ring, id, 0, 100), b"content");
        drop(file);
        unmounting.join().unwrap().unwrap();
        until("the ring has ended", || {
            let _ = ring.read(id, 0, 0, 1, 0);
            ring.wait(1, None).is_err_and(|error| error.kind() == ErrorKind::NotConnected)
        });
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_ring_reuses_each_buffer_as_soon_as_its_read_completes() {
    const SLOTS: usize = 32;
    const BYTES: usize = 20_000;
    if skipped() {
        return;
    }
    let world = World::start().await;
    let mount = world.mount().await;
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let (source, data) = (writable(&mount.path().join("samples")), random_bytes(&mut random, 1 << 20));
        source.write_all_at(&data, 0).unwrap();
        source.sync_all().unwrap();
        let mut ring = Ring::open(&source, SLOTS as _, SLOTS * BYTES).unwrap();
        let file = ring.add(&source).unwrap();
        let (mut free, mut offsets): (Vec<usize>, _) = ((0..SLOTS).collect(), [0; SLOTS]);
        for _ in 0..500 {
            for slot in free.drain(..) {
                offsets[slot] = random.random_range(0..data.len() - BYTES);
                ring.read(file, offsets[slot] as u64, slot * BYTES, BYTES, slot as u64).unwrap();
            }
            ring.wait(1, Some(Duration::from_secs(60))).unwrap();
            let Completion { tag, result } = ring.take().unwrap();
            let (slot, mut bytes) = (tag as usize, vec![0; BYTES]);
            ring.copy(slot * BYTES, &mut bytes);
            assert!(result == BYTES as i64 && bytes == data[offsets[slot]..][..BYTES]);
            free.push(slot);
        }
    });
}
