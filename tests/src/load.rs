//! A load that checks itself: clients overwrite cells of a few files at random and read them back,
//! past every cache, and note what was asked and answered when.

use crate::history::{Did, History, Operation};
use crate::storage_reader;
use firefly_net::Identity;
use firefly_types::ErrorKind;
use fs3_chunks::ChunkClient;
use fs3_client::{ClientOptions, Credentials, Durability, File, FileRange, Fs3, OpenMode};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Files written to.
pub const FILES: usize = 3;
/// Cells of a file.
pub const CELLS: usize = 192;
/// Bytes of a cell: half a block, so that overwrites keep a part of what they lie on.
const CELL: usize = 8192;
/// Cells that one operation touches at most.
const MOST: usize = 6;

/// Cells that are read in one call now and then.
const TOGETHER: usize = 24;

/// Patience of a client that only reads: one that is cut off with a server must not spend the cut on
/// chunks that are out of its reach, when what it is there for are the others.
const READER: Duration = Duration::from_millis(300);

/// The directory of the files.
const DIRECTORY: &str = "faults";
/// Each file has a chunk on each of the six chains. Otherwise a fault could miss the workload.
const LAYOUT: &[u8] = b"chunk=256KiB stripe=6";

/// The file that fills the disks.
const BALLAST: &str = "/ballast";

/// Everybody in the cluster's files may do everything here.
const ROOT: Credentials = Credentials::ROOT;

/// Notes what so many cells from the first on were read as.
fn note(
    bytes: &[u8],
    (file, first, count): (usize, usize, usize),
    (start, end): (u64, u64),
    history: &mut History,
) {
    assert_eq!(bytes.len(), count * CELL, "a read within the file was cut short");
    for (i, cell) in bytes.chunks(CELL).enumerate() {
        let tag = u64::from_le_bytes(cell[..8].try_into().expect("eight bytes"));
        let torn = cell.chunks(8).any(|word| word != tag.to_le_bytes());
        // A tag that was never written is what the checker looks for.
        let tag = if torn { u64::MAX } else { tag };
        history.add((file, first + i), Operation { did: Did::Read(tag), start, end: Some(end) });
    }
}

/// A file, the first cell and the number of cells for one operation.
fn pick_cells(rng: &mut ChaCha8Rng) -> (usize, usize, usize) {
    let (file, first) = (rng.random_range(0..FILES), rng.random_range(0..CELLS));
    (file, first, rng.random_range(1..=MOST).min(CELLS - first))
}

/// What the clients share.
pub struct Plan {
    /// Decides what is done.
    pub seed: u64,
    /// The manager's address.
    pub manager: String,
    /// How clients prove membership.
    pub identity: Identity,
    /// Where time begins.
    pub clock: Instant,
    /// Ends the load.
    pub stop: AtomicBool,
    /// Clients whose files are open.
    pub ready: AtomicU64,
    /// Operations answered.
    pub answered: AtomicU64,
    /// Writes among them.
    pub written: AtomicU64,
    /// Writes that ended in an error.
    pub unwritten: AtomicU64,
    /// Operations that ended in an error.
    pub failed: AtomicU64,
    /// No two writes have the same.
    tags: AtomicU64,
}

impl Plan {
    /// A load that has not begun.
    pub fn new(seed: u64, manager: String, identity: Identity) -> Arc<Self> {
        Arc::new(Self {
            seed,
            manager,
            identity,
            clock: Instant::now(),
            stop: AtomicBool::new(false),
            ready: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            written: AtomicU64::new(0),
            unwritten: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            tags: AtomicU64::new(1),
        })
    }

    fn now(&self) -> u64 {
        self.clock.elapsed().as_nanos() as u64 + 1
    }

    fn path(file: usize) -> String {
        format!("/{DIRECTORY}/{file}")
    }

    async fn connect(&self) -> Arc<Fs3> {
        let options = ClientOptions::new(self.manager.clone(), self.identity.clone());
        Fs3::connect(options).await.expect("a client connects before anything is broken")
    }

    /// Makes the files: full of holes, which read as tag 0.
    pub async fn prepare(&self) {
        let fs = self.connect().await;
        let directory =
            fs.mkdir(&ROOT, fs3_client::ROOT, DIRECTORY.as_bytes(), 0o755).await.expect("mkdir succeeds");
        fs.setxattr(&ROOT, directory.inode_id, b"fs3.layout", LAYOUT, 0).await.expect("the layout is valid");
        for file in 0..FILES {
            let made = fs.create_at(&ROOT, Self::path(file).as_bytes(), 0o644).await.expect("a file");
            made.extend((CELLS * CELL) as u64).await.expect("its length");
            made.close().await.expect("closing it");
        }
        fs.shutdown().await.expect("a shutdown");
    }

    async fn open(&self, fs: &Arc<Fs3>) -> Vec<File> {
        let mut files = Vec::new();
        for file in 0..FILES {
            let inode = fs.resolve(&ROOT, Self::path(file).as_bytes(), true).await.expect("it is there");
            let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
            files.push(fs.open(&ROOT, inode.inode_id, mode).await.expect("it opens").1);
        }
        files
    }

    /// One client with `workers` operations at a time, until the end. `writes`: out of ten operations.
    pub async fn run(self: Arc<Self>, client: u64, workers: u64, writes: u32) -> History {
        let fs = self.connect().await;
        let files = Arc::new(self.open(&fs).await);
        self.ready.fetch_add(1, Ordering::Relaxed);
        let lanes = (0..workers).map(|worker| {
            let (plan, fs, files) = (Arc::clone(&self), Arc::clone(&fs), Arc::clone(&files));
            let rng = ChaCha8Rng::seed_from_u64(plan.seed ^ (client << 32 | worker << 16));
            tokio::spawn(plan.work(fs, files, rng, writes))
        });
        let mut history = History::default();
        for lane in lanes.collect::<Vec<_>>() {
            history.merge(lane.await.expect("a worker ends"));
        }
        history
    }

    /// As [`Plan::run`] for a client that only reads, and goes on when it is cut off from the metadata server.
    pub async fn run_reader(self: Arc<Self>, client: u64, workers: u64) -> History {
        let (fs, mut files) = (self.connect().await, Vec::new());
        for file in 0..FILES {
            files.push(fs.resolve(&ROOT, Self::path(file).as_bytes(), true).await.expect("it is there"));
        }
        fs.shutdown().await.expect("a shutdown");
        let storage = ChunkClient::connect(&self.manager, self.identity.clone()).await;
        let storage = storage.expect("a client connects before anything is broken");
        self.ready.fetch_add(1, Ordering::Relaxed);
        let work = async |worker: u64| {
            let mut rng = ChaCha8Rng::seed_from_u64(self.seed ^ (client << 32 | worker << 16));
            let mut history = History::default();
            while !self.stop.load(Ordering::Relaxed) {
                let (file, first, count) = pick_cells(&mut rng);
                let start = self.now();
                let read = storage_reader::read(&storage, &files[file], (first * CELL) as u64, count * CELL);
                // A read that is given up has no effect, so it is not recorded.
                if let Ok(Ok(data)) = tokio::time::timeout(READER, read).await {
                    note(&data, (file, first, count), (start, self.now()), &mut history);
                    self.answered.fetch_add(1, Ordering::Relaxed);
                } else {
                    self.failed.fetch_add(1, Ordering::Relaxed);
                }
            }
            history
        };
        let mut history = History::default();
        for lane in futures::future::join_all((0..workers).map(work)).await {
            history.merge(lane);
        }
        history
    }

    async fn work(
        self: Arc<Self>,
        fs: Arc<Fs3>,
        files: Arc<Vec<File>>,
        mut rng: ChaCha8Rng,
        writes: u32,
    ) -> History {
        let mut history = History::default();
        while !self.stop.load(Ordering::Relaxed) {
            let (file, first, count) = pick_cells(&mut rng);
            let is_fine = match rng.random_range(0..10) < writes {
                true => self.write(&files, file, first, count, &mut history).await,
                false if rng.random_bool(0.2) => {
                    self.read_together(&fs, &files, &mut rng, &mut history).await
                }
                false => self.read(&files, file, first, count, &mut history).await,
            };
            (if is_fine { &self.answered } else { &self.failed }).fetch_add(1, Ordering::Relaxed);
        }
        history
    }

    async fn write(
        &self,
        files: &[File],
        file: usize,
        first: usize,
        count: usize,
        history: &mut History,
    ) -> bool {
        let tag = self.tags.fetch_add(1, Ordering::Relaxed);
        let bytes: Vec<u8> = tag.to_le_bytes().iter().copied().cycle().take(count * CELL).collect();
        let start = self.now();
        let result = files[file].write_at((first * CELL) as u64, &bytes, Durability::Direct).await;
        // After an error nobody knows: parts of it may take effect, now or later.
        let end = result.is_ok().then(|| self.now());
        for cell in first..first + count {
            history.add((file, cell), Operation { did: Did::Write(tag), start, end });
        }
        (if result.is_ok() { &self.written } else { &self.unwritten }).fetch_add(1, Ordering::Relaxed);
        result.is_ok()
    }

    async fn read(
        &self,
        files: &[File],
        file: usize,
        first: usize,
        count: usize,
        history: &mut History,
    ) -> bool {
        let start = self.now();
        let Ok(data) = files[file].read_at((first * CELL) as u64, count * CELL, true).await else {
            return false;
        };
        note(&data, (file, first, count), (start, self.now()), history);
        true
    }

    /// Reads cells of all files in one call, as who loads samples does. Says whether all were read.
    async fn read_together(
        &self,
        fs: &Fs3,
        files: &[File],
        rng: &mut ChaCha8Rng,
        history: &mut History,
    ) -> bool {
        let cells = |_| (rng.random_range(0..FILES), rng.random_range(0..CELLS));
        let cells: Vec<(usize, usize)> = (0..TOGETHER).map(cells).collect();
        let range = |(file, cell): &(usize, usize)| FileRange {
            file: &files[*file],
            offset: (cell * CELL) as u64,
            len: CELL,
        };
        let ranges: Vec<FileRange<'_>> = cells.iter().map(range).collect();
        let start = self.now();
        let results = fs.read_ranges(&ranges).await;
        let (end, mut is_fine) = (self.now(), true);
        for ((file, cell), result) in cells.into_iter().zip(results) {
            match result {
                Ok(data) => note(&data, (file, cell, 1), (start, end), history),
                Err(_) => is_fine = false,
            }
        }
        is_fine
    }

    /// Writes 4 KiB after 4 KiB, each durable before the next, at random places on all chains. Returns
    /// the longest time between two answers, and how many there were.
    pub async fn stream(self: Arc<Self>) -> (Duration, u64) {
        let fs = self.connect().await;
        let files = self.open(&fs).await;
        self.ready.fetch_add(1, Ordering::Relaxed);
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed);
        let (mut longest, mut count, mut last) = (Duration::ZERO, 0, Instant::now());
        while !self.stop.load(Ordering::Relaxed) {
            let offset = rng.random_range(0..CELLS * CELL / 4096) * 4096;
            let file = &files[rng.random_range(0..FILES)];
            file.write_at(offset as u64, &[7; 4096], Durability::Direct).await.expect("a retried write");
            longest = longest.max(last.elapsed());
            (last, count) = (Instant::now(), count + 1);
        }
        (longest, count)
    }

    /// Writes a file until no chain has room left for it, or it has so many bytes. Returns how many went
    /// in, and how many pieces were refused.
    pub async fn fill_disks(&self, most: u64) -> (u64, u64) {
        let fs = self.connect().await;
        let file = fs.create_at(&ROOT, BALLAST.as_bytes(), 0o644).await.expect("a file");
        let piece = vec![1; 1 << 20];
        let (mut offset, mut written, mut refused, mut in_all) = (0, 0, 0, 0);
        // The chunks of a file go round its chains, and not all are full at the same time.
        while refused < 24 && offset < most {
            match file.write_at(offset, &piece, Durability::Direct).await {
                Ok(()) => (written, refused) = (written + piece.len() as u64, 0),
                Err(error) if error.kind() == ErrorKind::NoSpace => {
                    (refused, in_all) = (refused + 1, in_all + 1);
                }
                Err(error) => panic!("a write to a cluster that fills up: {error}"),
            }
            offset += piece.len() as u64;
        }
        file.close().await.expect("closing it");
        fs.shutdown().await.expect("a shutdown");
        (written, in_all)
    }

    /// Takes back [`Plan::fill_disks`].
    pub async fn give_room(&self) {
        let fs = self.connect().await;
        fs.remove_at(&ROOT, BALLAST.as_bytes(), false).await.expect("removing a file from a full cluster");
        fs.shutdown().await.expect("a shutdown");
    }

    /// Reads everything a few times with a client of its own, so that every replica is asked.
    pub async fn read_all(&self) -> History {
        let fs = self.connect().await;
        let files = self.open(&fs).await;
        let mut history = History::default();
        for _ in 0..4 {
            for file in 0..FILES {
                for first in (0..CELLS).step_by(MOST) {
                    let count = MOST.min(CELLS - first);
                    if !self.read(&files, file, first, count, &mut history).await {
                        history.unreadable = Some(file);
                        return history;
                    }
                }
            }
        }
        history
    }
}
