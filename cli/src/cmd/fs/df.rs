//! `ff fs df`: capacity and usage, with the space that snapshots hold.

use super::{say, with_fs};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::{ByteSize, ErrorKind};
use fs3_client::StatFs;
use serde_json::json;

pub(super) async fn run(path: &str, global: &Global) -> Result<()> {
    let StatFs { total_bytes, free_bytes, inodes, logical_bytes, snapshot_bytes, .. } =
        with_fs(global, "df", async |fs| {
            let id = fs.inode(path, true).await?.inode_id;
            // A listing of the quotas makes the server count a small history again. `statfs` is too frequent for that.
            match fs.client().quotas(fs.credentials()).await {
                // A cluster without quotas has no snapshots either.
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                listed => drop(listed?),
            }
            Ok(fs.client().statfs(id).await?)
        })
        .await?;
    let used_bytes = total_bytes - free_bytes;
    let output = json!({
        "path": path, "total_bytes": total_bytes, "used_bytes": used_bytes, "free_bytes": free_bytes,
        "file_bytes": logical_bytes, "snapshot_bytes": snapshot_bytes, "inodes": inodes,
    });
    say(global, &output, || {
        let mut out = table(&["SIZE", "USED", "AVAILABLE", "FILE SIZES", "IN SNAPSHOTS"]);
        let figures = [total_bytes, used_bytes, free_bytes, logical_bytes, snapshot_bytes];
        out.add_row(figures.map(|bytes| ByteSize(bytes).to_string()));
        out.to_string()
    })
}
