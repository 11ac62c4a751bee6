//! The error for a full disk. It names the space of snapshots, because deleting files does not free that space.

use crate::connection::Connection;
use crate::{FsError, clock};
use firefly_proto::meta::{StatFsReply, StatFsRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ByteSize, ErrorKind, Nanos};
use std::time::Duration;
use tokio::sync::Mutex;

/// A program may retry its write in a loop, so the figure is fetched and logged at most this often.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// The error does not wait longer for the metadata server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The time of the last request, and the bytes that snapshots held.
#[derive(Default)]
pub(crate) struct FullDisk(Mutex<Option<(Nanos, u64)>>);

fn advice(bytes: u64) -> String {
    format!("snapshots hold {}: `ff fs snapshot list` shows what deleting each would free", ByteSize(bytes))
}

impl FullDisk {
    /// Adds the space of snapshots to an error about missing disk space.
    pub(crate) async fn explain(&self, meta: &Connection, error: FsError) -> FsError {
        if error.kind() != ErrorKind::NoSpace {
            return error;
        }
        let mut known = self.0.lock().await;
        if known.is_none_or(|(at, _)| clock::now().since(at) >= CACHE_TTL) {
            let request = |caller| StatFsRequest { caller: Some(caller), inode_id: 0 };
            let reply = meta.ask("reading the space of snapshots", method::STAT_FS, request);
            let reply: Option<StatFsReply> =
                tokio::time::timeout(REQUEST_TIMEOUT, reply).await.ok().and_then(Result::ok);
            let bytes = reply.map_or(0, |reply| reply.snapshot_bytes);
            if bytes > 0 {
                tracing::warn!("a write failed because the disks are full; {}", advice(bytes));
            }
            *known = Some((clock::now(), bytes));
        }
        match *known {
            Some((_, bytes @ 1..)) => {
                FsError::invalid(ErrorKind::NoSpace, format!("{error}; {}", advice(bytes)))
            }
            _ => error,
        }
    }
}
