//! Reads of file contents and extended attributes from fs3.

use crate::node::{Holes, Xattrs, data_ranges};
use anyhow::{Result, ensure};
use fs3_client::{Credentials, File, Fs3, Inode, OpenMode};
use std::ops::Range;
use std::sync::Arc;

/// Further holes of a file are read as data unless they are large, which bounds the size of its node.
const MAX_HOLES: usize = 1 << 16;
const MIN_LARGE_HOLE_BYTES: u64 = 4 << 20;

/// A connection to fs3, and the user for whom an operation acts.
#[derive(Clone)]
pub struct Client {
    /// The connection.
    pub fs: Arc<Fs3>,
    /// The user.
    pub who: Credentials,
}

impl Client {
    pub(crate) fn without_umask(&self) -> Self {
        Self { fs: self.fs.clone(), who: Credentials { umask: 0, ..self.who.clone() } }
    }

    /// Sorted by name.
    pub(crate) async fn xattrs(&self, inode: u64) -> Result<Xattrs> {
        let (mut names, mut xattrs) = (self.fs.listxattr(&self.who, inode).await?, Vec::new());
        names.sort();
        for name in names {
            let value = self.fs.getxattr(&self.who, inode, &name).await?;
            xattrs.push((name, value));
        }
        Ok(xattrs)
    }
}

/// An open file of a snapshot.
pub(crate) struct Content {
    file: File,
    pub(crate) size: u64,
    pub(crate) holes: Holes,
}

impl Content {
    pub(crate) async fn open(client: &Client, inode: &Inode) -> Result<Self> {
        let (opened, file) = client.fs.open(&client.who, inode.inode_id, OpenMode::default()).await?;
        // A view number is reused some time after its snapshot's deletion.
        ensure!(
            (opened.snapshot_id, opened.length) == (inode.snapshot_id, inode.length),
            "the file in the snapshot is not the one that was listed"
        );
        let (size, mut holes, mut at) = (inode.length, Vec::new(), 0);
        while opened.has_holes && at < size {
            let Some(start) = file.seek(at, false).await?.filter(|start| *start < size) else { break };
            at = file.seek(start, true).await?.unwrap_or(size);
            ensure!(at > start, "the servers report both a hole and data at byte {start}");
            if holes.len() < MAX_HOLES || at - start >= MIN_LARGE_HOLE_BYTES {
                holes.push(start..at);
            }
        }
        Ok(Self { file, size, holes })
    }

    /// Holes cost no request.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        for data in data_ranges(range.clone(), &self.holes) {
            let part = &mut bytes[(data.start - range.start) as usize..(data.end - range.start) as usize];
            let length = part.len();
            let mut write = |at: usize, read: &[u8]| part[at..at + read.len()].copy_from_slice(read);
            let read = self.file.read_into(data.start, length, false, &mut write).await?;
            ensure!(read == length, "its data end at byte {} of {}", data.start + read as u64, self.size);
        }
        Ok(bytes)
    }
}
