//! Records of quotas and of what counts towards them.

use super::codec::{Reader, Writer};
use super::records::{Usage, V1};
use crate::error::MetaError;
use firefly_types::InodeId;
use std::collections::BTreeMap;

/// Format of a lane's usage where quotas have a part in it.
const V2: u8 = 2;

/// Whose use is limited.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Limited {
    /// What is in this directory and in those in it, but for those that have a quota of their own.
    Directory(InodeId),
    /// What this user owns.
    User(u32),
}

/// What is to be done before a quota counts all that it is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Nothing.
    Done,
    /// Of a user: inodes up to this number are counted.
    Count(u64),
    /// Of a directory: what is in it counts for this quota still, or for none (0).
    Join(u64),
    /// The quota ends: what is in its directory is to count for this one, or for none (0).
    Leave(u64),
}

/// A quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaRecord {
    /// Whose.
    pub of: Limited,
    /// Most bytes, as lengths of files; 0: any number.
    pub bytes: u64,
    /// Most inodes; 0: any number.
    pub inodes: u64,
    /// What is still to be done.
    pub work: Work,
}

impl QuotaRecord {
    /// As stored.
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

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("quota", bytes, V1)?;
        let of = match (r.u8()?, r.u64()?) {
            (1, inode) => Limited::Directory(InodeId(inode)),
            (2, uid) => {
                Limited::User(u32::try_from(uid).map_err(|_| r.bad(format!("invalid user id {uid}")))?)
            }
            (kind, _) => return Err(r.bad(format!("unknown kind {kind}"))),
        };
        let (most_bytes, inodes) = (r.u64()?, r.u64()?);
        let work = match (r.u8()?, r.u64()?) {
            (0, 0) => Work::Done,
            (1, through) => Work::Count(through),
            (2, from) => Work::Join(from),
            (3, to) => Work::Leave(to),
            (work, number) => return Err(r.bad(format!("invalid task {work} with argument {number}"))),
        };
        r.end()?;
        Ok(Self { of, bytes: most_bytes, inodes, work })
    }
}

/// What some requests have added, net: to the totals of the file system, and to those of quotas by their numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// To the file system's.
    pub all: Usage,
    /// To quotas'. None of them is zero.
    pub quotas: BTreeMap<u64, Usage>,
}

impl Tally {
    /// Adds what counts towards a quota.
    pub fn charge(&mut self, quota: u64, usage: Usage) {
        let sum = self.quotas.get(&quota).copied().unwrap_or_default().plus(usage);
        match sum == Usage::default() {
            true => self.quotas.remove(&quota),
            false => self.quotas.insert(quota, sum),
        };
    }

    /// Adds the other one.
    pub fn add(&mut self, other: &Tally) {
        self.all = self.all.plus(other.all);
        other.quotas.iter().for_each(|(quota, usage)| self.charge(*quota, *usage));
    }

    /// As stored.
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

    /// From the store.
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
