//! Stored records of quotas and their usage.

use super::codec::{Reader, Writer};
use super::records::{Usage, V1};
use crate::error::MetaError;
use firefly_types::InodeId;
use std::collections::BTreeMap;

/// Format of a channel's usage record that includes quota usage.
const V2: u8 = 2;

/// The subject of a quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Limited {
    /// This directory tree, except subtrees that have their own quota.
    Directory(InodeId),
    /// The inodes that this user owns.
    User(u32),
}

/// The scan that must finish before a quota's usage is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// No scan is pending.
    Done,
    /// For a user: inodes up to this number are counted.
    Count(u64),
    /// For a directory: its contents are still charged to this other quota, or to none (0).
    Join(u64),
    /// The quota is being removed: its contents move to this other quota, or to none (0).
    Leave(u64),
}

/// A quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaRecord {
    /// Its subject.
    pub of: Limited,
    /// Limit on the sum of file lengths; 0 means unlimited.
    pub bytes: u64,
    /// Limit on the number of inodes; 0 means unlimited.
    pub inodes: u64,
    /// The pending scan.
    pub work: Work,
}

impl QuotaRecord {
    /// Encodes the record.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, number) = match self.of {
            Limited::Directory(inode) => (1, inode.0),
            Limited::User(uid) => (2, uid.into()),
        };
        let (work, number_of_work) = match self.work {
            Work::Done => (0, 0),
            Work::Count(through) => (1, through),
            Work::Join(from) => (2, from),
            Work::Leave(to) => (3, to),
        };
        let mut w = Writer::new(V1);
        w.u8(kind).u64(number).u64(self.bytes).u64(self.inodes).u8(work).u64(number_of_work).finish()
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("quota", bytes, V1)?;
        let of = match (r.u8()?, r.u64()?) {
            (1, inode) => Limited::Directory(InodeId(inode)),
            (2, uid) => {
                Limited::User(u32::try_from(uid).map_err(|_| r.bad(format!("invalid user id {uid}")))?)
            }
            (kind, _) => return Err(r.bad(format!("unknown kind {kind}"))),
        };
        let (max_bytes, inodes) = (r.u64()?, r.u64()?);
        let work = match (r.u8()?, r.u64()?) {
            (0, 0) => Work::Done,
            (1, through) => Work::Count(through),
            (2, from) => Work::Join(from),
            (3, to) => Work::Leave(to),
            (work, number) => return Err(r.bad(format!("invalid task {work} with argument {number}"))),
        };
        r.end()?;
        Ok(Self { of, bytes: max_bytes, inodes, work })
    }
}

/// The net usage added by some requests, for the whole file system and by quota number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// Usage of the whole file system.
    pub all: Usage,
    /// Usage by quota. No entry is zero.
    pub quotas: BTreeMap<u64, Usage>,
}

impl Tally {
    /// Adds usage to a quota.
    pub fn charge(&mut self, quota: u64, usage: Usage) {
        let sum = self.quotas.get(&quota).copied().unwrap_or_default().plus(usage);
        match sum == Usage::default() {
            true => self.quotas.remove(&quota),
            false => self.quotas.insert(quota, sum),
        };
    }

    /// Adds another tally.
    pub fn add(&mut self, other: &Tally) {
        self.all = self.all.plus(other.all);
        other.quotas.iter().for_each(|(quota, usage)| self.charge(*quota, *usage));
    }

    /// Encodes the record.
    pub fn encode(&self) -> Vec<u8> {
        if self.quotas.is_empty() {
            return self.all.encode();
        }
        let mut w = Writer::new(V2);
        w.i64(self.all.inodes).i64(self.all.bytes).u32(self.quotas.len() as u32);
        for (quota, usage) in &self.quotas {
            w.u64(*quota).i64(usage.inodes).i64(usage.bytes);
        }
        w.finish()
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        if bytes.first() != Some(&V2) {
            return Ok(Self { all: Usage::decode(bytes)?, quotas: BTreeMap::new() });
        }
        let mut r = Reader::new("usage", bytes, V2)?;
        let mut tally = Self { all: Usage { inodes: r.i64()?, bytes: r.i64()? }, quotas: BTreeMap::new() };
        for _ in 0..r.u32()? {
            let quota = r.u64()?;
            if tally.quotas.last_key_value().is_some_and(|(last, _)| *last >= quota) {
                return Err(r.bad("the quotas are out of order"));
            }
            let usage = Usage { inodes: r.i64()?, bytes: r.i64()? };
            if usage == Usage::default() {
                return Err(r.bad("a quota has zero usage"));
            }
            tally.quotas.insert(quota, usage);
        }
        if tally.quotas.is_empty() {
            return Err(r.bad("the quota list is empty"));
        }
        r.end()?;
        Ok(tally)
    }
}
