//! Committed writes, buffered for the backup runs that subscribe to them.

use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Bytes buffered for one subscriber. Beyond this the subscriber has to start a new full copy.
const MAX_BUFFER_BYTES: usize = 128 << 20;

/// The last value of each key that was written; `None`: the key was removed.
pub(crate) type Written = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Debug, Default)]
struct Buffer {
    written: Written,
    bytes: usize,
}

/// The buffers by subscription. A buffer that has overflowed is removed.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    by_id: BTreeMap<u64, Buffer>,
    last_id: u64,
}

/// Buffers nothing until [`Writes::subscribe`].
#[derive(Debug, Default)]
pub(crate) struct Writes(Mutex<Buffers>);

/// One subscriber's buffer, which is freed when this is dropped.
pub(crate) struct Subscription {
    writes: Arc<Writes>,
    id: u64,
}

impl Writes {
    /// Buffers every later write. Earlier writes are in every snapshot that is taken later.
    pub(crate) fn subscribe(self: &Arc<Self>) -> Subscription {
        let mut buffers = lock(&self.0);
        buffers.last_id += 1;
        let id = buffers.last_id;
        buffers.by_id.insert(id, Buffer::default());
        Subscription { writes: self.clone(), id }
    }

    /// Must be held until the added writes are visible in snapshots.
    pub(crate) fn hold(&self) -> MutexGuard<'_, Buffers> {
        lock(&self.0)
    }
}

impl Subscription {
    /// The writes since the last call. `None`: some were discarded.
    pub(crate) fn take(&self) -> Option<Written> {
        self.writes.hold().by_id.get_mut(&self.id).map(|buffer| std::mem::take(buffer).written)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Freed after the lock is released, so that commits do not wait for it.
        let _buffer = self.writes.hold().by_id.remove(&self.id);
    }
}

impl Buffers {
    pub(crate) fn add(&mut self, written: &Written) {
        self.by_id.retain(|_, buffer| {
            for (key, value) in written {
                buffer.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
                buffer.written.insert(key.clone(), value.clone());
            }
            buffer.bytes <= MAX_BUFFER_BYTES
        });
    }

    /// Ends all subscriptions, because all data were replaced.
    pub(crate) fn discard(&mut self) {
        self.by_id.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subscriber_gets_the_last_value_of_each_key_until_its_buffer_overflows() {
        let writes = Arc::<Writes>::default();
        let write = |key: &[u8], value: Option<Vec<u8>>| writes.hold().add(&[(key.to_vec(), value)].into());
        write(b"before", None);
        let first = writes.subscribe();
        write(b"a", Some(vec![1]));
        write(b"b", Some(vec![2]));
        let second = writes.subscribe();
        write(b"a", None);
        assert_eq!(first.take(), Some([(b"a".to_vec(), None), (b"b".to_vec(), Some(vec![2]))].into()));
        assert_eq!(first.take(), Some(Written::new()));
        assert_eq!(second.take(), Some([(b"a".to_vec(), None)].into()));
        for _ in 0..=MAX_BUFFER_BYTES / (64 << 20) {
            write(b"a", Some(vec![0; 64 << 20]));
            assert!(second.take().is_some());
        }
        assert_eq!((first.take(), first.take()), (None, None));
        drop(second);
        assert!(writes.hold().by_id.is_empty());
    }
}
