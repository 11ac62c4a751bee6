//! `ff fs warmup`: reads files on a mount, so that this node has them in memory when a job begins.

use super::print;
use super::threads::join;
use crate::cmd::plural::plural;
use anyhow::{Context as _, Result};
use firefly_context::Global;
use firefly_types::{ByteSize, lock};
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

/// Files that are read at once.
const AT_ONCE: usize = 16;
const BUFFER: usize = 1 << 20;

/// Finds the files below `paths`. Links are not followed: what they lead to may be on another disk.
fn find(paths: &[PathBuf], found: &SyncSender<PathBuf>) -> Result<()> {
    let mut left = paths.to_vec();
    while let Some(path) = left.pop() {
        let seen = || format!("cannot read {}", path.display());
        let kind = fs::symlink_metadata(&path).with_context(seen)?.file_type();
        if kind.is_dir() {
            for entry in fs::read_dir(&path).with_context(seen)? {
                left.push(entry.with_context(seen)?.path());
            }
        } else if kind.is_file() {
            found.send(path).context("the reader threads have stopped")?;
        }
    }
    Ok(())
}

/// Reads what was found. Returns how many files and bytes that were.
fn read(found: &Mutex<Receiver<PathBuf>>) -> Result<(u64, u64)> {
    let (mut buffer, mut read) = (vec![0; BUFFER], Ok((0, 0)));
    loop {
        let Ok(path) = lock(found).recv() else { return read };
        // After a failure only what is found is taken, so that whoever looks for files does not wait.
        let Ok((files, bytes)) = &mut read else { continue };
        match read_file(&path, &mut buffer) {
            Ok(length) => (*files, *bytes) = (*files + 1, *bytes + length),
            Err(error) if error.kind() == ErrorKind::NotFound => {} // It was removed meanwhile.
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
        let readers: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(|| read(&found))).collect();
        let looked = find(paths, &sender);
        drop(sender);
        let read = join(readers)?;
        looked.map(|()| read.iter().fold((0, 0), |sum, (files, bytes)| (sum.0 + files, sum.1 + bytes)))
    })
}

pub(super) fn warmup(paths: &[PathBuf], global: &Global) -> Result<()> {
    let began = Instant::now();
    let (files, bytes) = read_all(paths)?;
    let seconds = began.elapsed().as_secs_f64();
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
