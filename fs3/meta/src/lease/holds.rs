//! Holds: a client's exclusive access to a file, for an append beside other writers.
//!
//! Requests and releases may be duplicated and may arrive late. A late request must not start a hold that nobody ends, and
//! neither may end the client's current hold. So a client numbers its holds.

use crate::error::MetaError;
use crate::lease::recalls::{Claim, Liveness, Recaller};
use firefly_types::{ClientId, InodeId, lock};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// A live client ends its hold when its write succeeds or times out, which takes at most half of this.
const MAX_HOLD_TIME: Duration = Duration::from_secs(60);

/// Identifies one hold of a client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) client: ClientId,
    pub(crate) serial: u64,
}

/// Whether a requested hold exists already.
#[derive(PartialEq, Eq)]
pub(crate) enum Standing {
    New,
    Granted,
}

struct Hold {
    holder: Holder,
    since: Instant,
    /// Released when the hold is dropped. That takes another lock, so holds are dropped after the table's lock.
    #[expect(dead_code, reason = "held, not read")]
    claim: Claim,
}

#[derive(Default)]
struct Table {
    held: HashMap<InodeId, Hold>,
    /// The last serial that each client has released for each file, kept for at least [`MAX_HOLD_TIME`].
    released: HashMap<(InodeId, ClientId), (u64, Instant)>,
    pruned: Option<Instant>,
}

impl Table {
    fn refuse_released(&self, inode: InodeId, holder: Holder) -> Result<(), MetaError> {
        match self.released.get(&(inode, holder.client)) {
            Some((serial, _)) if holder.serial <= *serial => {
                Err(MetaError::Invalid(format!("cannot hold {inode}: this hold was released already")))
            }
            _ => Ok(()),
        }
    }

    /// Removes the client's hold on the file, unless it is newer than `holder`.
    fn remove(&mut self, inode: InodeId, holder: Holder) -> Option<Hold> {
        let current = self.held.get(&inode)?.holder;
        let is_newer = current.serial > holder.serial;
        if current.client == holder.client && !is_newer { self.held.remove(&inode) } else { None }
    }
}

/// The files to which a client has exclusive access.
#[derive(Default)]
pub(crate) struct Holds(Mutex<Table>);

impl Holds {
    /// Judges a request on its arrival. A new hold ends the client's previous one, whose release may have been lost.
    pub(crate) fn request(&self, inode: InodeId, holder: Holder) -> Result<Standing, MetaError> {
        let mut table = lock(&self.0);
        table.refuse_released(inode, holder)?;
        if table.held.get(&inode).is_some_and(|hold| hold.holder == holder) {
            return Ok(Standing::Granted);
        }
        let previous = table.remove(inode, holder);
        drop(table);
        drop(previous);
        Ok(Standing::New)
    }

    /// Starts a hold, unless a duplicate of the request was granted and released while this one waited for its claim.
    pub(crate) fn grant(&self, inode: InodeId, holder: Holder, claim: Claim) -> Result<(), MetaError> {
        let mut table = lock(&self.0);
        // On an early return, the guard is dropped before the parameter `claim`.
        table.refuse_released(inode, holder)?;
        let previous = table.held.insert(inode, Hold { holder, since: Instant::now(), claim });
        drop(table);
        drop(previous);
        Ok(())
    }

    /// Ends a hold.
    pub(crate) fn release(&self, inode: InodeId, holder: Holder) {
        let (mut table, now) = (lock(&self.0), Instant::now());
        if table.pruned.is_none_or(|pruned| now - pruned > MAX_HOLD_TIME) {
            table.released.retain(|_, (_, at)| now - *at <= MAX_HOLD_TIME);
            table.pruned = Some(now);
        }
        let last = table.released.entry((inode, holder.client)).or_insert((holder.serial, now));
        *last = (holder.serial.max(last.0), now);
        let ended = table.remove(inode, holder);
        drop(table);
        drop(ended);
    }

    /// Ends the holds of dead clients, and those that have lasted too long.
    pub(crate) fn end_expired(&self, recaller: &Recaller) {
        let is_expired = |hold: &Hold| {
            hold.since.elapsed() > MAX_HOLD_TIME || recaller.liveness(hold.holder.client) == Liveness::Dead
        };
        let expired: Vec<Hold> =
            lock(&self.0).held.extract_if(|_, hold| is_expired(hold)).map(|(_, hold)| hold).collect();
        drop(expired);
    }
}
