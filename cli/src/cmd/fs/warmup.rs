//! `ff fs warmup`: prefetching of files into this node's page cache.

use super::print;
use anyhow::{Context as _, Result};
use firefly_console::plural;
use firefly_context::Global;
use firefly_types::{ByteSize, lock};
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

/// Files that are read concurrently.
const READER_THREADS: usize = 16;
const BUFFER_BYTES: usize = 1 << 20;

/// Finds the files below `paths`. Symlinks are not followed, because they may lead to another file system.
fn find(paths: &[PathBuf], found: &SyncSender<PathBuf>) -> Result<()> {
    let mut pending = paths.to_vec();
    while let Some(path) = pending.pop() {
        let context = || format!("cannot read {}", path.display());
        let kind = fs::symlink_metadata(&path).with_context(context)?.file_type();
        if kind.is_dir() {
            for entry in fs::read_dir(&path).with_context(context)? {
                pending.push(entry.with_context(context)?.path());
            }
        } else if kind.is_file() {
            found.send(path).context("the reader threads have stopped")?;
        }
    }
    Ok(())
}

/// Reads the queued files. Returns the number of files and bytes.
fn read(found: &Mutex<Receiver<PathBuf>>) -> Result<(u64, u64)> {
    let (mut buffer, mut read) = (vec![0; BUFFER_BYTES], Ok((0, 0)));
    loop {
        let Ok(path) = lock(found).recv() else { return read };
        // After a failure, keep draining the queue so that the producer does not block.
        let Ok((files, bytes)) = &mut read else { continue };
        match read_file(&path, &mut buffer) {
            Ok(length) => (*files, *bytes) = (*files + 1, *bytes + length),
            Err(error) if error.kind() == ErrorKind::NotFound => {} // Removed concurrently.
            Err(error) => read = Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }
}

fn read_file(path: &PathBuf, buffer: &mut [u8]) -> io::Result<u64> {
    let (mut file, mut bytes) = (File::open(path)?, 0);
    loop {
        match file.read(buffer) {
            Ok(0) => return Ok(bytes),
            Ok(length) => bytes += length as u64,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn read_all(paths: &[PathBuf]) -> Result<(u64, u64)> {
    let (sender, found) = sync_channel(1024);
    let found = Mutex::new(found);
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..READER_THREADS).map(|_| scope.spawn(|| read(&found))).collect();
        let traversal = find(paths, &sender);
        drop(sender);
        let read = readers.into_iter().map(|reader| reader.join().expect("no reader panics"));
        let read: Vec<(u64, u64)> = read.collect::<Result<_>>()?;
        traversal.map(|()| read.iter().fold((0, 0), |sum, (files, bytes)| (sum.0 + files, sum.1 + bytes)))
    })
}

pub(super) fn warmup(paths: &[PathBuf], global: &Global) -> Result<()> {
    let started = Instant::now();
    let (files, bytes) = read_all(paths)?;
    let seconds = started.elapsed().as_secs_f64();
    if global.json {
        return print(&json!({ "files": files, "bytes": bytes, "seconds": seconds }));
    }
    let rate = ByteSize((bytes as f64 / seconds.max(1e-9)) as u64);
    println!("{}, {} in {seconds:.2} s ({rate}/s)", plural(files, "file"), ByteSize(bytes));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_below_are_read_and_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        fs::create_dir_all(&deep).unwrap();
        for nth in 0..2000 {
            fs::write(deep.join(nth.to_string()), vec![1; nth % 7]).unwrap();
        }
        std::os::unix::fs::symlink("/proc/kmsg", deep.join("link")).unwrap();
        let bytes: u64 = (0..2000).map(|nth| nth % 7).sum();
        assert_eq!(read_all(&[dir.path().into()]).unwrap(), (2000, bytes));
        assert!(read_all(&[dir.path().join("absent")]).is_err());
    }
}
