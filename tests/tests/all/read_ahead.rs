//! The bytes that a client fetches for slow and for shuffled readers.

use firefly_tests::Cluster;
use fs3_client::{Credentials, Durability, OpenMode};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

const READ_BYTES: usize = 128 << 10;
const READS: usize = 64;
const FILE_BYTES: usize = READS * READ_BYTES;

#[test]
fn readers_fetch_each_byte_once_and_see_later_writes() {
    let mut cluster = Cluster::start();
    let (writer, reader) = (cluster.mount(), cluster.mount());
    for name in ["changed", "shuffled"] {
        fs::write(writer.join(name), vec![1; FILE_BYTES]).unwrap();
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (fs, who) = (cluster.client().await, &Credentials::ROOT);
        // Reads bypass the read-ahead until the writer's close has arrived. Unlike a mount, a shutdown waits for that.
        let creator = cluster.client().await;
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let root = fs.resolve(who, b"/", true).await.unwrap().inode_id;
        let (_, file) = creator.create(who, root, b"unchanged", 0o644, true, mode).await.unwrap();
        file.write_at(0, &vec![1; FILE_BYTES], Durability::Buffered).await.unwrap();
        file.close().await.unwrap();
        creator.shutdown().await.unwrap();
        for (name, later_byte) in [("unchanged", 1), ("changed", 2)] {
            let id = fs.resolve(who, format!("/{name}").as_bytes(), true).await.unwrap().inode_id;
            let (_, file) = fs.open(who, id, OpenMode::default()).await.unwrap();
            for nth in 0..READS {
                let bytes = file.read_at((nth * READ_BYTES) as u64, READ_BYTES, false).await.unwrap();
                let expected = if nth <= READS / 4 { 1 } else { later_byte };
                assert!(*bytes == vec![expected; READ_BYTES], "read {nth} of {name}");
                if nth == READS / 4 {
                    // The reader's lease ends during this pause, so no recall announces the write.
                    tokio::time::sleep(Duration::from_millis(1600)).await;
                    if later_byte != 1 {
                        let other = File::options().write(true).open(writer.join(name)).unwrap();
                        other.write_all_at(&vec![later_byte; FILE_BYTES], 0).unwrap();
                    }
                }
            }
            assert!(later_byte != 1 || fs.stats().bytes_read == FILE_BYTES as u64, "{:?}", fs.stats());
        }
    });

    for nth in (0..READS).map(|nth| (nth * 37 + 11) % READS) {
        let file = File::open(reader.join("shuffled")).unwrap();
        file.read_exact_at(&mut vec![0; READ_BYTES], (nth * READ_BYTES) as u64).unwrap();
    }
    let fetched = fs3_mount::stats(&reader).unwrap().bytes_read as usize;
    assert!(fetched <= 2 * FILE_BYTES, "{fetched}");

    // Large samples, each with its own handle. The kernel reads up to a mebibyte past each.
    const SAMPLE_BYTES: usize = 3 << 20;
    fs::write(writer.join("large"), vec![1; 12 * SAMPLE_BYTES]).unwrap();
    for nth in [7, 1, 4] {
        let file = File::open(reader.join("large")).unwrap();
        file.read_exact_at(&mut vec![0; SAMPLE_BYTES], (nth * SAMPLE_BYTES) as u64).unwrap();
    }
    let fetched = fs3_mount::stats(&reader).unwrap().bytes_read as usize - fetched;
    assert!(fetched <= 2 * 3 * SAMPLE_BYTES, "{fetched}");
}
