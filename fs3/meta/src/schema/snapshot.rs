//! The records of snapshots.

use super::Stamp;
use super::codec::{Reader, Writer};
use super::records::V1;
use crate::error::MetaError;
use firefly_types::InodeId;
use fs3_core::schedule::Rule;
use fs3_core::snapshots::{View, matches};

/// A snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotRecord {
    /// A later snapshot has a higher id.
    pub id: u64,
    /// The high bits of its view numbers.
    pub slot: u16,
    /// The directory.
    pub root: InodeId,
    /// The directory's path when the snapshot was taken.
    pub path: Vec<u8>,
    /// Unique among the snapshots of `root`.
    pub name: String,
    /// Its instant.
    pub created: Stamp,
    /// The user who took it.
    pub uid: u32,
    /// The names and paths of the directories that it leaves out.
    pub exclude: Vec<String>,
    /// The directories to which the paths in `exclude` led.
    pub excluded: Vec<InodeId>,
    /// The schedule rule that took it; empty if a client did.
    pub rule: String,
    /// It is deleted when it has no hold left.
    pub is_temporary: bool,
    /// It cannot be deleted.
    pub is_protected: bool,
    /// No request can read it any more.
    pub is_deleted: bool,
    /// It is deleted, and no lease or backup refers to it. Its data may change, and only its history records are left.
    pub is_released: bool,
    /// Its users, also expired ones.
    pub holds: Vec<HoldRecord>,
}

/// A user of a snapshot, such as a job or a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HoldRecord {
    /// Unique within the snapshot.
    pub name: String,
    /// The user who set it.
    pub uid: u32,
    /// The tick at which it ends; [`u64::MAX`]: never.
    pub expires: u64,
}

fn text(r: &mut Reader<'_>) -> Result<String, MetaError> {
    String::from_utf8(r.bytes()?).map_err(|_| r.bad("a name is not UTF-8"))
}

fn list<T>(
    r: &mut Reader<'_>,
    item: impl Fn(&mut Reader<'_>) -> Result<T, MetaError>,
) -> Result<Vec<T>, MetaError> {
    (0..r.u32()?).map(|_| item(r)).collect()
}

impl SnapshotRecord {
    /// The view that its inodes are in.
    pub fn view(&self) -> View {
        View::Snapshot(self.slot)
    }

    /// Whether it leaves out the directory `id`, whose entry is `name`.
    pub fn excludes(&self, name: &[u8], id: InodeId) -> bool {
        self.excluded.contains(&id) || self.name_patterns().any(|pattern| matches(pattern, name))
    }

    /// The items of `exclude` that apply at any depth.
    pub fn name_patterns(&self) -> impl Iterator<Item = &String> {
        self.exclude.iter().filter(|item| !item.contains('/'))
    }

    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        w.u64(self.id).u32(self.slot.into()).u64(self.root.0).bytes(&self.path).bytes(self.name.as_bytes());
        self.created.put(&mut w);
        w.u32(self.uid).u32(self.exclude.len() as u32);
        for item in &self.exclude {
            w.bytes(item.as_bytes());
        }
        w.u32(self.excluded.len() as u32);
        for id in &self.excluded {
            w.u64(id.0);
        }
        let flags = u8::from(self.is_temporary)
            | u8::from(self.is_protected) << 1
            | u8::from(self.is_deleted) << 2
            | u8::from(self.is_released) << 3;
        w.bytes(self.rule.as_bytes()).u8(flags).u32(self.holds.len() as u32);
        for hold in &self.holds {
            w.bytes(hold.name.as_bytes()).u32(hold.uid).u64(hold.expires);
        }
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("snapshot", bytes, V1)?;
        let mut record = Self {
            id: r.u64()?,
            slot: u16::try_from(r.u32()?).map_err(|_| r.bad("invalid slot"))?,
            root: InodeId(r.u64()?),
            path: r.bytes()?,
            name: text(&mut r)?,
            created: Stamp::take(&mut r)?,
            uid: r.u32()?,
            exclude: list(&mut r, text)?,
            excluded: list(&mut r, |r| r.u64().map(InodeId))?,
            rule: text(&mut r)?,
            ..Self::default()
        };
        let flags = r.u8()?;
        if flags > 15 {
            return Err(r.bad(format!("unknown flags {flags}")));
        }
        [record.is_temporary, record.is_protected, record.is_deleted, record.is_released] =
            [1, 2, 4, 8].map(|bit| flags & bit != 0);
        record.holds = list(&mut r, |r| Ok(HoldRecord { name: text(r)?, uid: r.u32()?, expires: r.u64()? }))?;
        r.end()?;
        Ok(record)
    }
}

/// A directory's snapshot schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduleRecord {
    /// The owner of its snapshots.
    pub uid: u32,
    /// The directory's path when the schedule was set.
    pub path: Vec<u8>,
    /// At least one.
    pub rules: Vec<Rule>,
    /// As in [`SnapshotRecord`].
    pub exclude: Vec<String>,
}

impl ScheduleRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        w.u32(self.uid).bytes(&self.path).u32(self.rules.len() as u32);
        for rule in &self.rules {
            w.bytes(rule.name.as_bytes()).u64(rule.interval_s).u32(rule.keep);
        }
        w.u32(self.exclude.len() as u32);
        for item in &self.exclude {
            w.bytes(item.as_bytes());
        }
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("snapshot schedule", bytes, V1)?;
        let record = Self {
            uid: r.u32()?,
            path: r.bytes()?,
            rules: list(&mut r, |r| Ok(Rule { name: text(r)?, interval_s: r.u64()?, keep: r.u32()? }))?,
            exclude: list(&mut r, text)?,
        };
        r.end()?;
        Ok(record)
    }
}

/// The former value of a key. `None`: the key did not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryRecord(pub Option<Vec<u8>>);

impl HistoryRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        match &self.0 {
            Some(value) => w.u8(1).bytes(value).finish(),
            None => w.u8(0).finish(),
        }
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("history record", bytes, V1)?;
        let value = match r.u8()? {
            0 => None,
            1 => Some(r.bytes()?),
            other => return Err(r.bad(format!("unknown kind {other}"))),
        };
        r.end()?;
        Ok(Self(value))
    }
}
