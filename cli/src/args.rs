//! The command tree of `ff`. Each command's arguments are defined with its implementation.

#[cfg(test)]
mod examples;
mod groups;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod units;
mod verbs;

use crate::cmd::{
    audit, backup, cluster, csi, dashboard, diagnose, down, fs, image, init, job, login, machine, node,
    reduce, run, sim, status, store, token, up, upgrade, user,
};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use firefly_context::Global;
use firefly_demo::{native_train, quickstart};
use firefly_node::serve;

const MAX_HELP_WIDTH: usize = 100;

/// Firefly: a file system, collectives and a scheduler for training large models
///
/// Run `ff quickstart` for a demo of the whole stack on this machine, or `ff up` to start a local cluster.
/// Slurm commands work too: use `ff sbatch job.sh` and `ff squeue`, or create symlinks to `ff` with those
/// names.
#[derive(Parser, Debug)]
#[command(
    name = "ff",
    version,
    propagate_version = true,
    max_term_width = MAX_HELP_WIDTH,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    Up(up::UpArgs),
    Down(down::DownArgs),
    Status(status::StatusArgs),
    Doctor(diagnose::DiagnoseArgs),
    /// Create a cluster, and add or remove its machines
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    Init(init::InitArgs),
    Serve(serve::ServeArgs),
    #[command(subcommand)]
    Machine(machine::MachineCommand),
    Quickstart(quickstart::QuickstartArgs),
    /// Mount the file system, copy files and manage storage
    #[command(subcommand)]
    Fs(fs::FsCommand),
    /// Back up and restore files
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    Run(Box<run::RunArgs>),
    /// Route NCCL calls, benchmark collectives and diagnose their network
    #[command(subcommand)]
    Reduce(reduce::ReduceCommand),
    /// Submit, monitor and stop jobs
    #[command(subcommand)]
    Job(job::JobCommand),
    /// Import, list and remove container images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List, cordon, drain and validate compute nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage the control plane: members, leadership, restore and disaster recovery
    #[command(subcommand)]
    Store(store::StoreCommand),
    Dashboard(dashboard::DashboardArgs),
    Csi(csi::CsiArgs),
    /// Create, list, renew and revoke user access tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    #[command(subcommand)]
    User(user::UserCommand),
    Login(login::LoginArgs),
    /// Remove the token and the cluster's addresses that `ff login` has saved
    Logout,
    Audit(audit::AuditArgs),
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Simulate scheduling policies on generated or recorded workloads
    #[command(subcommand)]
    Sim(sim::SimCommand),
    /// Generate shell completions
    ///
    /// For example, load them into bash with `source <(ff completion bash)`.
    Completion {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Generate man pages for all commands
    Man {
        /// Output directory
        dir: std::path::PathBuf,
    },
    /// Restart failed roles of the local cluster (internal; started by `ff up`)
    #[command(hide = true)]
    Supervise,
    /// Restart a mount when its process dies (internal; started by that process)
    #[command(hide = true)]
    Watchdog {
        /// Mount point
        dir: std::path::PathBuf,
        #[command(flatten)]
        how: fs3_mount::How,
    },
    /// Supervise one rank (internal; started by the agent)
    #[command(hide = true)]
    Shim {
        /// Arguments from the agent
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Run a batch script, or serve its `srun` steps (internal; started by a shim)
    #[command(hide = true)]
    Steps {
        /// Script to run on rank 0
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Run one rank of the quickstart's built-in model (internal; started by the agent)
    #[command(hide = true)]
    NativeTrain(native_train::NativeTrainArgs),
}

impl Command {
    /// Whether the command has no effect besides its output.
    pub fn is_read_only(&self) -> bool {
        use fs::{FsCommand, NodeCommand, TargetCommand};
        use job::JobCommand;
        match self {
            Self::Status(_) | Self::Audit(_) | Self::Completion { .. } | Self::Sim(_) => true,
            Self::Fs(command) => matches!(
                command,
                FsCommand::Ls { .. }
                    | FsCommand::Cat { .. }
                    | FsCommand::Stat { .. }
                    | FsCommand::Stats { .. }
                    | FsCommand::Profile { .. }
                    | FsCommand::Summary { .. }
                    | FsCommand::Info { .. }
                    | FsCommand::Workers { .. }
                    | FsCommand::Chain(_)
                    | FsCommand::Target(TargetCommand::Ls)
                    | FsCommand::Node(NodeCommand::Ls)
            ),
            Self::Job(command) => matches!(
                command,
                JobCommand::Ls { .. }
                    | JobCommand::Status { .. }
                    | JobCommand::Logs { .. }
                    | JobCommand::Why { .. }
                    | JobCommand::Acct { .. }
                    | JobCommand::Top { .. }
            ),
            Self::Cluster(command) => matches!(command, cluster::ClusterCommand::Ls),
            Self::Image(command) => matches!(command, image::ImageCommand::Ls),
            Self::Node(command) => matches!(command, node::NodeCommand::Steer(node::Steer::Ls)),
            Self::Store(command) => matches!(command, store::StoreCommand::Status { .. }),
            Self::Upgrade(command) => matches!(command, upgrade::UpgradeCommand::Status),
            _ => false,
        }
    }
}

/// The tree of commands.
pub fn command() -> clap::Command {
    verbs::with_synonyms(Cli::command())
}

/// Parses a command line. A request for help is an error too.
pub fn parse(words: &[std::ffi::OsString]) -> Result<Cli, clap::Error> {
    let mut matches = command()
        .try_get_matches_from(words)
        // Only now, so that other commands do not pay for the rendering.
        .or_else(|_| groups::with_grouped_help(command()).try_get_matches_from(words))
        .map_err(|error| verbs::with_full_commands(error, &command()))?;
    refuse_urls(&matches, matches!(matches.subcommand_name(), Some("fs" | "backup")))
        .map_err(|error| command().error(clap::error::ErrorKind::InvalidValue, error))?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command()))
}

/// Checks every argument that is a path.
fn refuse_urls(matches: &clap::ArgMatches, allows_fs3: bool) -> Result<(), firefly_context::Usage> {
    let paths = |id: &clap::Id| matches.try_get_many::<std::path::PathBuf>(id.as_str()).ok().flatten();
    for path in matches.ids().filter_map(paths).flatten() {
        if !(allows_fs3 && path.starts_with("fs3:")) {
            firefly_context::input::refuse_url(path)?;
        }
    }
    matches.subcommand().map_or(Ok(()), |(_, matches)| refuse_urls(matches, allows_fs3))
}

/// `ff` and the Slurm commands.
#[cfg(test)]
fn documented_commands() -> Vec<clap::Command> {
    std::iter::once(command()).chain(scheduler_compat::slurm::commands()).collect()
}
