//! Metadata transactions that the server starts itself, outside any client request.

use crate::error::MetaError;
use crate::gate;
use crate::meta::{Meta, running};
use crate::op::Op;
use crate::perm::Cred;
use crate::schema::keys;
use firefly_store::transact;
use firefly_types::ClientId;

impl Meta {
    /// Runs one step as a transaction, after recalling the leases that it invalidates.
    pub(crate) async fn internal_txn<T>(
        &self,
        cred: &Cred,
        mut step: impl FnMut(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        let _running = self.quotas.begin();
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        let mut claim = self.recaller.claim(ClientId(0));
        loop {
            let done = transact(self.kv.as_ref(), |tx| {
                let mut op = running(
                    tx,
                    (cred, &self.quotas),
                    (ClientId(0), 0),
                    self.clock.tick(),
                    &mut leaving,
                    &mut claim,
                );
                let done = step(&mut op)?;
                op.claim.check()?;
                let (usage, made) = (op.usage, (op.made_garbage, op.has_condemned));
                gate::add_usage(tx, &keys::usage_base(), &usage)?;
                Ok::<_, MetaError>((done, made, self.quotas.take(&usage, false)?, usage))
            })
            .await;
            match done {
                Err(MetaError::Recalling) => self.settle(&mut claim).await?,
                Err(error) => return Err(error),
                Ok((done, (garbage, condemned), taken, usage)) => {
                    taken.commit();
                    self.note_freed(&usage);
                    claim.committed(None);
                    if garbage {
                        self.garbage.notify_one();
                    }
                    if condemned {
                        self.condemned.notify_one();
                    }
                    return Ok(done);
                }
            }
        }
    }
}
