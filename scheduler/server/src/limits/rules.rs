//! The kinds of limit that a field can have.

use crate::convert::status;
use firefly_types::ErrorKind;
use std::collections::HashMap;
use tonic::Status;

/// A message whose fields all have limits.
pub(crate) trait Limited {
    /// Truncates the fields that may be truncated, and fails if another one exceeds its limit.
    fn limit(&mut self) -> Result<(), Excess>;
}

/// A field that exceeds its limit.
#[derive(Debug)]
pub(crate) struct Excess {
    /// The field's path, innermost name first.
    path: Vec<&'static str>,
    size: usize,
    limit: usize,
    unit: &'static str,
}

impl Excess {
    pub(super) fn within(mut self, field: &'static str) -> Self {
        self.path.push(field);
        self
    }
}

impl From<Excess> for Status {
    fn from(Excess { mut path, size, limit, unit }: Excess) -> Self {
        path.reverse();
        let field = if path.is_empty() { "it".to_owned() } else { format!("`{}`", path.join(".")) };
        let message = format!(
            "the request is too large: {field} has {size} {unit}, but the fixed limit is {limit}; shorten it"
        );
        status(ErrorKind::InvalidArgument, message)
    }
}

pub(super) fn at_most(size: usize, limit: usize, unit: &'static str) -> Result<(), Excess> {
    if size <= limit { Ok(()) } else { Err(Excess { path: Vec::new(), size, limit, unit }) }
}

/// A limit on a field of type `T`.
pub(super) trait Rule<T> {
    fn apply(&self, value: &mut T) -> Result<(), Excess>;
}

/// Refuses a longer value.
pub(super) struct Bytes(pub(super) usize);

impl Rule<String> for Bytes {
    fn apply(&self, text: &mut String) -> Result<(), Excess> {
        at_most(text.len(), self.0, "bytes")
    }
}

impl Rule<Vec<u8>> for Bytes {
    fn apply(&self, data: &mut Vec<u8>) -> Result<(), Excess> {
        at_most(data.len(), self.0, "bytes")
    }
}

/// Shortens a longer text, and marks the cut. For texts that only people read.
pub(super) struct Truncate(pub(super) usize);

impl Rule<String> for Truncate {
    fn apply(&self, text: &mut String) -> Result<(), Excess> {
        const MARK: &str = "…";
        if text.len() > self.0 {
            *text = [&text[..text.floor_char_boundary(self.0 - MARK.len())], MARK].concat();
        }
        Ok(())
    }
}

/// Refuses a longer list or map, and applies a rule to each entry.
pub(super) struct Entries<R>(pub(super) usize, pub(super) R);

impl<T, R: Rule<T>> Rule<Vec<T>> for Entries<R> {
    fn apply(&self, list: &mut Vec<T>) -> Result<(), Excess> {
        at_most(list.len(), self.0, "entries")?;
        list.iter_mut().try_for_each(|entry| self.1.apply(entry))
    }
}

impl Rule<HashMap<String, String>> for Entries<Bytes> {
    fn apply(&self, map: &mut HashMap<String, String>) -> Result<(), Excess> {
        at_most(map.len(), self.0, "entries")?;
        map.iter()
            .try_for_each(|(key, value)| at_most(key.len() + value.len(), self.1.0, "bytes in one entry"))
    }
}

/// Keeps the first entries of a longer list or map, and applies a rule to each.
pub(super) struct First<R>(pub(super) usize, pub(super) R);

impl<T, R: Rule<T>> Rule<Vec<T>> for First<R> {
    fn apply(&self, list: &mut Vec<T>) -> Result<(), Excess> {
        list.truncate(self.0);
        list.iter_mut().try_for_each(|entry| self.1.apply(entry))
    }
}

impl<R: Rule<String>> Rule<HashMap<String, String>> for First<R> {
    fn apply(&self, map: &mut HashMap<String, String>) -> Result<(), Excess> {
        let mut entries = Vec::from_iter(map.drain());
        entries.sort_unstable();
        for (mut key, mut value) in entries.into_iter().take(self.0) {
            self.1.apply(&mut key)?;
            self.1.apply(&mut value)?;
            map.insert(key, value);
        }
        Ok(())
    }
}

/// Applies a rule to a field that is present.
pub(super) struct Optional<R>(pub(super) R);

impl<T, R: Rule<T>> Rule<Option<T>> for Optional<R> {
    fn apply(&self, value: &mut Option<T>) -> Result<(), Excess> {
        value.as_mut().map_or(Ok(()), |value| self.0.apply(value))
    }
}

/// Applies the limits of a nested message.
pub(super) struct Nested;

impl<T: Limited> Rule<T> for Nested {
    fn apply(&self, message: &mut T) -> Result<(), Excess> {
        message.limit()
    }
}

/// A list entry of fixed size.
pub(super) struct Number;

impl<T: Copy> Rule<T> for Number {
    fn apply(&self, _: &mut T) -> Result<(), Excess> {
        Ok(())
    }
}
