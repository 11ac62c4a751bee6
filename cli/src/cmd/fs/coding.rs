//! `ff fs erasure-coding`: the erasure coding setting of directories.

use super::tree::{describe_changes, set_xattr};
use super::workers::order;
use super::{say, with_fs};
use anyhow::Result;
use firefly_context::Global;
use firefly_proto::mgmtd::LayGroups;
use firefly_proto::mgmtd::administer_request::Order;
use fs3_core::coding::{CODING_XATTR, Scheme};
use serde_json::json;
use std::time::Instant;

/// `ff fs erasure-coding …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum CodingCommand {
    /// Enable erasure coding for a directory tree
    ///
    /// With 6+2, a large file uses 1.33 times its size instead of twice its size, and survives the loss of
    /// any two servers.
    ///
    /// Files are encoded in the background after ten minutes without writes, and are read like any other
    /// file. Data that is written to an encoded file is replicated again. New subdirectories inherit the
    /// setting.
    On {
        /// Root of the directory tree
        #[arg(default_value = "/")]
        path: String,
        /// Data and parity chunks per stripe. Each chunk needs its own host, or its own disk on a single
        /// machine. A stripe survives the loss of PARITY of them
        #[arg(long, value_name = "DATA+PARITY", default_value = "6+2")]
        scheme: Scheme,
    },
    /// Disable erasure coding for a directory tree
    ///
    /// New files are replicated. Encoded files stay encoded until they are written.
    Off {
        /// Root of the directory tree
        #[arg(default_value = "/")]
        path: String,
    },
}

/// Runs `ff fs erasure-coding …`.
pub(super) async fn run(command: CodingCommand, global: &Global) -> Result<()> {
    if let CodingCommand::On { scheme, .. } = &command {
        let request = LayGroups { data_chunks: scheme.data(), parity_chunks: scheme.parity() };
        order(Order::LayGroups(request), true, global).await?;
    }
    with_fs(global, "coding", async |fs| {
        match command {
            CodingCommand::On { path, scheme } => {
                let (root, value) = (fs.inode(&path, true).await?, scheme.to_string());
                fs.client().set_coding(fs.credentials(), root.inode_id, scheme, Instant::now()).await?;
                let (directories, denied) =
                    set_xattr(fs, &path, CODING_XATTR.as_bytes(), Some(&value)).await?;
                let output = json!({ "directories": directories, "others": denied, "scheme": value });
                say(global, &output, || {
                    let summary = describe_changes(directories, denied);
                    format!("cold files in {path} will be erasure-coded as {scheme} ({summary})")
                })?;
            }
            CodingCommand::Off { path } => {
                let (directories, denied) = set_xattr(fs, &path, CODING_XATTR.as_bytes(), None).await?;
                let output = json!({ "directories": directories, "others": denied, "scheme": null });
                let summary = describe_changes(directories, denied);
                say(global, &output, || format!("new files in {path} will be replicated ({summary})"))?;
            }
        }
        Ok(())
    })
    .await
}
