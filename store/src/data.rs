//! The keys and values as transactions read them: a tree on the disk, and over it in memory what was written lately.
//!
//! A commit of the tree copies and sums every page from its root to each key that changes. So writes gather in memory, where
//! the log makes them durable, and go into the tree many at a time. A key that changes with each transaction gets there once.
//! They are first *sealed*, so that later writes gather in a new layer while another thread writes the tree.

use crate::StoreError;
use crate::txn::Snapshot;
use crate::writes::Written;
use firefly_types::lock;
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

pub(crate) const TREE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("kv");

/// Writes, and their bytes, after which a tree write is due. More gather while the previous one runs.
const MAX_WRITES: usize = 1024;
const MAX_BYTES: usize = 1 << 20;

/// `None`: the key was removed.
type Value = Option<Vec<u8>>;

#[derive(Default)]
struct Recent {
    /// The values of each key with the log index of each, oldest first: a snapshot may need any of them.
    keys: BTreeMap<Vec<u8>, Vec<(u64, Value)>>,
    writes: usize,
    bytes: usize,
}

fn as_of(values: &[(u64, Value)], version: u64) -> Option<&Value> {
    values.iter().rev().find(|(index, _)| *index <= version).map(|(_, value)| value)
}

/// Writes that are not in the tree yet.
#[derive(Default)]
struct Layer(RwLock<Recent>);

impl Layer {
    fn read(&self) -> RwLockReadGuard<'_, Recent> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, key: &[u8], version: u64) -> Option<Value> {
        self.read().keys.get(key).and_then(|values| as_of(values, version)).cloned()
    }

    fn first(&self, range: (Bound<&[u8]>, Bound<&[u8]>), version: u64) -> Option<(Vec<u8>, Value)> {
        let recent = self.read();
        let mut keys = recent.keys.range::<[u8], _>(range);
        keys.find_map(|(key, values)| as_of(values, version).map(|value| (key.clone(), value.clone())))
    }
}

type Tree = ReadOnlyTable<&'static [u8], &'static [u8]>;

fn open_tree(database: &Database) -> Result<Arc<Tree>, StoreError> {
    let doing = "taking a snapshot";
    let txn = database.begin_read().map_err(|e| StoreError::engine(doing, e))?;
    txn.open_table(TREE).map(Arc::new).map_err(|e| StoreError::engine(doing, e))
}

/// One state of the tree, and all that was written since.
struct Layers {
    tree: Arc<Tree>,
    /// Older than `recent`, and no longer changed.
    sealed: Option<Arc<Layer>>,
    recent: Arc<Layer>,
}

impl Layers {
    fn of(database: &Database) -> Result<Arc<Self>, StoreError> {
        Ok(Arc::new(Self { tree: open_tree(database)?, sealed: None, recent: Arc::default() }))
    }

    fn newest_first(&self) -> impl Iterator<Item = &Arc<Layer>> {
        std::iter::once(&self.recent).chain(&self.sealed)
    }
}

/// All keys as of one log index, whatever is written later.
#[derive(Clone)]
pub(crate) struct Frozen {
    layers: Arc<Layers>,
    pub(crate) version: u64,
}

impl Frozen {
    /// Shows `take` the pairs of a range in order, until it returns false.
    pub(crate) fn each(
        &self,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        mut take: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let wrong = |e| StoreError::engine("reading", e);
        let mut tree = self.layers.tree.range((from, to)).map_err(wrong)?;
        let mut stored = tree.next().transpose().map_err(wrong)?;
        let mut recent = self.first_recent(from, to);
        loop {
            let is_first = |(key, _): &mut (Vec<u8>, Value)| {
                stored.as_ref().is_none_or(|(stored, _)| key.as_slice() <= stored.value())
            };
            let is_passed = if let Some((key, value)) = recent.take_if(is_first) {
                if value.is_some_and(|value| !take(&key, &value)) {
                    return Ok(());
                }
                recent = self.first_recent(Bound::Excluded(&key), to);
                stored.as_ref().is_some_and(|(stored, _)| stored.value() == key)
            } else if stored.as_ref().is_some_and(|(key, value)| take(key.value(), value.value())) {
                true
            } else {
                return Ok(());
            };
            if is_passed {
                stored = tree.next().transpose().map_err(wrong)?;
            }
        }
    }

    /// One at a time, so that the store's thread never waits for a reader that waits for the disk.
    fn first_recent(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Option<(Vec<u8>, Value)> {
        let firsts = self.layers.newest_first().filter_map(|layer| layer.first((from, to), self.version));
        // Of equal keys, `min_by` returns the first, which is the newest.
        firsts.min_by(|(one, _), (other, _)| one.cmp(other))
    }
}

impl Snapshot for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(value) = self.layers.newest_first().find_map(|layer| layer.get(key, self.version)) {
            return Ok(value);
        }
        let value = self.layers.tree.get(key).map_err(|e| StoreError::engine("reading", e))?;
        Ok(value.map(|value| value.value().to_vec()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.each((Bound::Included(from), Bound::Excluded(to)), take)
    }
}

/// Any thread reads; only the state machine writes.
pub(crate) struct Data {
    newest: Mutex<Frozen>,
    /// After `newest`, which reads it, since fields are dropped in order.
    pub(crate) database: Database,
}

impl Data {
    /// The tree of `database` has every entry up to `version`.
    pub(crate) fn new(database: Database, version: u64) -> Result<Self, StoreError> {
        Ok(Self { newest: Mutex::new(Frozen { layers: Layers::of(&database)?, version }), database })
    }

    pub(crate) fn snapshot(&self) -> Frozen {
        lock(&self.newest).clone()
    }

    /// What the entry at `index` writes. No snapshot has it before [`Data::show`].
    pub(crate) fn write(&self, index: u64, written: Written) {
        let layers = self.snapshot().layers;
        let mut recent = layers.recent.0.write().unwrap_or_else(PoisonError::into_inner);
        for (key, value) in written {
            recent.writes += 1;
            recent.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            recent.keys.entry(key).or_default().push((index, value));
        }
    }

    /// Snapshots have every entry up to `version` from now on.
    pub(crate) fn show(&self, version: u64) {
        lock(&self.newest).version = version;
    }

    /// Whether so much has gathered that it is to go into the tree.
    pub(crate) fn is_full(&self) -> bool {
        let newest = self.snapshot();
        let recent = newest.layers.recent.read();
        recent.writes >= MAX_WRITES || recent.bytes >= MAX_BYTES
    }

    /// Sets the writes so far apart for [`Data::put_sealed`]. All of them must have been shown.
    pub(crate) fn seal(&self) {
        self.replace_layers(|Layers { tree, sealed, recent }| {
            assert!(sealed.is_none(), "the previous tree write has ended");
            Layers { tree: tree.clone(), sealed: Some(recent.clone()), recent: Arc::default() }
        });
    }

    /// The tree has the sealed writes now. Snapshots that were taken before keep what they read.
    pub(crate) fn drop_sealed(&self) -> Result<(), StoreError> {
        let tree = open_tree(&self.database)?;
        self.replace_layers(|layers| Layers { tree, sealed: None, recent: layers.recent.clone() });
        Ok(())
    }

    fn replace_layers(&self, change: impl FnOnce(&Layers) -> Layers) {
        let mut newest = lock(&self.newest);
        let layers = Arc::new(change(&newest.layers));
        let _freed_without_lock = std::mem::replace(&mut newest.layers, layers);
        drop(newest);
    }

    /// Makes `txn` put the sealed writes into the tree.
    pub(crate) fn put_sealed(&self, txn: &WriteTransaction) -> Result<(), redb::Error> {
        let Some(sealed) = self.snapshot().layers.sealed.clone() else { return Ok(()) };
        let mut tree = txn.open_table(TREE)?;
        for (key, values) in &sealed.read().keys {
            match values.last() {
                Some((_, Some(value))) => drop(tree.insert(key.as_slice(), value.as_slice())?),
                _ => drop(tree.remove(key.as_slice())?),
            }
        }
        Ok(())
    }

    /// The tree has every entry up to `version` now. Snapshots that were taken before keep what they read.
    pub(crate) fn renew(&self, version: u64) -> Result<(), StoreError> {
        let newest = Frozen { layers: Layers::of(&self.database)?, version };
        // Freed after the lock is.
        let _before = std::mem::replace(&mut *lock(&self.newest), newest);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    fn empty() -> Data {
        let database =
            Database::builder().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap();
        let txn = database.begin_write().unwrap();
        txn.open_table(TREE).unwrap();
        txn.commit().unwrap();
        Data::new(database, 0).unwrap()
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(0..3u8, 1..3)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn each_snapshot_keeps_what_was_written_before_it(
            steps in vec((btree_map(key(), proptest::option::of(vec(any::<u8>(), 0..3)), 0..5), 0..4), 1..24),
            (from, to) in (key(), key()),
            most in 1..8usize,
        ) {
            let (data, mut model, mut taken) = (empty(), BTreeMap::new(), Vec::new());
            let mut is_sealed = false;
            for (index, (written, chance)) in (1..).zip(steps) {
                data.write(index, written.clone());
                taken.push((data.snapshot(), model.clone()));
                for (key, value) in written {
                    match value {
                        Some(value) => model.insert(key, value),
                        None => model.remove(&key),
                    };
                }
                data.show(index);
                if chance < 2 && std::mem::take(&mut is_sealed) {
                    let txn = data.database.begin_write().unwrap();
                    data.put_sealed(&txn).unwrap();
                    txn.commit().unwrap();
                    data.drop_sealed().unwrap();
                } else if chance < 2 {
                    data.seal();
                    is_sealed = true;
                }
                taken.push((data.snapshot(), model.clone()));
            }
            let (from, to) = (from.clone().min(to.clone()), [from.max(to), vec![0]].concat());
            for (snapshot, model) in taken {
                prop_assert_eq!(snapshot.get(&from).unwrap(), model.get(&from).cloned());
                let pairs = |range, most| {
                    let mut pairs = Vec::new();
                    let taken = snapshot.each(range, |key, value| {
                        pairs.push((key.to_vec(), value.to_vec()));
                        pairs.len() < most
                    });
                    taken.map(|()| pairs).unwrap()
                };
                let some: Vec<_> = model.range(from.clone()..to.clone()).take(most).map(|(k, v)| (k.clone(), v.clone())).collect();
                prop_assert_eq!(pairs((Bound::Included(&from), Bound::Excluded(&to)), most), some);
                prop_assert_eq!(pairs((Bound::Unbounded, Bound::Unbounded), usize::MAX), Vec::from_iter(model));
            }
        }
    }

    #[test]
    fn what_gathers_is_bounded() {
        for (writes, bytes) in [(MAX_WRITES, 0), (1, MAX_BYTES)] {
            let data = empty();
            for index in 1..=writes {
                assert!(!data.is_full());
                data.write(index as u64, [(b"key".to_vec(), Some(vec![0; bytes]))].into());
            }
            assert!(data.is_full());
        }
    }
}
