//! Reads of a target: admission by the replication machine, the disk requests, and the repair of corrupt blocks.

use super::{Host, Wanted};
use crate::checked::Checked;
use crate::clock::now;
use crate::engine::{
    BLOCK_BYTES, BlockRead, Disk, EngineError, Own, Planner, ReadPlan, Room, Volume, read_blocks,
};
use firefly_net::{Buf, BufMut, BufPool, Landing, Payload};
use firefly_types::{ChainVersion, ErrorKind, Nanos, WireError, lock};
use fs3_core::target::{Context, Meta, Target};
use futures::future::join_all;
use std::ops::Range;
use std::sync::{MutexGuard, Weak};
use std::time::Instant;

/// After each step, the scan for hints pauses this many times as long as the step took.
const HINT_SCAN_PAUSE_FACTOR: u32 = 3;

/// A read that may be served, of one version of the chunk.
#[derive(Default)]
pub(crate) struct Admitted {
    /// The chunk's state, if it exists.
    pub(crate) meta: Option<Meta>,
    /// A newer version is pending.
    pub(crate) dirty: bool,
    /// The bytes to read, unless the range is empty.
    pub(crate) data: Option<(ReadPlan, Range<usize>)>,
}

/// Verified bytes of a chunk.
pub(super) struct Read {
    pub(super) bytes: Buf,
    /// Their CRC-32C.
    crc: u32,
}

/// Memory of a client on this machine.
struct ClientMemory(Landing);

// SAFETY: it stays mapped while the landing lives, and nothing in this process reads or writes it.
unsafe impl Room for ClientMemory {
    fn bytes(&mut self) -> (*mut u8, usize) {
        (self.0.as_mut_ptr(), self.0.len())
    }
}

/// A target's locks, which a batch takes once for all its reads of that target.
pub(crate) struct ReadGate<'a, D> {
    host: &'a Host<D>,
    planner: Planner<'a, Checked>,
    machine: MutexGuard<'a, Target<Checked>>,
    now: Nanos,
}

impl<D: Disk> ReadGate<'_, D> {
    /// Decides whether a client's read may be served, and pins the version that it returns.
    pub(crate) fn admit(
        &mut self,
        context: &Context,
        chain_version: ChainVersion,
        wanted: &Wanted,
    ) -> Result<Admitted, WireError> {
        let Wanted { chunk, offset, length, verifies } = *wanted;
        let grant = self.machine.read(context, chain_version, chunk, self.now)?;
        let plan = self.planner.plan(chunk, false, offset..offset.saturating_add(length));
        let (meta, dirty) = (grant.meta, grant.dirty);
        let (Some(known), Some(mut plan)) = (meta, plan) else {
            return Ok(Admitted { meta: None, dirty, data: None });
        };
        if plan.meta() != known {
            return Err(WireError::new(
                ErrorKind::Internal,
                format!(
                    "the replication state and the engine disagree about chunk {chunk}: {known:?}, {:?}",
                    plan.meta()
                ),
            ));
        }
        let (offset, length) = (offset as usize, known.length.saturating_sub(offset).min(length) as usize);
        if length == 0 {
            return Ok(Admitted { meta, dirty, data: None });
        }
        self.planner.check_open().map_err(|error| self.host.unreadable(&error))?;
        if verifies {
            plan.hand_over();
        }
        Ok(Admitted { meta, dirty, data: Some((plan, offset..offset + length)) })
    }
}

impl<D: Disk> Host<D> {
    pub(crate) fn read_gate(&self) -> ReadGate<'_, D> {
        let machine = lock(&self.machine);
        let planner = self.engine.core().planner();
        // The lease is checked against a time after the wait for the locks.
        ReadGate { host: self, planner, machine, now: now() }
    }

    /// Reads what was admitted, and returns it with its CRC-32C. The disk writes to the caller's own memory if
    /// `landing` offers it, and otherwise to a buffer of `pool`.
    pub(crate) async fn read(
        &self,
        admitted: Admitted,
        pool: &BufPool,
        landing: impl Fn(usize) -> Option<Landing>,
    ) -> Result<Option<(Payload, u32)>, WireError> {
        let Some((mut plan, range)) = admitted.data else { return Ok(None) };
        let reads = &mut [BlockRead::new(&mut plan, range.clone(), 0, 0)];
        if let Some(landing) = read_into_client(&[self], reads, landing).await {
            return Ok(Some((Payload::Landed(landing), plan.stored_crc(&range))));
        }
        let read = self.read_plan(&mut plan, range, pool).await.map_err(|error| self.unreadable(&error))?;
        Ok(Some((read.bytes.into(), read.crc)))
    }

    /// Reads and verifies one range. Corrupt blocks are repaired from other replicas.
    pub(super) async fn read_plan(
        &self,
        plan: &mut ReadPlan,
        range: Range<usize>,
        pool: &BufPool,
    ) -> Result<Read, EngineError> {
        let mut reads = [BlockRead::new(plan, range, 0, 0)];
        let buffer = pool.alloc(reads[0].blocks().end).await;
        let buffer = read_and_repair(&[self], &mut reads, buffer).await;
        let [mut read] = reads;
        if let Some(error) = read.error.take() {
            return Err(error);
        }
        let bytes = buffer.freeze().slice(read.bytes());
        Ok(Read { crc: read.plan.crc(read.range.start, &bytes), bytes })
    }

    fn volume(&self) -> Volume<'_, Checked> {
        self.engine.volume(Some(self.around.meter()))
    }

    /// Restores the location hints after a start, in the background.
    pub(super) async fn load_hints(this: Weak<Self>) {
        let mut after = None;
        while let Some(host) = this.upgrade() {
            let start = Instant::now();
            let step = move || host.engine.core().load_hints(&**host.engine.disk(), after);
            let Ok(next @ Some(_)) = tokio::task::spawn_blocking(step).await else { return };
            after = next;
            tokio::time::sleep(start.elapsed() * HINT_SCAN_PAUSE_FACTOR).await;
        }
    }

    pub(crate) fn trim_cache(&self) {
        self.engine.core().trim_cache();
    }
}

/// Lets the disks write the reads to the client's memory, without gaps. Returns `None` if this process would have to
/// touch the bytes, or if a read fails. All reads must then be repeated with [`read_and_repair`].
pub(crate) async fn read_into_client<D: Disk>(
    hosts: &[&Host<D>],
    reads: &mut [BlockRead<'_>],
    landing: impl Fn(usize) -> Option<Landing>,
) -> Option<Landing> {
    let (last, others) = reads.split_last()?;
    let is_direct = |read: &BlockRead<'_>| read.error.is_none() && read.plan.needs_no_cpu(&read.range);
    let has_gaps = others.iter().any(|read| !read.range.len().is_multiple_of(BLOCK_BYTES));
    if has_gaps || hosts.iter().any(|host| host.engine.disk().file().is_none()) {
        return None;
    }
    let (payload_bytes, block_bytes) = (last.bytes().end, last.blocks().end);
    let memory = landing(block_bytes).filter(|_| reads.iter().all(is_direct))?;
    let volumes: Vec<_> = hosts.iter().map(|host| host.volume()).collect();
    let ClientMemory(memory) = read_blocks(&volumes, reads, ClientMemory(memory)).await;
    // A leaf that was read meanwhile may have shown a hole.
    let payload = match reads.iter().all(is_direct) {
        true if payload_bytes == block_bytes => Some(memory),
        true => landing(payload_bytes),
        false => None,
    };
    if payload.is_none() {
        reads.iter_mut().for_each(BlockRead::restart);
    }
    payload
}

/// Reads into `buffer`, and repeats each read whose corrupt block another replica has repaired. Returns the buffer.
/// A read's `volume` is an index into `hosts`.
pub(crate) async fn read_and_repair<D: Disk>(
    hosts: &[&Host<D>],
    reads: &mut [BlockRead<'_>],
    mut buffer: BufMut,
) -> BufMut {
    let volumes: Vec<_> = hosts.iter().map(|host| host.volume()).collect();
    let mut repairs = Vec::new();
    loop {
        Own(buffer) = read_blocks(&volumes, reads, Own(buffer)).await;
        // Boxed, because every read would carry this large future.
        if reads.iter().all(|read| read.error.is_none())
            || !Box::pin(repair(hosts, reads, &mut repairs)).await
        {
            return buffer;
        }
    }
}

/// The repairs for one read.
#[derive(Clone, Default)]
struct Repairs {
    blocks: Vec<u32>,
    has_failed: bool,
}

/// Repairs one block for each failed read, and restarts those reads. Returns whether there is any.
async fn repair<D: Disk>(
    hosts: &[&Host<D>],
    reads: &mut [BlockRead<'_>],
    repairs: &mut Vec<Repairs>,
) -> bool {
    repairs.resize(reads.len(), Repairs::default());
    let mut attempts = Vec::new();
    for (read, repairs) in reads.iter_mut().zip(repairs).filter(|(_, repairs)| !repairs.has_failed) {
        let Some(error) = read.error.take() else { continue };
        attempts.push(async move {
            let host = hosts[read.volume];
            let result = match host.engine.core().check_open() {
                Ok(()) => host.mend(read.plan, error, &mut repairs.blocks).await,
                // The blocks of a target that was closed meanwhile may have been reused, which is no corruption.
                closed => closed,
            };
            match result {
                Ok(()) => read.restart(),
                Err(error) => (read.error, repairs.has_failed) = (Some(error), true),
            }
            !repairs.has_failed
        });
    }
    join_all(attempts).await.contains(&true)
}
