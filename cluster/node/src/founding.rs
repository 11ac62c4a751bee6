//! The founding of a control plane role: the operator's order, and the record in the role's store.

use crate::config::NodeConfig;
use anyhow::{Context as _, Result, bail};
use firefly_control::Directory;
use firefly_group::{BOOTSTRAP_FILE, has_store};
use firefly_proto::store::{self as proto, Server};
use firefly_store::{Kv, Store, StoreError, transact};
use firefly_types::founding::Founding;
use futures::future::BoxFuture;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;

/// See "founding" in docs/formats.md.
const KEY: &[u8] = b"~founding";
const VERSION: u8 = 1;

/// Orders the control plane roles of a new cluster's first machine to found their groups when they start. Roles that have
/// data are left alone.
pub fn found(config: &NodeConfig) -> Result<()> {
    for (role, dir, member) in config.stores().filter(|(_, dir, _)| !has_store(dir)) {
        order_founding(&dir, member).with_context(|| format!("cannot found the {}", role.name()))?;
    }
    Ok(())
}

/// Declares that the store in `dir`, or a new one if there is none, replaces any other that the cluster has had.
pub fn order_founding(dir: &Path, member: Option<u64>) -> Result<()> {
    if let Some(id) = member.filter(|id| *id != 1 && !has_store(dir)) {
        bail!("only member 1 founds a group, but `member.id` is {id}: add this member with `ff store add`");
    }
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        File::create(dir.join(BOOTSTRAP_FILE))?.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write to {}", dir.display()))
}

pub(crate) fn is_ordered(dir: &Path) -> bool {
    dir.join(BOOTSTRAP_FILE).exists()
}

/// Withdraws an order that has been carried out.
pub(crate) fn finish_order(dir: &Path) -> Result<()> {
    match fs::remove_file(dir.join(BOOTSTRAP_FILE)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {BOOTSTRAP_FILE} in {}", dir.display())),
    }
}

/// A store's founding, as it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) founding: Founding,
    /// A client has known an earlier founding, so this store must not serve.
    pub(crate) is_superseded: bool,
}

impl Record {
    fn encode(self) -> Vec<u8> {
        let flags = [VERSION, self.founding.is_confirmed.into(), self.is_superseded.into()];
        [flags.as_slice(), &self.founding.time_ms.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [VERSION, is_confirmed, is_superseded, time @ ..] = bytes else { return None };
        let time_ms = u64::from_le_bytes(time.try_into().ok()?);
        let founding = Founding { time_ms, is_confirmed: *is_confirmed != 0 };
        Some(Self { founding, is_superseded: *is_superseded != 0 })
    }

    /// Reads the record. An empty store gets one, and the operator's order confirms it.
    pub(crate) async fn establish(store: &Store, is_ordered: bool) -> Result<Self, StoreError> {
        transact(store, |txn| {
            let unreadable = || StoreError::Corrupt("the record of its founding is unreadable".into());
            let stored =
                txn.get(KEY)?.map(|bytes| Self::decode(&bytes).ok_or_else(unreadable)).transpose()?;
            let mut record = match stored {
                Some(record) => record,
                None if txn.snapshot_range(&[0], &[0xff], 1)?.is_empty() => {
                    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                    let founding = Founding { time_ms: (now.as_millis() as u64).max(1), is_confirmed: false };
                    Self { founding, is_superseded: false }
                }
                None => return Ok(Self { founding: Founding::UNRECORDED, is_superseded: false }),
            };
            if is_ordered {
                (record.founding.is_confirmed, record.is_superseded) = (true, false);
            }
            if stored != Some(record) {
                txn.put(KEY, &record.encode());
            }
            Ok(record)
        })
        .await
    }

    /// Durably stops the store from serving, because the witness may be switched off at the next start.
    pub(crate) async fn supersede(self, store: &Store) -> Result<(), StoreError> {
        let mut txn = store.begin();
        txn.put(KEY, &Self { is_superseded: true, ..self }.encode());
        txn.commit().await.map(drop)
    }
}

/// A role's service directory, with the founding that it presents to clients.
pub(crate) struct FoundedDirectory {
    pub(crate) servers: Arc<dyn Directory>,
    pub(crate) founding: proto::Founding,
    pub(crate) member_address: String,
    /// Notified when a client proves that the store must not serve.
    pub(crate) superseded: Arc<Notify>,
}

impl Directory for FoundedDirectory {
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, tonic::Status>> {
        self.servers.servers()
    }

    fn founding(&self) -> Option<proto::Founding> {
        Some(self.founding.clone())
    }

    fn report_founding(&self, known: proto::Founding) {
        let [own, theirs] = [&self.founding, &known]
            .map(|it| Founding { time_ms: it.time_ms, is_confirmed: it.is_confirmed });
        if own.is_superseded_by(theirs) {
            self.superseded.notify_one();
        }
    }

    fn member_address(&self) -> String {
        self.member_address.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_store::StoreOptions;

    #[test]
    fn golden_bytes() {
        let record =
            Record { founding: Founding { time_ms: 0x0203, is_confirmed: true }, is_superseded: false };
        let bytes = [1, 1, 0, 3, 2, 0, 0, 0, 0, 0, 0];
        assert_eq!((record.encode(), Record::decode(&bytes)), (bytes.to_vec(), Some(record)));
        assert!((0..bytes.len()).all(|length| Record::decode(&bytes[..length]).is_none()));
    }

    #[tokio::test]
    async fn a_store_of_an_earlier_release_gets_no_record() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
        let mut txn = store.begin();
        txn.put(b"cluster", b"1");
        txn.commit().await.unwrap();
        assert_eq!(Record::establish(&store, true).await.unwrap().founding, Founding::UNRECORDED);
        assert_eq!(store.begin().get(KEY).unwrap(), None);
    }
}
