//! Numbers for new inodes, data and sessions. Taken from the store in batches, so that making a
//! file does not contend for a counter; a restart loses the rest of a batch, and a number is
//! never given twice.

use crate::clock::{Clock, WallClock};
use crate::error::MetaError;
use crate::schema::codec::fixed;
use crate::schema::keys;
use firefly_proto::meta_compat::SESSION_FLAG;
use firefly_store::{Kv, Txn, transact};
use firefly_types::{DataId, InodeId, lock};
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// Numbers in a batch: one more commit in a thousand operations.
pub(crate) const BATCH: u64 = 1024;

/// The counter below which data ids are sealed.
const SEALED: &str = "sealed";

/// The counter with the first data id after the last restore.
const RESTORED: &str = "restored";

/// Numbers that an operation may use for what it makes; unused ones are lost, which is harmless.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fresh {
    pub(crate) inode: InodeId,
    pub(crate) data: DataId,
    pub(crate) session: u64,
}

/// The ids for one clone: its inode, the data id for writes to the clone, and the data id for writes to the
/// original.
pub(crate) type Numbers = (InodeId, [DataId; 2]);

/// One sort of number.
struct Pool {
    name: &'static str,
    first: u64,
    left: Mutex<Range<u64>>,
    /// No number that is taken from now on is lower.
    floor: AtomicU64,
}

impl Pool {
    fn new(name: &'static str, first: u64) -> Self {
        Self { name, first, left: Mutex::new(0..0), floor: AtomicU64::new(0) }
    }

    async fn take(&self, kv: &dyn Kv) -> Result<u64, MetaError> {
        let mut left = self.left.lock().await;
        if left.is_empty() {
            let start = self.batch(kv).await?;
            *left = start..start + BATCH;
        }
        left.start += 1;
        self.floor.store(left.start, Ordering::SeqCst);
        Ok(left.start - 1)
    }

    /// The first number of a batch that nobody else gets.
    async fn batch(&self, kv: &dyn Kv) -> Result<u64, MetaError> {
        transact(kv, |tx| {
            let start = read_counter(tx, self.name)?.unwrap_or(self.first);
            let next = start
                .checked_add(BATCH)
                .ok_or_else(|| MetaError::Unavailable("cannot allocate an id: all ids are in use".into()))?;
            write_counter(tx, self.name, next);
            Ok::<_, MetaError>(start)
        })
        .await
    }
}

/// A stored counter; `None` if it was never written. Of a pool, it is the first number that is in no batch yet.
pub(crate) fn read_counter(tx: &mut Txn, name: &str) -> Result<Option<u64>, MetaError> {
    let Some(bytes) = tx.get(&keys::counter(name))? else { return Ok(None) };
    Ok(Some(u64::from_be_bytes(fixed("counter", &bytes)?)))
}

/// Stores a counter.
pub(crate) fn write_counter(tx: &mut Txn, name: &str, value: u64) {
    tx.put(&keys::counter(name), &value.to_be_bytes());
}

/// Seals the data ids below `end`: they get no further generations. Storage may hold orphaned chunks of those.
pub(crate) fn seal(tx: &mut Txn, end: u64) -> Result<(), MetaError> {
    if read_counter(tx, SEALED)?.is_none_or(|sealed| sealed < end) {
        write_counter(tx, SEALED, end);
    }
    Ok(())
}

/// Whether a file with these data needs a new data id, not a new generation, when it is emptied.
pub(crate) fn is_sealed(tx: &mut Txn, data: DataId) -> Result<bool, MetaError> {
    Ok(read_counter(tx, SEALED)?.is_some_and(|end| data.0 < end))
}

/// Moves the counters of a restored store beyond all ids that were ever used.
///
/// The lost changes may have used any number of ids, and so may an earlier restore from the same backup. The store knows
/// nothing of either, so the new ids come from the clock.
pub(crate) async fn skip(kv: &dyn Kv) -> Result<(), MetaError> {
    let now = clock_id(WallClock::default().tick());
    let Ids { inodes, data, sessions, .. } = Ids::new(1);
    transact(kv, |tx| {
        for pool in [&inodes, &sessions, &data] {
            let next = first_after_restore(read_counter(tx, pool.name)?.unwrap_or(pool.first), now);
            write_counter(tx, pool.name, next);
            if pool.name == data.name {
                seal(tx, next)?;
                write_counter(tx, RESTORED, next);
            }
        }
        Ok(())
    })
    .await
}

/// Where a pool continues whose stored counter is `next`. `now` is the [`clock_id`].
fn first_after_restore(next: u64, now: u64) -> u64 {
    let least = next.saturating_add(1 << 20);
    // With a clock that is behind the counter, its low bits still keep two restores apart.
    if now >= least { now } else { least.saturating_add((now % (1 << 30)) << 10) }
}

/// The first data id after the last restore; `None` if the store was never restored.
pub(crate) fn restore_boundary(tx: &mut Txn) -> Result<Option<u64>, MetaError> {
    read_counter(tx, RESTORED)
}

/// An id that no store has reached by `tick`: microseconds since 2020, since no store uses a million ids a second for long.
/// A new store begins its data ids there too. If a cluster's metadata were lost, its storage servers still have older data.
pub(crate) fn clock_id(tick: u64) -> u64 {
    /// 2020, in microseconds since 1970.
    const SINCE: u64 = 1_577_836_800_000_000;
    (tick / 1_000).saturating_sub(SINCE)
}

/// All sorts.
pub(crate) struct Ids {
    inodes: Pool,
    data: Pool,
    sessions: Pool,
    /// For each floor of the data pool, the number of operations in flight that began at it.
    pins: std::sync::Mutex<BTreeMap<u64, usize>>,
}

/// Keeps the [horizon](Ids::data_horizon) below the data ids that an operation takes, until it has ended.
pub(crate) struct Pin<'a> {
    ids: &'a Ids,
    floor: u64,
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = lock(&self.ids.pins).entry(self.floor) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Ids {
    /// `first_data`: where a store begins that has given no numbers for data yet.
    fn new(first_data: u64) -> Self {
        // Inode 1 is the root; data and session 0 mean "none" on the wire.
        let data = Pool::new("data", first_data.max(1));
        Self {
            inodes: Pool::new("inode", 2),
            data,
            sessions: Pool::new("session", 1),
            pins: Default::default(),
        }
    }

    /// The pools of a server that starts at `tick`.
    pub(crate) fn open(kv: &dyn Kv, tick: u64) -> Result<Self, MetaError> {
        let ids = Self::new(clock_id(tick));
        let next = read_counter(&mut kv.begin(), ids.data.name)?;
        ids.data.floor.store(next.unwrap_or(ids.data.first), Ordering::SeqCst);
        Ok(ids)
    }

    /// An operation holds this from before it takes data ids until it has committed.
    pub(crate) fn pin(&self) -> Pin<'_> {
        let mut pins = lock(&self.pins);
        let floor = self.data.floor.load(Ordering::SeqCst);
        *pins.entry(floor).or_default() += 1;
        Pin { ids: self, floor }
    }

    /// Each data id below this one is already in the store, or is never going to be used.
    pub(crate) fn data_horizon(&self) -> u64 {
        let pins = lock(&self.pins);
        pins.keys().next().copied().unwrap_or_else(|| self.data.floor.load(Ordering::SeqCst))
    }

    /// What making a file needs.
    pub(crate) async fn for_file(&self, kv: &dyn Kv) -> Result<Fresh, MetaError> {
        Ok(Fresh {
            inode: InodeId(self.inodes.take(kv).await?),
            data: DataId(self.data.take(kv).await?),
            session: self.for_session(kv).await?,
        })
    }

    /// What making so many copies needs.
    pub(crate) async fn for_copies(&self, kv: &dyn Kv, count: usize) -> Result<Vec<Numbers>, MetaError> {
        let mut numbers = Vec::with_capacity(count);
        for _ in 0..count {
            let data = [self.for_data(kv).await?, self.for_data(kv).await?];
            numbers.push((InodeId(self.inodes.take(kv).await?), data));
        }
        Ok(numbers)
    }

    /// What making anything else needs.
    pub(crate) async fn for_inode(&self, kv: &dyn Kv) -> Result<Fresh, MetaError> {
        Ok(Fresh { inode: InodeId(self.inodes.take(kv).await?), data: DataId(0), session: 0 })
    }

    /// The first of [`BATCH`] numbers for files that a client makes, and of as many for having them open. Their data get
    /// numbers when they are made: until then nobody would know whose they are.
    pub(crate) async fn give(&self, kv: &dyn Kv) -> Result<(u64, u64, u64), MetaError> {
        Ok((self.inodes.batch(kv).await?, self.sessions.batch(kv).await? | SESSION_FLAG, BATCH))
    }

    /// The number of a file's data.
    pub(crate) async fn for_data(&self, kv: &dyn Kv) -> Result<DataId, MetaError> {
        Ok(DataId(self.data.take(kv).await?))
    }

    /// What opening needs.
    pub(crate) async fn for_session(&self, kv: &dyn Kv) -> Result<u64, MetaError> {
        Ok(self.sessions.take(kv).await? | SESSION_FLAG)
    }
}
