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
    /// Store files of a directory, and of all in it, once and with parity
    ///
    /// With 6+2 a large file takes 1.33 times its size instead of twice that, and outlives the loss of any two servers. Files
    /// are coded in the background, when nobody has written to them for ten minutes, and read as any others. What is written to
    /// one later has copies again. Directories that are made there later do the same.
    On {
        /// Which
        #[arg(default_value = "/")]
        path: String,
        /// Chunks with data, and with parity: as many servers may be lost as there are of the latter. Each chunk needs a server
        #[arg(long, value_name = "DATA+PARITY", default_value = "6+2")]
        scheme: Scheme,
    },
    /// Store new files of a directory, and of all in it, as copies
    ///
    /// Those that are coded stay so until they are written.
    Off {
        /// Which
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
                format!(
                    "files in {path} are stored as {scheme} when nobody has written to them for a while ({told})"
                )
            })?;
        }
        CodingCommand::Off { path } => {
            let (directories, closed) = set(&fs, &who, &path, CODING, None).await?;
            let said = json!({ "directories": directories, "others": closed, "scheme": null });
            let told = told(directories, closed);
            say(global, &said, || format!("new files in {path} are stored as copies ({told})"))?;
        }
    }
    fs.shutdown().await?;
    Ok(())
}
