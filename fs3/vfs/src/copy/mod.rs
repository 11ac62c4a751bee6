//! Parallel, resumable copies of trees between the local disk and fs3.
//!
//! A file is written under a temporary name, synced, and then renamed. So a file that has its final name is
//! complete, even after a crash. The modification times of files are preserved, and so are modes, as far as the
//! umask allows and no other people gain access.

mod file;
mod local;
mod partial;
mod plan;
mod remote;
mod side;

use crate::error::Context as _;
use crate::new_file::temporary_name;
use crate::{Error, Replace, Result, Vfs};
use futures::{StreamExt, stream};
use local::Local;
use remote::Remote;
use side::Side;
use std::cell::Cell;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Files in flight. Their creates and renames share transactions.
const MAX_FILES_IN_FLIGHT: usize = 64;

/// What to copy.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// Each source with the path of its copy. A source that is a symbolic link is followed. Links inside a
    /// directory are copied as links.
    pub paths: Vec<(PathBuf, PathBuf)>,
    /// Skip files whose copy has the same size and modification time, and continue partial files.
    pub resume: bool,
}

/// Amounts of regular files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Files that were copied.
    pub files: u64,
    /// Bytes that were transferred.
    pub bytes: u64,
    /// Files that were complete already.
    pub skipped_files: u64,
    /// Bytes in skipped files, and in the reused parts of partial files.
    pub skipped_bytes: u64,
}

/// Receives the number of finished bytes, and the total.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// Copies local files and trees into fs3. It turns on [`fs3_client::Fs3::defer_changes`] for the connection.
pub async fn put(fs: &Vfs, request: &Request, progress: Progress<'_>) -> Result<Summary> {
    fs.client.defer_changes();
    let copied = copy(&Local, &Remote::new(fs), request, progress).await;
    let synced = fs.client.sync_directories().await;
    let summary = copied?;
    synced?;
    Ok(summary)
}

/// Copies files and trees from fs3 to the local disk.
pub async fn get(fs: &Vfs, request: &Request, progress: Progress<'_>) -> Result<Summary> {
    copy(&Remote::new(fs), &Local, request, progress).await
}

/// Renames a file or a tree. If a quota forbids that, clones it and then removes the source, as `mv` does. The clone
/// keeps the group and the ACL, and gets its name only when it is complete.
pub async fn rename_or_copy(fs: &Vfs, from: &Path, to: &Path) -> Result<()> {
    match fs.rename(from, to, Replace::Yes).await {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        renamed => return renamed,
    }
    let (original, name) = (fs.inode(from, false).await?, temporary_name());
    let staged = to.with_file_name(&name);
    let publish = async {
        let cloned = fs.client.clone_to(&fs.who, &original, (fs.locate(to).await?.0, &name)).await;
        cloned.context(&format!("copy {} to", from.display()), to)?;
        fs.rename(&staged, to, Replace::Yes).await?;
        Ok(fs.client.sync_directories().await?)
    };
    if let Err(error) = publish.await {
        // The first error is the cause.
        let _ = fs.remove_all(&staged).await;
        return Err(error);
    }
    fs.remove_all(from).await
}

async fn copy(
    source: &impl Side,
    destination: &impl Side,
    request: &Request,
    progress: Progress<'_>,
) -> Result<Summary> {
    let plan = plan::plan(source, destination, request).await?;
    let total = plan.jobs.iter().filter(|job| !job.is_directory()).map(|job| job.metadata.size).sum();
    let done = Cell::new(0);
    let advance = |bytes| {
        done.update(|done| done + bytes);
        progress(done.get(), total);
    };
    let (mut summary, mut failure, has_failed) = (plan.skipped, None, Cell::new(false));
    // After a failure, the copies in flight still finish or clean up.
    let jobs = stream::iter(plan.jobs.iter().take_while(|_| !has_failed.get()));
    // A directory is created just before its files, while the delegation that it inherits is still held.
    let jobs = jobs.then(async |job| {
        if job.is_directory() && job.is_new() {
            let mode = job.mode(source, destination, &job.metadata).await?;
            // The final mode may forbid creating the contents.
            destination.create_dir_all(&job.to, mode & 0o1777 | 0o700).await?;
        }
        Ok::<_, Error>(job)
    });
    let copies = jobs.map(async |job| match job? {
        job if job.is_directory() => Ok(Summary::default()),
        job => file::copy(source, destination, job, &advance).await,
    });
    let mut copies = std::pin::pin!(copies.buffer_unordered(MAX_FILES_IN_FLIGHT));
    while let Some(copied) = copies.next().await {
        match copied {
            Ok(copied) => {
                summary.files += copied.files;
                summary.bytes += copied.bytes;
                summary.skipped_bytes += copied.skipped_bytes;
            }
            Err(error) => {
                has_failed.set(true);
                failure.get_or_insert(error);
            }
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }
    // An interrupted run has not set the modes of its directories.
    for job in plan.jobs.iter().rev().filter(|job| job.is_directory() && (job.is_new() || request.resume)) {
        let added = 0o700 & !job.metadata.mode;
        if added != 0 {
            destination.set_mode(&job.to, destination.metadata(&job.to).await?.mode & !added).await?;
        }
    }
    Ok(summary)
}
