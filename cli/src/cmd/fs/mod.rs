//! `ff fs`: the file system without and with a mount, and the servers behind it.

mod bench;
pub(crate) mod cluster;
mod coding;
mod copying;
pub(crate) mod damage;
mod df;
mod disks;
mod fsck;
pub(crate) mod fsck_report;
mod key;
mod live_stats;
mod looking;
mod mdtest;
mod mounting;
pub(crate) mod paths;
mod quota;
pub(crate) mod recovery;
mod snapshot;
mod summary;
mod transfer;
mod trash;
mod tree;
mod warmup;
mod workers;

pub use bench::BenchArgs;
pub use cluster::{ChainCommand, TargetCommand};
pub use coding::CodingCommand;
pub use disks::NodeCommand;
pub use key::KeyCommand;
pub use mdtest::MdtestArgs;
pub use quota::QuotaCommand;
pub use snapshot::SnapshotCommand;
pub use transfer::TransferOptions;
pub use trash::TrashCommand;
pub use workers::ScrubCommand;

use anyhow::Result;
use firefly_context::Global;
use fs3_mount::How;
use fs3_vfs::Vfs;
use paths::{Arguments, Role, each};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use transfer::Direction;

/// Runs `work` as this process's user. `purpose` becomes part of the client's name.
///
/// The session also ends after an error, because its leases would otherwise delay other nodes' changes until they expire.
async fn with_fs<T>(global: &Global, purpose: &str, work: impl AsyncFnOnce(&Vfs) -> Result<T>) -> Result<T> {
    let (_, fs) = Vfs::connect_command(global, &format!("ff fs {purpose}")).await?;
    let (result, closed) = (work(&fs).await, fs.shutdown().await);
    let value = result?;
    closed?;
    Ok(value)
}

/// A path is one in fs3 or on a mount. Relative paths start at the working directory.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum FsCommand {
    /// Mount the file system
    ///
    /// Returns when the mount is ready. A background process serves it until `ff fs umount`, and logs to
    /// logs/mount.log in the state directory. If it dies, it is restarted. Requires root and /dev/fuse.
    Mount {
        /// Mount point: an empty directory, created if it does not exist
        dir: PathBuf,
        /// Stay in the foreground until the file system is unmounted or the process is stopped
        #[arg(long, required_if_eq("replace", "true"))]
        foreground: bool,
        #[command(flatten)]
        how: How,
    },
    /// Upgrade this machine's live mounts to this `ff` binary
    ///
    /// Each mount process hands its mount over to a new process and exits. Applications only notice a pause.
    ///
    /// If a handover is impossible, the command prints the reason and replaces the mount with a new one that
    /// has the same options. Open files, locks and working directories then stay on the old mount, which
    /// exits when its last user closes it.
    Remount {
        /// Only the mount on this directory
        dir: Option<PathBuf>,
        /// Replace the mount with a new one instead of handing it over
        #[arg(long)]
        no_handover: bool,
    },
    /// Unmount the file system
    ///
    /// Buffered writes are flushed first. A busy mount is detached immediately, and exits when its last file
    /// is closed.
    Umount {
        /// Mount point
        dir: PathBuf,
    },
    /// List a directory
    Ls {
        /// Directory or file to list
        #[arg(default_value = "/")]
        path: String,
        /// Also show modes, owners, sizes and modification times
        #[arg(short = 'l', long)]
        long: bool,
    },
    /// Show the attributes and data layout of a file or directory
    Stat {
        /// File or directory to show
        path: String,
    },
    /// Count the files, directories and bytes in a directory tree
    Summary {
        /// Directory to summarise
        #[arg(default_value = "/")]
        path: String,
    },
    /// Show the size, the free space and the space that snapshots hold
    ///
    /// Under a quota, the figures are those of the quota.
    Df {
        /// A directory of the file system
        #[arg(default_value = "/")]
        path: String,
    },
    /// Show which storage servers hold a file's chunks
    Info {
        /// File to show
        path: String,
    },
    /// Copy local files into the file system
    ///
    /// Files are copied in parallel, and keep their modification times. Modes are kept, or narrowed by the umask.
    /// Each file gets its name only when it is complete.
    Put {
        #[command(flatten)]
        options: TransferOptions,
        /// Local sources, followed by the destination in the file system
        #[arg(required = true, num_args = 2.., value_names = ["LOCAL", "PATH"])]
        paths: Vec<PathBuf>,
    },
    /// Copy files from the file system to the local disk
    ///
    /// Files are copied in parallel, and keep their modification times. Modes are kept, or narrowed by the umask.
    /// Each file gets its name only when it is complete.
    Get {
        #[command(flatten)]
        options: TransferOptions,
        /// Sources in the file system, followed by the local destination
        #[arg(required = true, num_args = 2.., value_names = ["PATH", "LOCAL"])]
        paths: Vec<PathBuf>,
    },
    /// Print files to standard output
    Cat {
        /// Files to print
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Create a copy-on-write clone of a file or directory
    ///
    /// A clone shares the source's data, so cloning copies none. Only later writes to either side use disk
    /// space. A cloned file contains everything written before this command. In a directory, each file is
    /// cloned separately.
    Clone {
        /// Source file or directory
        from: String,
        /// Destination, which must not exist
        to: String,
    },
    /// Remove files or directories
    ///
    /// A directory tree of any size is removed immediately. Its disk space is reclaimed in the background;
    /// `ff fs workers` shows the progress.
    Rm {
        /// Remove directories recursively
        #[arg(short = 'r', long)]
        recursive: bool,
        /// Files or directories to remove
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Take read-only snapshots of directory trees, compare them, and restore files from them
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Manage the trash and restore deleted files
    #[command(subcommand)]
    Trash(TrashCommand),
    /// Enable or disable erasure coding for a directory
    #[command(subcommand)]
    ErasureCoding(CodingCommand),
    /// Manage directory and user quotas
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Manage access keys: credentials that are limited to a directory, to reading or to one user
    #[command(subcommand)]
    Key(KeyCommand),
    /// Benchmark throughput and latency on a large file, or find the bottleneck of the whole cluster
    ///
    /// With --cluster, the command measures every disk and link, and then fs3 from a low-priority job on every idle
    /// compute node. It names the bottleneck and writes a report. It needs the cluster secret, takes under a minute on
    /// an idle cluster, and slows down running jobs meanwhile. Test files take at most a tenth of the free space, and
    /// are always removed. Exits with code 1 if a measurement fails.
    Bench(BenchArgs),
    /// Benchmark metadata operations: create, stat, read and remove small files
    Mdtest(MdtestArgs),
    /// Prefetch files from a mount into this node's page cache
    Warmup {
        /// Files and directories to read, recursively
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Inspect replication chains, and recover chains that are down
    #[command(subcommand)]
    Chain(ChainCommand),
    /// List, move and replace storage targets
    #[command(subcommand)]
    Target(TargetCommand),
    /// List storage and metadata servers; add, drain and remove storage servers
    #[command(subcommand)]
    Node(NodeCommand),
    /// List, add, drain and remove disks
    #[command(subcommand)]
    Disk(disks::DiskCommand),
    /// Show or change the replication factor
    ///
    /// Replicas are added or removed in the background while clients work.
    Replication {
        /// Replicas of each chunk
        factor: Option<u32>,
        /// Wait for completion and show a progress bar
        #[arg(long, requires = "factor")]
        wait: bool,
    },
    /// Spread data over the disks by their size, and separate replicas that share a host, rack or zone
    ///
    /// Run this after adding disks. It adds chains if the cluster has outgrown them. It runs in the background while clients work, moves one target at a
    /// time to each receiving server, and continues after a manager restart.
    Rebalance {
        /// Stop rebalancing; moves in progress still finish
        #[arg(long)]
        stop: bool,
        /// Wait for completion and show a progress bar
        #[arg(long, conflicts_with = "stop")]
        wait: bool,
    },
    /// Check the file system for missing data, differing replicas, orphaned data and unknown targets
    ///
    /// Runs on a live cluster, even while storage servers are down. Changes nothing unless --salvage is
    /// given. Exits with code 1 if a file has lost data or replicas differ.
    Fsck {
        /// Recover orphaned data as files in /lost+found, accessible only to root
        #[arg(long)]
        salvage: bool,
    },
    /// Permanently delete orphaned data to reclaim disk space
    ///
    /// Lists data that belongs to no file, as `ff fs fsck` does, and asks for confirmation.
    ///
    /// The space of deleted files is reclaimed automatically, without this command. `ff fs workers` shows the
    /// progress, and `ff fs trash empty DIR` purges the trash.
    Gc {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the files that are known to be damaged
    ///
    /// The list has the findings of the scrub, of reads, of rebuilds and of `ff fs fsck`. It shows only the paths that
    /// you may see. Exits with code 1 if a file has lost data.
    Damage {
        /// Bring the list up to date first, and wait for the rebuild of incomplete stripes
        #[arg(long)]
        check: bool,
    },
    /// Show the continuous scrub, which finds and repairs corruption, or run a faster one
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Show the progress and throttling of background workers on all servers
    Workers {
        /// Show each server's counters since it started instead
        #[arg(long)]
        counters: bool,
    },
    /// Show I/O statistics of this machine's mounts, or live rates with --watch
    Stats {
        /// Only the mount on this directory
        dir: Option<PathBuf>,
        /// Show live operation rates, latency and throughput of mounts and servers until Ctrl-C. Prints one
        /// sample if the output is not a terminal
        #[arg(short = 'w', long)]
        watch: bool,
        /// Refresh interval
        #[arg(short = 'n', long, value_name = "TIME", default_value = "2s", requires = "watch",
              value_parser = live_stats::parse_interval)]
        interval: Duration,
    },
    /// Show the time that applications spend in each operation on a mount
    Profile {
        /// Mount point; optional if there is only one mount
        dir: Option<PathBuf>,
        /// Sampling duration; 0 shows the totals since mounting
        #[arg(short = 's', long, value_name = "SECONDS", default_value_t = 5,
              value_parser = clap::value_parser!(u64).range(0..=86_400))]
        seconds: u64,
    },
}

impl FsCommand {
    /// The arguments that name paths in fs3. `put` and `get` resolve their own.
    fn paths(&mut self) -> Arguments<'_> {
        match self {
            Self::Ls { path, .. } | Self::Summary { path } | Self::Df { path } | Self::Info { path } => {
                each([path], Role::Read)
            }
            Self::Stat { path } => each([path], Role::Entry),
            Self::Cat { paths } => each(paths, Role::Read),
            Self::Clone { from, to } => vec![(from, Role::Read), (to, Role::Entry)],
            Self::Rm { paths, .. } => each(paths, Role::Remove),
            Self::Snapshot(command) => command.paths(),
            Self::Trash(command) => command.paths(),
            Self::ErasureCoding(CodingCommand::On { path, .. } | CodingCommand::Off { path }) => {
                each([path], Role::Change)
            }
            Self::Quota(QuotaCommand::Set { subject, .. } | QuotaCommand::Rm { subject }) => {
                each(&mut subject.path, Role::Change)
            }
            Self::Key(KeyCommand::Create(key)) => each([&mut key.path], Role::Change),
            _ => Vec::new(),
        }
    }
}

/// Runs `ff fs …`.
pub async fn run(mut command: FsCommand, global: &Global) -> Result<()> {
    paths::resolve(command.paths(), global).await?;
    match command {
        FsCommand::Mount { dir, foreground: true, how } => fs3_mount::serve_mount(&dir, how, global).await,
        FsCommand::Mount { dir, foreground: false, how } => fs3_mount::start_mount(&dir, how, global),
        FsCommand::Remount { dir, no_handover } => mounting::remount(dir.as_deref(), no_handover, global),
        FsCommand::Umount { dir } => mounting::umount(&dir, global),
        FsCommand::Ls { path, long } => looking::ls(&path, long, global).await,
        FsCommand::Stat { path } => looking::stat(&path, global).await,
        FsCommand::Summary { path } => summary::summary(&path, global).await,
        FsCommand::Df { path } => df::run(&path, global).await,
        FsCommand::Info { path } => summary::info(&path, global).await,
        FsCommand::Put { options, paths } => transfer::run(Direction::Put, &paths, options, global).await,
        FsCommand::Get { options, paths } => transfer::run(Direction::Get, &paths, options, global).await,
        FsCommand::Cat { paths } => copying::cat(&paths, global).await,
        FsCommand::Clone { from, to } => copying::clone(&from, &to, global).await,
        FsCommand::Rm { recursive, paths } => looking::rm(&paths, recursive, global).await,
        FsCommand::Snapshot(command) => snapshot::run(command, global).await,
        FsCommand::Trash(command) => trash::run(command, global).await,
        FsCommand::ErasureCoding(command) => coding::run(command, global).await,
        FsCommand::Key(command) => key::run(command, global).await,
        FsCommand::Quota(command) => quota::run(command, global).await,
        FsCommand::Bench(args) => bench::bench(&args, global).await,
        FsCommand::Warmup { paths } => warmup::warmup(&paths, global),
        FsCommand::Mdtest(args) => mdtest::mdtest(&args, global),
        FsCommand::Chain(command) => cluster::chain(command, global).await,
        FsCommand::Target(command) => cluster::target(command, global).await,
        FsCommand::Node(command) => disks::node(command, global).await,
        FsCommand::Disk(command) => disks::run(command, global).await,
        FsCommand::Replication { factor, wait } => disks::replication(factor, wait, global).await,
        FsCommand::Rebalance { stop, wait } => workers::rebalance(stop, wait, global).await,
        FsCommand::Fsck { salvage } => {
            let action = if salvage { fsck::OrphanAction::Salvage } else { fsck::OrphanAction::List };
            fsck::fsck(action, global).await
        }
        FsCommand::Gc { yes } => {
            fsck::fsck(if yes { fsck::OrphanAction::Delete } else { fsck::OrphanAction::Confirm }, global)
                .await
        }
        FsCommand::Damage { check } => damage::run(check, global).await,
        FsCommand::Scrub(command) => workers::scrub(command, global).await,
        FsCommand::Workers { counters } => workers::list(counters, global).await,
        FsCommand::Stats { dir, watch: true, interval } => {
            live_stats::watch(dir.as_deref(), interval, global).await
        }
        FsCommand::Stats { dir, .. } => mounting::stats(dir.as_deref(), global),
        FsCommand::Profile { dir, seconds } => {
            let lasts = (seconds > 0).then_some(Duration::from_secs(seconds));
            live_stats::profile(dir.as_deref(), lasts, global).await
        }
    }
}

/// Asks the user at the terminal. Without a terminal the answer is no.
async fn confirm(question: &str) -> Result<bool> {
    use std::io::{IsTerminal, Write};
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    write!(std::io::stderr(), "{question} [y/N] ")?;
    let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()?;
    Ok(line.is_some_and(|line| ["y", "yes"].contains(&line.trim().to_lowercase().as_str())))
}

fn print(value: &Value) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

fn say(global: &Global, value: &Value, text: impl FnOnce() -> String) -> Result<()> {
    if global.json {
        return print(value);
    }
    println!("{}", text());
    Ok(())
}
