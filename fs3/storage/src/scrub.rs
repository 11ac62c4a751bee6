//! The scrub of one disk. It verifies all chunks of the serving targets, so that corruption is repaired while there is
//! still an intact replica.
//!
//! It runs continuously, one target after the other, at the pace of [`fs3_core::scrub`]. An operator can order a pass at
//! a fixed rate instead. A pass visits the chunks in the order of their IDs, and ends at the one that was last when it
//! began. Chunks that cannot be repaired are verified again from time to time, also those that a read has found.

use crate::corrupt::CorruptChunks;
use crate::node::{Node, TargetHost};
use crate::scrub_record::{Progress, Record};
use firefly_control::unix_seconds;
use firefly_proto::mgmtd as pb;
use firefly_types::clock::unix_ns;
use firefly_types::{ChunkId, TargetId, lock};
use fs3_core::scrub::{MIN_INTERVAL, Step, is_due, is_overdue, pause};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// A crash repeats at most this much of a pass.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between searches for a target that is due, and for a corrupt chunk that may have been repaired.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The target and the disk's size are determined again after this time.
const SLICE: Duration = Duration::from_secs(1);
/// Shorter pauses are added up, because the timer rounds each one up to a millisecond.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The lowest rate of an ordered pass, in bytes per second.
const MIN_ORDERED_RATE: u64 = 4096;

/// The pass that an operator has ordered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Order {
    pub(crate) pass: u64,
    pub(crate) active: bool,
    /// Bytes per second on this disk.
    pub(crate) rate: u64,
}

/// The scrub of one target. It outlives the closing and reopening of the target.
pub(crate) struct TargetScrub {
    progress: Progress,
    /// The target's size at the last heartbeat.
    pub(crate) used_bytes: Option<u64>,
    /// The end of the pass. Without it, a target that is written faster than it is scrubbed would never finish.
    last: Option<ChunkId>,
    corrupt: Arc<Mutex<CorruptChunks>>,
    /// The progress and [`CorruptChunks::changes`] that are in the file.
    saved: Option<(Progress, u64)>,
}

impl TargetScrub {
    /// Resumes from `previous`, or else from the target's file. Blocks on the disk.
    pub(crate) fn open(host: &TargetHost, previous: Option<Self>, data_dir: &Path) -> Self {
        let record = previous.map(|previous| previous.record()).or_else(|| Record::load(data_dir, host.id()));
        let now = unix_seconds();
        // Data of which nothing is known are verified at once.
        let first = Progress { done: host.last_chunk().0.is_none(), started: now, ..Progress::default() };
        let Record { mut progress, corrupt } =
            record.unwrap_or(Record { progress: first, corrupt: Vec::new() });
        if progress.completed == 0 {
            progress.completed = now;
        }
        for chunk in corrupt {
            lock(&host.corrupt).insert(chunk, unix_ns());
        }
        Self { progress, used_bytes: None, last: None, corrupt: Arc::clone(&host.corrupt), saved: None }
    }

    fn record(&self) -> Record {
        Record { progress: self.progress, corrupt: lock(&self.corrupt).all() }
    }

    fn take_unsaved(&mut self) -> Option<Record> {
        let current = (self.progress, lock(&self.corrupt).changes());
        (self.saved.replace(current) != Some(current)).then(|| self.record())
    }

    pub(crate) fn message(&self) -> pb::ScrubProgress {
        let (progress, corrupt) = (&self.progress, lock(&self.corrupt));
        pb::ScrubProgress {
            pass: progress.pass,
            done: progress.done,
            chunks_checked: progress.chunks,
            chunks_total: progress.total.max(progress.chunks),
            bytes_checked: progress.bytes,
            blocks_repaired: progress.repaired,
            chunks_bad: corrupt.count(),
            last_finding: corrupt.last_finding(),
            completed_unix_s: progress.completed,
            is_overdue: is_overdue(progress.completed, unix_seconds()),
        }
    }

    fn needs_work(&self, order: Order, stored_bytes: u64, now: u64) -> bool {
        let Progress { pass, done, started, .. } = self.progress;
        !done || if order.active { pass != order.pass } else { is_due(stored_bytes, started, now) }
    }

    fn begin_or_resume(&mut self, order: Order, now: u64) {
        let pass = if order.active { order.pass } else { self.progress.pass };
        if self.progress.done || pass != self.progress.pass {
            let completed = self.progress.completed;
            self.progress = Progress { pass, started: now, completed, ..Progress::default() };
            self.last = None;
        }
    }
}

/// Scrubs the disk until `stop`.
pub(crate) async fn run(node: Arc<Node>, stop: CancellationToken) {
    let work = async { tokio::join!(follow_orders(&node), retry_corrupt_chunks(&node)) };
    let saving = async {
        while !stop.is_cancelled() {
            stop.run_until_cancelled(sleep(SAVE_INTERVAL)).await;
            let node = Arc::clone(&node);
            let _ = tokio::task::spawn_blocking(move || save(&node)).await;
        }
    };
    tokio::join!(stop.run_until_cancelled(work), saving);
}

fn save(node: &Node) {
    // The directory may be the empty mount point of a disk that is gone.
    if node.failure().is_some() || node.is_replaced() {
        return;
    }
    let unsaved = |(target, scrub): (&TargetId, &mut TargetScrub)| Some((*target, scrub.take_unsaved()?));
    let records: Vec<_> = lock(&node.scrubs).iter_mut().filter_map(unsaved).collect();
    for (target, record) in records {
        if let Err(error) = record.save(node.data_dir(), target) {
            tracing::warn!(%target, %error, "cannot save the scrub progress; a restart repeats some work");
        }
    }
}

async fn follow_orders(node: &Node) {
    let (mut orders, mut was_ordered) = (node.scrub_orders(), false);
    loop {
        let order = *orders.borrow_and_update();
        let keeps_results = std::mem::replace(&mut was_ordered, order.active) && !order.active;
        let passes = async {
            if keeps_results {
                // The next pass resets the counters, which the operator is about to read.
                sleep(MIN_INTERVAL).await;
            }
            let mut pacer = Pacer { order, disk_totals: node.meter.totals(), debt: Duration::ZERO };
            loop {
                let hosts = node.serving_hosts();
                match next_target(node, &hosts, order) {
                    Some((host, stored_bytes)) => scrub_slice(node, host, &mut pacer, stored_bytes).await,
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::select! {
            changed = orders.changed() => if changed.is_err() { return },
            () = passes => {}
        }
    }
}

/// The target whose pass is in progress, or else the one that has waited longest. Also returns the bytes on the disk.
fn next_target<'a>(node: &Node, hosts: &'a [Arc<TargetHost>], order: Order) -> Option<(&'a TargetHost, u64)> {
    let (mut scrubs, now) = (lock(&node.scrubs), unix_seconds());
    let sizes = hosts.iter().filter_map(|host| Some(scrubs.get(&host.id())?.used_bytes));
    let stored_bytes = sizes.sum::<Option<u64>>()?;
    let rank = |host: &'a Arc<TargetHost>| {
        let scrub = scrubs.get(&host.id()).filter(|scrub| scrub.needs_work(order, stored_bytes, now))?;
        Some(((scrub.progress.done, scrub.progress.completed), &**host))
    };
    let (_, host) = hosts.iter().filter_map(rank).min_by_key(|(rank, _)| *rank)?;
    scrubs.get_mut(&host.id())?.begin_or_resume(order, now);
    Some((host, stored_bytes))
}

async fn scrub_slice(node: &Node, host: &TargetHost, pacer: &mut Pacer, stored_bytes: u64) {
    let (target, began) = (host.id(), Instant::now());
    while began.elapsed() < SLICE {
        let (newest, total) = host.last_chunk();
        let position = |scrub: &mut TargetScrub| {
            scrub.last = scrub.last.or(newest);
            (scrub.progress.after, scrub.last)
        };
        let Some((after, last)) = lock(&node.scrubs).get_mut(&target).map(position) else { return };
        let update = |change: &dyn Fn(&mut Progress)| {
            lock(&node.scrubs).entry(target).and_modify(|scrub| change(&mut scrub.progress));
        };
        let Some(chunk) = host.chunk_after(after).filter(|chunk| Some(*chunk) <= last) else {
            host.scrub_metadata().await;
            tracing::debug!(%target, "the scrub has finished a pass");
            return update(&|progress| {
                (progress.done, progress.completed, progress.total) = (true, unix_seconds(), progress.chunks);
            });
        };
        let (read_began, repaired) = (Instant::now(), host.repaired());
        let Some((bytes, work)) = host.verify_chunk(chunk).await else {
            // The target is closing. Its pass resumes at this chunk.
            return sleep(POLL_INTERVAL).await;
        };
        let repaired = host.repaired() - repaired;
        update(&|progress| {
            (progress.after, progress.total) = (Some(chunk), total);
            progress.chunks += 1;
            progress.bytes += bytes;
            progress.repaired += repaired;
        });
        pacer.pause(node, stored_bytes, (bytes, work), read_began.elapsed()).await;
    }
}

struct Pacer {
    order: Order,
    /// The disk's busy time and work at the end of the previous step.
    disk_totals: (Duration, u64),
    /// The sum of the pauses that were too short to take.
    debt: Duration,
}

impl Pacer {
    async fn pause(&mut self, node: &Node, stored_bytes: u64, (bytes, work): (u64, u64), elapsed: Duration) {
        let totals = node.meter.totals();
        let before = std::mem::replace(&mut self.disk_totals, totals);
        let (disk_busy, disk_work) = (totals.0.saturating_sub(before.0), totals.1.saturating_sub(before.1));
        self.debt += match self.order.active {
            true => Duration::from_secs_f64(bytes as f64 / self.order.rate.max(MIN_ORDERED_RATE) as f64),
            false => pause(stored_bytes, &Step { bytes, work, elapsed, disk_work, disk_busy }),
        };
        if self.debt >= MIN_PAUSE {
            sleep(std::mem::take(&mut self.debt)).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// Verifies corrupt chunks again, because a replica may have returned, or they may have been rewritten or removed.
async fn retry_corrupt_chunks(node: &Node) {
    loop {
        sleep(POLL_INTERVAL).await;
        for host in node.serving_hosts() {
            let chunks = lock(&host.corrupt).all();
            for chunk in chunks {
                let (versions, began) = (host.versions(chunk), Instant::now());
                if lock(&host.corrupt).begin_retry(chunk, versions, began) {
                    host.verify_chunk(chunk).await;
                    // Leaves half of the disk's time to users.
                    sleep(began.elapsed()).await;
                }
                tokio::task::consume_budget().await;
            }
        }
    }
}
