//! `ff fs quota`: how much directories and users may use.

use super::{connect, myself, print};
use crate::cmd::token::Ids;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, Usage};
use firefly_types::{ByteSize, ErrorKind};
use fs3_client::{Credentials, Fs3, InodeKind, Quota};
use serde_json::{Value, json};
use std::time::Duration;

/// How often is looked whether a new quota has counted everything.
const POLL: Duration = Duration::from_millis(100);

/// `ff fs quota …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// Set a quota on a directory or user
    ///
    /// Requires root. Existing usage is counted first, in the background. After that, writes and creates
    /// beyond the limit fail with "Disk quota exceeded".
    Set {
        #[command(flatten)]
        whose: Whose,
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
        whose: Whose,
    },
}

/// A directory or a user.
#[derive(clap::Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct Whose {
    /// Directory tree that the quota applies to
    path: Option<String>,
    /// User that the quota applies to, by name or UID
    #[arg(long, value_name = "USER")]
    user: Option<String>,
}

impl Whose {
    async fn find(&self, fs: &Fs3, who: &Credentials) -> Result<Quota> {
        if let Some(path) = &self.path {
            let inode = fs.stat_path(who, path, true).await?;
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
    let (_, fs) = connect(global, "quota").await?;
    let who = myself()?;
    match command {
        QuotaCommand::Set { whose, size, files, wait } => {
            if size == Some(ByteSize(0)) {
                return Err(Usage(
                    "--size must be greater than 0: use `ff fs quota rm` to remove a quota".into(),
                )
                .into());
            }
            let of = whose.find(&fs, &who).await?;
            let quota = Quota { bytes: size.map_or(0, |size| size.0), inodes: files.unwrap_or(0), ..of };
            fs.set_quota(&who, quota, false).await?;
            while wait && find(&fs, &who, &of).await?.is_some_and(|quota| quota.counting) {
                tokio::time::sleep(POLL).await;
            }
        }
        QuotaCommand::Ls => list(&fs, &who, global).await?,
        QuotaCommand::Rm { whose } => {
            let quota = whose.find(&fs, &who).await?;
            match fs.set_quota(&who, quota, true).await {
                Err(error) if error.kind() == ErrorKind::NotFound => bail!("{} has no quota", whose.name()),
                done => done?,
            }
        }
    }
    fs.shutdown().await?;
    Ok(())
}

async fn find(fs: &Fs3, who: &Credentials, of: &Quota) -> Result<Option<Quota>> {
    let quotas = fs.quotas(who).await?;
    Ok(quotas.into_iter().find(|quota| (quota.inode_id, quota.uid) == (of.inode_id, of.uid)))
}

async fn list(fs: &Fs3, who: &Credentials, global: &Global) -> Result<()> {
    let mut quotas: Vec<(String, Quota)> = Vec::new();
    for quota in fs.quotas(who).await? {
        let name = match quota.inode_id {
            0 => format!("user {}", quota.uid),
            // Whoever may not go there need not know how it is called.
            id => fs.path_of(who, id).await.unwrap_or_else(|_| format!("inode {id}")),
        };
        quotas.push((name, quota));
    }
    quotas.sort_by(|(a, _), (b, _)| a.cmp(b));
    if global.json {
        let limit = |most: u64| if most == 0 { Value::Null } else { most.into() };
        let entry = |(name, quota): &(String, Quota)| {
            json!({
                "path": (quota.inode_id != 0).then_some(name), "uid": (quota.inode_id == 0).then_some(quota.uid),
                "bytes": limit(quota.bytes), "files": limit(quota.inodes),
                "used_bytes": quota.used_bytes, "used_files": quota.used_inodes, "counting": quota.counting,
            })
        };
        return print(&quotas.iter().map(entry).collect());
    }
    if quotas.is_empty() {
        println!("no quotas; set one with `ff fs quota set`");
        return Ok(());
    }
    let mut out = table(&["QUOTA", "USED", "MAX SIZE", "FILES", "MAX FILES", "STATE"]);
    for (name, quota) in quotas {
        let limit = |most: u64, text: String| if most == 0 { "-".to_owned() } else { text };
        out.add_row([
            name,
            ByteSize(quota.used_bytes).to_string(),
            limit(quota.bytes, ByteSize(quota.bytes).to_string()),
            quota.used_inodes.to_string(),
            limit(quota.inodes, quota.inodes.to_string()),
            state(&quota).to_owned(),
        ]);
    }
    println!("{out}");
    Ok(())
}

fn state(quota: &Quota) -> &'static str {
    let is_full = |most: u64, used: u64| most > 0 && used >= most;
    match quota {
        Quota { counting: true, .. } => "counting",
        _ if is_full(quota.bytes, quota.used_bytes) || is_full(quota.inodes, quota.used_inodes) => "full",
        _ => "",
    }
}
