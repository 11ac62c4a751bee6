//! The options that several `ff backup` commands share.

use anyhow::{Context as _, Result, bail};
use firefly_context::{Global, Usage};
use firefly_recovery::Cluster;
use firefly_store::BackupPlace;
use firefly_types::ByteSize;
use fs3_backup::{Destination, Part, Repository};
use std::path::PathBuf;

/// Not a `FIREFLY_` variable, because `ff run` would store that in clear with every job.
const PASSWORD_VARIABLE: &str = "RESTIC_PASSWORD";

/// The repository of a command.
#[derive(clap::Args, Clone, Debug)]
pub struct RepositoryArgs {
    /// The repository: a directory, or s3://BUCKET/PREFIX. Default: that of the scheduled backups
    #[arg(long, value_name = "LOCATION", env = "FIREFLY_BACKUP_REPO")]
    repo: Option<BackupPlace>,
    /// Take the repository and its credentials from this recovery file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["password_file", "credentials_file"])]
    recovery_file: Option<PathBuf>,
    /// File with the repository's password. Default: the variable RESTIC_PASSWORD
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with the S3 endpoint and credentials, in the format of ~/.aws/credentials
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Limit on this process's bytes per second, such as 100MiB
    #[arg(long, value_name = "SIZE")]
    limit_rate: Option<ByteSize>,
}

impl RepositoryArgs {
    fn password(&self) -> Result<String> {
        if let Some(file) = &self.password_file {
            return fs3_backup::read_password(file);
        }
        match std::env::var(PASSWORD_VARIABLE).unwrap_or_default().trim() {
            "" => bail!(Usage(format!(
                "the repository's password is missing: use --password-file or {PASSWORD_VARIABLE}"
            ))),
            password => Ok(password.to_owned()),
        }
    }

    pub(super) async fn destination(&self, global: &Global) -> Result<Destination> {
        if self.limit_rate.is_some_and(|rate| rate.0 < 1024) {
            bail!(Usage("--limit-rate must be at least 1KiB; omit it for no limit".into()));
        }
        let destination = match (&self.recovery_file, &self.repo) {
            (Some(file), moved) => firefly_recovery::read_destination(file, moved.as_ref())?,
            (None, Some(repo)) => Destination {
                place: self.credentials_file.iter().fold(repo.clone(), |place, file| place.with_keys(file)),
                password: self.password()?,
                s3_access: None,
                bytes_per_second: None,
                is_read_only: false,
            },
            (None, None) => {
                let scheduled = Cluster::with(global, async |cluster| cluster.destination().await).await;
                scheduled.context(Usage(
                    "--repo is missing, and the cluster's schedule cannot replace it".into(),
                ))?
            }
        };
        Ok(Destination { bytes_per_second: self.limit_rate.map(|rate| rate.0), ..destination })
    }

    pub(super) async fn open(&self, global: &Global) -> Result<Repository> {
        self.open_at(&self.destination(global).await?).await
    }

    pub(super) async fn open_at(&self, destination: &Destination) -> Result<Repository> {
        match self.recovery_file {
            Some(_) => firefly_recovery::open_repository(destination).await,
            None => Repository::open(destination).await,
        }
    }
}

/// The division of the work among several processes.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct PartArgs {
    /// Share the work with the other ranks of this job
    #[arg(long, conflicts_with = "part")]
    spread: bool,
    /// Be part I of N processes, counted from 0. Part 0 waits for the others and finishes the work
    #[arg(long, value_name = "I/N", value_parser = parse_part, requires = "run_id")]
    part: Option<(u32, u32)>,
    /// With --part: any text that all parts have in common, and that no earlier attempt has used
    #[arg(long, value_name = "ID", requires = "part")]
    run_id: Option<String>,
}

fn parse_part(text: &str) -> Result<(u32, u32), String> {
    let numbers = text.split_once('/').and_then(|(index, count)| index.parse().ok().zip(count.parse().ok()));
    numbers
        .filter(|(index, count)| index < count)
        .ok_or_else(|| "expected I/N with I below N, such as 0/4".into())
}

impl PartArgs {
    pub(super) fn part(&self) -> Result<Option<Part>> {
        if !self.spread {
            return Ok(self.part.zip(self.run_id.clone()).map(|((index, count), run)| Part {
                run,
                index,
                count,
            }));
        }
        let variable = |name| {
            std::env::var(name)
                .map_err(|_| Usage(format!("--spread works only in a job, and {name} is not set")))
        };
        let run = format!("{} {}", variable("FIREFLY_JOB_ID")?, variable("FIREFLY_EPOCH")?);
        let (index, count) = parse_part(&format!("{}/{}", variable("RANK")?, variable("WORLD_SIZE")?))
            .map_err(|_| Usage("--spread needs a RANK below WORLD_SIZE".into()))?;
        Ok(Some(Part { run, index, count }))
    }
}
