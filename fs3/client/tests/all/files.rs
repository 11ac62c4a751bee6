//! Files against a model: buffering, striping, truncation, holes, several handles and clients.

use crate::fakes::{CHUNK, Cluster};
use firefly_types::ErrorKind;
use fs3_client::{ClientOptions, Credentials, Durability, File, Fs3, OpenMode, ROOT, SetAttr};
use rand::RngExt;
use std::sync::Arc;

const ME: Credentials = Credentials::ROOT;
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

async fn new_file(fs: &Arc<Fs3>, name: &str) -> File {
    fs.create(&ME, ROOT, name.as_bytes(), 0o644, true, WRITE).await.unwrap().1
}

async fn truncate(fs: &Fs3, file: &File, length: u64) {
    let change = SetAttr { length: Some(length), ..SetAttr::default() };
    let attr = fs.setattr(&ME, file.inode_id(), &change).await.unwrap();
    assert_eq!(attr.length, length);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffered_bytes_and_length_are_seen_at_once_and_published_at_close() {
    let cluster = Cluster::start().await;
    let (fs, other) = (cluster.connect().await, cluster.connect().await);
    let file = new_file(&fs, "f").await;
    file.write_at(10, b"hello", Durability::Buffered).await.unwrap();
    assert_eq!(cluster.storage.state.lock().unwrap().requests, 0);
    assert_eq!(fs.getattr(file.inode_id()).await.unwrap().length, 15);
    let second = fs.open(&ME, file.inode_id(), OpenMode::default()).await.unwrap().1;
    assert_eq!(&*second.read_at(0, 100, false).await.unwrap(), b"\0\0\0\0\0\0\0\0\0\0hello");
    assert_eq!(other.getattr(file.inode_id()).await.unwrap().length, 0);
    file.flush().await.unwrap();
    assert_eq!(other.read_all(&ME, b"/f").await.unwrap(), b"\0\0\0\0\0\0\0\0\0\0hello");
    file.close().await.unwrap();
    second.close().await.unwrap();
    cluster.wait_for_closes().await;
    assert_eq!(fs.stats().dirty_bytes, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_small_writes_become_whole_chunks_on_both_chains() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    let mut data = vec![0u8; 8 * CHUNK as usize + 100];
    rand::rng().fill(&mut data[..]);
    for (nth, part) in data.chunks(1000).enumerate() {
        file.write_at(nth as u64 * 1000, part, Durability::Buffered).await.unwrap();
    }
    file.close().await.unwrap();
    {
        let state = cluster.storage.state.lock().unwrap();
        let mut sizes = state.update_sizes.clone();
        sizes.sort_unstable();
        // A chunk's end sends it; what follows is never split further than once.
        assert_eq!(sizes.iter().sum::<u32>() as usize, data.len());
        assert!(sizes.iter().filter(|s| **s == CHUNK).count() >= 6, "{sizes:?}");
        assert!(state.chunks.keys().any(|(t, _)| *t == 11) && state.chunks.keys().any(|(t, _)| *t == 22));
    }
    assert!(fs.read_all(&ME, b"/f").await.unwrap() == data);
}

/// Random operations of two handles against a flat model, as fsx does on a mount.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_operations_match_a_flat_model() {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(seed);
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let first = new_file(&fs, "f").await;
    let second = fs.open(&ME, first.inode_id(), WRITE).await.unwrap().1;
    let mut model: Vec<u8> = Vec::new();
    const MOST: u64 = 5 * CHUNK as u64;
    for step in 0..1500 {
        let file = if rng.random() { &first } else { &second };
        let offset = rng.random_range(0..MOST);
        let len = rng.random_range(1..=(MOST - offset).min(90_000)) as usize;
        let end = offset as usize + len;
        match rng.random_range(0..20) {
            0..7 => {
                let mut data = vec![0u8; len];
                rng.fill(&mut data[..]);
                let durability = match rng.random_range(0..6) {
                    0 => Durability::Direct,
                    1 => Durability::Synced,
                    _ => Durability::Buffered,
                };
                match file.try_write_at(offset, &data).filter(|_| durability == Durability::Buffered) {
                    Some(result) => result.unwrap(),
                    None => file.write_at(offset, &data, durability).await.unwrap(),
                }
                model.resize(model.len().max(end), 0);
                model[offset as usize..end].copy_from_slice(&data);
            }
            7..14 => {
                // Mostly sequential from some place, so that read-ahead takes part.
                let mut at = offset;
                for _ in 0..rng.random_range(1..4) {
                    let got = file.read_at(at, len, rng.random_range(0..4) == 0).await.unwrap();
                    let from = (at as usize).min(model.len());
                    let to = (at as usize + len).min(model.len());
                    assert!(*got == model[from..to], "step {step}: read {at}+{len} of {}", model.len());
                    at += len as u64;
                }
            }
            14..16 => {
                truncate(&fs, file, offset).await;
                model.resize(offset as usize, 0);
            }
            16 => {
                let keep = rng.random();
                file.zero_range(offset, len as u64, keep).await.unwrap();
                if !keep {
                    model.resize(model.len().max(end), 0);
                }
                let (from, to) = ((offset as usize).min(model.len()), end.min(model.len()));
                model[from..to].fill(0);
            }
            17 => {
                file.extend(end as u64).await.unwrap();
                model.resize(model.len().max(end), 0);
            }
            18 => file.fsync().await.unwrap(),
            _ => {
                let at = file.append(b"tail", Durability::Buffered).await.unwrap();
                assert_eq!(at, model.len() as u64);
                model.extend_from_slice(b"tail");
                if model.len() as u64 > MOST {
                    truncate(&fs, file, MOST / 2).await;
                    model.truncate(MOST as usize / 2);
                }
            }
        }
        assert_eq!(file.length(), model.len() as u64, "step {step}");
    }
    first.close().await.unwrap();
    second.close().await.unwrap();
    let other = cluster.connect().await;
    assert!(other.read_all(&ME, b"/f").await.unwrap() == model);
    assert_eq!(fs.stats().dirty_bytes, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_cuts_the_boundary_chunk_and_removes_the_rest() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    let data = vec![7u8; 6 * CHUNK as usize];
    file.write_at(0, &data, Durability::Buffered).await.unwrap();
    truncate(&fs, &file, u64::from(CHUNK) + 10).await;
    {
        let state = cluster.storage.state.lock().unwrap();
        let mut left: Vec<_> = state.chunks.iter().map(|((t, (_, _, i)), b)| (*i, *t, b.len())).collect();
        left.sort_unstable();
        let whole = CHUNK as usize;
        assert_eq!(left, [(0, 11, whole), (0, 12, whole), (1, 21, 10), (1, 22, 10)]);
    }
    truncate(&fs, &file, u64::from(CHUNK) + 30).await;
    let tail = file.read_at(u64::from(CHUNK), 100, false).await.unwrap();
    assert_eq!(&*tail, &[[7u8; 10].as_slice(), &[0; 20]].concat()[..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn o_trunc_drops_what_waits_and_starts_a_new_generation() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let old = new_file(&fs, "f").await;
    old.write_at(0, b"old bytes", Durability::Buffered).await.unwrap();
    let (attr, new) = fs.open(&ME, old.inode_id(), OpenMode { truncate: true, ..WRITE }).await.unwrap();
    assert_eq!((attr.length, fs.stats().dirty_bytes), (0, 0));
    new.write_at(2, b"new", Durability::Buffered).await.unwrap();
    assert_eq!(&*old.read_at(0, 100, false).await.unwrap(), b"\0\0new");
    new.close().await.unwrap();
    old.close().await.unwrap();
    assert_eq!(fs.read_all(&ME, b"/f").await.unwrap(), b"\0\0new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_data_is_bounded_in_memory() {
    let cluster = Cluster::start().await;
    let options = fs3_client::ClientOptions { dirty_bytes: 4 << 20, ..cluster.options() };
    let fs = Fs3::connect(options).await.unwrap();
    let files = [new_file(&fs, "a").await, new_file(&fs, "b").await];
    // Scattered small writes never fill a chunk: only the bound makes them leave.
    for nth in 0..600u64 {
        let file = &files[nth as usize % 2];
        file.write_at(nth * 100_000, &[nth as u8; 20_000], Durability::Buffered).await.unwrap();
        assert!(fs.stats().dirty_bytes <= 4 << 20);
    }
    for file in &files {
        file.close().await.unwrap();
    }
    assert_eq!(fs.stats().dirty_bytes, 0);
    assert_eq!(fs.stats().bytes_written, 600 * 20_000);
    assert!(cluster.storage.state.lock().unwrap().most_parallel > 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlinked_file_stays_readable_until_closed() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    file.write_at(0, b"still here", Durability::Buffered).await.unwrap();
    fs.unlink(&ME, ROOT, b"f", false).await.unwrap();
    file.fsync().await.unwrap();
    assert_eq!(&*file.read_at(0, 100, true).await.unwrap(), b"still here");
    assert_eq!(fs.read_all(&ME, b"/f").await.unwrap_err().kind(), ErrorKind::NotFound);
    file.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paths_follow_links_list_and_remove_trees() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    fs.create_dirs(&ME, b"/a/b/c", 0o755).await.unwrap();
    fs.create_dirs(&ME, b"/a/b", 0o755).await.unwrap();
    fs.write_all(&ME, b"/a/b/c/f", b"x").await.unwrap();
    let a = fs.resolve(&ME, b"/a", true).await.unwrap().inode_id;
    fs.symlink(&ME, a, b"link", b"b/./c").await.unwrap();
    fs.symlink(&ME, a, b"up", b"../a/b").await.unwrap();
    fs.symlink(&ME, a, b"loop", b"loop").await.unwrap();
    assert_eq!(fs.read_all(&ME, b"/a/link/f").await.unwrap(), b"x");
    assert_eq!(fs.read_all(&ME, b"/a/up/c/../../up/c/f").await.unwrap(), b"x");
    assert_eq!(fs.resolve(&ME, b"/a/loop", true).await.unwrap_err().kind(), ErrorKind::Loop);
    assert_eq!(fs.resolve(&ME, b"/a/b/c/f/g", true).await.unwrap_err().kind(), ErrorKind::NotDirectory);
    let names: Vec<_> = fs.list_inode(&ME, a).await.unwrap().into_iter().map(|e| e.name).collect();
    assert_eq!(names, [b"b".to_vec(), b"link".to_vec(), b"loop".to_vec(), b"up".to_vec()]);
    assert_eq!(fs.remove_at(&ME, b"/a", false).await.unwrap_err().kind(), ErrorKind::IsDirectory);
    assert_eq!(fs.remove_at(&ME, b"/a", true).await.unwrap(), 7);
    assert_eq!(fs.resolve(&ME, b"/a", true).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_garbage_workers_client_removes_every_chunk() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    file.write_at(0, &vec![1; 5 * CHUNK as usize], Durability::Buffered).await.unwrap();
    file.close().await.unwrap();
    let attr = fs.getattr(file.inode_id()).await.unwrap();
    let chunks = fs3_client::ChunkClient::connect(&cluster.manager, cluster.identity.clone()).await.unwrap();
    let layout = fs3_core::layout::Layout::new(CHUNK, vec![1.into(), 2.into()]).unwrap();
    let removed = chunks.remove_range(attr.data_id.into(), attr.generation.into(), &layout, 2).await.unwrap();
    assert_eq!(removed, 6);
    assert_eq!(cluster.storage.state.lock().unwrap().chunks.len(), 4);
    chunks.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_removes_every_byte_behind_a_length() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    file.write_at(0, &vec![1; 5 * CHUNK as usize], Durability::Buffered).await.unwrap();
    file.close().await.unwrap();
    let attr = fs.getattr(file.inode_id()).await.unwrap();
    let chunks = fs3_client::ChunkClient::connect(&cluster.manager, cluster.identity.clone()).await.unwrap();
    let layout = fs3_core::layout::Layout::new(CHUNK, vec![1.into(), 2.into()]).unwrap();
    let cut = async |length| {
        chunks.cut(attr.data_id.into(), attr.generation.into(), &layout, length).await.unwrap();
        let state = cluster.storage.state.lock().unwrap();
        // Each of them is on two targets.
        state.chunks.values().map(|chunk| chunk.len() as u64).sum::<u64>() / 2
    };
    let (chunk, all) = (u64::from(CHUNK), 5 * u64::from(CHUNK));
    for (length, left) in [
        (layout.max_length(), all),
        (4 * chunk, 4 * chunk),
        (2 * chunk + 7, 2 * chunk + 7),
        (7, 7),
        (7, 7),
        (0, 0),
    ] {
        assert_eq!(cut(length).await, left, "cut at {length}");
    }
    chunks.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_opens_a_session_only_if_it_takes_long() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    file.write_at(0, b"hello", Durability::Buffered).await.unwrap();
    file.close().await.unwrap();
    let id = file.inode_id();
    let open = async |fs: &Fs3| fs.open(&ME, id, OpenMode::default()).await.unwrap().1;
    let sessions = || cluster.meta.state.lock().unwrap().opened;
    for _ in 0..100 {
        let reader = open(&fs).await;
        assert_eq!(&*reader.read_at(0, 100, false).await.unwrap(), b"hello");
        reader.close().await.unwrap();
        drop(open(&fs).await);
    }
    assert_eq!(sessions(), 0);
    let options = ClientOptions { publish_every: std::time::Duration::from_millis(1), ..cluster.options() };
    let long = open(&*Fs3::connect(options).await.unwrap()).await;
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while cluster.meta.state.lock().unwrap().sessions.is_empty() {
        assert!(std::time::Instant::now() < deadline, "a handle that stays open has no session");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    // The session keeps the file, and ends with the handle.
    fs.unlink(&ME, ROOT, b"f", false).await.unwrap();
    assert_eq!(fs.getattr(file.inode_id()).await.unwrap().length, 5);
    long.close().await.unwrap();
    cluster.wait_for_closes().await;
    assert_eq!(sessions(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_share_a_session_until_the_last_closes_or_a_handover_separates_them() {
    let cluster = Cluster::start().await;
    let publish_every = std::time::Duration::from_millis(200);
    let fs = Fs3::connect(ClientOptions { publish_every, ..cluster.options() }).await.unwrap();
    let file = new_file(&fs, "f").await;
    file.close().await.unwrap();
    cluster.wait_for_closes().await;
    let sessions = || cluster.meta.state.lock().unwrap().sessions.len();
    for is_handed_over in [false, true] {
        let open = |_| async { fs.open(&ME, file.inode_id(), OpenMode::default()).await.unwrap().1 };
        let mut readers = futures::future::join_all((0..50).map(open)).await;
        while sessions() == 0 {
            tokio::time::sleep(publish_every).await;
        }
        tokio::time::sleep(2 * publish_every).await;
        // The opens may span several passes.
        assert!(sessions() < 10, "{} sessions", sessions());
        if is_handed_over {
            fs.flush_for_handover().await.unwrap();
            assert_eq!(sessions(), readers.len());
        }
        let last = readers.pop().unwrap();
        for reader in readers {
            reader.close().await.unwrap();
        }
        fs.flush_for_handover().await.unwrap();
        assert_eq!(sessions(), 1);
        last.close().await.unwrap();
        cluster.wait_for_closes().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_blocks_are_read_ahead_only_of_what_is_read_in_sequence() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    let data = vec![7; 4_000_000];
    file.write_at(0, &data, Durability::Synced).await.unwrap();
    let file = fs.open(&ME, file.inode_id(), OpenMode::default()).await.unwrap().1;
    for offset in (1..40).map(|nth| nth * 100_000) {
        assert_eq!(file.read_at(offset, 4_096, false).await.unwrap().len(), 4_096);
    }
    assert_eq!(fs.stats().bytes_read, 39 * 4_096, "samples in order are no stream");
    // As the kernel sends them: two at a time, and the later one may come first.
    let file = fs.open(&ME, file.inode_id(), OpenMode::default()).await.unwrap().1;
    for pair in (0..30).step_by(2) {
        for nth in [pair + 1, pair] {
            file.read_at(nth * 131_072, 131_072, false).await.unwrap();
        }
    }
    assert!(fs.stats().readahead_hits >= 20, "{}", fs.stats().readahead_hits);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_steps_are_read_ahead_and_show_what_is_written_meanwhile() {
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let file = new_file(&fs, "f").await;
    let mut data: Vec<u8> = (0..4_000_000u32).map(|nth| (nth % 251) as u8).collect();
    file.write_at(0, &data, Durability::Synced).await.unwrap();
    let (step, len) = (CHUNK as usize / 2 + 30_000, 5000);
    for nth in 1..data.len() / step {
        let (at, next) = (nth * step, (nth + 1) * step);
        assert!(*file.read_at(at as u64, len, false).await.unwrap() == data[at..at + len], "step {nth}");
        if nth == 10 {
            let (read, began) = (fs.stats().bytes_read, std::time::Instant::now());
            while fs.stats().bytes_read < 15 * len as u64 {
                assert!(began.elapsed().as_secs() < 20, "{read} bytes were read, and none ahead");
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        }
        // Into what is fetched already: once it stays in the buffer, once it does not.
        if nth > 10 && nth % 2 == 0 && next + len <= data.len() {
            let durability = if nth % 4 == 0 { Durability::Buffered } else { Durability::Direct };
            data[next + 100..next + 200].fill(nth as u8);
            file.write_at(next as u64 + 100, &data[next + 100..next + 200], durability).await.unwrap();
        }
    }
}

// More threads than questions that the meta server leaves without an answer here.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn overwrites_wait_for_storage_and_together_for_their_time() {
    let cluster = Cluster::start().await;
    let options = ClientOptions { publish_every: std::time::Duration::from_secs(3600), ..cluster.options() };
    let fs = Fs3::connect(options).await.unwrap();
    let file = Arc::new(new_file(&fs, "f").await);
    let many = 32;
    file.write_at(0, &vec![1; 4096 * many], Durability::Synced).await.unwrap();
    let syncs = || cluster.meta.state.lock().unwrap().syncs;
    let before = syncs();
    // O_DSYNC and fdatasync: nobody needs the time to find the data.
    file.write_at(4096, &[2; 4096], Durability::DataSynced).await.unwrap();
    file.write_at(8192, &[3; 4096], Durability::Buffered).await.unwrap();
    file.fdatasync().await.unwrap();
    assert_eq!(syncs(), before);
    let other = cluster.connect().await;
    let found = other.read_all(&ME, b"/f").await.unwrap();
    assert_eq!((found[4096], found[8192]), (2, 3));
    // The length, they do.
    file.write_at(4096 * many as u64, &[4], Durability::DataSynced).await.unwrap();
    file.write_at(4096 * many as u64 + 1, &[5], Durability::Buffered).await.unwrap();
    file.fdatasync().await.unwrap();
    assert_eq!(syncs(), before + 2);
    assert_eq!(cluster.meta.state.lock().unwrap().inodes[&file.inode_id()].length, 4096 * many as u64 + 2);

    // O_SYNC: the server answers the first one when all others wait.
    let before = syncs();
    let writes = {
        let _no_answer = cluster.meta.state.lock().unwrap();
        let write = |nth: usize| {
            let file = file.clone();
            tokio::spawn(
                async move { file.write_at(4096 * nth as u64, &[6; 4096], Durability::Synced).await },
            )
        };
        let writes: Vec<_> = (0..many).map(write).collect();
        std::thread::sleep(std::time::Duration::from_millis(500));
        writes
    };
    for write in writes {
        write.await.unwrap().unwrap();
    }
    let published = syncs() - before;
    assert!((1..=3).contains(&published), "{published} publications of {many} writes");
}
