//! The extended attributes through which commands query a mount.

use crate::kernel::Notifier;
use firefly_metrics::{Calls, Histogram};
use firefly_types::attempts::{AFFECTED_XATTR, FLUSH_XATTR, RANK_FLUSH_XATTR};
use serde_json::json;

/// Extended attribute of the root directory that holds the mount's counters as JSON. It belongs to
/// the mount, not to the file system: each mount answers with its own.
/// The second name is readable during an outage, because the kernel checks no mode for it.
pub(crate) const STATS_XATTRS: [&[u8]; 2] = [b"user.firefly.stats", b"system.firefly.stats"];

/// Reading this attribute of the root directory commits the deferred changes. Its value is empty, or the error. In this
/// namespace the kernel checks no mode, for which it would need the cluster.
pub(crate) const COMMIT_XATTR: &[u8] = b"trusted.firefly.commit";

/// Whether the mount itself has this attribute.
pub(crate) fn is_mount_xattr(id: u64, name: &[u8]) -> bool {
    let others =
        [COMMIT_XATTR, AFFECTED_XATTR.as_bytes(), FLUSH_XATTR.as_bytes(), RANK_FLUSH_XATTR.as_bytes()];
    id == fs3_client::ROOT && (STATS_XATTRS.contains(&name) || others.contains(&name))
}

/// A message without the file names that it quotes.
fn without_names(message: &str) -> String {
    match message.split_once('"').zip(message.rsplit_once('"')) {
        Some(((before, _), (_, after))) => format!("{before}a file{after}"),
        None => message.to_owned(),
    }
}

/// Every user can read the counters, so only root sees the name for which another user's call waits.
pub(crate) fn stats_json(fs: &fs3_client::Fs3, kernel: Option<&Notifier>, is_root: bool) -> String {
    let operation = |(name, spread, [failed, received, sent]): (&str, Histogram, [u64; 3])| {
        json!({
            "operation": name, "seconds": spread.seconds, "counts": spread.counts[..], "failed": failed,
            "received": received, "sent": sent,
        })
    };
    let operations: Vec<_> =
        kernel.map(Notifier::calls).into_iter().flat_map(Calls::all).map(operation).collect();
    let waiting = fs.longest_wait().map(|wait| {
        let reason = if is_root { wait.reason } else { without_names(&wait.reason) };
        json!({ "seconds": wait.duration.as_secs(), "reason": reason })
    });
    let stats = fs.stats();
    json!({
        "bytes_read": stats.bytes_read, "bytes_written": stats.bytes_written, "reads": stats.reads,
        "writes": stats.writes, "meta_calls": stats.meta_calls, "retries": stats.retries,
        "replica_switches": stats.replica_switches, "checksum_mismatches": stats.checksum_mismatches,
        "longest_pause_ms": stats.longest_pause.as_millis() as u64, "dirty_bytes": stats.dirty_bytes,
        "readahead_hits": stats.readahead_hits, "routing_updates": stats.routing_updates,
        "lost_changes": stats.lost_changes, "waiting": waiting, "operations": operations,
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_names_are_removed() {
        let message = format!("creating {:?}: timed out", "a\"b");
        assert_eq!(without_names(&message), "creating a file: timed out");
        assert_eq!(without_names("reading inode 7"), "reading inode 7");
    }
}
