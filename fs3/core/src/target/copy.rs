//! Filling a returning target, while client updates go on as whole replacements.
//!
//! The target keeps what its disk holds. Its predecessor first names all of its chunks, stretch by
//! stretch, with version, length and checksum. The target answers which of them differ, and forgets
//! what lies in the stretch and was not named: it was removed meanwhile. Then the predecessor copies
//! what differs, sends the exactly-once records, and says that it is done.
//!
//! What the target was at when it went away may or may not have been committed. Such an update is
//! dropped, and its chunk copied if it was: what the chain has made of the chunk since may look the same
//! and be another client's doing, and then the record of this one would be false.

use super::forward::bare;
use super::machine::{Target, error};
use super::records::RecordPage;
use super::state::{Active, Mutation, Out, Pending, Role};
use super::types::*;
use firefly_types::{ChainVersion, ChunkId, ErrorKind, Nanos, TargetId, WireError};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

/// The predecessor's side.
pub(super) struct Fill {
    to: TargetId,
    /// What is compared now, or next: then only `after` is set. `None` when everything has been.
    comparing: Option<ComparePage>,
    /// Chunks that the target does not have yet, as far as is known. Most get here when they are compared: a list of all, made at
    /// the start, would keep a target of millions from answering for as long as its lease lasts.
    todo: BTreeSet<ChunkId>,
    /// Those of them that writers are waiting for.
    urgent: BTreeSet<ChunkId>,
    copying: usize,
    /// Pages still to be sent, and the message in flight.
    pages: Option<VecDeque<RecordPage>>,
    message: Option<u64>,
    retry_at: Nanos,
    done: bool,
}

impl Fill {
    pub(super) fn new(to: TargetId, pending: impl Iterator<Item = ChunkId>) -> Self {
        Self {
            to,
            comparing: Some(ComparePage::default()),
            todo: pending.collect(),
            urgent: BTreeSet::new(),
            copying: 0,
            pages: None,
            message: None,
            retry_at: Nanos::ZERO,
            done: false,
        }
    }

    /// Whether the target has the chunk. If not, it is copied before the others.
    pub(super) fn expedite(&mut self, chunk: ChunkId) -> bool {
        let is_copied = self.comparing.is_none() && !self.todo.contains(&chunk);
        if !is_copied {
            self.urgent.insert(chunk);
        }
        is_copied
    }
}

/// The side of the target that is being filled.
#[derive(Default)]
pub(super) struct Filling {
    /// Chunks that the predecessor has spoken for under this membership: what the others are is
    /// not known yet.
    pub(super) seen: BTreeSet<ChunkId>,
    /// Chunks whose old version was given up for want of room, until the new one is written.
    pub(super) given_up: BTreeSet<ChunkId>,
    /// The predecessor has named all that it has: what else was here is forgotten.
    is_compared: bool,
    /// The predecessor has said that it is done: from now on this target may be serving by the newest
    /// table, without knowing yet.
    is_done: bool,
    /// Who waits for which flush, and whether it is the last.
    flush: Option<(u64, Handle, bool)>,
}

impl Filling {
    pub(super) fn new(given_up: BTreeSet<ChunkId>) -> Self {
        Self { given_up, ..Self::default() }
    }
}

impl<B: Clone> Target<B> {
    /// The chunk was committed, and has or has not reached the target that is being filled.
    pub(super) fn settled_for_fill(&mut self, chunk: ChunkId, reached: bool) {
        if let Some(fill) = &mut self.fill {
            if reached {
                fill.todo.remove(&chunk);
            } else {
                fill.todo.insert(chunk);
            }
        }
    }

    /// Compares; then starts as many copies as may be in flight; then sends the records; then says
    /// that it is done.
    pub(super) fn pump_fill(&mut self) {
        let Some(chain_version) = self.chain.as_ref().map(|c| c.version) else { return };
        if self.offline.is_some() {
            return;
        }
        if self.fill.as_ref().is_some_and(|f| f.comparing.is_some()) {
            return self.compare(chain_version);
        }
        let mut starts = Vec::new();
        let Some(fill) = self.fill.as_mut() else { return };
        // Few chunks are active, so few are skipped here.
        let free = |active: &Active<B>| active.pending.is_none() && active.copy.is_none();
        fill.urgent.retain(|chunk| fill.todo.contains(chunk));
        for chunk in fill.urgent.iter().chain(fill.todo.difference(&fill.urgent)) {
            if fill.copying + starts.len() >= self.options.copies {
                break;
            }
            if self.active.get(chunk).is_none_or(free) {
                starts.push(*chunk);
            }
        }
        fill.copying += starts.len();
        for chunk in starts {
            if !self.committed.contains_key(&chunk) {
                self.send_absence(chunk);
                continue;
            }
            let id = self.next_id();
            self.active.entry(chunk).or_default().copy = Some(Out::Reading(id));
            self.actions.push(Action::Read { id, chunk, pending: false, fills: true });
        }
        let now = self.now;
        let id = self.next_id();
        let Some(fill) = self.fill.as_mut() else { return };
        if fill.done
            || fill.message.is_some()
            || fill.retry_at > now
            || !fill.todo.is_empty()
            || fill.copying > 0
        {
            return;
        }
        let to = fill.to;
        if fill.pages.is_none() {
            fill.pages = Some(self.records.pages(self.options.page, self.version_floor).into());
        }
        fill.message = Some(id);
        self.actions.push(match fill.pages.as_ref().and_then(|p| p.front()) {
            Some(page) => Action::SyncRecords { id, to, chain_version, page: page.clone() },
            None => Action::SyncDone { id, to, chain_version },
        });
    }

    /// Sends the next page of comparison, unless one is under way.
    fn compare(&mut self, chain_version: ChainVersion) {
        let (now, id) = (self.now, self.next_id());
        let Some(Fill { to, comparing: Some(page), message, retry_at, .. }) = &mut self.fill else { return };
        if message.is_some() || *retry_at > now {
            return;
        }
        let from = page.after.map_or(Bound::Unbounded, Bound::Excluded);
        let most = self.options.page;
        let mut rest = self.committed.range((from, Bound::Unbounded)).map(|(chunk, meta)| (*chunk, *meta));
        page.incarnation = self.incarnation;
        page.chunks = rest.by_ref().take(most).collect();
        page.is_last = rest.next().is_none();
        *message = Some(id);
        self.actions.push(Action::SyncCompare { id, to: *to, chain_version, page: page.clone() });
    }

    /// The target has compared: what it has need not be copied, unless it has changed here since, or is
    /// about to. An update found at the start may have been committed before, and must not be left
    /// behind: its chunk stays on the list until it is settled.
    pub(super) fn on_compared(&mut self, id: u64, differ: &[u32]) {
        let Some(fill) = self.fill.as_mut().filter(|f| f.message == Some(id)) else { return };
        let Some(page) = fill.comparing.take() else { return };
        fill.message = None;
        let differ: BTreeSet<u32> = differ.iter().copied().collect();
        for (place, (chunk, meta)) in page.chunks.iter().enumerate() {
            let is_settled = self.active.get(chunk).is_none_or(|a| a.pending.is_none());
            let is_same = !differ.contains(&(place as u32)) && self.committed.get(chunk) == Some(meta);
            if is_same && is_settled {
                fill.todo.remove(chunk);
            } else {
                fill.todo.insert(*chunk);
            }
        }
        if !page.is_last {
            let after = page.chunks.last().map(|(chunk, _)| *chunk);
            fill.comparing = Some(ComparePage { after, ..ComparePage::default() });
        }
        self.pump_fill();
    }

    pub(super) fn send_copy(&mut self, chunk: ChunkId, content: Option<(Meta, B)>) {
        let Some(to) = self.fill.as_ref().map(|f| f.to) else { return };
        let Some(chain_version) = self.chain.as_ref().map(|c| c.version) else { return };
        let Some((meta, bytes)) = content else { return self.copied(chunk, false) };
        let update = Update {
            length: meta.length,
            crc: meta.digest,
            payload: Some(bytes),
            ..bare(chunk, Context::default())
        };
        self.send_sync(chunk, to, chain_version, meta, update);
    }

    /// The chunk is gone, or never came to be: the target may have got it before.
    fn send_absence(&mut self, chunk: ChunkId) {
        let Some(to) = self.fill.as_ref().map(|f| f.to) else { return };
        let Some(chain_version) = self.chain.as_ref().map(|c| c.version) else { return };
        let meta = Meta { version: self.version_floor.max(1), ..Meta::default() };
        let update = Update { kind: Kind::Remove, ..bare(chunk, Context::default()) };
        self.send_sync(chunk, to, chain_version, meta, update);
    }

    fn send_sync(
        &mut self,
        chunk: ChunkId,
        to: TargetId,
        chain_version: ChainVersion,
        meta: Meta,
        update: Update<B>,
    ) {
        let stamp = Stamp { incarnation: self.incarnation, sequence: self.next_id() };
        self.active.entry(chunk).or_default().copy = Some(Out::Sent(stamp));
        let forward = Forward {
            from: self.id,
            chain_version,
            stamp,
            base: 0,
            version: meta.version,
            update,
            prefix: Some(meta),
        };
        self.actions.push(Action::Forward { to, forward, is_sync: true });
    }

    pub(super) fn copied(&mut self, chunk: ChunkId, ok: bool) {
        let retry = self.now.after(self.options.retry);
        if let Some(fill) = self.fill.as_mut() {
            fill.copying -= 1;
            if ok {
                fill.todo.remove(&chunk);
            }
        }
        if let Some(active) = self.active.get_mut(&chunk) {
            // A failed copy keeps its slot's turn but not the chunk: clients come first.
            active.copy = if ok { None } else { Some(Out::Failed(retry)) };
        }
        self.start_next(chunk);
        self.pump_fill();
    }

    pub(super) fn on_sync_answer(&mut self, id: u64, accepted: bool) {
        let retry_at = self.now.after(self.options.retry);
        let Some(fill) = self.fill.as_mut().filter(|f| f.message == Some(id)) else { return };
        fill.message = None;
        if !accepted || fill.comparing.is_some() {
            fill.retry_at = retry_at;
            return;
        }
        match &mut fill.pages {
            Some(pages) if !pages.is_empty() => {
                pages.pop_front();
            }
            _ => fill.done = true,
        }
        self.pump_fill();
    }

    /// Whether something that only a target takes that is being filled may be taken.
    fn check_filled(&self, from: TargetId, version: ChainVersion) -> Result<(), WireError> {
        match self.check_predecessor(from, version)? {
            Role::Syncing { .. } => Ok(()),
            _ => Err(error(ErrorKind::Stale, "this target is not resyncing")),
        }
    }

    /// Says which of the chunks named differ from what is here, and forgets what the predecessor
    /// no longer has.
    pub(super) fn on_sync_compare(
        &mut self,
        reply: Handle,
        from: TargetId,
        version: ChainVersion,
        page: ComparePage,
    ) {
        if let Err(refusal) = self.check_filled(from, version) {
            return self.reply(reply, Err(refusal));
        }
        if !self.hear_predecessor(page.incarnation) {
            return self.reply(
                reply,
                Err(error(ErrorKind::Stale, "the resync source has restarted since this request")),
            );
        }
        let is_sorted = page.chunks.is_sorted_by(|a, b| a.0 < b.0);
        let is_behind = page.chunks.first().is_none_or(|(chunk, _)| Some(*chunk) > page.after);
        if !(is_sorted && is_behind && (page.is_last || !page.chunks.is_empty())) {
            let refusal = error(ErrorKind::InvalidArgument, "the resync chunk list is not sorted");
            return self.reply(reply, Err(refusal));
        }
        let mut differ = Vec::new();
        for (place, (chunk, meta)) in page.chunks.iter().enumerate() {
            self.resync.chunks += 1;
            if self.has_already(*chunk, *meta) {
                self.resync.kept += 1;
                self.resync.kept_bytes += u64::from(meta.length);
                self.filling.iter_mut().for_each(|f| _ = f.seen.insert(*chunk));
            } else {
                differ.push(place as u32);
            }
        }
        self.forget_unnamed(&page);
        self.filling.iter_mut().for_each(|f| f.is_compared |= page.is_last);
        self.reply(reply, Ok(Answer::Differ(differ)));
    }

    /// Whether the chunk is here as the predecessor has it.
    fn has_already(&self, chunk: ChunkId, wanted: Meta) -> bool {
        let pending = self.active.get(&chunk).and_then(|a| a.pending.as_ref());
        // Else something newer is being written.
        pending.is_none_or(Pending::is_left_over) && self.committed.get(&chunk) == Some(&wanted)
    }

    /// Removes what lies between the chunks of a page, and has not come since the filling began.
    fn forget_unnamed(&mut self, page: &ComparePage) {
        let Some(filling) = &self.filling else { return };
        if self.options.mutation.is(Mutation::KeepRemoved) {
            return;
        }
        let from = page.after.map_or(Bound::Unbounded, Bound::Excluded);
        let to = match page.chunks.last() {
            Some((last, _)) if !page.is_last => Bound::Included(*last),
            _ => Bound::Unbounded,
        };
        let is_named = |chunk: &ChunkId| page.chunks.binary_search_by_key(chunk, |(c, _)| *c).is_ok();
        // What still comes from an earlier membership is pending on the predecessor too, which
        // settles it by name.
        let comes = |chunk: &ChunkId| {
            let pending = self.active.get(chunk).and_then(|a| a.pending.as_ref());
            filling.seen.contains(chunk) || pending.is_some_and(|p| !p.is_left_over())
        };
        let here = self.committed.range((from, to)).map(|(chunk, _)| *chunk);
        let gone: Vec<ChunkId> = here.filter(|c| !is_named(c) && !comes(c)).collect();
        if gone.is_empty() {
            return;
        }
        for chunk in &gone {
            if let Some(meta) = self.committed.remove(chunk) {
                self.version_floor = self.version_floor.max(meta.version);
            }
            // The engine removes a left-over update with its chunk. An operator may promote this target before the
            // resync ends, and it must not commit that update then.
            self.abandon(*chunk, error(ErrorKind::Stale, "the chunk was removed from the chain"));
        }
        self.resync.removed += gone.len() as u64;
        // Nobody waits for it: the last flush of the filling comes behind it.
        let id = self.next_id();
        self.actions.push(Action::Flush { id, remove: gone, page: RecordPage::default() });
    }

    /// A whole chunk, or its removal, for this target that is being filled.
    pub(super) fn fill_with(&mut self, reply: Handle, forward: Forward<B>) {
        let chunk = forward.update.chunk;
        if !matches!(forward.update.kind, Kind::Replace | Kind::Remove) {
            let refusal = error(ErrorKind::Stale, "a resyncing target accepts only whole chunks");
            return self.reply(reply, Err(refusal));
        }
        let is_ordered = !self.options.mutation.is(Mutation::FillUnordered);
        // What was here before says nothing about the order of what comes.
        let is_first = self.filling.as_mut().is_some_and(|f| f.seen.insert(chunk));
        if self.active.get(&chunk).and_then(|a| a.pending.as_ref()).is_some_and(Pending::is_left_over) {
            self.abandon(
                chunk,
                error(ErrorKind::Stale, "the update was dropped: the chain continued without this target"),
            );
        }
        let active = self.active.entry(chunk).or_default();
        if let Some(pending) = &mut active.pending {
            match pending.stamp_in {
                Some(stamp) if forward.stamp < stamp && is_ordered => {
                    return self.reply(
                        reply,
                        Err(error(ErrorKind::Stale, "a newer resync write of this chunk is in progress")),
                    );
                }
                Some(stamp) if forward.stamp == stamp => return pending.upstream.push(reply),
                _ => {}
            }
            if let Some((old, _)) = active.next.replace((reply, forward)) {
                self.reply(old, Err(error(ErrorKind::Stale, "superseded by a newer resync write")));
            }
            return;
        }
        let committed = self.committed.get(&chunk).copied();
        let have = committed.map_or(0, |m| m.version);
        let is_late = (!is_first && forward.version < have)
            || (forward.update.kind != Kind::Remove && self.is_before_removal(&forward));
        if is_late && is_ordered {
            // Only what every serving replica holds durably comes here, so older means late.
            self.reply(
                reply,
                Err(error(ErrorKind::Stale, "this target already has a newer version of the chunk")),
            );
            return self.start_next(chunk);
        }
        let update = &forward.update;
        let content = Meta { version: forward.version, length: update.length, digest: update.crc };
        if update.kind == Kind::Replace && committed == Some(content) {
            self.reply(reply, Ok(Answer::Updated(content)));
            return self.start_next(chunk);
        }
        if update.kind == Kind::Replace && update.context.client.0 == 0 {
            self.resync.copied += 1;
            self.resync.copied_bytes += u64::from(update.length);
        }
        // The removal of what is not here is written too: it carries a record and a version.
        let Forward { stamp, base, version, update, .. } = forward;
        // A removal that a client asked for says whose it is, or builds on a version.
        let is_nobodys = update.context == Context::default();
        let reports_absence = update.kind == Kind::Remove && base == 0 && is_nobodys;
        self.install(chunk, have, version, update, true, Vec::new(), Some((reply, stamp)));
        if let Some(pending) = self.active.get_mut(&chunk).and_then(|a| a.pending.as_mut()) {
            pending.reports_absence = reports_absence;
        }
    }

    /// The disk has no room for a chunk beside its old version. Nobody needs that any more, unless this
    /// target may be serving already.
    pub(super) fn write_without_old(&mut self, chunk: ChunkId) {
        let Some(filling) = self.filling.as_mut().filter(|f| !f.is_done) else {
            self.gave_way = true;
            return self.go_offline("its disk filled up right after the resync".into());
        };
        let Some(old) = self.committed.remove(&chunk) else {
            if !filling.is_compared {
                // It may be full of what the chain has removed meanwhile, and will be told so.
                let refusal =
                    error(ErrorKind::Unavailable, "not enough disk space for the resync yet; retry");
                return self.abandon(chunk, refusal);
            }
            self.gave_way = true;
            return self.go_offline("its disk filled up during the resync".into());
        };
        filling.given_up.insert(chunk);
        self.version_floor = self.version_floor.max(old.version);
        let (flush, id) = (self.next_id(), self.next_id());
        self.actions.push(Action::Flush { id: flush, remove: vec![chunk], page: RecordPage::default() });
        let pending = self.active.get_mut(&chunk).and_then(|a| a.pending.as_mut());
        let again = pending.and_then(|p| Some((p.update.clone()?, p.version, p.write.insert(id))));
        if let Some((update, version, _)) = again {
            self.write(id, 0, version, update, true);
        }
    }

    pub(super) fn on_sync_records(
        &mut self,
        reply: Handle,
        from: TargetId,
        version: ChainVersion,
        page: RecordPage,
    ) {
        if let Err(refusal) = self.check_filled(from, version) {
            return self.reply(reply, Err(refusal));
        }
        self.records.merge(&page);
        self.version_floor = self.version_floor.max(page.version_floor);
        self.flush(page, reply, false);
    }

    pub(super) fn on_sync_done(&mut self, reply: Handle, from: TargetId, version: ChainVersion) {
        if let Err(refusal) = self.check_filled(from, version) {
            return self.reply(reply, Err(refusal));
        }
        if self.filling.as_ref().is_some_and(|f| !f.given_up.is_empty()) {
            let refusal = error(ErrorKind::Unavailable, "a chunk is still being written; retry");
            return self.reply(reply, Err(refusal));
        }
        self.filling.iter_mut().for_each(|f| f.is_done = true);
        // What the predecessor has not mentioned was committed nowhere.
        let is_left = |a: &Active<B>| a.pending.as_ref().is_some_and(Pending::is_left_over);
        let left: Vec<ChunkId> = self.active.iter().filter(|(_, a)| is_left(a)).map(|(c, _)| *c).collect();
        for chunk in left {
            self.abandon(
                chunk,
                error(ErrorKind::Stale, "the update was dropped: the chain continued without this target"),
            );
        }
        self.flush(RecordPage::default(), reply, true);
    }

    fn flush(&mut self, page: RecordPage, reply: Handle, is_last: bool) {
        let id = self.next_id();
        let Some(filling) = &mut self.filling else { return };
        // The predecessor sends one at a time; a second one means that it gave up on the first.
        if let Some((_, old, _)) = filling.flush.replace((id, reply, is_last)) {
            self.reply(old, Err(error(ErrorKind::Stale, "superseded by a newer request")));
        }
        self.actions.push(Action::Flush { id, remove: Vec::new(), page });
    }

    pub(super) fn on_flushed(&mut self, id: u64, ok: bool) {
        if !ok {
            return self.go_offline("a disk flush failed".into());
        }
        let Some(filling) = &mut self.filling else { return };
        let Some((_, reply, is_last)) = filling.flush.take_if(|(flush, ..)| *flush == id) else { return };
        if is_last && let Some(version) = self.chain.as_ref().map(|c| c.version) {
            self.actions.push(Action::Synced(version));
        }
        self.reply(reply, Ok(Answer::Done));
    }
}
