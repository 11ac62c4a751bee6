//! Disks at work: the engine's requests one by one, reads, and repairs from other replicas.

use crate::bugs::Bug;
use crate::content::{Bytes, Tags, tags_of};
use crate::network::{Body, Caller, Part, Said};
use crate::node::{Batch, Place, Purpose, Replica};
use crate::world::{Happens, World};
use firefly_types::{ChunkId, ErrorKind, TargetId, WireError};
use fs3_core::target::{Context, Event, Kind, Meta, Recovered, Update, WriteError};
use fs3_storage::engine::{BLOCK_BYTES, Done, EngineError, Io, IoKind, ReadPlan};
use rand::RngExt;
use std::ops::Range;
use std::time::Duration;

/// How often a write asks the other replicas for a corrupt block that it builds on.
const WRITE_ROUNDS: u32 = 10;

/// A read on its way through the disk.
pub(crate) struct ReadJob {
    plan: ReadPlan,
    chunk: ChunkId,
    range: Range<u32>,
    why: Why,
    /// The block that is corrupt, how many replicas have been asked for it, and the last one that was
    /// repaired.
    bad: u32,
    asked: usize,
    repaired: Option<u32>,
    /// How often all of them have been asked in vain, for a write.
    rounds: u32,
}

enum Why {
    Caller(Caller, bool),
    Machine(u64),
    /// A write that builds on a corrupt block.
    Write {
        id: u64,
        base: u64,
        version: u64,
        update: Update<Bytes>,
        at_once: bool,
    },
    Scrub,
}

impl World {
    /// Gives the disk what the engine wants done, and takes in what has ended.
    pub(crate) fn pump(&mut self, place: Place, eager: bool) {
        if !self.is_there(place) {
            return;
        }
        let slow = if self.nodes[place.node].is_slow { 8 } else { 1 };
        let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
        let mut asked = Vec::new();
        loop {
            let more = replica.engine.poll(eager);
            if more.is_empty() {
                break;
            }
            asked.extend(more);
        }
        let done = replica.engine.take_done();
        let waits = replica.engine.has_work() && asked.is_empty() && !replica.engine.is_urgent();
        let begins_lazy = waits && !std::mem::replace(&mut replica.is_lazy, true);
        for io in asked {
            // Each takes its own time, so they end in any order.
            let delay = match io.kind {
                IoKind::Read { .. } => self.micros(20, 200 * slow),
                IoKind::Write { .. } => self.micros(20, 300 * slow),
                IoKind::Sync | IoKind::Reserve(_) | IoKind::Shrink(..) => self.micros(50, 600 * slow),
            };
            self.at(delay, Happens::Disk { place, io });
        }
        if begins_lazy {
            let delay = self.micros(3000, 30_000);
            self.at(delay, Happens::Lazy { place });
        }
        for done in done {
            self.ended(place, done);
        }
    }

    pub(crate) fn lazy(&mut self, place: Place) {
        if self.is_there(place)
            && let Some(replica) = self.nodes[place.node].replica(place.target)
        {
            replica.is_lazy = false;
            self.pump(place, true);
        }
    }

    pub(crate) fn disk(&mut self, place: Place, io: Io) {
        if !self.is_there(place) {
            return;
        }
        let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
        let completion = io.perform(&replica.disk);
        if self.burns(place.node) {
            return self.reach("crashes between two completions of a disk");
        }
        let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
        replica.engine.complete(completion);
        self.pump(place, false);
    }

    fn ended(&mut self, place: Place, done: Done<Bytes>) {
        let Place { node, target, .. } = place;
        if !self.is_there(place) {
            return;
        }
        match done {
            Done::Written { chunk, id, result } => {
                self.trace(Some(chunk), || format!("{target} wrote {chunk}: {result:?}"));
                if result == Err(WriteError::NoSpace) {
                    self.reach("writes rejected by a full disk");
                }
                self.watch_written(place, id, chunk, result);
                self.step(node, target, Event::Written { chunk, id, result });
            }
            Done::Flushed { id, ok } => self.step(node, target, Event::Flushed { id, ok }),
            Done::Corrupt { id, base, version, update, at_once, index } => {
                let (chunk, start) = (update.chunk, index * BLOCK_BYTES as u32);
                let range = start..start + BLOCK_BYTES as u32;
                let Some(replica) = self.nodes[node].replica(target) else { return };
                let Some(plan) = replica.engine.plan_read(chunk, false, range.clone()) else { return };
                let range = start..range.end.min(plan.meta().length);
                let why = Why::Write { id, base, version, update, at_once };
                let job =
                    ReadJob { plan, chunk, range, why, bad: index, asked: 0, repaired: None, rounds: 0 };
                self.repair(place, Box::new(job));
            }
        }
    }

    // ---- reads ----

    pub(crate) fn read_for_machine(&mut self, place: Place, id: u64, chunk: ChunkId, plan: Option<ReadPlan>) {
        match plan {
            Some(plan) => self.begin_read(place, chunk, plan, 0..u32::MAX, Why::Machine(id)),
            None => self.at(Duration::ZERO, Happens::NoContent { place, chunk, id }),
        }
    }

    fn begin_read(&mut self, place: Place, chunk: ChunkId, plan: ReadPlan, range: Range<u32>, why: Why) {
        let length = plan.meta().length;
        let range = range.start.min(length)..range.end.min(length);
        let job = Box::new(ReadJob { plan, chunk, range, why, bad: 0, asked: 0, repaired: None, rounds: 0 });
        let slowest = if self.rng.random_bool(0.05) { 40_000 } else { 600 };
        let delay = self.micros(20, slowest);
        self.at(delay, Happens::Read { place, job });
    }

    /// Serves reads that came together, as `fs3_storage` does: each for itself, those in doubt without bytes.
    pub(crate) fn read_many(&mut self, node: usize, from: Caller, context: Context, reads: Vec<Part>) {
        let batch = self.nodes[node].next();
        self.nodes[node].batches.insert(batch, Batch { from, results: vec![None; reads.len()] });
        for (place, Part { target, version, chunk, range }) in reads.into_iter().enumerate() {
            let from = Caller::Batch { batch, place };
            match self.nodes[node].replica(target) {
                None => self.respond(node, from, Err(not_open(target))),
                Some(replica) => {
                    let place = Place { node, target, epoch: replica.epoch };
                    self.read(place, from, (context, version, chunk, range, true));
                }
            }
        }
    }

    /// Serves a read from outside.
    pub(crate) fn read(
        &mut self,
        place: Place,
        from: Caller,
        body: (Context, firefly_types::ChainVersion, ChunkId, Range<u32>, bool),
    ) {
        let (context, version, chunk, range, verifies) = body;
        let Place { node, target, .. } = place;
        let now = self.nodes[node].clock(self.now);
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let grant = match replica.machine.read(&context, version, chunk, now) {
            Ok(grant) => grant,
            Err(refusal) => {
                self.watch_refusal(&refusal);
                return self.respond(node, from, Err(refusal));
            }
        };
        let mut plan = replica.engine.plan_read(chunk, false, range.clone());
        if let Some(plan) = plan.as_mut().filter(|_| verifies) {
            plan.hand_over();
        }
        if plan.as_ref().map(|p| p.meta()) != grant.meta {
            let detail = format!("{target} {chunk}: {:?} and {:?}", grant.meta, plan.map(|p| p.meta()));
            return self.truth.fail("the state machine and the engine agree", Some(chunk), detail);
        }
        if grant.dirty {
            self.reach("reads of chunks with a pending update");
        }
        self.check_fence(target);
        let trusts = self.options.bug == Some(Bug::TrustBatches);
        match plan {
            Some(_) if grant.dirty && !trusts && matches!(from, Caller::Batch { .. }) => {
                let doubt = Said::Content { meta: grant.meta, bytes: Bytes([].into()), crc: 0, dirty: true };
                self.respond(node, from, Ok(doubt));
            }
            Some(plan) => {
                self.begin_read(place, chunk, plan, range, Why::Caller(from, grant.dirty));
            }
            None => {
                let nothing =
                    Said::Content { meta: None, bytes: Bytes([].into()), crc: 0, dirty: grant.dirty };
                self.respond(node, from, Ok(nothing));
            }
        }
    }

    pub(crate) fn read_on(&mut self, place: Place, mut job: Box<ReadJob>) {
        if !self.is_there(place) {
            return;
        }
        let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
        let mut bytes = vec![0; job.range.len()];
        let read = replica.engine.read(&replica.disk, &mut job.plan, job.range.start as usize, &mut bytes);
        match read {
            Ok(()) => self.has_read(place, *job, Ok(Bytes(bytes.into()))),
            Err(EngineError::Corrupt { index, .. }) if job.repaired != Some(index) => {
                self.reach("corrupt blocks found by reads");
                (job.bad, job.asked) = (index, 0);
                self.repair(place, job);
            }
            Err(error @ EngineError::CorruptMap { .. }) if is_replicated(replica) => {
                replica.engine.end_damaged(&error.to_string());
                self.reach("tables that turned out to be damaged");
                self.has_read(place, *job, Err(error));
                self.step(place.node, place.target, Event::Failed("its tables are damaged".into()));
            }
            Err(error) => self.has_read(place, *job, Err(error)),
        }
    }

    fn has_read(&mut self, place: Place, job: ReadJob, read: Result<Bytes, EngineError>) {
        let Place { node, target, .. } = place;
        let (meta, chunk) = (job.plan.meta(), job.chunk);
        if let Err(error) = &read
            && !self.damaged.contains(&target)
            && !matches!(error, EngineError::Failed(_))
        {
            return self.truth.fail(
                "a healthy disk returns the data that it holds",
                Some(chunk),
                format!("{target}: {error}"),
            );
        }
        match job.why {
            Why::Caller(from, dirty) => {
                let me = &self.nodes[node];
                if me.clock(self.now) >= me.core.lease_until() {
                    self.reach("leases that expire during a request");
                }
                let (plan, range) = (&job.plan, &job.range);
                let answer = read.map(|bytes| {
                    let crc = plan.crc(range.start as usize, bytes.as_ref());
                    Said::Content { meta: Some(meta), bytes, crc, dirty }
                });
                self.respond(node, from, answer.map_err(|e| WireError::new(e.kind(), e.to_string())));
            }
            Why::Machine(id) => {
                let content = read.ok().map(|bytes| (meta, bytes));
                self.step(node, target, Event::Content { chunk, id, content });
            }
            Why::Write { id, base, version, update, at_once } => {
                // What it builds on is well again, or the engine says what is wrong.
                if let Some(replica) = self.nodes[node].replica(target) {
                    replica.engine.write(id, base, version, update, at_once);
                }
                self.pump(place, false);
            }
            Why::Scrub => {}
        }
    }

    /// Asks the next replica for the corrupt block.
    fn repair(&mut self, place: Place, job: Box<ReadJob>) {
        let Place { node, target, .. } = place;
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let chain = replica.machine.chain().cloned();
        let others = chain.iter().flat_map(|c| &c.serving).filter(|t| **t != target);
        let Some(other) = others.copied().nth(job.asked) else { return self.beyond_repair(place, *job) };
        let offset = job.bad * BLOCK_BYTES as u32;
        let length = job.plan.meta().length.saturating_sub(offset).min(BLOCK_BYTES as u32);
        let version = chain.map(|c| c.version).unwrap_or_default();
        let context = Context::default();
        // The block's pointer here proves it.
        let body = Body::Read { context, version, chunk: job.chunk, offset, length, verifies: true };
        self.call(node, other, &body, Purpose::Repair(place, job));
    }

    pub(crate) fn repaired(&mut self, place: Place, mut job: Box<ReadJob>, said: Result<Said, WireError>) {
        if !self.is_there(place) {
            return;
        }
        let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
        let fits = match said {
            Ok(Said::Content { bytes, .. }) => {
                replica.engine.repair(&replica.disk, &mut job.plan, job.bad, bytes.as_ref()).is_ok()
            }
            _ => false,
        };
        if !fits {
            job.asked += 1;
            return self.repair(place, job);
        }
        self.reach("corrupt blocks repaired from another replica");
        job.repaired = Some(job.bad);
        self.at(Duration::from_micros(100), Happens::Read { place, job });
    }

    fn beyond_repair(&mut self, place: Place, mut job: ReadJob) {
        if let Why::Write { id, .. } = job.why {
            let Some(replica) = self.nodes[place.node].replica(place.target) else { return };
            job.rounds += 1;
            if is_replicated(replica) && job.rounds < WRITE_ROUNDS {
                job.asked = 0;
                return self.at(Duration::from_millis(10), Happens::Read { place, job: Box::new(job) });
            }
            let (chunk, result) = (job.chunk, Err(WriteError::Corrupt(job.bad)));
            self.watch_written(place, id, chunk, result);
            return self.step(place.node, place.target, Event::Written { chunk, id, result });
        }
        let error = EngineError::Corrupt { chunk: job.chunk, index: job.bad, block: 0 };
        self.has_read(place, job, Err(error));
    }

    /// Reads everything that the target holds, which repairs it.
    pub(crate) fn scrub(&mut self, node: usize, target: TargetId) {
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let place = Place { node, target, epoch: replica.epoch };
        let plan = |chunk: &ChunkId| Some((*chunk, replica.engine.plan_read(*chunk, false, 0..u32::MAX)?));
        let plans: Vec<_> = replica.machine.committed().keys().filter_map(plan).collect();
        for (chunk, plan) in plans {
            self.begin_read(place, chunk, plan, 0..u32::MAX, Why::Scrub);
        }
    }

    // ---- what the observer sees of disks ----

    /// What a target's engine holds of a chunk.
    pub(crate) fn content(
        &mut self,
        node: usize,
        target: TargetId,
        chunk: ChunkId,
    ) -> Result<Option<(Meta, Tags)>, String> {
        let Some(replica) = self.nodes[node].replica(target) else { return Ok(None) };
        let Some(mut plan) = replica.engine.plan_read(chunk, false, 0..u32::MAX) else { return Ok(None) };
        let meta = plan.meta();
        let mut bytes = vec![0; meta.length as usize];
        let complain = |e: String| format!("{target} {chunk} {meta:?}: {e}");
        let read = replica.engine.read(&replica.disk, &mut plan, 0, &mut bytes);
        read.map_err(|e| complain(e.to_string()))?;
        tags_of(&bytes).map(|tags| Some((meta, tags))).map_err(complain)
    }

    /// A target has committed a version.
    pub(crate) fn watch_commit(&mut self, place: Place, chunk: ChunkId, version: u64) {
        let target = place.target;
        let by = self.made_by.get(&(target, chunk, version)).copied();
        match self.content(place.node, target, chunk) {
            Ok(held) if held.as_ref().is_some_and(|(m, _)| m.version != version) => {
                let detail = format!("{target} committed {version}, holds {held:x?}");
                self.truth.fail("the state machine and the engine agree", Some(chunk), detail);
            }
            Ok(held) => self.truth.committed(target, chunk, version, held.map(|(_, tags)| tags), by),
            // It has damage to repair first.
            Err(_) if self.damaged.contains(&target) => self.truth.committed_unseen(chunk, version, by),
            Err(why) => self.truth.fail("a healthy disk returns the data that it holds", Some(chunk), why),
        }
    }

    pub(crate) fn watch_write(
        &mut self,
        place: Place,
        id: u64,
        (base, version): (u64, u64),
        update: &Update<Bytes>,
        commit: bool,
    ) {
        if !commit {
            self.check_fence(place.target);
        }
        let removes = update.kind == Kind::Remove;
        let tag =
            update.payload.as_ref().and_then(|p| crate::content::tags_of(p.as_ref()).ok()?.first().copied());
        let written = (update.kind == Kind::Write).then(|| self.truth.writer_of(tag?)).flatten();
        if let Some(request) = self.truth.asker(&update.context).or(written) {
            self.made_by.insert((place.target, update.chunk, version), request);
        }
        // The removal of what never was: reported, not asked for by anybody.
        let is_absence = removes && update.context == Context::default();
        if commit && !is_absence {
            self.at_once.insert((place, id));
            // Where nothing was, its absence does not tell later whether this took effect.
            if removes && base != 0 {
                self.removals.push((place.target, update.chunk, version));
            }
        }
        self.writing.insert((place, id), (update.chunk, version, removes));
    }

    /// A target that is being filled commits as it writes.
    fn watch_written(&mut self, place: Place, id: u64, chunk: ChunkId, result: Result<Meta, WriteError>) {
        let wrote = self.writing.remove(&(place, id));
        if let (Ok(_), Some((_, version, removes))) = (result, wrote) {
            self.truth_of_disk.insert((place.target, chunk), (version, removes));
        }
        if let (Ok(written), true) = (result, self.at_once.remove(&(place, id))) {
            self.watch_commit(place, chunk, written.version);
            self.probe_read(place, chunk);
        }
    }

    /// A real server admits reads between the engine's commit and the event that reports it. Here both are one step, so
    /// no client's read can come between them.
    fn probe_read(&mut self, Place { node, target, .. }: Place, chunk: ChunkId) {
        let now = self.nodes[node].clock(self.now);
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let Some(chain) = replica.machine.chain().filter(|chain| chain.serving.contains(&target)) else {
            return;
        };
        let grant = replica.machine.read(&Context::default(), chain.version, chunk, now);
        let stored = replica.engine.plan_read(chunk, false, 0..0).map(|plan| plan.meta());
        self.reach("resync writes that end after the promotion");
        if let Some(grant) = grant.ok().filter(|grant| grant.meta != stored) {
            let detail = format!("{target} {chunk}: {:?} and {stored:?}", grant.meta);
            self.truth.fail("the state machine and the engine agree", Some(chunk), detail);
        }
    }

    /// What was found on disk counts as committed too: the crash may have come between a target's
    /// write and anybody hearing of it. And what was durable must be there.
    pub(crate) fn watch_opened(&mut self, node: usize, target: TargetId, recovered: &Recovered) {
        if self.damaged.contains(&target) {
            return;
        }
        let held = |chunk: ChunkId| {
            let committed = recovered.committed.iter().filter(|(c, _)| *c == chunk).map(|(_, m)| m.version);
            let pending = recovered.pending.iter().filter(|p| p.chunk == chunk).map(|p| p.meta.version);
            committed.chain(pending).max()
        };
        // A removal may have become durable before anybody heard so.
        // So may a write that recreates a removed chunk, with a lower version.
        let (mut removed, mut written) = (Vec::new(), Vec::new());
        self.writing.retain(|(place, _), (chunk, version, removes)| {
            written.extend((place.target == target && !*removes).then_some((*chunk, *version)));
            removed.extend((place.target == target && *removes).then_some(*chunk));
            place.target != target
        });
        let durable: Vec<_> = self.truth_of_disk.range((target, FIRST)..=(target, LAST)).collect();
        let lost = durable.into_iter().find(|((_, chunk), (version, removes))| match held(*chunk) {
            Some(held) => held < *version && !(*removes && written.contains(&(*chunk, held))),
            None => !removes && !removed.contains(chunk),
        });
        if let Some(((_, chunk), (version, _))) = lost {
            let detail =
                format!("{target} had {chunk} version {version} on disk, and holds {:?}", held(*chunk));
            return self.truth.fail("durable data survives a crash", Some(*chunk), detail);
        }
        for chunk in removed.into_iter().filter(|chunk| held(*chunk).is_none()) {
            self.truth_of_disk.remove(&(target, chunk));
        }
        for found in &recovered.pending {
            // The crash may have undone the update that replaced it under the same version.
            if let Some(request) = self.truth.asker(&found.context) {
                self.made_by.insert((target, found.chunk, found.meta.version), request);
            }
            // Durable, though the crash came before anybody heard so.
            self.truth_of_disk.insert((target, found.chunk), (found.meta.version, found.removes));
        }
        let epoch = self.nodes[node].replica(target).map_or(0, |r| r.epoch);
        let place = Place { node, target, epoch };
        // A removal leaves nothing to be found; the chunk's absence tells that it took effect.
        let mine: Vec<_> = self.removals.extract_if(.., |(by, ..)| *by == target).collect();
        for (_, chunk, version) in mine {
            if !recovered.committed.iter().any(|(c, _)| *c == chunk)
                && self.truth.is_after_all(chunk, version)
            {
                let by = self.made_by.get(&(target, chunk, version)).copied();
                self.truth.committed(target, chunk, version, None, by);
            }
        }
        for (chunk, meta) in &recovered.committed {
            self.watch_commit(place, *chunk, meta.version);
        }
    }
}

/// Whether others serve beside it.
fn is_replicated(replica: &Replica) -> bool {
    replica.machine.chain().is_some_and(|c| c.serving.len() > 1)
}

const fn edge(n: u64) -> ChunkId {
    ChunkId {
        data: firefly_types::DataId(n),
        generation: firefly_types::Generation(n as u32),
        index: n as u32,
    }
}
const FIRST: ChunkId = edge(0);
const LAST: ChunkId = edge(u64::MAX);

/// An error that says that the target is not open.
pub(crate) fn not_open(target: TargetId) -> WireError {
    WireError::new(ErrorKind::Unavailable, format!("{target} is not open"))
}
