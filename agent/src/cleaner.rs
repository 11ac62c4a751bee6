//! The background deletion of directories that jobs have written to.
//!
//! [`discard`] only renames a directory, so its cost does not depend on the content. One worker thread deletes the
//! renamed directories. Their names mark them, so that the next agent can finish after a crash ([`resume`]).

use crate::sys;
use firefly_types::lock;
use rustix::mount::{UnmountFlags, unmount};
use scheduler_job::remove_tree_until;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, io};

const MARK: &str = ".deleted-";
/// The worker turns to the next tree after this time, so that a huge tree does not keep the space of the others.
const TIME_SLICE: Duration = Duration::from_secs(2);

struct Queue {
    /// The worker deletes the first.
    trees: VecDeque<PathBuf>,
    has_worker: bool,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { trees: VecDeque::new(), has_worker: false });

/// Frees the name `path` at once, and deletes its content in the background.
pub(crate) fn discard(path: &Path) {
    let mut tree = path.to_owned();
    if !is_marked(path) {
        tree.as_mut_os_string().push(format!("{MARK}{:x}", sys::boottime().as_nanos()));
        match fs::rename(path, &tree) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            // A new name may need disk space.
            Err(_) => path.clone_into(&mut tree),
        }
    }
    let mut queue = lock(&QUEUE);
    if !queue.trees.contains(&tree) {
        queue.trees.push_back(tree);
    }
    if !queue.has_worker {
        // Without a free process ID, the next call tries again.
        queue.has_worker = std::thread::Builder::new().name("cleaner".into()).spawn(work).is_ok();
    }
}

/// Deletes what an earlier agent has discarded in `dir`.
pub(crate) fn resume(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| is_marked(path)).for_each(|path| discard(&path));
}

fn is_marked(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(MARK))
}

fn work() {
    while let Some(tree) = next_tree() {
        let remove = || remove_tree_until(&tree, Instant::now() + TIME_SLICE);
        let outcome = match remove() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                unmount_ours(&tree).and_then(|()| remove())
            }
            outcome => outcome,
        };
        lock(&QUEUE).trees.pop_front();
        match outcome {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::TimedOut => lock(&QUEUE).trees.push_back(tree),
            Err(error) => tracing::warn!(
                directory = %tree.display(),
                %error,
                "cannot delete a job's directory; the agent tries again at its next start"
            ),
        }
    }
}

/// Detaches the mounts that a killed shim has left in a tree.
fn unmount_ours(tree: &Path) -> io::Result<()> {
    let tree = tree.canonicalize()?;
    for mount in firefly_mountinfo::read()? {
        if mount.source.starts_with("firefly-") && mount.mountpoint.starts_with(&tree) {
            unmount(&mount.mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
    }
    Ok(())
}

fn next_tree() -> Option<PathBuf> {
    let mut queue = lock(&QUEUE);
    queue.has_worker = !queue.trees.is_empty();
    queue.trees.front().cloned()
}
