//! The replicated state machine: keys and values ([`Data`]), how far the log has been applied to them, and the window of
//! recent writes.
//!
//! Only a checkpoint syncs the database, and only a checkpoint writes down where the machine stands. After a crash the log brings
//! it forward from there. The tree may have later writes already, since redb syncs when it is closed: the log repeats them.

use crate::data::{Data, TREE};
use crate::group::{Change, Committed};
use crate::members::{FIRST, Members};
use crate::record::TxnRecord;
use crate::snapshot::{RaftSnapshot, SnapshotHead};
use crate::txn::Pairs;
use crate::window::Window;
use crate::writes::Writes;
use crate::{StoreError, log::disk::Disk};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use std::sync::Arc;

const NUMBERS: TableDefinition<&str, u64> = TableDefinition::new("numbers");
const BLOBS: TableDefinition<&str, &[u8]> = TableDefinition::new("blobs");
/// Data of a picture that is on its way here.
const COMING: TableDefinition<&[u8], &[u8]> = TableDefinition::new("kv.coming");

const MACHINE_VERSION: u64 = 1;

/// The numbers kept beside the data, all as of the same log index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// Every entry up to this index is in the machine.
    pub applied: u64,
    /// Term of that entry.
    pub term: u64,
}

/// What became of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The transaction's writes are in.
    Committed,
    /// The transaction lost; nothing was written.
    Conflict,
    /// Not a transaction: a new leader's empty entry, or a change of the members.
    Nothing,
}

/// What a store begins with.
pub(crate) struct Founding {
    pub store_id: u64,
    pub member: u64,
    pub members: Members,
}

/// What became of each entry of a batch.
pub(crate) type Outcomes = Vec<(Position, Applied)>;

/// What a checkpoint stores beside the data.
struct CheckpointRecord {
    store_id: u64,
    member: u64,
    first_segment: u64,
    position: Position,
    members: Members,
    window: Vec<u8>,
}

/// Sealed writes that go into the tree while the machine applies later entries.
pub(crate) struct TreeWrite {
    data: Arc<Data>,
    checkpoint: Option<CheckpointRecord>,
}

impl TreeWrite {
    /// If this is a checkpoint: its position, and the first log segment that it needs.
    pub(crate) fn checkpoint(&self) -> Option<(Position, u64)> {
        self.checkpoint.as_ref().map(|record| (record.position, record.first_segment))
    }

    /// A checkpoint is durable on return.
    pub(crate) fn run(&self) -> Result<(), StoreError> {
        let doing = if self.checkpoint.is_some() { "writing a checkpoint" } else { "applying" };
        let txn = unsynced(&self.data, doing)?;
        self.data.put_sealed(&txn).map_err(|e| StoreError::engine(doing, e))?;
        match &self.checkpoint {
            Some(record) => record.commit(txn)?,
            None => txn.commit().map_err(|e| StoreError::engine(doing, e))?,
        }
        self.data.drop_sealed()
    }
}

pub(crate) struct Machine {
    pub data: Arc<Data>,
    pub store_id: u64,
    /// Which member of its group the store is.
    pub member: u64,
    /// The oldest log segment that replay needed when the machine was opened.
    pub first_segment: u64,
    pub position: Position,
    pub members: Members,
    window: Window,
    /// For whoever keeps a copy.
    pub writes: Arc<Writes>,
}

impl Machine {
    /// The last argument is for a store that is made now.
    pub(crate) fn open(
        disk: &dyn Disk,
        cache_bytes: usize,
        Founding { store_id, member, members }: Founding,
    ) -> Result<Self, StoreError> {
        let db = disk.database(cache_bytes).map_err(|e| match e {
            redb::DatabaseError::DatabaseAlreadyOpen => StoreError::InUse(disk.describe()),
            other => StoreError::engine("opening", other),
        })?;
        have_tree(&db).map_err(|e| StoreError::engine("opening", e))?;
        let mut machine = Self {
            data: Arc::new(Data::new(db, 0)?),
            store_id,
            member,
            first_segment: 0,
            position: Position::default(),
            members,
            window: Window::default(),
            writes: Arc::default(),
        };
        if !machine.load()? {
            machine.checkpoint(0)?;
        }
        machine.data.show(machine.position.applied);
        Ok(machine)
    }

    /// False if the database is new.
    fn load(&mut self) -> Result<bool, StoreError> {
        let wrong = |e| StoreError::engine("reading", redb::Error::from(e));
        let txn = self.data.database.begin_read().map_err(|e| StoreError::engine("reading", e))?;
        let numbers = match txn.open_table(NUMBERS) {
            Ok(table) => table,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(false),
            Err(e) => return Err(StoreError::engine("reading", e)),
        };
        let number = |name: &str| -> Result<u64, StoreError> {
            match numbers.get(name).map_err(wrong)? {
                Some(value) => Ok(value.value()),
                None => Err(StoreError::Corrupt(format!("state machine: the value {name:?} is missing"))),
            }
        };
        let version = number("version")?;
        if version != MACHINE_VERSION {
            return Err(StoreError::Corrupt(format!(
                "state machine: format {version} is not known to this release, which reads {MACHINE_VERSION}"
            )));
        }
        self.store_id = number("store_id")?;
        self.member = numbers.get("member").map_err(wrong)?.map_or(FIRST, |member| member.value());
        self.first_segment = number("first_segment")?;
        self.position = Position { applied: number("applied")?, term: number("term")? };
        let blobs = txn.open_table(BLOBS).map_err(|e| StoreError::engine("reading", e))?;
        let window = blobs.get("window").map_err(wrong)?;
        self.window = window.and_then(|bytes| Window::decode(bytes.value())).ok_or_else(|| {
            StoreError::Corrupt("state machine: the window of recent writes is unreadable".into())
        })?;
        let members = blobs.get("members").map_err(wrong)?;
        self.members = match members {
            // Stores that have always been alone do not say so.
            None => Members::alone(self.store_id),
            Some(bytes) => Members::decode(bytes.value()).ok_or_else(|| {
                StoreError::Corrupt("state machine: the members of its group are unreadable".into())
            })?,
        };
        Ok(true)
    }

    /// Applies a batch of committed entries in one step. Readers see all of it or nothing.
    pub(crate) fn apply(&mut self, entries: &[Committed]) -> Result<Outcomes, StoreError> {
        let Some(last) = entries.last().map(|e| e.position) else { return Ok(Vec::new()) };
        let mut buffers = self.writes.hold();
        let mut outcomes = Vec::with_capacity(entries.len());
        for Committed { position, change } in entries {
            let payload = match change {
                Change::Nothing => {
                    outcomes.push((*position, Applied::Nothing));
                    continue;
                }
                Change::Members(members) => {
                    self.members = members.clone();
                    outcomes.push((*position, Applied::Nothing));
                    continue;
                }
                Change::Transaction(payload) => payload,
            };
            let record = TxnRecord::decode(payload).ok_or_else(|| {
                StoreError::Corrupt(format!(
                    "log entry {} passes its checksum, but this release cannot decode its transaction",
                    position.applied
                ))
            })?;
            if !self.window.admits(&record) {
                outcomes.push((*position, Applied::Conflict));
                continue;
            }
            self.window.record(position.applied, record.writes.keys().map(Vec::as_slice));
            buffers.add(&record.writes);
            self.data.write(position.applied, record.writes);
            outcomes.push((*position, Applied::Committed));
        }
        self.data.show(last.applied);
        drop(buffers);
        self.position = last;
        Ok(outcomes)
    }

    /// As the machine stands now, whatever is applied later.
    pub(crate) fn picture(&self) -> RaftSnapshot {
        let head = SnapshotHead {
            position: self.position,
            members: self.members.clone(),
            window: self.window.clone(),
        };
        RaftSnapshot { data: self.data.snapshot(), head }
    }

    /// Takes in a piece of a picture. `first`: what came before is of another one.
    pub(crate) fn stage(&self, first: bool, pairs: &Pairs) -> Result<(), StoreError> {
        let doing = "receiving a snapshot of the store";
        let txn = unsynced(&self.data, doing)?;
        if first {
            txn.delete_table(COMING).map_err(|e| StoreError::engine(doing, e))?;
        }
        {
            let mut coming = txn.open_table(COMING).map_err(|e| StoreError::engine(doing, e))?;
            for (key, value) in pairs {
                let added = coming.insert(key.as_slice(), value.as_slice());
                added.map_err(|e| StoreError::engine(doing, redb::Error::from(e)))?;
            }
        }
        txn.commit().map_err(|e| StoreError::engine(doing, e))
    }

    /// Puts the picture that has come in the place of the data, durable on return.
    pub(crate) fn install(&mut self, head: SnapshotHead, first_segment: u64) -> Result<(), StoreError> {
        let doing = "installing a snapshot of the store";
        let txn = unsynced(&self.data, doing)?;
        self.writes.hold().discard();
        txn.delete_table(TREE).map_err(|e| StoreError::engine(doing, e))?;
        txn.rename_table(COMING, TREE).map_err(|e| StoreError::engine(doing, e))?;
        (self.position, self.members, self.window) = (head.position, head.members, head.window);
        self.checkpoint_record(first_segment).commit(txn)?;
        self.data.renew(self.position.applied)
    }

    /// Makes the machine durable as it stands. Replay will start after it, from `first_segment`.
    pub(crate) fn checkpoint(&self, first_segment: u64) -> Result<(), StoreError> {
        self.seal(Some(first_segment)).run()
    }

    /// Sets the writes so far apart for the tree. With `first_segment`, writing them is a checkpoint. The previous tree
    /// write must have ended.
    pub(crate) fn seal(&self, first_segment: Option<u64>) -> TreeWrite {
        self.data.seal();
        TreeWrite {
            data: self.data.clone(),
            checkpoint: first_segment.map(|first| self.checkpoint_record(first)),
        }
    }

    fn checkpoint_record(&self, first_segment: u64) -> CheckpointRecord {
        let Self { store_id, member, position, .. } = *self;
        let (members, window) = (self.members.clone(), self.window.encode());
        CheckpointRecord { store_id, member, first_segment, position, members, window }
    }
}

impl CheckpointRecord {
    /// Adds the record to `txn`, which brings the tree to its position, and commits that durably.
    fn commit(&self, mut txn: WriteTransaction) -> Result<(), StoreError> {
        let doing = "writing a checkpoint";
        let wrong = |e| StoreError::engine(doing, redb::Error::from(e));
        txn.set_durability(Durability::Immediate).map_err(|e| StoreError::engine(doing, e))?;
        // Opening after a crash must not walk the whole database.
        txn.set_quick_repair(true);
        {
            let mut numbers = txn.open_table(NUMBERS).map_err(|e| StoreError::engine(doing, e))?;
            for (name, value) in [
                ("version", MACHINE_VERSION),
                ("store_id", self.store_id),
                ("first_segment", self.first_segment),
                ("applied", self.position.applied),
                ("term", self.position.term),
            ] {
                numbers.insert(name, value).map_err(wrong)?;
            }
            if self.member != FIRST {
                numbers.insert("member", self.member).map_err(wrong)?;
            }
            let mut blobs = txn.open_table(BLOBS).map_err(|e| StoreError::engine(doing, e))?;
            blobs.insert("window", self.window.as_slice()).map_err(wrong)?;
            // Releases before know no groups: a store that has always been alone stays as they read it.
            if self.members != Members::alone(self.store_id) {
                blobs.insert("members", self.members.encode().as_slice()).map_err(wrong)?;
            }
        }
        txn.commit().map_err(|e| StoreError::engine(doing, e))
    }
}

/// Changes that the next checkpoint makes durable.
fn unsynced(data: &Data, doing: &str) -> Result<WriteTransaction, StoreError> {
    let mut txn = data.database.begin_write().map_err(|e| StoreError::engine(doing, e))?;
    txn.set_durability(Durability::None).map_err(|e| StoreError::engine(doing, e))?;
    Ok(txn)
}

/// Gives a new database an empty tree.
fn have_tree(db: &Database) -> Result<(), redb::Error> {
    if let Err(redb::TableError::TableDoesNotExist(_)) = db.begin_read()?.open_table(TREE) {
        let mut txn = db.begin_write()?;
        txn.set_durability(Durability::None)?;
        txn.open_table(TREE)?;
        txn.commit()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lossy::LossyDisk;

    /// As when the log has failed: the store stops, and redb syncs what it has.
    #[test]
    fn a_machine_that_ends_without_a_checkpoint_stands_at_the_last_one() {
        let disk = LossyDisk::new();
        let open = || {
            let founding = Founding { store_id: 7, member: FIRST, members: Members::alone(7) };
            Machine::open(&disk, 1 << 20, founding).unwrap()
        };
        let entry = |applied, record: TxnRecord| Committed {
            position: Position { applied, term: 1 },
            change: Change::Transaction(record.encode()),
        };
        let writes = |value| [(b"key".to_vec(), Some(vec![value; crate::MAX_VALUE_BYTES]))].into();
        let entries = [
            entry(1, TxnRecord { writes: writes(1), ..TxnRecord::default() }),
            entry(2, TxnRecord { keys: [b"key".to_vec()].into(), writes: writes(2), ..TxnRecord::default() }),
        ];
        let mut machine = open();
        machine.apply(&entries[..1]).unwrap();
        machine.seal(None).run().unwrap();
        drop(machine);

        let mut machine = open();
        let outcomes = machine.apply(&entries[machine.position.applied as usize..]).unwrap();
        assert_eq!(outcomes.last().unwrap().1, Applied::Conflict, "it has read what the first one wrote");
    }
}
