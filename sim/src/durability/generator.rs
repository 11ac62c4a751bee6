//! The generator of random operations.

use super::model::State;
use super::operation::{Action, Operation, Payload};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

/// Offsets and lengths go up to this many chunks: several stripes of erasure-coded data.
pub(super) const MAX_CHUNKS: usize = 5;

/// A file that may have more versions is not changed in place, which bounds the model's memory.
const MAX_VERSIONS: usize = 8;

/// An offset or a length: tiny, on a chunk boundary, or anywhere.
fn size(rng: &mut ChaCha8Rng, chunk_bytes: usize) -> usize {
    match rng.random_range(0..8) {
        0 | 1 => rng.random_range(1..40),
        2 => rng.random_range(1..chunk_bytes),
        3 | 4 => chunk_bytes * rng.random_range(1..=MAX_CHUNKS),
        _ => rng.random_range(1..MAX_CHUNKS * chunk_bytes),
    }
}

/// An operation on one of `paths` that is valid in `state`.
pub(super) fn next(rng: &mut ChaCha8Rng, state: &State, paths: &[String], chunk_bytes: usize) -> Operation {
    loop {
        let path = paths.choose(rng).expect("a program has paths").clone();
        let others: Vec<&String> = state.files.keys().filter(|other| **other != path).collect();
        let source = others.choose(rng).map(|source| (*source).clone());
        let (file, has_trash) = (state.files.get(&path), state.trash.contains_key(&path));
        let is_mutable = file.is_some_and(|file| file.content.version_count() <= MAX_VERSIONS);
        let can_grow =
            is_mutable && file.is_some_and(|file| file.content.length() <= MAX_CHUNKS * chunk_bytes);
        let offset = if rng.random_bool(0.2) { 0 } else { size(rng, chunk_bytes) };
        let length = size(rng, chunk_bytes);
        let payload = Payload { seed: rng.random(), length };
        let short = Payload { length: length.min(2 * chunk_bytes), ..payload };
        let action = match (rng.random_range(0..20), source) {
            (0..3, _) => Action::Replace(payload),
            (3, Some(source)) => Action::CopyFrom(source),
            (4..7, Some(source)) if file.is_none() => Action::CloneFrom(source),
            (7, Some(source)) => Action::RenameFrom(source),
            (8 | 9, _) if is_mutable => Action::Write { offset, payload: short },
            (10 | 11, _) if can_grow => Action::Append(short),
            (12 | 13, _) if is_mutable => Action::SetLength(offset),
            (14, _) if is_mutable => Action::Extend(length),
            (15, _) if is_mutable => Action::Punch { offset, length },
            (16 | 17, _) if file.is_some() => Action::Remove,
            (16..19, _) if file.is_none() && has_trash => Action::Undelete,
            (19, _) if has_trash => Action::Purge,
            _ => continue,
        };
        return Operation { path, action };
    }
}
