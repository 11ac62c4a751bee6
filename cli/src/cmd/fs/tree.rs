//! Concurrent traversal of directory trees, and recursive changes of extended attributes.

use anyhow::{Context as _, Result, bail};
use firefly_console::plural;
use firefly_types::ErrorKind;
use fs3_client::path::join;
use fs3_client::{FsError, InodeKind};
use fs3_vfs::Vfs;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};

/// Directories in flight, to hide the round trips.
const MAX_IN_FLIGHT: usize = 16;

/// Entries per `readdir` request.
const PAGE_ENTRIES: u32 = 1000;

/// A directory in a traversal.
pub(super) struct Dir {
    pub(super) path: String,
    pub(super) id: u64,
}

/// Calls `visit` for a directory and all directories below it. Each is visited before it is listed, so that
/// no concurrently created subdirectory is missed. Returns the results and the number of permission errors,
/// which are skipped.
pub(super) async fn walk<'a, T>(
    fs: &'a Vfs,
    path: &str,
    visit: impl Fn(Dir) -> BoxFuture<'a, Result<T, FsError>>,
) -> Result<(Vec<(String, u64, T)>, u64)> {
    let root = fs.inode(path, true).await?;
    if root.kind() != InodeKind::Directory {
        bail!("{path} is not a directory");
    }
    let (mut found, mut denied) = (Vec::new(), 0);
    let mut waiting = vec![Dir { path: path.to_owned(), id: root.inode_id }];
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < MAX_IN_FLIGHT
            && let Some(Dir { path, id }) = waiting.pop()
        {
            let visiting = visit(Dir { path: path.clone(), id });
            running.push(async move {
                let visited = visiting.await;
                let children = directories(fs, &path, id).await;
                (path, id, visited, children)
            });
        }
        let Some((path, id, visited, children)) = running.next().await else { return Ok((found, denied)) };
        for result in [
            visited.map(|visited| found.push((path.clone(), id, visited))),
            children.map(|children| waiting.extend(children)),
        ] {
            match result {
                // Removed concurrently.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error)
                    if matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::PermissionDenied) =>
                {
                    denied += 1
                }
                result => result.with_context(|| path.clone())?,
            }
        }
    }
}

async fn directories(fs: &Vfs, path: &str, id: u64) -> Result<Vec<Dir>, FsError> {
    let (mut children, mut cursor) = (Vec::new(), Vec::new());
    loop {
        let page = fs.client().readdir(fs.credentials(), id, &cursor, PAGE_ENTRIES, false).await?;
        for entry in page.entries {
            if entry.kind() == InodeKind::Directory {
                children.push(Dir {
                    path: join(path, &String::from_utf8_lossy(&entry.name)),
                    id: entry.inode_id,
                });
            }
            cursor = entry.cursor;
        }
        if page.end {
            return Ok(children);
        }
    }
}

/// Sets or removes an extended attribute on every directory of a tree. Returns the number of changed
/// directories, and the number that were skipped because they belong to other users.
pub(super) async fn set_xattr(
    fs: &Vfs,
    path: &str,
    name: &'static [u8],
    value: Option<&str>,
) -> Result<(usize, u64)> {
    let (client, who) = (fs.client(), fs.credentials());
    let update = |dir: Dir| -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            match value {
                Some(value) => client.setxattr(who, dir.id, name, value.as_bytes(), 0).await,
                None => match client.removexattr(who, dir.id, name).await {
                    Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(()),
                    removed => removed,
                },
            }
        })
    };
    let (done, denied) = walk(fs, path, update).await?;
    if done.is_empty() {
        bail!(
            "permission denied: {path} belongs to another user; only its owner or root can change this \
             setting"
        );
    }
    Ok((done.len(), denied))
}

/// The result of [`set_xattr`] as text.
pub(super) fn describe_changes(directories: usize, denied: u64) -> String {
    let changed = plural(directories, "directory");
    match denied {
        0 => changed,
        _ => format!("{changed}; skipped {} of other users", plural(denied, "directory")),
    }
}
