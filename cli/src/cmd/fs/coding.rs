//! `ff fs coding`: files that are stored once, with parity, instead of as copies.

use super::tree::{set, told};
use super::workers::order;
use super::{connect, myself, say};
use anyhow::Result;
use firefly_context::Global;
use firefly_proto::mgmtd::LayGroups;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_types::ErrorKind;
use fs3_core::coding::Scheme;
use serde_json::json;
use std::time::{Duration, Instant};

/// The attribute of a directory that says how its files are coded.
const CODING: &[u8] = b"fs3.coding";

/// Within this time the meta server hears of chains that the manager has made.
const HEARS: Duration = Duration::from_secs(10);

/// `ff fs coding …`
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
        /// Data and parity chunks per stripe. Each chunk needs its own server, and a stripe survives the loss
        /// of PARITY servers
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

/// Runs `ff fs coding …`.
pub(super) async fn run(command: CodingCommand, global: &Global) -> Result<()> {
    if let CodingCommand::On { scheme, .. } = &command {
        let lay = LayGroups { data_chunks: scheme.data(), parity_chunks: scheme.parity() };
        order(Order::LayGroups(lay), true, global).await?;
    }
    let (_, fs) = connect(global, "coding").await?;
    let who = myself()?;
    match command {
        CodingCommand::On { path, scheme } => {
            let (top, value, began) =
                (fs.stat_path(&who, &path, true).await?, scheme.to_string(), Instant::now());
            while let Err(error) = fs.setxattr(&who, top.inode_id, CODING, value.as_bytes(), 0).await
                && error.kind() == ErrorKind::InvalidArgument
                && began.elapsed() < HEARS
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let (directories, closed) = set(&fs, &who, &path, CODING, Some(&value)).await?;
            let said = json!({ "directories": directories, "others": closed, "scheme": value });
            say(global, &said, || {
                let told = told(directories, closed);
                format!("cold files in {path} will be erasure-coded as {scheme} ({told})")
            })?;
        }
        CodingCommand::Off { path } => {
            let (directories, closed) = set(&fs, &who, &path, CODING, None).await?;
            let said = json!({ "directories": directories, "others": closed, "scheme": null });
            let told = told(directories, closed);
            say(global, &said, || format!("new files in {path} will be replicated ({told})"))?;
        }
    }
    fs.shutdown().await?;
    Ok(())
}
