//! The steps that a request with an access key takes outside its transaction. The rules are in [`crate::access`].

use crate::access::is_confined;
use crate::caller::Caller;
use crate::door::{Question, decode};
use crate::error::MetaError;
use crate::meta::{Meta, running};
use crate::op::Op;
use crate::readers::BRIEF;
use firefly_proto::meta as wire;
use firefly_proto::methods::locks as method;
use firefly_types::key::VerifiedKey;
use firefly_types::{ClientId, InodeId, Nanos, lock};
use std::collections::HashSet;
use std::sync::{Arc, Mutex};

/// A listing that changes more often is returned without all its backlinks. The next lookup of an entry adds its own.
const MAX_ATTEMPTS: usize = 3;
/// Limits the memory of [`BriefOpens`].
const MAX_BRIEF_OPENS: usize = 1 << 20;

/// Files that clients with confined keys have open without a session. Such a client may still open a session after
/// the file and its directory were deleted. An entry lasts for one or two periods of [`BRIEF`].
#[derive(Default)]
pub(crate) struct BriefOpens(Mutex<Periods>);

#[derive(Default)]
struct Periods {
    started: Nanos,
    current: HashSet<(ClientId, InodeId)>,
    previous: HashSet<(ClientId, InodeId)>,
}

impl Periods {
    fn advance(&mut self, now: Nanos) {
        let age = now.since(self.started);
        if age >= BRIEF {
            let current = std::mem::take(&mut self.current);
            (self.started, self.previous) = (now, if age < 2 * BRIEF { current } else { HashSet::new() });
        }
    }
}

impl BriefOpens {
    pub(crate) fn add(&self, client: ClientId, id: InodeId, now: Nanos) {
        let mut periods = lock(&self.0);
        periods.advance(now);
        if periods.current.len() < MAX_BRIEF_OPENS {
            periods.current.insert((client, id));
        }
    }

    pub(crate) fn contains(&self, client: ClientId, id: InodeId, now: Nanos) -> bool {
        let mut periods = lock(&self.0);
        periods.advance(now);
        periods.current.contains(&(client, id)) || periods.previous.contains(&(client, id))
    }
}

impl Meta {
    /// Runs `step` for the caller on a snapshot.
    pub(crate) fn inspect<T>(
        &self,
        caller: &Caller,
        step: impl FnOnce(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        let (mut tx, asker) = (self.kv.begin(), (caller.client, caller.epoch));
        let (mut leaving, mut claim) =
            (self.readers.leaving(self.clock.monotonic()), self.recaller.claim(asker.0));
        step(&mut running(&mut tx, (&caller.cred, &self.quotas), asker, 0, &mut leaving, &mut claim))
    }

    /// Notes files that the caller has open without a session.
    pub(crate) fn note_brief_opens(&self, caller: &Caller, ids: &[u64]) -> Result<(), MetaError> {
        if !caller.cred.grant().is_some_and(is_confined) {
            return Ok(());
        }
        self.inspect(caller, |op| {
            for id in ids.iter().copied().map(InodeId) {
                // A directory above the key's, or an unused number, must not become reachable.
                let is_file = op.stored(id).is_ok_and(|inode| inode.kind == crate::schema::Kind::File);
                if is_file && op.reaches(id)? {
                    self.recaller.brief_opens.add(caller.client, id, self.clock.monotonic());
                }
            }
            Ok(())
        })
    }

    /// Answers a question from a client with a key.
    pub(crate) async fn keyed_question(
        &self,
        caller: &Caller,
        question: &Question,
    ) -> Result<Vec<u8>, MetaError> {
        // These disturb other clients before their transaction begins.
        if matches!(
            question,
            Question::GetAttr { settled: true, .. } | Question::OpenBriefly(_) | Question::Room { .. }
        ) {
            self.inspect(caller, |op| crate::access::check_question(op, question))?;
        }
        if let Question::OpenBriefly(request) = question {
            self.note_brief_opens(caller, &[request.inode_id])?;
        }
        let mut attempts = 1;
        loop {
            let reply = self.question(caller, question).await?;
            if !caller.cred.grant().is_some_and(is_confined)
                || self.record_backlinks(caller, question, &reply).await?
                || attempts == MAX_ATTEMPTS
            {
                return Ok(reply);
            }
            attempts += 1;
        }
    }

    /// Checks a request to the lock service.
    pub(crate) fn check_lock_request(
        &self,
        key: &Arc<VerifiedKey>,
        number: u16,
        head: &[u8],
    ) -> Result<(), MetaError> {
        let (caller, locks) = match number {
            method::LOCK => decode(head)
                .map(|r: wire::LockRequest| (r.caller, Vec::from_iter(r.lock.filter(|_| !r.cancel))))?,
            method::FIND => {
                decode(head).map(|r: wire::LockFindRequest| (r.caller, Vec::from_iter(r.lock)))?
            }
            method::CLAIM => decode(head).map(|r: wire::LockClaimRequest| (r.caller, r.locks))?,
            // Every request has its caller in field 1.
            _ => decode(head).map(|r: wire::NumbersRequest| (r.caller, Vec::new()))?,
        };
        // Without a mode, a request unlocks.
        let mut locks = locks.iter().filter(|lock| lock.mode() != wire::LockMode::Unspecified);
        self.inspect(&Caller::from_wire(caller, Some(key))?, |op| {
            locks.try_for_each(|lock| op.need_reach(InodeId(lock.inode_id)))
        })
    }
}
