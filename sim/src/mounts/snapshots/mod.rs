//! A user who takes, reads, clones and deletes snapshots of the root directory beside a workload.
//!
//! The first complete read of a snapshot joins the history as the result of its creation, so [`crate::posix`] demands one
//! instant at which the whole tree was so. Each later read must return the same or fail, also after the deletion.

#[cfg(test)]
mod tests;

use super::cluster::Cluster;
use super::program::Record;
use super::time::{elapsed, moment};
use crate::posix::{Call, Operation, Reply, Time, Tree};
use firefly_proto::meta::{CreateSnapshotRequest, Snapshot};
use firefly_types::{ErrorKind, InodeId};
use fs3_client::{Credentials, Durability, File, Fs3, FsError, InodeKind, OpenMode, ROOT};
use fs3_core::snapshots::View;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

static WHO: Credentials = Credentials::ROOT;

/// The node that makes the clones and the final checks. It is never paused, cut off or killed.
const CONSOLE: u32 = 9;

/// The directory of the clones. Snapshots exclude it.
const CLONES: &str = "clones";

/// No file of a workload is longer.
const MAX_FILE_BYTES: usize = 1 << 20;

/// The records and data of deleted snapshots are removed within this time.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

struct Taken {
    snapshot: Snapshot,
    /// The start and end of its creation.
    period: (Time, Time),
    /// The result of its first complete read.
    tree: Option<Tree>,
    /// Its deletion was requested.
    is_deleted: bool,
}

pub(super) struct Snapshots {
    cluster: Arc<Cluster>,
    console: Arc<Fs3>,
    /// `None`: the workload has no POSIX history, and no place for clones.
    record: Option<Record>,
    taken: RefCell<Vec<Taken>>,
    /// The path and the contents of each clone.
    clones: RefCell<Vec<(String, Vec<u8>)>>,
    violation: RefCell<Option<String>>,
}

async fn open(fs: &Fs3, id: u64) -> Result<File, FsError> {
    Ok(fs.open(&WHO, id, OpenMode { read: true, ..OpenMode::default() }).await?.1)
}

/// Reads a snapshot by its view numbers. `None`: a restore has given its slot to another snapshot.
async fn read_tree(fs: &Fs3, snapshot: &Snapshot) -> Result<Option<Tree>, FsError> {
    let (mut tree, mut pending) = (Tree::new(), vec![(String::new(), snapshot.root)]);
    while let Some((prefix, directory)) = pending.pop() {
        for entry in fs.list_inode(&WHO, directory).await? {
            let path = format!("{prefix}{}", String::from_utf8_lossy(&entry.name));
            if entry.kind() == InodeKind::Directory {
                pending.push((format!("{path}/"), entry.inode_id));
                tree.insert(path, None);
            } else {
                let bytes = open(fs, entry.inode_id).await?.read_at(0, MAX_FILE_BYTES, false).await?.to_vec();
                tree.insert(path, Some((View::split(InodeId(entry.inode_id)).1.0, bytes)));
            }
        }
    }
    Ok((fs.getattr(snapshot.root).await?.snapshot_id == snapshot.id).then_some(tree))
}

impl Snapshots {
    pub(super) async fn new(cluster: &Arc<Cluster>) -> Self {
        let (taken, clones, violation) = Default::default();
        Self {
            cluster: cluster.clone(),
            console: cluster.client(CONSOLE).await,
            record: None,
            taken,
            clones,
            violation,
        }
    }

    /// Call it before the programs start.
    pub(super) async fn with_history(cluster: &Arc<Cluster>, record: Record) -> Self {
        let snapshots = Self { record: Some(record), ..Self::new(cluster).await };
        let begin = moment();
        snapshots.console.mkdir(&WHO, ROOT, CLONES.as_bytes(), 0o755).await.expect("the cluster is healthy");
        snapshots.add_to_history((begin, moment()), Call::MakeDir { path: CLONES.into() }, Reply::Done);
        snapshots
    }

    fn add_to_history(&self, (begin, end): (Time, Time), call: Call, reply: Reply) {
        if let Some(record) = &self.record {
            record.push(Operation { node: CONSOLE, program: 0, begin, end, call, reply });
        }
    }

    fn report(&self, violation: String) {
        self.violation.borrow_mut().get_or_insert(violation);
    }

    /// Works through the workload's clients, each with the signal of its death. Any call may fail.
    pub(super) async fn run(&self, clients: &[(Arc<Fs3>, CancellationToken)], until: Duration) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.cluster.options.seed.rotate_left(32) ^ 1);
        let max_pause_ms =
            (until.saturating_sub(elapsed()).as_millis() as u64) / [8, 30][rng.random_range(0..2)];
        for step in 0u32.. {
            // Many programs end within their first seconds.
            let max_pause_ms = max_pause_ms.min((20 << step.min(10)) - 20);
            sleep(Duration::from_millis(rng.random_range(0..=max_pause_ms))).await;
            if elapsed() >= until {
                break;
            }
            let (fs, killed) = clients.choose(&mut rng).expect("a workload has clients");
            let nth = (0..self.taken.borrow().len()).rev().take(6).choose(&mut rng);
            let action = async {
                match (rng.random_range(0..10), nth) {
                    (0..4, _) | (_, None) => self.take(fs, format!("s{step}")).await,
                    (4..8, Some(nth)) => self.read(fs, nth).await,
                    (8, Some(nth)) => self.clone_file(nth, &mut rng).await,
                    (_, Some(nth)) => self.delete(fs, nth).await,
                }
            };
            tokio::select! {
                biased;
                () = killed.cancelled() => {}
                result = action => result.unwrap_or_else(|_| self.cluster.counts.add("failed calls on snapshots")),
            }
        }
    }

    async fn take(&self, fs: &Fs3, name: String) -> Result<(), FsError> {
        let exclude = vec![CLONES.into()];
        let (request, begin) =
            (CreateSnapshotRequest { inode_id: ROOT, name, exclude, ..Default::default() }, moment());
        let snapshot = match fs.create_snapshot(&WHO, &request).await {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.report(format!("a repeated request for snapshot {} was refused", request.name));
                return Err(error);
            }
            created => created?,
        };
        self.taken.borrow_mut().push(Taken {
            snapshot,
            period: (begin, moment()),
            tree: None,
            is_deleted: false,
        });
        self.cluster.record_event("snapshots taken", None);
        Ok(())
    }

    async fn read(&self, fs: &Fs3, nth: usize) -> Result<(), FsError> {
        let snapshot = self.taken.borrow()[nth].snapshot.clone();
        let Some(mut tree) = read_tree(fs, &snapshot).await? else { return Ok(()) };
        tree.insert(CLONES.into(), None);
        let taken = &mut self.taken.borrow_mut()[nth];
        match &taken.tree {
            None => {
                self.add_to_history(taken.period, Call::Snapshot, Reply::Tree(tree.clone()));
                taken.tree = Some(tree);
            }
            Some(first) if *first == tree => self.cluster.counts.add("snapshots read again"),
            Some(first) => {
                let (first, later) = (Reply::Tree(first.clone()), Reply::Tree(tree));
                self.report(format!("snapshot {} has changed\n  from {first}\n  to {later}", snapshot.name));
            }
        }
        Ok(())
    }

    /// Clones a file of a snapshot, and overwrites the clone's first byte.
    async fn clone_file(&self, nth: usize, rng: &mut ChaCha8Rng) -> Result<(), FsError> {
        let source = {
            let Taken { snapshot, tree, .. } = &self.taken.borrow()[nth];
            let files = tree.iter().flat_map(Tree::values).flatten().filter(|(_, bytes)| !bytes.is_empty());
            let view = View::split(InodeId(snapshot.root)).0;
            files.choose(rng).map(|(id, bytes)| (view.of(InodeId(*id)).0, bytes.clone()))
        };
        let Some((id, mut bytes)) = source.filter(|_| self.record.is_some()) else { return Ok(()) };
        let (source, path) = (open(&self.console, id).await?, format!("/{CLONES}/{}", moment()));
        let clone = self.console.create_at(&WHO, path.as_bytes(), 0o644).await?;
        if clone.clone_range(&source, 0, bytes.len() as u64).await? == Some(bytes.len() as u64) {
            bytes[0] = b'#';
            clone.write_at(0, &bytes[..1], Durability::Buffered).await?;
            clone.close().await?;
            self.clones.borrow_mut().push((path, bytes));
            self.cluster.counts.add("files cloned from snapshots");
        }
        Ok(())
    }

    async fn delete(&self, fs: &Fs3, nth: usize) -> Result<(), FsError> {
        // Otherwise its contents would never be checked.
        self.read(fs, nth).await?;
        let id = {
            let taken = &mut self.taken.borrow_mut()[nth];
            taken.is_deleted = true;
            taken.snapshot.id
        };
        fs.delete_snapshot(&WHO, id, false).await?;
        self.cluster.record_event("snapshots deleted", None);
        Ok(())
    }

    /// Checks all snapshots on the healthy cluster. Then deletes them, after which only the clones may be left.
    pub(super) async fn finish(&self) -> Result<(), String> {
        let failed = |what: &str, error: FsError| format!("cannot {what} on the healthy cluster: {error}");
        let listed = self
            .console
            .snapshots(&WHO, None, false)
            .await
            .map_err(|error| failed("list snapshots", error))?;
        let count = self.taken.borrow().len();
        for nth in 0..count {
            let (name, is_listed, is_deleted, was_read) = {
                let Taken { snapshot, tree, is_deleted, .. } = &self.taken.borrow()[nth];
                let is_listed = listed.iter().any(|other| other.id == snapshot.id && !other.is_deleted);
                (snapshot.name.clone(), is_listed, *is_deleted, tree.is_some())
            };
            // A restore loses the newest snapshots, and a later one may contain a file that the restore has damaged.
            let is_expected = if self.cluster.options.recovery { is_listed && was_read } else { !is_deleted };
            match self.read(&self.console, nth).await {
                Err(error) if is_expected => return Err(failed(&format!("read snapshot {name}"), error)),
                _ => {}
            }
        }
        for snapshot in listed.iter().filter(|snapshot| !snapshot.is_deleted) {
            let deleted = self.console.delete_snapshot(&WHO, snapshot.id, false).await;
            deleted.map_err(|error| failed("delete a snapshot", error))?;
        }
        sleep(REMOVAL_TIMEOUT).await;
        for (path, bytes) in self.clones.take() {
            if self
                .console
                .read_all(&WHO, path.as_bytes())
                .await
                .map_err(|error| failed("read a clone", error))?
                != bytes
            {
                return Err(format!("the clone {path} differs from its source in a snapshot"));
            }
        }
        self.violation.take().map_or_else(|| self.check_no_records(), Err)
    }

    fn check_no_records(&self) -> Result<(), String> {
        let pairs =
            self.cluster.kv.begin().snapshot_range(b"m", b"n", usize::MAX).expect("the store is in memory");
        // The records of snapshots, history records, their index, and the holder records of versions.
        let is_of_snapshot = |key: &[u8]| b"nhc".contains(&key[1]) || (key[1] == b'H' && key.len() == 23);
        match pairs.iter().find(|(key, _)| is_of_snapshot(key)) {
            Some((key, _)) => {
                Err(format!("all snapshots are deleted, but the key {} is left", key.escape_ascii()))
            }
            None => Ok(()),
        }
    }
}
