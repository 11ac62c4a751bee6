//! Directories with all that is in them, and what is asked for there.

use crate::cmd::plural::plural;
use anyhow::{Context as _, Result, bail};
use firefly_types::ErrorKind;
use fs3_client::path::join;
use fs3_client::{Credentials, Fs3, FsError, InodeKind};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};

/// Directories that are looked at at once: hides the round trips.
const AT_ONCE: usize = 16;

/// Entries asked for at once.
const PAGE: u32 = 1000;

/// A directory on the way through a tree.
pub(super) struct Dir {
    pub(super) path: String,
    pub(super) id: u64,
}

/// Calls `look` for a directory and all below it: for each before it is listed, so that none is missed that is made meanwhile.
/// Those that the caller may not list are passed over. Returns how many.
pub(super) async fn walk<'a, T>(
    fs: &'a Fs3,
    who: &'a Credentials,
    path: &str,
    look: impl Fn(Dir) -> BoxFuture<'a, Result<T, FsError>>,
) -> Result<(Vec<(String, u64, T)>, u64)> {
    let top = fs.stat_path(who, path, true).await?;
    if top.kind() != InodeKind::Directory {
        bail!("{path} is not a directory");
    }
    let (mut found, mut closed) = (Vec::new(), 0);
    let mut waiting = vec![Dir { path: path.to_owned(), id: top.inode_id }];
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < AT_ONCE
            && let Some(Dir { path, id }) = waiting.pop()
        {
            let looked = look(Dir { path: path.clone(), id });
            running.push(async move {
                let seen = looked.await;
                let inner = directories(fs, who, &path, id).await;
                (path, id, seen, inner)
            });
        }
        let Some((path, id, seen, inner)) = running.next().await else { return Ok((found, closed)) };
        for result in
            [seen.map(|seen| found.push((path.clone(), id, seen))), inner.map(|inner| waiting.extend(inner))]
        {
            match result {
                // Removed meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error)
                    if matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::PermissionDenied) =>
                {
                    closed += 1
                }
                result => result.with_context(|| path.clone())?,
            }
        }
    }
}

async fn directories(fs: &Fs3, who: &Credentials, path: &str, id: u64) -> Result<Vec<Dir>, FsError> {
    let (mut inner, mut cursor) = (Vec::new(), Vec::new());
    loop {
        let page = fs.readdir(who, id, &cursor, PAGE, false).await?;
        for entry in page.entries {
            if entry.kind() == InodeKind::Directory {
                inner.push(Dir {
                    path: join(path, &String::from_utf8_lossy(&entry.name)),
                    id: entry.inode_id,
                });
            }
            cursor = entry.cursor;
        }
        if page.end {
            return Ok(inner);
        }
    }
}

/// Sets an attribute of a directory and of all below it, or removes it. Returns of how many, and how many belong to others, who
/// decide that.
pub(super) async fn set(
    fs: &Fs3,
    who: &Credentials,
    path: &str,
    name: &'static [u8],
    value: Option<&str>,
) -> Result<(usize, u64)> {
    let set = |dir: Dir| -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            match value {
                Some(value) => fs.setxattr(who, dir.id, name, value.as_bytes(), 0).await,
                None => match fs.removexattr(who, dir.id, name).await {
                    Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(()),
                    removed => removed,
                },
            }
        })
    };
    let (done, closed) = walk(fs, who, path, set).await?;
    if done.is_empty() {
        bail!(
            "permission denied: {path} belongs to another user; only its owner or root can change this \
             setting"
        );
    }
    Ok((done.len(), closed))
}

/// For people.
pub(super) fn told(directories: usize, closed: u64) -> String {
    let changed = plural(directories, "directory");
    match closed {
        0 => changed,
        _ => format!("{changed}; skipped {} of other users", plural(closed, "directory")),
    }
}
