//! `ff backup`: backups of files in a restic repository.

mod files;
mod options;
mod recover;
mod rehearse;
mod schedule;

use anyhow::Result;
use firefly_context::Global;
use firefly_recovery::{Cluster, RepairOptions};
use options::RepositoryArgs;
use tokio::signal::unix::{SignalKind, signal};

#[derive(clap::Subcommand, Clone, Debug)]
pub enum BackupCommand {
    /// Set up, show and run the scheduled backups of all files
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    Recover(recover::RecoverArgs),
    Rehearse(rehearse::RehearseArgs),
    /// Restore the files that `ff fs fsck` reports as damaged
    ///
    /// A file that has changed since the backup is only reported, unless --accept-older is given. The exit code
    /// is 1 if a file stays damaged.
    Repair {
        #[command(flatten)]
        repository: RepositoryArgs,
        #[command(flatten)]
        options: RepairOptions,
    },
    /// Create an encrypted repository
    ///
    /// Keep the password outside the cluster. Without it, nobody can read the backups.
    Init(RepositoryArgs),
    /// Back up a directory from a temporary snapshot
    ///
    /// Only the changes since the last complete backup are read. If a file cannot be read, the backup is
    /// marked incomplete and the exit code is 1.
    Run(files::RunArgs),
    /// List the backups in a repository
    List(RepositoryArgs),
    /// Restore files into the file system
    ///
    /// The destination must be missing or an empty directory, unless --resume or --overwrite is given.
    Restore(files::RestoreArgs),
    /// Verify the repository, and compare a sample of files with the backup's snapshot
    Check(files::CheckArgs),
    /// Remove old backups, and free their space
    ///
    /// The rules apply to each directory and cluster, and their results add up. The newest complete backup and those
    /// that a recovery needs always stay, unless they are named by their IDs.
    Forget(files::ForgetArgs),
    /// Set damaged objects of the repository aside and keep their intact data, so that the next backup uploads the rest
    RepairRepository {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Download and verify all data
        #[arg(long)]
        read_data: bool,
    },
}

pub async fn run(command: BackupCommand, global: &Global) -> Result<()> {
    // `restic unlock` sends SIGHUP to the owner of a lock, to learn whether it is alive.
    let _ignored = signal(SignalKind::hangup())?;
    match command {
        BackupCommand::Schedule(command) => {
            Cluster::with(global, async |cluster| schedule::run(command, cluster, global).await).await
        }
        BackupCommand::Recover(args) => {
            Cluster::with(global, async |cluster| recover::recover(&args, cluster, global).await).await
        }
        BackupCommand::Rehearse(args) => rehearse::rehearse(args, global).await,
        BackupCommand::Repair { repository, options } => {
            let repository = repository.open(global).await?;
            Cluster::with(global, async |cluster| {
                recover::repair(&options, &repository, cluster, global).await
            })
            .await
        }
        BackupCommand::Init(repository) => files::init(&repository, global).await,
        BackupCommand::Run(args) => files::run(args, global).await,
        BackupCommand::List(repository) => files::list(&repository, global).await,
        BackupCommand::Restore(args) => files::restore(args, global).await,
        BackupCommand::Check(args) => files::check(args, global).await,
        BackupCommand::Forget(args) => files::forget(args, global).await,
        BackupCommand::RepairRepository { repository, read_data } => {
            files::repair(&repository, read_data, global).await
        }
    }
}
