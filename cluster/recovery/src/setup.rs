//! `ff backup schedule set`.

use crate::cluster::{Cluster, UNFINISHED};
use crate::recovery_file;
use crate::schedule::{Access, Schedule, Settings, absolute};
use anyhow::{Context as _, Result, ensure};
use firefly_context::Context;
use firefly_store::BackupPlace;
use firefly_types::clock::unix_ms;
use firefly_types::{ByteSize, ClusterSecret, Span};
use fs3_backup::Repository;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Schedule backups of all files, or change the schedule
///
/// The cluster then backs up the file system, checks the backups and deletes old ones, also after restarts and failovers.
/// Options that you omit keep their values. Example: `ff backup schedule set s3://backups/files --recovery-file
/// firefly-recovery.toml`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ScheduleArgs {
    /// The repository: s3://BUCKET/PREFIX, or a directory that all machines share. It is created if it does not exist
    #[arg(value_name = "LOCATION")]
    location: Option<BackupPlace>,
    /// Write the recovery file here. Required when the location or its credentials are new
    #[arg(long, value_name = "FILE")]
    pub recovery_file: Option<PathBuf>,
    /// File with the repository's password [default: a random password]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// S3 endpoint and credentials, in the format of ~/.aws/credentials [default: the environment and ~/.aws]
    #[arg(long, value_name = "FILE", requires = "location")]
    credentials_file: Option<PathBuf>,
    /// Interval between backups [default: 6h]
    #[arg(long, value_name = "TIME")]
    every: Option<Span>,
    /// Interval between checks, which restore a sample and compare it [default: 1d]
    #[arg(long, value_name = "TIME")]
    check_every: Option<Span>,
    /// Keep the newest N backups [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Also keep the last backup of each of N days [default: 7]
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Also keep the last backup of each of N weeks [default: 4]
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Also keep the last backup of each of N months [default: 6]
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Bytes per second for all nodes together, such as 50MiB. 0: unlimited [default: 0]
    #[arg(long, value_name = "SIZE")]
    rate: Option<ByteSize>,
    /// Directory to omit: a path such as /scratch, or a name at any depth, with * as a wildcard. Repeat it for several.
    /// It replaces the earlier list, and '' clears that
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Number of nodes that share the work [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    nodes: Option<u32>,
}

impl ScheduleArgs {
    fn apply(&self, mut settings: Settings) -> Result<Settings> {
        let Settings { interval_s, check_interval_s, keep, bytes_per_second, exclude, nodes } = &mut settings;
        for (given, seconds) in [(self.every, interval_s), (self.check_every, check_interval_s)] {
            *seconds = given.map_or(*seconds, |span| span.0.as_secs());
            ensure!(*seconds > 0, "cannot schedule backups: an interval is below one second");
        }
        keep.last = self.keep_last.unwrap_or(keep.last);
        keep.daily = self.keep_daily.unwrap_or(keep.daily);
        keep.weekly = self.keep_weekly.unwrap_or(keep.weekly);
        keep.monthly = self.keep_monthly.unwrap_or(keep.monthly);
        *nodes = self.nodes.unwrap_or(*nodes);
        *bytes_per_second = self.rate.map(|rate| rate.0).or(*bytes_per_second).filter(|rate| *rate > 0);
        for pattern in self.exclude.iter().filter(|pattern| !pattern.is_empty()) {
            let is_name = |name: &str| !["", ".", ".."].contains(&name);
            ensure!(
                pattern.trim_matches('/').split('/').all(is_name)
                    && !(pattern.contains('/') && pattern.contains('*')),
                "cannot exclude {pattern:?}: give a directory name such as 'tmp-*', or a path without '*' or '..'"
            );
        }
        if !self.exclude.is_empty() {
            *exclude = self.exclude.iter().filter(|pattern| !pattern.is_empty()).cloned().collect();
        }
        Ok(settings)
    }

    fn access(&self, old: Option<&Access>, secret: &ClusterSecret) -> Result<Access> {
        let password = match &self.password_file {
            Some(file) => fs3_backup::read_password(file)?,
            None => {
                // An interrupted command or an earlier schedule may have used it for the repository.
                let saved = self.recovery_file.as_deref().and_then(|file| recovery_file::read(file).ok());
                let saved = saved.filter(|(of, _)| of == secret).map(|(_, access)| access.password);
                let known = old.map(|old| old.password.clone()).or(saved);
                known.unwrap_or_else(|| ClusterSecret::generate().to_hex())
            }
        };
        let Some(location) = &self.location else {
            let old = old.context(
                "cannot schedule backups without a location: give a directory or s3://BUCKET/PREFIX",
            )?;
            return Ok(Access { password, ..old.clone() });
        };
        let location = absolute(location)?;
        let with_file =
            self.credentials_file.iter().fold(location.clone(), |place, file| place.with_keys(file));
        Ok(Access { s3_credentials: with_file.s3_access()?, location, password })
    }
}

/// Fails if `path` would be lost with the cluster: on one of its mounts, or in its state directory.
pub fn check_outside(context: &Context, path: &Path) -> Result<()> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default();
    let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let mounts = scheduler_job::mount_points(&context.cluster.mount_source());
    let is_inside = mounts.iter().any(|mount| device(mount) == device(&existing))
        || context.state.canonicalize().is_ok_and(|state| existing.starts_with(state));
    ensure!(
        !is_inside,
        "cannot use {}: it would be lost with the cluster; choose a path outside it",
        path.display()
    );
    Ok(())
}

/// Creates or changes the schedule. The recovery file is written first, so no backup ever exists without it.
pub async fn set_schedule(cluster: &Cluster, args: &ScheduleArgs) -> Result<()> {
    let secret = &cluster.context.secret;
    let old = cluster.state().await?.and_then(|state| cluster.unseal(&state).ok());
    ensure!(!old.as_ref().is_some_and(Schedule::is_recovering), "cannot change the schedule: {UNFINISHED}");
    let settings = args.apply(old.as_ref().map(|old| old.settings.clone()).unwrap_or_default())?;
    let access = args.access(old.as_ref().map(|old| &old.access), secret)?;
    let is_new = old.as_ref().is_none_or(|old| old.access != access);
    ensure!(
        !is_new || args.recovery_file.is_some(),
        "cannot schedule backups: a new location or new credentials need a new recovery file; add --recovery-file FILE"
    );
    if let BackupPlace::Folder(dir) = &access.location {
        check_outside(&cluster.context, dir)?;
    }
    if access.s3_credentials.as_ref().is_some_and(|text| text.contains("aws_session_token")) {
        tracing::warn!(
            "the S3 credentials have a session token, so backups fail when that expires; set the schedule again with \
             permanent keys"
        );
    }
    let destination = access.destination(None);
    let lacks_repository = is_new && !Repository::exists(&destination).await?;
    if is_new && !lacks_repository {
        let hint = "cannot use the existing repository: give its --recovery-file, or its --password-file";
        Repository::open(&destination).await.context(hint)?;
    }
    if let Some(file) = &args.recovery_file {
        check_outside(&cluster.context, file)?;
        recovery_file::write(file, secret, &access)?;
    }
    if lacks_repository {
        Repository::init(&destination).await?;
    }
    let continued = old.as_ref().filter(|old| old.access.location == access.location && !lacks_repository);
    let generation = continued.map_or_else(unix_ms, |old| old.generation);
    if continued.is_none() && old.is_some() {
        cluster.client().release_bases(fs3_client::ROOT).await?;
    }
    cluster.store(&Schedule { generation, access, settings, origin: old.and_then(|old| old.origin) }).await
}
