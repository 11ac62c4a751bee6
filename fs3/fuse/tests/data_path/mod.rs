//! The costs of the mount's reads and writes, as counts. The test plays the kernel, so that the mount and its client run
//! on one thread, which owns the counters.

use super::World;
use firefly_metrics::{Sample, Value};
use firefly_types::ByteSize;
use firefly_types::costs::Costs;
use fs3_client::{Credentials, Fs3, ROOT};
use fs3_fuse::{MountOptions, SimulatedMount};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::mpsc;

const MIB: usize = 1 << 20;

const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const CREATE: u32 = 35;

/// The size of `fuse_entry_out`, which precedes the handle in the reply to a create.
const ENTRY_BYTES: usize = 128;

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(bytes[at..at + 8].try_into().unwrap())
}

fn request(opcode: u32, unique: u64, inode: u64, body: &[u8]) -> Vec<u8> {
    let (head, ids) = (words(&[40 + body.len() as u32, opcode]), [unique, inode].map(u64::to_ne_bytes));
    [&head, ids.as_flattened(), &[0; 16], body].concat()
}

#[derive(Clone, Copy)]
struct Handle {
    inode: u64,
    number: u64,
    flags: u32,
}

impl Handle {
    /// `fuse_read_in` or `fuse_write_in`.
    fn io(self, offset: usize, len: usize) -> Vec<u8> {
        let position = [self.number, offset as u64].map(u64::to_ne_bytes);
        [position.as_flattened(), &words(&[len as u32, 0, 0, 0, self.flags, 0])].concat()
    }
}

struct Kernel {
    fs: Arc<Fs3>,
    mount: SimulatedMount,
    messages: mpsc::UnboundedReceiver<Vec<u8>>,
    replies: HashMap<u64, Vec<u8>>,
    unique: u64,
}

impl Kernel {
    fn new(fs: Arc<Fs3>) -> Self {
        let (sender, messages) = mpsc::unbounded_channel();
        let receive =
            Arc::new(move |bytes: &[u8]| sender.send(bytes.to_vec()).map_err(std::io::Error::other));
        let init = request(INIT, 2, 0, &words(&[7, 31, MIB as u32, 0]));
        let mount = SimulatedMount::new(fs.clone(), MountOptions::default(), receive, None, &init).unwrap();
        Self { fs, mount, messages, replies: HashMap::new(), unique: 2 }
    }

    fn send(&mut self, opcode: u32, inode: u64, body: &[u8]) -> u64 {
        self.unique += 2;
        self.mount.take(&request(opcode, self.unique, inode, body));
        self.unique
    }

    async fn reply(&mut self, unique: u64) -> Vec<u8> {
        while !self.replies.contains_key(&unique) {
            let message = self.messages.recv().await.unwrap();
            self.replies.insert(number(&message, 8), message);
        }
        let mut reply = self.replies.remove(&unique).unwrap();
        assert_eq!(reply[4..8], [0; 4], "request {unique} failed");
        reply.split_off(16)
    }

    async fn call(&mut self, opcode: u32, inode: u64, body: &[u8]) -> Vec<u8> {
        let unique = self.send(opcode, inode, body);
        self.reply(unique).await
    }

    async fn open(&mut self, inode: u64, flags: i32) -> Handle {
        let reply = self.call(OPEN, inode, &words(&[flags as u32, 0])).await;
        Handle { inode, number: number(&reply, 0), flags: flags as u32 }
    }

    /// Writes and syncs a new file, in requests of these sizes. Returns its inode and the copied bytes.
    async fn write_file(&mut self, name: &str, flags: i32, data: &[u8], sizes: &[usize]) -> (u64, usize) {
        let flags = (flags | libc::O_WRONLY) as u32;
        let body = [&words(&[flags, 0o644, 0, 0]), name.as_bytes(), b"\0"].concat();
        let reply = self.call(CREATE, ROOT, &body).await;
        let file = Handle { inode: number(&reply, 0), number: number(&reply, ENTRY_BYTES), flags };
        let (start, mut offset) = (Costs::now(), 0);
        for size in sizes {
            self.call(WRITE, file.inode, &[&file.io(offset, *size), &data[offset..offset + size]].concat())
                .await;
            offset += size;
        }
        self.call(FSYNC, file.inode, &[file.number, 0].map(u64::to_ne_bytes).concat()).await;
        (file.inode, Costs::since(start).copied_bytes as usize)
    }

    /// Sends the reads at once, and compares their replies with the file's `data`.
    async fn check_reads(&mut self, file: Handle, reads: &[(usize, usize)], data: &[u8]) {
        let sent: Vec<_> =
            reads.iter().map(|(at, len)| self.send(READ, file.inode, &file.io(*at, *len))).collect();
        for (unique, (at, len)) in sent.into_iter().zip(reads) {
            let expected = &data[data.len().min(*at)..data.len().min(at + len)];
            assert!(self.reply(unique).await == expected, "{len} bytes at {at}");
        }
    }
}

/// Runs a test on this thread, with the servers on others.
fn with_kernel(test: impl AsyncFnOnce(&mut Kernel)) {
    let servers = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let world = servers.block_on(World::with_layout(ByteSize(MIB as u64), 2));
    let client = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    client.block_on(async { test(&mut Kernel::new(world.connect().await)).await });
}

/// The calls with a batch of reads that the servers of this process have answered.
async fn batches() -> u64 {
    let samples = futures::future::join_all(firefly_metrics::collect()).await.concat();
    let calls = |sample: &Sample| match &sample.value {
        Value::Histogram(calls) if sample.labels.iter().any(|label| label == "read_batch") => calls.count(),
        _ => 0,
    };
    samples.iter().map(calls).sum()
}

fn pattern(len: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..4099_usize).map(|at| (at ^ at >> 8) as u8).collect();
    let mut data = period.repeat(len / period.len() + 1);
    data.truncate(len);
    data
}

#[test]
fn a_large_write_costs_one_copy() {
    with_kernel(async |kernel| {
        let data = pattern(3 * MIB);
        // From unaligned memory, the kernel's limit of 256 pages makes each request end before its chunk does.
        let unaligned = [MIB - 48, MIB, MIB];
        let cases: [(&str, i32, &[usize], usize); 6] = [
            ("buffered", 0, &[MIB; 3], 0),
            ("direct", libc::O_DIRECT, &[MIB; 3], 0),
            ("synced", libc::O_SYNC, &[MIB; 3], 0),
            ("appended", libc::O_APPEND, &[MIB; 3], 0),
            ("image", 0, &[110_000], 0),
            ("unaligned", 0, &unaligned, 2 * 48),
        ];
        for (name, flags, sizes, copied_twice) in cases {
            let (len, (_, copied)) = (sizes.iter().sum(), kernel.write_file(name, flags, &data, sizes).await);
            assert_eq!(copied, len + copied_twice, "{name}");
            let stored = kernel.fs.read_all(&Credentials::ROOT, format!("/{name}").as_bytes()).await.unwrap();
            assert!(stored == data[..len], "{name}");
            if name == "buffered" {
                println!("figure: copies.mount_write = {}", copied as f64 / len as f64);
            }
        }
    });
}

#[test]
fn reads_of_shared_handles_are_prefetched_once_or_batched() {
    with_kernel(async |kernel| {
        let data = pattern(32 * MIB);
        let (inode, _) = kernel.write_file("weights", 0, &data, &[MIB; 32]).await;

        // Two threads copy the halves of each tensor of 16 MiB from a mapping, which starts within a block.
        let file = kernel.open(inode, libc::O_RDONLY).await;
        for at in (0..8).chain(16..24).map(|block| block * MIB + MIB / 2) {
            kernel.check_reads(file, &[(at, MIB), (at + 8 * MIB, MIB)], &data).await;
        }
        let fetched = kernel.fs.stats().bytes_read as usize;
        assert!(fetched <= data.len() + 4 * MIB, "{fetched} bytes were fetched");

        // Asynchronous direct reads: unaligned, across chunks, and at and past the end.
        let file = kernel.open(inode, libc::O_RDONLY | libc::O_DIRECT).await;
        let reads: Vec<_> = (1..=66).map(|nth| (nth * MIB / 2 - 1000, 4096)).collect();
        let before = batches().await;
        kernel.check_reads(file, &reads, &data).await;
        let began = std::time::Instant::now();
        while batches().await == before {
            assert!(began.elapsed().as_secs() < 20, "no server has answered a batch");
            tokio::task::yield_now().await;
        }
    });
}
