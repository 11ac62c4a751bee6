//! Read-only requests: their replies, the leases in them, and the flushes of other clients that must come first.

use super::Meta;
use crate::access;
use crate::cache::listings::Listing;
use crate::caller::Caller;
use crate::delegation;
use crate::door::Question;
use crate::error::MetaError;
use crate::gate;
use crate::lease::recalls::Liveness;
use crate::op::Op;
use crate::ops::snapshot::{diff, lifecycle, preserve, schedule};
use crate::ops::{inline, inventory, names, open, quota, statfs, trash, xattr};
use crate::perm::Cred;
use crate::schema::Kind;
use firefly_proto::meta as wire;
use firefly_types::{ClientId, InodeId};
use fs3_core::leases::Mark;
use fs3_core::snapshots::is_read_only;
use prost::Message;

/// Clients that have files open for writing, each with the attributes that its writes cannot change.
type Writers = Vec<(ClientId, wire::Inode)>;

fn unwritten(inode: &wire::Inode) -> wire::Inode {
    let (length, version, has_holes, hole_map) = Default::default();
    wire::Inode { length, version, has_holes, hole_map, mtime: None, ctime: None, ..inode.clone() }
}

impl Meta {
    /// Answers a request, after other clients have flushed their changes to its inode.
    pub(super) async fn question(&self, caller: &Caller, question: &Question) -> Result<Vec<u8>, MetaError> {
        match question {
            // Before the inode is read, so that a concurrent unlink keeps it.
            Question::OpenBriefly(request) => {
                self.readers.enter(caller.client, InodeId(request.inode_id), self.clock.monotonic()).await;
            }
            Question::GetAttr { inode, settled: true, read_only, .. } => {
                if !*read_only && !is_read_only(*inode) {
                    self.snapshots.register_writer(caller, *inode).await?;
                }
                self.data.settle_data(caller, *inode, *read_only).await?;
            }
            Question::Lookup { parent, name } => self.snapshots.paths.note_lookup(*parent, name),
            Question::StatFs { .. } => Box::pin(self.reservations.discount_unlinked(true)).await?,
            Question::ListQuotas => {
                Box::pin(self.reservations.discount_unlinked(false)).await?;
                Box::pin(self.snapshots.refresh_space()).await;
            }
            Question::ListSnapshots(request) if request.with_space && request.after == 0 => {
                Box::pin(self.snapshots.refresh_space()).await
            }
            _ => {}
        }
        let has_others = self.recaller.has_others(caller.client);
        let (mut looked, mut lookups) = (Writers::new(), Vec::new());
        loop {
            let (reply, mut writers) = match self.answer(caller, question, has_others).await {
                Err(MetaError::Small(id)) => {
                    self.data.to_chains(id, &mut self.txns.claim(caller.client)).await?;
                    continue;
                }
                Err(MetaError::Shared(id, need)) => {
                    self.data.unshare(id, need, &mut self.txns.claim(caller.client)).await?;
                    continue;
                }
                Err(MetaError::InSnapshot(id)) => {
                    Box::pin(self.snapshots.freeze(&[id], &mut self.txns.claim(caller.client))).await?;
                    continue;
                }
                answer => answer?,
            };
            let is_abandoned = |(client, inode): &&(ClientId, wire::Inode)| {
                inode.kind() == wire::InodeKind::Directory
                    && self.recaller.liveness(*client) == Liveness::Dead
            };
            if let Some((_, dir)) = writers.iter().find(is_abandoned) {
                // The reply lacks the holder's deferred changes, so they must never commit, also after a failover.
                self.txns.internal(&Cred::root(), |op| op.settle_names(InodeId(dir.inode_id))).await?;
                continue;
            }
            // Where more has changed meanwhile, the name may lead to another file, and what was written before that change
            // must show with it.
            writers.retain(|writer| !looked.contains(writer));
            if writers.is_empty() || matches!(question, Question::GetAttr { committed_only: true, .. }) {
                // A writer may have fallen silent while it was waited for.
                match question {
                    Question::GetAttr { inode, settled: true, read_only: false, .. }
                        if self.data.has_dead_writer(*inode, caller.client)? =>
                    {
                        self.data.settle_data(caller, *inode, false).await?;
                        continue;
                    }
                    _ => return reply,
                }
            }
            if matches!(question, Question::Lookup { .. }) {
                let holders = writers.iter().filter(|(_, inode)| inode.kind() == wire::InodeKind::Directory);
                lookups.extend(holders.map(|(holder, _)| self.readers.begin_lookup(*holder)));
            }
            let has_synced = matches!(question, Question::GetAttr { has_synced: true, .. });
            // A waiting lookup would block its whole directory in the kernel. Its attributes have no lease, so a program
            // that needs them asks again.
            let skips_stalled = has_synced || matches!(question, Question::Lookup { .. });
            if !self.recaller.flush_writers(&writers, skips_stalled, has_synced).await {
                let why = "another node is still flushing its writes to this file: try again";
                return Err(MetaError::Unavailable(why.into()));
            }
            looked.append(&mut writers);
        }
    }

    /// Answers from one snapshot, which holds everything acknowledged before. Also returns who may have written to
    /// the file without having published that.
    async fn answer(
        &self,
        caller: &Caller,
        question: &Question,
        has_others: bool,
    ) -> Result<(Result<Vec<u8>, MetaError>, Writers), MetaError> {
        // The holder of a delegation commits before another client reads the directory.
        let dir = match question {
            Question::Lookup { parent, .. } => Some(*parent),
            Question::ReadDir(request) => Some(InodeId(request.inode_id)),
            Question::ListTrash(request) => Some(InodeId(request.inode_id)),
            _ => None,
        };
        let prefetch = match question {
            Question::ReadDir(request) => &request.prefetch[..],
            _ => &[],
        };
        for dir in prefetch.iter().copied().map(InodeId).chain(dir) {
            self.recaller.visit(caller.client, dir);
        }
        let since = self.recaller.mark();
        self.txns
            .inspect(caller, |op| self.read_answer(op, caller, question, (dir, prefetch), since, has_others))
            .await
    }

    /// The transaction of [`Meta::answer`]. It reads entries of the directories `dir` and `prefetch`.
    fn read_answer(
        &self,
        op: &mut Op<'_>,
        caller: &Caller,
        question: &Question,
        (dir, prefetch): (Option<InodeId>, &[u64]),
        since: Mark,
        has_others: bool,
    ) -> Result<(Result<Vec<u8>, MetaError>, Writers), MetaError> {
        gate::pass(op.tx, caller, false)?;
        let now = self.clock.monotonic();
        self.clients.note(caller.client, now);
        if let Some(reply) = access::check_question(op, question)? {
            return Ok((Ok(reply), Writers::new()));
        }
        let holders = match dir {
            Some(dir) => other_holders(op, dir)?,
            None => Vec::new(),
        };
        let mut writers = Writers::new();
        let mut tell = |op: &mut Op<'_>, inode: &mut wire::Inode| -> Result<(), MetaError> {
            let id = InodeId(inode.inode_id);
            // An unresponsive client does not count among the others, but keeps its delegations.
            let may_have_writers = has_others || inode.kind() == wire::InodeKind::Directory;
            let others = if may_have_writers { op.other_writers(id, inode.kind())? } else { Vec::new() };
            if others.is_empty() && holders.is_empty() {
                self.recaller.grant(caller.client, id, since).add_to(inode);
            }
            inode.shared = !others.is_empty() && inode.kind() == wire::InodeKind::File;
            writers.extend(others.into_iter().map(|client| (client, unwritten(inode))));
            Ok(())
        };
        let reply = match question {
            Question::Lookup { parent, name } => {
                let inode = match names::lookup(op, *parent, name) {
                    // The holder of a delegation may have created it, or changed the directory's mode.
                    Err(refusal) if refusal.is_answer() => return Ok((Err(refusal), holders)),
                    found => found?,
                };
                let mut inode = op.show(&inode);
                tell(op, &mut inode)?;
                if has_others && inode.lease_ms == 0 && inode.kind() == wire::InodeKind::File {
                    self.readers.found(InodeId(inode.inode_id), now);
                }
                wire::InodeReply { inode: Some(inode) }.encode_to_vec()
            }
            Question::GetAttr { inode, settled, read_only, with_small, on_chains, need, .. } => {
                let record = op.inode(*inode)?;
                if *on_chains {
                    inline::need_none(&record)?;
                }
                // A writer whose session has expired does not open the file again.
                if *settled && !*read_only {
                    preserve::need_writable(op, &record)?;
                }
                if let Some(need) = need.filter(|need| record.shares.next(*need, 1).is_some()) {
                    return Err(MetaError::Shared(record.id, need));
                }
                let mut inode = op.show(&record);
                tell(op, &mut inode)?;
                if *with_small && (*settled || op.data_rights(&record).0) {
                    inode.small = inline::show(op, &record)?;
                }
                wire::InodeReply { inode: Some(inode) }.encode_to_vec()
            }
            Question::OpenBriefly(request) => {
                let mut reply = open::open_briefly(op, request)?;
                if let Some(inode) = &mut reply.inode {
                    tell(op, inode)?;
                }
                reply.encode_to_vec()
            }
            Question::ReadDir(request) => {
                let (cache, recaller, is_delegated) = (&self.listings, &*self.recaller, !holders.is_empty());
                let listing = Listing { cache, recaller, now, caller, since, has_others, is_delegated };
                match listing.reply(op, request, prefetch) {
                    Err(refusal) if refusal.is_answer() => return Ok((Err(refusal), holders)),
                    reply => reply?,
                }
            }
            Question::ReadInline(ids) => inline::read_many(op, ids)?.encode_to_vec(),
            Question::FindUnshared(ids) => delegation::find_unshared(op, ids)?.encode_to_vec(),
            Question::StatFs { inode } => {
                statfs::statfs(op, *inode, &self.snapshots.space())?.encode_to_vec()
            }
            Question::ListQuotas => quota::list(op, &self.snapshots.space())?.encode_to_vec(),
            Question::ListTrash(request) => trash::list(op, request)?.encode_to_vec(),
            Question::ListFiles(request) => inventory::files(op, request)?.encode_to_vec(),
            Question::ListNames(request) => inventory::names(op, &request.cursor)?.encode_to_vec(),
            Question::FindReferenced(request) => inventory::referenced(op, &request.data)?.encode_to_vec(),
            Question::ListSnapshots(request) => {
                lifecycle::list(op, request, self.clock.tick(), &self.snapshots.space())?.encode_to_vec()
            }
            Question::ListSchedules { after } => {
                schedule::list(op, *after, |dir| self.snapshots.schedule_failure(dir))?.encode_to_vec()
            }
            Question::DiffSnapshots(request) => diff::page(op, request)?.encode_to_vec(),
            Question::GetXattr { inode, name } => {
                wire::GetXattrReply { value: xattr::get(op, *inode, name)? }.encode_to_vec()
            }
            Question::ListXattr { inode } => {
                wire::ListXattrReply { names: xattr::list(op, *inode)? }.encode_to_vec()
            }
        };
        writers.extend(holders);
        Ok((Ok(reply), writers))
    }

    /// Answers a request from a client with an access key.
    pub(super) async fn keyed_question(
        &self,
        caller: &Caller,
        question: &Question,
    ) -> Result<Vec<u8>, MetaError> {
        // These disturb other clients before their transaction begins.
        if matches!(question, Question::GetAttr { settled: true, .. } | Question::OpenBriefly(_)) {
            self.txns.inspect(caller, |op| access::check_question(op, question)).await?;
        }
        if let Question::OpenBriefly(request) = question {
            self.note_brief_opens(caller, &[request.inode_id]).await?;
        }
        self.question(caller, question).await
    }
}

/// Other clients that hold a delegation for `dir`.
fn other_holders(op: &mut Op<'_>, dir: InodeId) -> Result<Writers, MetaError> {
    let clients = op.other_writers(dir, wire::InodeKind::Directory)?;
    // A request may name a file as its directory. The sessions of its writers are no delegations, and must not be revoked.
    if !clients.is_empty() && op.stored(dir)?.kind != Kind::Directory {
        return Ok(Writers::new());
    }
    let inode =
        wire::Inode { inode_id: dir.0, kind: wire::InodeKind::Directory.into(), ..Default::default() };
    Ok(clients.into_iter().map(|client| (client, inode.clone())).collect())
}
