//! Execution of operations and observations through the production client.

use super::model::Listing;
use super::operation::{Action, Operation};
use super::{CODED, DIRECTORIES, LIMITED, split};
use firefly_types::{ChainId, DataId, Generation};
use fs3_client::{ChunkClient, Credentials, Durability, File, Fs3, FsError, Inode, OpenMode, Quota, SetAttr};
use fs3_core::coding::{Coded, Scheme, is_coded};
use fs3_core::layout::Layout;
use fs3_core::shares::Data;

static ROOT: Credentials = Credentials::ROOT;

/// Creates the directories, with their trash and quota. Erasure coding needs chains, so the caller enables it.
pub(super) async fn prepare(fs: &Fs3, quota_bytes: u64) -> Result<(), FsError> {
    for path in DIRECTORIES {
        let inode_id = fs.create_dirs(&ROOT, path.as_bytes(), 0o755).await?.inode_id;
        if [CODED, LIMITED].contains(&path) {
            fs.setxattr(&ROOT, inode_id, b"fs3.trash", b"7d", 0).await?;
        }
        if path == LIMITED {
            fs.set_quota(&ROOT, Quota { inode_id, bytes: quota_bytes, ..Quota::default() }, false).await?;
        }
    }
    Ok(())
}

/// The inode of a path's directory, and its name there.
async fn entry<'a>(fs: &Fs3, path: &'a str) -> Result<(u64, &'a [u8]), FsError> {
    let (directory, name) = split(path);
    Ok((fs.lookup(&ROOT, fs3_client::ROOT, &directory.as_bytes()[1..]).await?.inode_id, name.as_bytes()))
}

async fn lookup(fs: &Fs3, path: &str) -> Result<Inode, FsError> {
    let (directory, name) = entry(fs, path).await?;
    fs.lookup(&ROOT, directory, name).await
}

async fn open(fs: &Fs3, path: &str, write: bool) -> Result<File, FsError> {
    let mode = OpenMode { write, read: true, ..OpenMode::default() };
    Ok(fs.open(&ROOT, lookup(fs, path).await?.inode_id, mode).await?.1)
}

/// Closes the file whatever `work` returns.
async fn with<T>(file: File, work: impl AsyncFnOnce(&File) -> Result<T, FsError>) -> Result<T, FsError> {
    let result = work(&file).await;
    let closed = file.close().await;
    result.and_then(|value| closed.map(|()| value))
}

async fn copy(source: &File, target: &File) -> Result<(), FsError> {
    let mut offset = target.clone_range(source, 0, source.length()).await?.unwrap_or(0);
    loop {
        let bytes = source.read_at(offset, 1 << 20, false).await?;
        if bytes.is_empty() {
            return Ok(());
        }
        target.write_at(offset, &bytes, Durability::Buffered).await?;
        offset += bytes.len() as u64;
    }
}

pub(super) async fn execute(fs: &Fs3, Operation { path, action }: &Operation) -> Result<(), FsError> {
    let (directory, name) = entry(fs, path).await?;
    let create = async || {
        let mode = OpenMode { write: true, truncate: true, ..OpenMode::default() };
        Ok::<_, FsError>(fs.create(&ROOT, directory, name, 0o644, false, mode).await?.1)
    };
    let buffered = Durability::Buffered;
    match action {
        Action::Replace(payload) => {
            with(create().await?, async |file| file.write_at(0, &payload.bytes(), buffered).await).await
        }
        Action::CopyFrom(source) => {
            let to_target =
                async |source: &File| with(create().await?, async |file| copy(source, file).await).await;
            with(open(fs, source, false).await?, to_target).await
        }
        Action::CloneFrom(source) => fs.clone_path(&ROOT, source, path).await.map(drop),
        Action::RenameFrom(source) => {
            fs.rename(&ROOT, entry(fs, source).await?, (directory, name), 0).await.map(drop)
        }
        Action::Write { offset, payload } => {
            let write = async |file: &File| file.write_at(*offset as u64, &payload.bytes(), buffered).await;
            with(open(fs, path, true).await?, write).await
        }
        Action::Append(payload) => {
            let append = async |file: &File| file.append(&payload.bytes(), buffered).await.map(drop);
            with(open(fs, path, true).await?, append).await
        }
        Action::SetLength(length) => {
            let change = SetAttr { length: Some(*length as u64), ..SetAttr::default() };
            fs.setattr(&ROOT, lookup(fs, path).await?.inode_id, &change).await.map(drop)
        }
        Action::Extend(length) => {
            with(open(fs, path, true).await?, async |file| file.extend(*length as u64).await).await
        }
        Action::Punch { offset, length } => {
            let punch = async |file: &File| file.zero_range(*offset as u64, *length as u64, true).await;
            with(open(fs, path, true).await?, punch).await
        }
        Action::Remove => fs.unlink(&ROOT, directory, name, false).await.map(drop),
        Action::Undelete => match fs.list_trash(&ROOT, directory, name).await?.names.first() {
            Some(newest) => fs.restore(&ROOT, (directory, newest), (directory, name)).await,
            // The next listing reports the missing entry.
            None => Ok(()),
        },
        Action::Purge => {
            let trash = fs.list_trash(&ROOT, directory, name).await?;
            fs.empty_trash(&ROOT, directory, &trash.names).await.map(drop)
        }
    }
}

/// Which of `paths` exist, and which are in the trash.
pub(super) async fn list(fs: &Fs3, paths: &[String]) -> Result<Listing, FsError> {
    let mut listing = Listing::default();
    for directory in DIRECTORIES {
        let inode_id = fs.resolve(&ROOT, directory.as_bytes(), false).await?.inode_id;
        let own = |name: &[u8]| {
            Some(format!("{directory}/{}", String::from_utf8_lossy(name))).filter(|path| paths.contains(path))
        };
        listing
            .files
            .extend(fs.list_inode(&ROOT, inode_id).await?.iter().filter_map(|entry| own(&entry.name)));
        for path in fs.list_trash(&ROOT, inode_id, b"").await?.names.iter().filter_map(|kept| own(&kept.name))
        {
            *listing.trash.entry(path).or_default() += 1;
        }
    }
    Ok(listing)
}

/// The result of reading a whole file.
pub(super) struct Reading {
    pub(super) inode: Inode,
    pub(super) length: usize,
    /// The bytes that could be read, by their offsets.
    pub(super) parts: Vec<(usize, Vec<u8>)>,
    /// Why some could not.
    pub(super) error: Option<FsError>,
}

/// Reads a file at once. If that fails, reads each chunk by itself, so that the rest is still checked.
pub(super) async fn read(fs: &Fs3, path: &str, chunk_bytes: usize) -> Result<Reading, FsError> {
    let whole = async |file: &File| {
        let (inode, length) = (file.attributes(), file.length() as usize);
        let error = match file.read_at(0, length + 1, false).await {
            Ok(bytes) => {
                return Ok(Reading {
                    inode,
                    length: bytes.len(),
                    parts: vec![(0, bytes.to_vec())],
                    error: None,
                });
            }
            Err(error) => Some(error),
        };
        let chunks = (0..length).step_by(chunk_bytes).map(async |offset| {
            let wanted = chunk_bytes.min(length - offset);
            Some((offset, file.read_at(offset as u64, wanted, true).await.ok()?.to_vec()))
        });
        let parts = futures::future::join_all(chunks).await.into_iter().flatten().collect();
        Ok(Reading { inode, length, parts, error })
    };
    with(open(fs, path, false).await?, whole).await
}

/// The bytes that the quota counts, and the sum of the files that it is about.
pub(super) async fn quota_usage(fs: &Fs3) -> Result<(u64, u64), FsError> {
    let inode_id = fs.resolve(&ROOT, LIMITED.as_bytes(), false).await?.inode_id;
    let files = fs.list_inode(&ROOT, inode_id).await?.into_iter().filter_map(|entry| entry.inode);
    let trash = fs.list_trash(&ROOT, inode_id, b"").await?.names.into_iter().filter_map(|kept| kept.inode);
    let sum = files.chain(trash).map(|inode| inode.length).sum();
    Ok((fs.quotas(&ROOT).await?.iter().map(|quota| quota.used_bytes).sum(), sum))
}

/// Stored chunks that are to be lost.
pub(super) struct Victims {
    data: Data,
    chunk_bytes: u32,
    chunks: Vec<(u32, ChainId)>,
    /// Parity can reconstruct them.
    pub(super) are_redundant: bool,
}

impl Victims {
    /// Chunk `index` of a file. If it is erasure-coded, its whole stripe or one chunk of that. `None`: the file is inline.
    pub(super) async fn of(
        fs: &Fs3,
        path: &str,
        index: u32,
        whole_stripe: bool,
    ) -> Result<Option<Self>, FsError> {
        let inode = lookup(fs, path).await?;
        let Some(layout) = inode.layout.filter(|_| !inode.is_small) else { return Ok(None) };
        let share = inode.shares.iter().find(|share| (share.first..=share.last).contains(&index));
        let (data, generation) =
            share.map_or((inode.data_id, inode.generation), |s| (s.data_id, s.generation));
        let mut victims = Self {
            data: (DataId(data), Generation(generation)),
            chunk_bytes: layout.chunk_bytes,
            chunks: vec![(index, ChainId(layout.chains[index as usize % layout.chains.len()]))],
            are_redundant: false,
        };
        if let Some(coded) = inode.coded.iter().find(|coded| coded.data_id == data) {
            let scheme = Scheme::new(coded.data_chunks, coded.parity_chunks).expect("a valid scheme");
            let chains = coded.chains.iter().copied().map(ChainId).collect();
            let coded = Coded::new(scheme, coded.chunk_bytes, coded.first, coded.length, chains);
            let coded = coded.expect("a valid layout");
            let (stripe, _) = coded.find(index);
            // Always the same one, so that repeated losses stay within the parity.
            let redundant = (data as usize + stripe as usize) % scheme.width();
            let places = (0..scheme.width()).filter(|place| whole_stripe || *place == redundant);
            let shards = places.map(|place| coded.shard(stripe, place));
            victims.chunks = shards.map(|shard| (shard.index, shard.chain)).collect();
            victims.are_redundant = !whole_stripe;
        }
        Ok(Some(victims))
    }

    pub(super) fn are_coded(&self) -> bool {
        is_coded(self.data)
    }

    /// Removes every replica, without the knowledge of the metadata server.
    pub(super) async fn destroy(&self, storage: &ChunkClient) -> Result<(), FsError> {
        for (index, chain) in &self.chunks {
            let layout = Layout::new(self.chunk_bytes, vec![*chain])?;
            storage.remove_some(self.data, (*index, *index), &layout).await?;
        }
        Ok(())
    }
}
