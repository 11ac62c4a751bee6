//! Amounts of what a node has, and of what jobs used.

use crate::text::counted;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Most accelerators of one node: their set is one word.
pub(crate) const MOST_GPUS: u32 = 64;

/// The share of a GPU that is all of it.
pub const WHOLE_GPU: u32 = 1_000;

/// An amount of each thing that a node has. The order compares accelerators first: the index of
/// free capacity walks from the scarcest fit upward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Amount {
    /// Accelerators, whole devices.
    pub gpus: u32,
    /// Ranks.
    pub slots: u32,
    /// Processor cores.
    pub cores: u32,
    /// Memory.
    pub memory_bytes: u64,
    /// Room on disk for the `/tmp` that jobs have for themselves.
    pub tmp_bytes: u64,
    /// Thousandths of a single GPU: what a job requests of one, or the most that a node has left of one. Such shares do
    /// not add up, so only [`crate::Node`] can tell what is left beside them.
    #[serde(skip_serializing_if = "is_zero")]
    pub gpu_share: u32,
}

fn is_zero(share: &u32) -> bool {
    *share == 0
}

impl Amount {
    /// Its share of a GPU, if it has no whole ones.
    pub(crate) fn partial_gpu(&self) -> u32 {
        if self.gpus == 0 { self.gpu_share } else { 0 }
    }

    /// Whether it leaves some of each resource of a node to others.
    pub(crate) fn is_part_of(&self, node: &Amount) -> bool {
        self.milli_of(node) < 1_000
    }

    /// Whether `free` covers it.
    pub fn fits(&self, free: &Amount) -> bool {
        self.gpus <= free.gpus
            && self.slots <= free.slots
            && self.cores <= free.cores
            && self.memory_bytes <= free.memory_bytes
            && self.tmp_bytes <= free.tmp_bytes
            && self.gpu_share <= free.gpu_share
    }

    /// Both together.
    pub fn plus(&self, other: &Amount) -> Amount {
        Amount {
            gpus: self.gpus.saturating_add(other.gpus),
            slots: self.slots.saturating_add(other.slots),
            cores: self.cores.saturating_add(other.cores),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            tmp_bytes: self.tmp_bytes.saturating_add(other.tmp_bytes),
            gpu_share: self.gpu_share.max(other.gpu_share),
        }
    }

    /// What is left without `other`, never below zero.
    pub fn minus(&self, other: &Amount) -> Amount {
        Amount {
            gpus: self.gpus.saturating_sub(other.gpus),
            slots: self.slots.saturating_sub(other.slots),
            cores: self.cores.saturating_sub(other.cores),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            tmp_bytes: self.tmp_bytes.saturating_sub(other.tmp_bytes),
            gpu_share: self.gpu_share,
        }
    }

    /// The largest of its parts as thousandths of `whole` (dominant resource): what holding it
    /// keeps from others. At least 1, so that nothing is free of charge.
    pub fn milli_of(&self, whole: &Amount) -> u64 {
        let part = |used: u64, all: u64| (used * 1000).checked_div(all).unwrap_or(0);
        part(self.gpus.into(), whole.gpus.into())
            .max(self.partial_gpu().checked_div(whole.gpus).unwrap_or(0).into())
            .max(part(self.slots.into(), whole.slots.into()))
            .max(part(self.cores.into(), whole.cores.into()))
            .max(part(self.memory_bytes >> 20, whole.memory_bytes >> 20))
            .max(part(self.tmp_bytes >> 20, whole.tmp_bytes >> 20))
            .clamp(1, 1000)
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = vec![counted(self.slots, "free slot")];
        if self.gpus > 0 {
            parts.push(counted(self.gpus, "GPU"));
        }
        if self.partial_gpu() > 0 {
            parts.push(format!("{} of a GPU", f64::from(self.gpu_share) / f64::from(WHOLE_GPU)));
        }
        if self.cores > 0 {
            parts.push(counted(self.cores, "core"));
        }
        if self.memory_bytes > 0 {
            parts.push(format!("{} MiB of memory", self.memory_bytes >> 20));
        }
        if self.tmp_bytes > 0 {
            parts.push(format!("{} MiB for a /tmp", self.tmp_bytes >> 20));
        }
        f.write_str(&parts.join(" and "))
    }
}

/// What was held, times how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Node-milliseconds of whole nodes.
    pub node_ms: u64,
    /// GPU-milliseconds.
    pub gpu_ms: u64,
    /// Core-milliseconds.
    pub core_ms: u64,
    /// Slot-milliseconds.
    pub slot_ms: u64,
}

/// The usage of one account on one GPU type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountPart {
    pub account: String,
    pub gpu_type: String,
    pub used: Usage,
}

impl Usage {
    /// `amount` (of a whole node or of a shared one) held for `ms`.
    pub fn of(amount: &Amount, whole: bool, ms: u64) -> Self {
        Self {
            node_ms: u64::from(whole) * ms,
            gpu_ms: u64::from(amount.gpus) * ms + u64::from(amount.partial_gpu()) * ms / u64::from(WHOLE_GPU),
            core_ms: u64::from(amount.cores) * ms,
            slot_ms: u64::from(amount.slots) * ms,
        }
    }

    /// What remains without a part.
    pub(crate) fn without(self, part: &Usage) -> Self {
        Self {
            node_ms: self.node_ms.saturating_sub(part.node_ms),
            gpu_ms: self.gpu_ms.saturating_sub(part.gpu_ms),
            core_ms: self.core_ms.saturating_sub(part.core_ms),
            slot_ms: self.slot_ms.saturating_sub(part.slot_ms),
        }
    }

    /// Adds.
    pub fn add(&mut self, other: &Usage) {
        self.node_ms += other.node_ms;
        self.gpu_ms += other.gpu_ms;
        self.core_ms += other.core_ms;
        self.slot_ms += other.slot_ms;
    }
}
