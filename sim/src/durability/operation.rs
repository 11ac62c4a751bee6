//! The operations of a program. Each opens and closes what it needs, so its success acknowledges durable data.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Bytes to write. None is zero, so that lost data never look like written data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Payload {
    pub(super) seed: u32,
    pub(super) length: usize,
}

impl Payload {
    pub(super) fn bytes(self) -> Vec<u8> {
        let mut bytes = vec![0; self.length];
        ChaCha8Rng::seed_from_u64(self.seed.into()).fill_bytes(&mut bytes);
        bytes.iter_mut().for_each(|byte| *byte = (*byte).max(1));
        bytes
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    /// The path that changes.
    pub(super) path: String,
    pub(super) action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Creates the file, or opens it with `O_TRUNC`, and writes it.
    Replace(Payload),
    /// The same with the content of another file, as `cp` does it: the data are shared where possible.
    CopyFrom(String),
    /// Creates the file as a clone.
    CloneFrom(String),
    RenameFrom(String),
    Write {
        offset: usize,
        payload: Payload,
    },
    Append(Payload),
    /// `truncate`, in both directions.
    SetLength(usize),
    /// `fallocate` without reserved space.
    Extend(usize),
    Punch {
        offset: usize,
        length: usize,
    },
    Remove,
    /// Brings the file back from the trash that was removed last at this path.
    Undelete,
    /// Empties the trash of this path.
    Purge,
}

impl Action {
    /// The name of its counter.
    pub(super) fn counter(&self) -> &'static str {
        match self {
            Self::Replace(_) => "files replaced",
            Self::CopyFrom(_) => "files copied",
            Self::CloneFrom(_) => "files cloned",
            Self::RenameFrom(_) => "files renamed",
            Self::Write { .. } => "writes in place",
            Self::Append(_) => "appends",
            Self::SetLength(_) => "truncations",
            Self::Extend(_) => "extensions",
            Self::Punch { .. } => "holes punched",
            Self::Remove => "files removed",
            Self::Undelete => "files restored from the trash",
            Self::Purge => "files purged from the trash",
        }
    }

    /// The other file that it reads.
    pub(super) fn source(&self) -> Option<&str> {
        match self {
            Self::CopyFrom(source) | Self::CloneFrom(source) | Self::RenameFrom(source) => Some(source),
            _ => None,
        }
    }
}
