//! Writers whose session has expired or was lost in a restore. Their files stay open, and the barrier must find them.
//!
//! A new session would stay for ever, because no handle would close it. So such a writer gets a record that expires. It asks
//! for the file's attributes before each burst of writes, and that request renews the record.

use super::Snapshots;
use crate::caller::Caller;
use crate::error::{MetaError, if_exists};
use crate::op::Op;
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::codec::fixed;
use crate::schema::{Kind, keys};
use firefly_types::InodeId;
use std::time::Duration;

/// A record is renewed at this age, and removed at twice this age. No client buffers a write for that long.
const RENEWAL_AGE: Duration = Duration::from_secs(300);

fn age(record: &[u8], now: u64) -> Result<Duration, MetaError> {
    Ok(Duration::from_nanos(now.saturating_sub(u64::from_be_bytes(fixed("writer record", record)?))))
}

impl Snapshots {
    /// Makes sure that a barrier will stop the caller, which is about to write to the file.
    pub(crate) async fn register_writer(&self, caller: &Caller, id: InodeId) -> Result<(), MetaError> {
        let key = keys::sessionless_writer(id, caller.client);
        let needs_record = |op: &mut Op<'_>| {
            if op.write_sessions(id)?.iter().any(|(_, session)| session.client == caller.client) {
                return Ok(false);
            }
            let age = op.tx.get(&key)?.map(|record| age(&record, self.txns.clock().tick())).transpose()?;
            let file = if_exists(op.stored(id))?.filter(|inode| inode.kind == Kind::File);
            Ok(age.is_none_or(|age| age >= RENEWAL_AGE) && file.is_some_and(|file| op.data_rights(&file).1))
        };
        if !self.recaller.is_polling(caller.client) || !self.txns.inspect(caller, needs_record).await? {
            return Ok(());
        }
        let record = |op: &mut Op<'_>| {
            op.tx.put(&key, &op.tick.to_be_bytes());
            self.need_unpaused(op, &[id])
        };
        loop {
            match self.txns.internal(&Cred::root(), record).await {
                Err(MetaError::Paused) => self.unpaused().await,
                recorded => return recorded,
            }
        }
    }

    pub(super) async fn expire_sessionless_writers(&self) -> Result<(), MetaError> {
        let expire = |op: &mut Op<'_>| {
            let (from, to) = keys::sessionless_writers();
            for (key, record) in op.tx.range(&from, &to, PAGE)? {
                if age(&record, op.tick)? >= 2 * RENEWAL_AGE {
                    op.tx.delete(&key);
                }
            }
            Ok(())
        };
        self.txns.internal(&Cred::root(), expire).await
    }
}
