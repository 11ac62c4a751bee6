//! The cooperation of several processes in one backup or restore. They exchange messages through the repository.

use crate::backend::{hash, object_name};
use crate::lock;
use crate::repository::Operation;
use anyhow::{Result, ensure};
use rustic_core::Id;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};

/// restic ignores this directory.
pub(crate) const DIRECTORY: &str = "parts";
/// A part that has no lock for this long has failed, or was never started.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// One of several processes that share a backup or a restore. Part 0 waits for the others, and finishes the work.
#[derive(Clone, Debug)]
pub struct Part {
    /// The same for all parts, and different for each attempt.
    pub run: String,
    /// From 0.
    pub index: u32,
    /// The number of parts.
    pub count: u32,
}

impl Part {
    pub(crate) fn share(&self) -> Result<Share> {
        Share::new(self.index, self.count)
    }

    /// The name by which the lock of a part is found.
    pub(crate) fn lock_name(&self, index: u32) -> String {
        format!("{} {index}", self.run)
    }
}

/// The files of one part.
#[derive(Clone, Copy)]
pub(crate) struct Share {
    index: u32,
    count: u32,
}

impl Share {
    pub(crate) fn new(index: u32, count: u32) -> Result<Self> {
        ensure!(index < count, "there is no part {index} of {count}: parts are numbered from 0");
        Ok(Self { index, count })
    }

    /// By inode number, so that the hard links of a file are in one share.
    pub(crate) fn has(self, inode: u64) -> bool {
        // Inode numbers are allocated in strides, which a remainder alone would follow.
        hash(&inode.to_le_bytes()).as_u32() % self.count == self.index
    }
}

/// A message between parts.
pub(crate) struct Message(Id);

impl Message {
    pub(crate) fn new(topic: &str) -> Self {
        Self(hash(topic.as_bytes()))
    }

    pub(crate) fn write(&self, operation: &Operation, value: &impl Serialize) -> Result<()> {
        operation.write_record(DIRECTORY, Some(self.0), value).map(drop)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, operation: &Operation) -> Result<Option<T>> {
        operation.read_record(DIRECTORY, &self.0)
    }

    /// Waits for the message while its sender holds the lock of this name. `None`: the sender has failed.
    pub(crate) fn wait<T: DeserializeOwned>(&self, operation: &Operation, sender: &str) -> Result<Option<T>> {
        let (mut last_seen, mut interval) = (Instant::now(), Duration::from_millis(50));
        loop {
            operation.health.check()?;
            if let Some(value) = self.read(operation)? {
                return Ok(Some(value));
            }
            if last_seen.elapsed() > ABSENCE_TIMEOUT {
                if !lock::is_active(operation, sender)? {
                    return self.read(operation);
                }
                last_seen = Instant::now();
            }
            std::thread::sleep(interval);
            interval = MAX_POLL_INTERVAL.min(interval + interval / 4);
        }
    }

    pub(crate) fn remove(&self, operation: &Operation) {
        // The next `forget` removes what stays.
        let _ = operation.location().remove(&object_name(DIRECTORY, &self.0));
    }
}
