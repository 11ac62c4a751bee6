//! In-memory quota limits and usage. Every operation consults them, and the store holds usage only as one
//! delta per client channel.
//!
//! A change takes the quota that it needs before it commits, and returns what it frees afterwards. Usage
//! therefore never exceeds a limit, however many changes run concurrently. Buffered writes and deferred
//! creates are never refused: clients reserve quota for them beforehand ([`crate::capacity::reservations`]).

use super::ledger::{Account, Ledger, Resource, Scope, Totals};
use super::unlinked::Unlinked;
use crate::error::MetaError;
use crate::scan::Scan;
use crate::schema::{InodeRecord, Limited, QuotaRecord, Tally, Usage, Work, keys};
use firefly_store::{Kv, Txn};
use firefly_types::{ClientId, InodeId, lock};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;
use tokio::sync::{MutexGuard, Notify};

/// Interval between checks whether earlier operations have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
struct Quota {
    record: QuotaRecord,
    /// The transaction that creates the quota has not committed yet.
    is_proposed: bool,
    used: Arc<Mutex<Usage>>,
    last_recall: LastRecall,
}

/// When the last recall of a quota's reservations began; `None` if some were granted since. Locked while they are granted or
/// recalled.
pub(super) type LastRecall = Arc<tokio::sync::Mutex<Option<u64>>>;

#[derive(Default)]
struct Known {
    quotas: BTreeMap<u64, Quota>,
    users: HashMap<u32, u64>,
}

/// Unlinked files that still count in the store but not in memory, with their usage.
pub(crate) type Discounts = HashMap<InodeId, Tally>;

/// All quotas.
#[derive(Default)]
pub(crate) struct Quotas {
    known: RwLock<Known>,
    /// Held while a quota is being set.
    setting: tokio::sync::Mutex<()>,
    /// Every running operation holds a reference.
    running: Mutex<Arc<()>>,
    /// Signalled when a quota needs a scan.
    work: Notify,
    /// Locked before `known` and `used`, so that usage and reservations are compared with a limit in one step.
    ledger: Mutex<Ledger>,
    discounts: tokio::sync::Mutex<Discounts>,
    /// The unresponsive clients whose files may be among the discounts. It changes only under their lock.
    discounted_clients: Mutex<HashSet<ClientId>>,
}

fn counts(quota: &QuotaRecord) -> bool {
    quota.work != Work::Done
}

/// Whether the scan of a user quota has passed this inode. It reaches those with higher numbers later.
fn is_scanned(tx: &mut Txn, number: u64, id: InodeId) -> Result<bool, MetaError> {
    let Some(bytes) = tx.get(&keys::quota(number))? else { return Ok(false) };
    Ok(!matches!(QuotaRecord::decode(&bytes)?.work, Work::Count(through) if id.0 > through))
}

impl Quota {
    /// How much of `resource` is neither used nor reserved; `None` if it is not limited.
    fn available(&self, number: u64, resource: Resource, ledger: &Ledger) -> Option<u64> {
        let limit = match resource {
            Resource::Bytes => self.record.bytes,
            Resource::Files => self.record.inodes,
        };
        let used = resource.of(*lock(&self.used));
        let reserved = ledger.reserved(self.account(number), resource);
        (limit > 0).then(|| limit.saturating_sub(used).saturating_sub(reserved))
    }

    fn account(&self, number: u64) -> Account {
        match self.record.of {
            Limited::Directory(_) => Account::Directory(number),
            Limited::User(uid) => Account::User(uid),
        }
    }
}

impl Quotas {
    /// Loads the quotas and their usage from the store.
    pub(crate) fn load(kv: &dyn Kv) -> Result<Self, MetaError> {
        let (tx, quotas) = (kv.begin(), Self::default());
        let mut scan = Scan::new(keys::quotas());
        while let Some(page) = scan.next_page_in(&tx)? {
            for (key, value) in page {
                quotas.put(keys::quota_number(&key)?, QuotaRecord::decode(&value)?);
            }
        }
        let (mut scan, mut used) = (Scan::new(keys::usages()), Tally::default());
        while !quotas.is_empty()
            && let Some(page) = scan.next_page_in(&tx)?
        {
            for (_, value) in page {
                used.add(&Tally::decode(&value)?);
            }
        }
        used.quotas.into_iter().for_each(|(number, used)| quotas.add(number, used));
        Ok(quotas)
    }

    fn read(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Known> {
        self.known.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds or updates a quota.
    pub(crate) fn put(&self, number: u64, record: QuotaRecord) {
        self.insert(number, record, false);
    }

    fn insert(&self, number: u64, record: QuotaRecord, is_proposed: bool) {
        let mut known = self.write();
        if let Limited::User(uid) = record.of {
            known.users.insert(uid, number);
        }
        let before = known.quotas.remove(&number);
        let (used, last_recall) = before.map(|quota| (quota.used, quota.last_recall)).unwrap_or_default();
        known.quotas.insert(number, Quota { record, is_proposed, used, last_recall });
    }

    /// Removes a quota.
    pub(crate) fn forget(&self, number: u64) {
        let mut known = self.write();
        if let Some(Quota { record: QuotaRecord { of: Limited::User(uid), .. }, .. }) =
            known.quotas.remove(&number)
        {
            known.users.remove(&uid);
        }
    }

    pub(crate) fn get(&self, number: u64) -> Option<(QuotaRecord, Usage)> {
        let known = self.read();
        let quota = known.quotas.get(&number)?;
        let used = *lock(&quota.used);
        Some((quota.record, used))
    }

    /// All committed quotas.
    pub(crate) fn all(&self) -> Vec<(u64, QuotaRecord, Usage)> {
        let known = self.read();
        let set = known.quotas.iter().filter(|(_, quota)| !quota.is_proposed);
        set.map(|(number, quota)| (*number, quota.record, *lock(&quota.used))).collect()
    }

    /// The number of a user's or directory's quota, and whether its scan is still running.
    pub(crate) fn find(&self, of: Limited) -> Option<(u64, bool)> {
        let known = self.read();
        let number = match of {
            Limited::User(uid) => *known.users.get(&uid)?,
            Limited::Directory(_) => *known.quotas.iter().find(|(_, quota)| quota.record.of == of)?.0,
        };
        known.quotas.get(&number).map(|quota| (number, counts(&quota.record)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.read().quotas.is_empty()
    }

    /// The quotas that apply to inodes with this directory quota and owner.
    pub(crate) fn numbers(&self, directory_quota: u64, uid: u32) -> Vec<u64> {
        let known = self.read();
        let directory = known.quotas.contains_key(&directory_quota).then_some(directory_quota);
        directory.into_iter().chain(known.users.get(&uid).copied()).collect()
    }

    pub(super) fn recall_state(&self, number: u64) -> Option<(Account, LastRecall)> {
        self.read().quotas.get(&number).map(|quota| (quota.account(number), quota.last_recall.clone()))
    }

    /// Records a client's view of its reservation, and returns the merged totals.
    pub(super) fn report(&self, client: ClientId, scope: Scope, totals: Totals) -> Totals {
        lock(&self.ledger).merge(client, scope, totals)
    }

    /// Raises the total granted to `client` to at least `wanted`. `None`: no quota limits the scope.
    pub(super) fn grant(
        &self,
        client: ClientId,
        scope: Scope,
        wanted: u64,
    ) -> Result<Option<Totals>, MetaError> {
        let mut ledger = lock(&self.ledger);
        let numbers = self.numbers(scope.quota, scope.uid);
        let known = self.read();
        let limits = numbers.iter().filter_map(|number| {
            let quota = known.quotas.get(number)?;
            Some((quota.available(*number, scope.resource, &ledger)?, quota.record.of))
        });
        let Some((available, of)) = limits.min() else { return Ok(None) };
        ledger.grant(client, scope, wanted, available).map(Some).ok_or(MetaError::Quota(of))
    }

    pub(super) fn drop_reservations(&self, is_gone: impl Fn(ClientId) -> bool) {
        lock(&self.ledger).remove(is_gone);
    }

    /// Adds `usage` to `tally` for each quota that counts `inode`.
    pub(crate) fn charge(
        &self,
        tx: &mut Txn,
        tally: &mut Tally,
        inode: &InodeRecord,
        usage: Usage,
    ) -> Result<(), MetaError> {
        if inode.quota != 0 {
            tally.charge(inode.quota, usage);
        }
        if let Some((number, is_scanning)) = self.find(Limited::User(inode.uid))
            && (!is_scanning || is_scanned(tx, number, inode.id)?)
        {
            tally.charge(number, usage);
        }
        Ok(())
    }

    /// Stops counting the [unlinked files](super::unlinked) of brief readers and of the `unresponsive` clients, until
    /// [`Taken::commit_discounted`] or [`Quotas::end_discounts`].
    ///
    /// This changes memory only. The stored usage includes them until they are removed.
    pub(super) async fn discount_unlinked(
        &self,
        kv: &dyn Kv,
        unresponsive: &HashSet<ClientId>,
    ) -> Result<(), MetaError> {
        let mut discounts = self.lock_discounts().await;
        // Before the scans, so that a change that they miss ends the discounts.
        lock(&self.discounted_clients).extend(unresponsive);
        let scans: Vec<_> = unresponsive.iter().map(|client| Unlinked::of(*client, unresponsive)).collect();
        for mut unlinked in [Unlinked::of_brief_readers()].into_iter().chain(scans) {
            loop {
                let mut tx = kv.begin();
                let Some(files) = unlinked.next_page(&tx, |id| !discounts.contains_key(&id))? else { break };
                for file in files {
                    // A client can have several sessions on a file.
                    let Entry::Vacant(discount) = discounts.entry(file.id) else { continue };
                    let (mut tally, usage) =
                        (Tally::default(), Usage { inodes: 1, bytes: file.counted_bytes() });
                    self.charge(&mut tx, &mut tally, &file, usage)?;
                    for (number, usage) in &tally.quotas {
                        self.add(*number, Usage { inodes: -usage.inodes, bytes: -usage.bytes });
                    }
                    discount.insert(tally);
                }
                drop(tx);
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Counts all files again if the client was discounted as unresponsive, because it may now remove, link or extend its
    /// files. The others are discounted again before a request is refused.
    pub(crate) async fn end_discounts(&self, client: ClientId) {
        if lock(&self.discounted_clients).contains(&client) {
            let mut discounts = self.lock_discounts().await;
            lock(&self.discounted_clients).clear();
            let all = discounts.drain().flat_map(|(_, tally)| tally.quotas);
            all.for_each(|(number, usage)| self.add(number, usage));
        }
    }

    /// Hold the result across a transaction that may remove discounted files.
    pub(crate) async fn lock_discounts(&self) -> MutexGuard<'_, Discounts> {
        self.discounts.lock().await
    }

    fn add(&self, number: u64, more: Usage) {
        if let Some(quota) = self.read().quotas.get(&number) {
            let mut used = lock(&quota.used);
            *used = used.plus(more);
        }
    }

    /// Takes the quota that a change will use. With `strict`, fails if that exceeds a limit.
    pub(crate) fn take<'a>(&'a self, charges: &Tally, strict: bool) -> Result<Taken<'a>, MetaError> {
        let mut taken = Taken { quotas: self, more: Vec::new(), less: Vec::new() };
        if charges.quotas.is_empty() {
            return Ok(taken);
        }
        let ledger = lock(&self.ledger);
        for (number, usage) in &charges.quotas {
            let more = Usage { inodes: usage.inodes.max(0), bytes: usage.bytes.max(0) };
            let less = Usage { inodes: usage.inodes.min(0), bytes: usage.bytes.min(0) };
            taken.less.push((*number, less));
            let Some(quota) = self.read().quotas.get(number).cloned() else { continue };
            let exceeds = |resource: Resource| {
                quota.available(*number, resource, &ledger).is_some_and(|left| resource.of(more) > left)
            };
            if strict && (exceeds(Resource::Bytes) || exceeds(Resource::Files)) {
                return Err(MetaError::Quota(quota.record.of));
            }
            let mut used = lock(&quota.used);
            *used = used.plus(more);
            taken.more.push((*number, more));
        }
        Ok(taken)
    }

    /// Starts setting a quota. No other quota can be set until the proposal ends. A change that sees the new
    /// quota in the store also finds it here.
    pub(crate) async fn propose(&self, of: Limited, remove: bool, number: u64) -> Proposal<'_> {
        let guard = self.setting.lock().await;
        let is_new = self.find(of).is_none() && !remove;
        if is_new {
            let work = match of {
                Limited::User(_) => Work::Count(0),
                Limited::Directory(_) => Work::Join(0),
            };
            self.insert(number, QuotaRecord { of, bytes: 0, inodes: 0, work }, true);
        }
        Proposal { quotas: self, number, is_new, _guard: guard }
    }

    /// Waits until a quota has been set, which may need a scan.
    pub(crate) async fn wait_for_work(&self) {
        self.work.notified().await;
    }

    /// Registers an operation. Hold the result until the operation has committed.
    pub(crate) fn begin(&self) -> Arc<()> {
        lock(&self.running).clone()
    }

    /// Waits until all earlier operations have ended, so that every running operation knows all quotas.
    pub(crate) async fn settled(&self) {
        let before = std::mem::take(&mut *lock(&self.running));
        while Arc::strong_count(&before) > 1 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// A quota that is being set. Dropping this cancels it.
pub(crate) struct Proposal<'a> {
    quotas: &'a Quotas,
    number: u64,
    is_new: bool,
    _guard: MutexGuard<'a, ()>,
}

impl Proposal<'_> {
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Records that the store has committed the change.
    pub(crate) fn accept(mut self, number: u64, record: QuotaRecord) {
        self.is_new = false;
        match (record.of, record.work) {
            (Limited::User(_), Work::Leave(_)) => self.quotas.forget(number),
            _ => self.quotas.put(number, record),
        }
        self.quotas.work.notify_one();
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        if self.is_new {
            self.quotas.forget(self.number);
        }
    }
}

/// The quota taken by a running change. Dropping this returns it.
pub(crate) struct Taken<'a> {
    quotas: &'a Quotas,
    more: Vec<(u64, Usage)>,
    less: Vec<(u64, Usage)>,
}

impl Taken<'_> {
    /// Records that the change has committed.
    pub(crate) fn commit(mut self) {
        self.more.clear();
        self.less.iter().for_each(|(number, less)| self.quotas.add(*number, *less));
    }

    /// As [`Taken::commit`], for a change that also ends discounts. Nobody sees one without the other.
    pub(crate) fn commit_discounted(self, discounts: impl Iterator<Item = Tally>) {
        let quotas = self.quotas;
        let _ledger = lock(&quotas.ledger);
        discounts.flat_map(|tally| tally.quotas).for_each(|(number, usage)| quotas.add(number, usage));
        self.commit();
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for (number, more) in self.more.drain(..) {
            self.quotas.add(number, Usage { inodes: -more.inodes, bytes: -more.bytes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_run_at_once_stay_within_the_limit() {
        let quotas = Quotas::default();
        let record = QuotaRecord { of: Limited::User(7), bytes: 100, inodes: 0, work: Work::Done };
        quotas.put(1, record);
        let of = |bytes| {
            let mut charges = Tally::default();
            charges.charge(1, Usage { inodes: 1, bytes });
            charges
        };
        let first = quotas.take(&of(60), true).unwrap();
        assert!(quotas.take(&of(60), true).is_err());
        drop(first);
        quotas.take(&of(60), true).unwrap().commit();
        // Freed quota becomes available only after the commit.
        let frees = quotas.take(&of(-60), true).unwrap();
        assert!(quotas.take(&of(60), true).is_err());
        frees.commit();
        quotas.take(&of(100), true).unwrap().commit();
        quotas.take(&of(10), false).unwrap().commit();
        assert_eq!(quotas.get(1).unwrap().1, Usage { inodes: 4, bytes: 110 });
        assert!(quotas.take(&of(0), true).is_ok(), "no bytes more");
        quotas.forget(1);
        assert!(quotas.find(Limited::User(7)).is_none() && quotas.take(&of(1000), true).is_ok());
    }
}
