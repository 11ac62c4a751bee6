//! `ff fs quota`: directory and user quotas.

use super::{print, with_fs};
use crate::cmd::token::Ids;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, Usage};
use firefly_types::{ByteSize, ErrorKind};
use fs3_client::{InodeKind, Quota};
use fs3_vfs::Vfs;
use serde_json::{Value, json};
use std::time::Duration;

/// Poll interval while a new quota counts existing usage.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `ff fs quota …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// Set a quota on a directory or user
    ///
    /// Requires root. Existing usage is counted first, in the background. After that, writes and creates
    /// beyond the limit fail with "Disk quota exceeded".
    Set {
        #[command(flatten)]
        subject: QuotaSubject,
        /// Maximum total file size
        #[arg(long, required_unless_present = "files")]
        size: Option<ByteSize>,
        /// Maximum number of inodes: files, directories, symlinks and special files
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        files: Option<u64>,
        /// Wait until existing usage has been counted
        #[arg(long)]
        wait: bool,
    },
    /// List quotas and their usage
    ///
    /// Users other than root see directory quotas and their own user quota.
    Ls,
    /// Remove a quota
    Rm {
        #[command(flatten)]
        subject: QuotaSubject,
    },
}

/// A directory or a user.
#[derive(clap::Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct QuotaSubject {
    /// Directory tree that the quota applies to
    pub(super) path: Option<String>,
    /// User that the quota applies to, by name or UID
    #[arg(long, value_name = "USER")]
    user: Option<String>,
}

impl QuotaSubject {
    async fn find(&self, fs: &Vfs) -> Result<Quota> {
        if let Some(path) = &self.path {
            let inode = fs.inode(path, true).await?;
            if inode.kind() != InodeKind::Directory {
                bail!("{path} is not a directory: quotas apply to directories and users");
            }
            return Ok(Quota { inode_id: inode.inode_id, ..Quota::default() });
        }
        let user = self.user.clone().unwrap_or_default();
        let ids = Ids::of(&user).or_else(|| user.parse().ok());
        let uid =
            ids.with_context(|| format!("unknown user {user:?} on this machine: pass a numeric UID"))?.uid();
        Ok(Quota { uid, ..Quota::default() })
    }

    fn name(&self) -> String {
        match &self.user {
            Some(user) => format!("user {user}"),
            None => self.path.clone().unwrap_or_default(),
        }
    }
}

/// Runs `ff fs quota …`.
pub(super) async fn run(command: QuotaCommand, global: &Global) -> Result<()> {
    with_fs(global, "quota", async |fs| {
        match command {
            QuotaCommand::Set { subject, size, files, wait } => {
                if size == Some(ByteSize(0)) {
                    return Err(Usage(
                        "--size must be greater than 0: use `ff fs quota rm` to remove a quota".into(),
                    )
                    .into());
                }
                let key = subject.find(fs).await?;
                let quota = Quota { bytes: size.map_or(0, |size| size.0), inodes: files.unwrap_or(0), ..key };
                fs.client().set_quota(fs.credentials(), quota, false).await?;
                while wait && find(fs, &key).await?.is_some_and(|quota| quota.counting) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            QuotaCommand::Ls => list(fs, global).await?,
            QuotaCommand::Rm { subject } => {
                let quota = subject.find(fs).await?;
                match fs.client().set_quota(fs.credentials(), quota, true).await {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        bail!("{} has no quota", subject.name())
                    }
                    done => done?,
                }
            }
        }
        Ok(())
    })
    .await
}

async fn find(fs: &Vfs, key: &Quota) -> Result<Option<Quota>> {
    let quotas = fs.client().quotas(fs.credentials()).await?;
    Ok(quotas.into_iter().find(|quota| (quota.inode_id, quota.uid) == (key.inode_id, key.uid)))
}

async fn list(fs: &Vfs, global: &Global) -> Result<()> {
    let mut quotas: Vec<(String, Quota)> = Vec::new();
    for quota in fs.client().quotas(fs.credentials()).await? {
        let name = match quota.inode_id {
            0 => format!("user {}", quota.uid),
            // The path is hidden from users who cannot traverse it.
            id => fs.client().path_of(fs.credentials(), id).await.unwrap_or_else(|_| format!("inode {id}")),
        };
        quotas.push((name, quota));
    }
    quotas.sort_by(|(a, _), (b, _)| a.cmp(b));
    if global.json {
        let limit = |max: u64| if max == 0 { Value::Null } else { max.into() };
        let entry = |(name, quota): &(String, Quota)| {
            json!({
                "path": (quota.inode_id != 0).then_some(name), "uid": (quota.inode_id == 0).then_some(quota.uid),
                "bytes": limit(quota.bytes), "files": limit(quota.inodes),
                "used_bytes": quota.used_bytes, "used_files": quota.used_inodes, "counting": quota.counting,
                "snapshot_bytes": quota.snapshot_bytes,
            })
        };
        return print(&quotas.iter().map(entry).collect());
    }
    if quotas.is_empty() {
        println!("no quotas; set one with `ff fs quota set`");
        return Ok(());
    }
    let mut out = table(&["QUOTA", "USED", "MAX SIZE", "FILES", "MAX FILES", "IN SNAPSHOTS", "STATE"]);
    for (name, quota) in quotas {
        let limit = |max: u64, text: String| if max == 0 { "-".to_owned() } else { text };
        out.add_row([
            name,
            ByteSize(quota.used_bytes).to_string(),
            limit(quota.bytes, ByteSize(quota.bytes).to_string()),
            quota.used_inodes.to_string(),
            limit(quota.inodes, quota.inodes.to_string()),
            ByteSize(quota.snapshot_bytes).to_string(),
            state(&quota).to_owned(),
        ]);
    }
    println!("{out}");
    Ok(())
}

fn state(quota: &Quota) -> &'static str {
    let is_full = |max: u64, used: u64| max > 0 && used >= max;
    match quota {
        Quota { counting: true, .. } => "counting",
        _ if is_full(quota.bytes, quota.used_bytes) || is_full(quota.inodes, quota.used_inodes) => "full",
        _ => "",
    }
}
