//! Chunks that vanish from every replica: programs get EIO, and holes still read as zeros.

use firefly_local::Shape;
use firefly_tests::space::MIB;
use firefly_tests::{Cluster, eventually};
use firefly_types::{ChainId, DataId, Generation};
use fs3_client::{ChunkClient, Credentials, Fs3};
use fs3_core::layout::Layout;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

/// Removes the file's bytes from `offset` on from storage, bypassing the metadata server.
pub(crate) fn destroy_from(cluster: &Cluster, path: &str, offset: u64) {
    let options = crate::faults::client(cluster);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let fs = Fs3::connect(options.clone()).await.unwrap();
        let inode = fs.resolve(&Credentials::ROOT, path.as_bytes(), true).await.unwrap();
        let layout = inode.layout.unwrap();
        let layout =
            Layout::new(layout.chunk_bytes, layout.chains.into_iter().map(ChainId).collect()).unwrap();
        let chunks = ChunkClient::connect(&options.manager, options.identity).await.unwrap();
        chunks.cut(DataId(inode.data_id), Generation(inode.generation), &layout, offset).await.unwrap();
        chunks.close().await;
        fs.shutdown().await.unwrap();
    });
}

fn read(path: &Path, offset: u64) -> Result<u8, Option<i32>> {
    let mut byte = [0xff];
    File::open(path).unwrap().read_exact_at(&mut byte, offset).map_err(|error| error.raw_os_error())?;
    Ok(byte[0])
}

fn write(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(bytes, offset)?;
    file.sync_all()
}

fn punch_chunk(path: &Path, index: u64) {
    let offset = (index * MIB).to_string();
    let punched = Command::new("fallocate").args(["-p", "-l", "1MiB", "-o", &offset]).arg(path).status();
    assert!(punched.unwrap().success());
}

const EIO: Result<u8, Option<i32>> = Err(Some(libc::EIO));

#[test]
fn lost_data_are_an_error_and_holes_are_zeros() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 0, ..Shape::default() });
    cluster.configure("meta", |config| config.meta.as_mut().unwrap().settings.erasure_coding_delay_s = 0);
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let (writer, reader) = (cluster.mount(), cluster.mount());
    let chunk = vec![7; MIB as usize];
    for name in ["dense", "appended", "truncated", "cloned", "coded", "punched"] {
        fs::create_dir(writer.join(name)).unwrap();
        write(&writer.join(name).join("f"), 0, &chunk.repeat(4)).unwrap();
    }
    // Holes from a truncation, from a write beyond the end and from a punch. Another node fills one of them.
    File::create(writer.join("sparse")).unwrap().set_len(3 * MIB).unwrap();
    write(&writer.join("sparse"), 5 * MIB, &chunk.repeat(3)).unwrap();
    punch_chunk(&writer.join("sparse"), 6);
    write(&cluster.mount().join("sparse"), MIB, &chunk).unwrap();
    destroy_from(&cluster, "/sparse", 0);
    destroy_from(&cluster, "/dense/f", MIB + 8192);
    for name in ["appended", "truncated", "cloned", "coded", "punched"] {
        destroy_from(&cluster, &format!("/{name}/f"), 3 * MIB);
    }

    let dense = reader.join("dense/f");
    assert_eq!([0, MIB + 8191, MIB + 8192, 3 * MIB].map(|at| read(&dense, at)), [Ok(7), Ok(7), EIO, EIO]);
    let sparse = reader.join("sparse");
    let by_chunk: Vec<_> = (0..8).map(|index| read(&sparse, index * MIB)).collect();
    assert_eq!(by_chunk, [Ok(0), EIO, Ok(0), Ok(0), Ok(0), EIO, Ok(0), EIO]);
    cluster.ff(&["fs", "cat", "/sparse"]).fails(1, "are missing on chain");

    // Programs that skip holes do not skip lost data.
    assert!(fs::metadata(&sparse).unwrap().blocks() > 0);
    let copied = Command::new("cp").arg(&sparse).arg(cluster.dir().join("copy")).output().unwrap();
    assert!(String::from_utf8_lossy(&copied.stderr).contains("Input/output error"), "{copied:?}");

    // Nothing brings a lost chunk back as zeros.
    let refused = write(&writer.join("appended/f"), 4 * MIB - 1, b"more").unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    File::options().write(true).open(writer.join("truncated/f")).unwrap().set_len(3 * MIB + 100).unwrap();
    cluster.ff(&["fs", "clone", "/cloned/f", "/cloned/copy"]).ok();
    assert!(write(&writer.join("cloned/copy"), 3 * MIB + 8192, b"x").is_err());
    cluster.ff(&["fs", "erasure-coding", "on", "/coded", "--scheme", "2+1"]).ok();
    eventually("erasure coding refuses the file", || {
        cluster.ff(&["fs", "workers"]).ok().contains("cannot erasure-code")
    });
    for name in ["appended/f", "truncated/f", "cloned/f", "cloned/copy", "coded/f"] {
        assert_eq!([2 * MIB, 3 * MIB].map(|at| read(&reader.join(name), at)), [Ok(7), EIO], "{name}");
    }

    // The two repairs.
    write(&writer.join("appended/f"), 3 * MIB, &chunk).unwrap();
    punch_chunk(&writer.join("punched/f"), 3);
    assert_eq!(["appended/f", "punched/f"].map(|name| read(&reader.join(name), 3 * MIB)), [Ok(7), Ok(0)]);
}
