//! The directories that a job has pinned. Paths through them lead into their snapshots.

use crate::snapshot::{DIRECTORY, live_inode};
use crate::{Credentials, Fs3, FsError, Inode, ROOT};
use firefly_proto::scheduler::Pin;
use firefly_types::ErrorKind;
use std::sync::OnceLock;

/// A pin, and the view number of its directory once that has been found.
pub(crate) type Pins = OnceLock<Vec<(Pin, OnceLock<u64>)>>;

/// A pin without paths that identifies an inode in a snapshot. `None` for other inodes.
pub fn pin_of(inode: &Inode) -> Option<Pin> {
    let snapshot_id = inode.snapshot_id;
    (snapshot_id != 0).then(|| Pin { snapshot_id, inode: live_inode(inode.inode_id), ..Pin::default() })
}

fn names(path: &str) -> impl Iterator<Item = &[u8]> {
    path.split('/').filter(|name| !name.is_empty()).map(str::as_bytes)
}

impl Fs3 {
    /// Redirects the paths through these directories. Only the first call has an effect.
    pub fn set_pins(&self, pins: Vec<Pin>) {
        self.pins.get_or_init(|| pins.into_iter().map(|pin| (pin, OnceLock::new())).collect());
    }

    /// The directory in its snapshot, if `path` is pinned. A path that names a snapshot in `next` is not redirected.
    pub(crate) async fn pinned_directory(
        &self,
        who: &Credentials,
        path: &[Vec<u8>],
        next: Option<&Vec<u8>>,
    ) -> Result<Option<Inode>, FsError> {
        let found = self
            .pins
            .get()
            .into_iter()
            .flatten()
            .find(|(pin, _)| names(&pin.path).eq(path.iter().map(Vec::as_slice)));
        let Some((pin, view)) = found.filter(|_| next.is_none_or(|name| name != DIRECTORY.as_bytes())) else {
            return Ok(None);
        };
        let find = async {
            if let Some(view) = view.get() {
                return self.getattr(*view).await;
            }
            let mut inode = self.getattr(ROOT).await?;
            for name in names(&pin.snapshot) {
                inode = self.lookup(who, inode.inode_id, name).await?;
            }
            Ok(inode)
        };
        match find.await {
            Ok(inode) if pin_of(&inode).is_some_and(|found| found.identity() == pin.identity()) => {
                view.get_or_init(|| inode.inode_id);
                Ok(Some(inode))
            }
            Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Stale) => Err(error),
            // Not `NotFound`, which a program may take for an empty data set.
            _ => Err(FsError::invalid(ErrorKind::Stale, pin.missing_message())),
        }
    }
}
