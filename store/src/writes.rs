//! What has been written since somebody last asked, for whoever keeps a copy of the store elsewhere.

use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Bytes that are kept for whoever asks next; with more he begins anew.
const MOST: usize = 128 << 20;

/// The last value of each key that was written; `None`: the key was removed.
pub(crate) type Written = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Debug, Default)]
pub(crate) struct Kept {
    written: Written,
    bytes: usize,
    is_whole: bool,
}

/// Nobody listens until [`Writes::listen`].
#[derive(Debug, Default)]
pub(crate) struct Writes(Mutex<Option<Kept>>);

impl Writes {
    /// From now on everything is kept. What was applied before is in every snapshot that is taken later.
    pub(crate) fn listen(&self) {
        *lock(&self.0) = Some(Kept { is_whole: true, ..Kept::default() });
    }

    pub(crate) fn close(&self) {
        *lock(&self.0) = None;
    }

    /// All since the last call. `None`: it was too much.
    pub(crate) fn take(&self) -> Option<Written> {
        let mut kept = lock(&self.0);
        let kept = kept.as_mut().filter(|kept| kept.is_whole)?;
        kept.bytes = 0;
        Some(std::mem::take(&mut kept.written))
    }

    /// To be held until the changes that are added can be seen in snapshots.
    pub(crate) fn hold(&self) -> MutexGuard<'_, Option<Kept>> {
        lock(&self.0)
    }
}

impl Kept {
    pub(crate) fn add(&mut self, written: &Written) {
        if !self.is_whole {
            return;
        }
        for (key, value) in written {
            self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            self.written.insert(key.clone(), value.clone());
        }
        if self.bytes > MOST {
            self.lose();
        }
    }

    /// All data was replaced, or there is too much.
    pub(crate) fn lose(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_value_of_each_key_is_kept_and_too_much_is_said() {
        let writes = Writes::default();
        let write = |key: &[u8], value: Option<Vec<u8>>| {
            writes.hold().as_mut().map(|kept| kept.add(&[(key.to_vec(), value)].into()))
        };
        assert_eq!((write(b"a", None), writes.take()), (None, None), "nobody listens");
        writes.listen();
        write(b"a", Some(vec![1]));
        write(b"b", Some(vec![2]));
        write(b"a", None);
        assert_eq!(writes.take(), Some([(b"a".to_vec(), None), (b"b".to_vec(), Some(vec![2]))].into()));
        assert_eq!(writes.take(), Some(Written::new()));
        for _ in 0..=MOST / (64 << 20) {
            write(b"a", Some(vec![0; 64 << 20]));
        }
        assert_eq!((writes.take(), writes.take()), (None, None), "until somebody begins anew");
        writes.listen();
        assert_eq!(writes.take(), Some(Written::new()));
    }
}
