//! The [pause workload](crate::pauses) on two simulated clients, with pauses, partitions and failovers.

use super::bugs::Bug;
use super::cluster::Cluster;
use super::library::errno;
use super::{Options, Outcome};
use crate::pauses::{self, Call, File, Node, Reply, Stat};
use fs3_client::{Credentials, Durability, Fs3, FsError, OpenMode, ROOT, SetAttr};
use fs3_core::leases::LIVENESS_TIMEOUT;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const ROUNDS: u64 = 4;
const HOLDER: u32 = 1;
const WHO: &Credentials = &Credentials::ROOT;
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

struct Nodes {
    cluster: Arc<Cluster>,
    rng: ChaCha8Rng,
    holder: Arc<Fs3>,
    other: Arc<Fs3>,
    /// The round's directory.
    top: u64,
    open: BTreeMap<File, fs3_client::File>,
    /// Ends a short suspension.
    timer: Option<JoinHandle<()>>,
}

pub(super) async fn run(options: Options) -> Outcome {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let cluster = Cluster::new(rng.random(), options).await;
    // The checker has no model of calls with an unknown result.
    cluster.network.calm();
    let (holder, other) = (cluster.client(HOLDER).await, cluster.client(2).await);
    holder.defer_changes();
    let mut nodes = Nodes { cluster, rng, holder, other, top: ROOT, open: BTreeMap::new(), timer: None };
    let mut outcome = Outcome::default();
    for round in 0..ROUNDS {
        match pauses::round(&mut nodes, options.seed * ROUNDS + round).await {
            Ok(summary) => {
                outcome.calls += summary.calls;
                nodes.cluster.counts.add(if summary.has_loss {
                    "rounds with a loss"
                } else {
                    "rounds without a loss"
                });
            }
            Err(violation) => {
                outcome.violation = Some(violation);
                break;
            }
        }
    }
    Outcome { reached: nodes.cluster.counts.all(), ..outcome }
}

fn end_suspension(cluster: &Cluster) {
    cluster.network.resume(HOLDER);
    cluster.network.join(HOLDER);
}

impl Nodes {
    async fn maybe_fail_over(&mut self) {
        if self.rng.random_bool(0.15) {
            self.cluster.record_event("metadata servers killed", None);
            self.cluster.kill_meta();
            self.cluster.start_meta().await;
        }
    }

    async fn entry(&self, fs: &Fs3, path: &'static str) -> Result<(u64, &'static [u8]), FsError> {
        let Some((dir, name)) = path.split_once('/') else { return Ok((self.top, path.as_bytes())) };
        Ok((fs.lookup(WHO, self.top, dir.as_bytes()).await?.inode_id, name.as_bytes()))
    }

    async fn find(&self, fs: &Fs3, path: &'static str) -> Result<u64, FsError> {
        if path.is_empty() {
            return Ok(self.top);
        }
        let (dir, name) = self.entry(fs, path).await?;
        Ok(fs.lookup(WHO, dir, name).await?.inode_id)
    }

    async fn execute(&mut self, fs: &Fs3, call: &Call) -> Result<Reply, FsError> {
        let create = async |path| {
            let (dir, name) = self.entry(fs, path).await?;
            Ok::<_, FsError>(fs.create(WHO, dir, name, 0o644, true, WRITE).await?.1)
        };
        let open =
            async |path, mode| Ok::<_, FsError>(fs.open(WHO, self.find(fs, path).await?, mode).await?.1);
        let append = async |file: fs3_client::File, data| {
            let appended = file.append(data, Durability::Buffered).await;
            appended.and(file.close().await)
        };
        match *call {
            Call::Create(path, ref data) => append(create(path).await?, data).await?,
            Call::Append(path, ref data) => append(open(path, WRITE).await?, data).await?,
            Call::CreateOpen(path, file) | Call::Open(path, file) => {
                let is_new = matches!(call, Call::CreateOpen(..));
                let opened = if is_new { create(path).await? } else { open(path, WRITE).await? };
                self.open.insert(file, opened);
            }
            Call::Write(file, ref data) => drop(self.open[&file].append(data, Durability::Buffered).await?),
            Call::Sync(file) => self.open[&file].fsync().await?,
            Call::Links(file) => {
                return Ok(Reply::Links(fs.getattr(self.open[&file].inode_id()).await?.nlink.into()));
            }
            Call::Close(file) => {
                if let Some(file) = self.open.remove(&file) {
                    file.close().await?;
                }
            }
            Call::MakeDir(path) => {
                let (dir, name) = self.entry(fs, path).await?;
                fs.mkdir(WHO, dir, name, 0o755).await?;
            }
            Call::RemoveDir(path) | Call::Unlink(path) => {
                let (dir, name) = self.entry(fs, path).await?;
                fs.unlink(WHO, dir, name, matches!(call, Call::RemoveDir(_))).await?;
            }
            Call::Rename(from, to) => {
                fs.rename(WHO, self.entry(fs, from).await?, self.entry(fs, to).await?, 0).await?
            }
            Call::Chmod(path, mode) => {
                let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
                fs.setattr(WHO, self.find(fs, path).await?, &change).await?;
            }
            Call::Stat(path) => {
                let attr = fs.getattr(self.find(fs, path).await?).await?;
                let times = [attr.mtime, attr.ctime].map(Option::unwrap_or_default);
                let times =
                    times.map(|time| i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos));
                return Ok(Reply::Stat(Stat { mode: attr.mode, times }));
            }
            Call::Read(path) => {
                let file = open(path, OpenMode::default()).await?;
                let data = file.read_at(0, 4096, false).await?.to_vec();
                return file.close().await.map(|()| Reply::Bytes(data));
            }
            Call::List(path) => {
                let entries = fs.list_inode(WHO, self.find(fs, path).await?).await?;
                let names = entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned());
                return Ok(Reply::Names(names.collect()));
            }
            Call::SyncDirectories => fs.sync_directories().await?,
        }
        Ok(Reply::Done)
    }
}

impl pauses::Cluster for Nodes {
    async fn begin(&mut self) {
        let mut dir = ROOT;
        // Several changes in one directory get its delegation, which the last subdirectory inherits.
        for name in [format!("after {}", self.top).as_str(), "1", "2", "3"] {
            let made = self.holder.mkdir(WHO, dir, name.as_bytes(), 0o755).await;
            self.top = made.expect("the cluster is healthy").inode_id;
            dir = if dir == ROOT { self.top } else { dir };
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn call(&mut self, node: Node, call: &Call) -> Reply {
        // Mostly less than a batch waits.
        sleep(Duration::from_millis([0, 0, 0, 1, 2, 6][self.rng.random_range(0..6)])).await;
        let fs = if node == Node::Holder { self.holder.clone() } else { self.other.clone() };
        self.execute(&fs, call).await.unwrap_or_else(|error| Reply::Failed(errno(&error)))
    }

    async fn suspend(&mut self, is_long: bool) {
        if self.rng.random() {
            self.cluster.record_event("nodes paused", Some(HOLDER));
            self.cluster.network.stop(HOLDER);
        } else {
            self.cluster.record_event("long partitions", Some(HOLDER));
            self.cluster.network.cut(HOLDER);
        }
        self.maybe_fail_over().await;
        if is_long {
            return sleep(LIVENESS_TIMEOUT + Duration::from_millis(self.rng.random_range(1000..4000))).await;
        }
        let (cluster, duration) =
            (self.cluster.clone(), Duration::from_millis(self.rng.random_range(10..7000)));
        self.timer = Some(tokio::spawn(async move {
            sleep(duration).await;
            end_suspension(&cluster);
        }));
    }

    async fn resume(&mut self) {
        match self.timer.take() {
            Some(timer) => timer.await.expect("the timer does not fail"),
            None => {
                // The new leader would not know that the holder was unresponsive, which matters only for open files.
                if !self.open.contains_key(&File::Shared) {
                    self.maybe_fail_over().await;
                }
                end_suspension(&self.cluster);
            }
        }
        if self.cluster.options.bug == Some(Bug::NoFence) {
            let _lifts_the_fence = self.holder.sync_directories().await;
        }
    }
}
