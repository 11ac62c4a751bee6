//! `ff fs`: the file system without and with a mount, and the servers behind it.

mod bench;
mod checking;
mod cluster;
mod coding;
mod copying;
mod counting;
mod findings;
mod looking;
mod mdtest;
mod mounting;
mod now;
mod quota;
pub(crate) mod recovery;
mod threads;
mod trash;
mod tree;
mod warmup;
mod workers;

pub use bench::BenchArgs;
pub use cluster::{ChainCommand, NodeCommand, TargetCommand};
pub use coding::CodingCommand;
pub use mdtest::MdtestArgs;
pub use quota::QuotaCommand;
pub use trash::TrashCommand;
pub use workers::ScrubCommand;

use anyhow::Result;
use firefly_context::Global;
use fs3_client::Credentials;
use fs3_mount::{How, connect};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// Paths of the file system begin at its root, with or without a leading `/`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum FsCommand {
    /// Mount the file system on a directory
    ///
    /// Returns once the mount serves; a process in the background goes on serving it until
    /// `ff fs umount`. Needs root and /dev/fuse. What it logs goes to logs/mount.log in the state
    /// folder.
    Mount {
        /// An empty directory; made if it does not exist
        dir: PathBuf,
        /// Serve the mount in this process until it is unmounted or this process is ended
        #[arg(long)]
        foreground: bool,
        #[command(flatten)]
        how: How,
    },
    /// Have this program serve the mounts of this machine, after an upgrade, while they are used
    ///
    /// The process of each hands it over and ends; programs notice only a pause. Where that cannot be, the command says why, and
    /// a new mount with the same options takes its place: programs then keep their open files, locks and working directory on the
    /// one before, which ends when the last of them has done.
    Remount {
        /// Only the mount on this directory
        dir: Option<PathBuf>,
        /// Put a new mount in its place, without trying a handover
        #[arg(long)]
        anew: bool,
    },
    /// Unmount the file system from a directory
    ///
    /// What programs have written is published first. A mount that is in use is taken out of the
    /// tree at once and ends when its last file is closed.
    Umount {
        /// Where it is mounted
        dir: PathBuf,
    },
    /// List a directory
    Ls {
        /// What to list
        #[arg(default_value = "/")]
        path: String,
        /// Modes, owners, sizes and times too
        #[arg(short = 'l', long)]
        long: bool,
    },
    /// Show everything about one file or directory, and where its data is
    Stat {
        /// The file or directory
        path: String,
    },
    /// Count the files, directories and bytes below a directory
    Summary {
        /// The directory
        #[arg(default_value = "/")]
        path: String,
    },
    /// Show on which servers the chunks of a file lie
    Info {
        /// The file
        path: String,
    },
    /// Copy local files into the file system
    Put {
        /// Copy directories with what is in them
        #[arg(short = 'r', long)]
        recursive: bool,
        /// Local files, then the path in the file system to copy to
        #[arg(required = true, num_args = 2.., value_names = ["LOCAL", "PATH"])]
        paths: Vec<PathBuf>,
    },
    /// Copy files from the file system to the local disk
    Get {
        /// Copy directories with what is in them
        #[arg(short = 'r', long)]
        recursive: bool,
        /// Paths in the file system, then the local path to copy to
        #[arg(required = true, num_args = 2.., value_names = ["PATH", "LOCAL"])]
        paths: Vec<PathBuf>,
    },
    /// Write files to the standard output, one after the other
    Cat {
        /// The files
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Copy a file or a directory at once, however large: the copy shares the data
    ///
    /// Room is taken only by what is written to one of the two afterwards. Of a file the copy has all that was written before
    /// this command; in a directory that holds for each file by itself.
    Clone {
        /// What to copy
        from: String,
        /// The copy, which must not exist yet
        to: String,
    },
    /// Remove files
    ///
    /// A directory with everything in it is gone at once, however much that is; the room comes back in the background, which
    /// `ff fs workers` shows.
    Rm {
        /// Remove directories with everything in them
        #[arg(short = 'r', long)]
        recursive: bool,
        /// What to remove
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Bring removed files back, and say where that is possible
    #[command(subcommand)]
    Trash(TrashCommand),
    /// Store files once and with parity instead of as copies (erasure coding)
    #[command(subcommand)]
    Coding(CodingCommand),
    /// Limit how much directories and users may use
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Measure how fast large files are written and read
    Bench(BenchArgs),
    /// Measure how many small files a second can be made, looked at, read and removed
    Mdtest(MdtestArgs),
    /// Read files on a mount, so that this node has them in memory when a job begins
    Warmup {
        /// Files, and directories with all that is in them
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// See the replication chains
    #[command(subcommand)]
    Chain(ChainCommand),
    /// See the storage targets, move or replace one
    #[command(subcommand)]
    Target(TargetCommand),
    /// See the storage and meta servers, add, empty or remove one
    #[command(subcommand)]
    Node(NodeCommand),
    /// Spread the targets evenly over the storage servers
    ///
    /// For after servers were added. Goes on in the background while clients work, one target at a
    /// time per receiving server, and over a restart of the manager.
    Rebalance {
        /// Begin no more moves; those under way are finished
        #[arg(long)]
        stop: bool,
        /// Wait until it is done, with a progress bar
        #[arg(long, conflicts_with = "stop")]
        wait: bool,
    },
    /// Check the file system: files with missing data, replicas that differ, data without a file, unknown targets
    ///
    /// Runs on a live cluster, also while storage servers are down, and changes nothing without an option. The exit code is 1 if a
    /// file has lost data or replicas differ.
    Fsck {
        /// Make a file of each in /lost+found, for root
        #[arg(long, conflicts_with = "remove")]
        salvage: bool,
        /// As `ff fs gc --yes`
        #[arg(long, hide = true, requires = "yes")]
        remove: bool,
        #[arg(long, hide = true)]
        yes: bool,
    },
    /// Free the room of data that no file has, for good
    ///
    /// Shows them as `ff fs fsck` does, and asks. The room of removed files comes back by itself: `ff fs workers` shows how far that
    /// is, and `ff fs trash empty` gives up what is kept.
    Gc {
        /// Do not ask: nobody needs them any more
        #[arg(long)]
        yes: bool,
    },
    /// Check everything that is stored and repair what has rotted
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Show the background workers of all servers: how far each is, and what bounds it
    Workers {
        /// Show what the servers have counted since their start instead
        #[arg(long)]
        counters: bool,
    },
    /// Show what this cluster's mounts on this machine have done, or with --watch what they and the servers do now
    Stats {
        /// Only the mount on this directory
        dir: Option<PathBuf>,
        /// Operations, times and throughput of mounts and servers at this moment, until Ctrl-C; once if nobody watches
        #[arg(short = 'w', long)]
        watch: bool,
        /// Between two looks
        #[arg(short = 'n', long, value_name = "SECONDS", default_value_t = 2, requires = "watch",
              value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
    },
    /// Show which operations of a mount take the time that programs wait
    Profile {
        /// The mount on this directory; may be left out where there is one
        dir: Option<PathBuf>,
        /// For how long to watch; 0: all since it was mounted
        #[arg(short = 's', long, value_name = "SECONDS", default_value_t = 5,
              value_parser = clap::value_parser!(u64).range(0..=86_400))]
        seconds: u64,
    },
}

/// Runs `ff fs …`.
pub async fn run(command: FsCommand, global: &Global) -> Result<()> {
    match command {
        FsCommand::Mount { dir, foreground: true, how } => fs3_mount::serve_mount(&dir, how, global).await,
        FsCommand::Mount { dir, foreground: false, how } => fs3_mount::start_mount(&dir, how, global),
        FsCommand::Remount { dir, anew } => mounting::remount(dir.as_deref(), anew, global),
        FsCommand::Umount { dir } => mounting::umount(&dir, global),
        FsCommand::Ls { path, long } => looking::ls(&path, long, global).await,
        FsCommand::Stat { path } => looking::stat(&path, global).await,
        FsCommand::Summary { path } => counting::summary(&path, global).await,
        FsCommand::Info { path } => counting::info(&path, global).await,
        FsCommand::Put { recursive, paths } => copying::put(paths, recursive, global).await,
        FsCommand::Get { recursive, paths } => copying::get(paths, recursive, global).await,
        FsCommand::Cat { paths } => copying::cat(&paths, global).await,
        FsCommand::Clone { from, to } => copying::clone(&from, &to, global).await,
        FsCommand::Rm { recursive, paths } => looking::rm(&paths, recursive, global).await,
        FsCommand::Trash(command) => trash::run(command, global).await,
        FsCommand::Coding(command) => coding::run(command, global).await,
        FsCommand::Quota(command) => quota::run(command, global).await,
        FsCommand::Bench(args) => bench::bench(&args, global),
        FsCommand::Warmup { paths } => warmup::warmup(&paths, global),
        FsCommand::Mdtest(args) => mdtest::mdtest(&args, global),
        FsCommand::Chain(command) => cluster::chain(command, global).await,
        FsCommand::Target(command) => cluster::target(command, global).await,
        FsCommand::Node(command) => cluster::node(command, global).await,
        FsCommand::Rebalance { stop, wait } => workers::rebalance(stop, wait, global).await,
        FsCommand::Fsck { salvage, remove, .. } => {
            let fate = match (salvage, remove) {
                (true, _) => checking::Fate::Return,
                (_, true) => checking::Fate::Go,
                _ => checking::Fate::Stay,
            };
            checking::fsck(fate, global).await
        }
        FsCommand::Gc { yes } => {
            checking::fsck(if yes { checking::Fate::Go } else { checking::Fate::Ask }, global).await
        }
        FsCommand::Scrub(command) => workers::scrub(command, global).await,
        FsCommand::Workers { counters } => workers::list(counters, global).await,
        FsCommand::Stats { dir, watch: true, interval } => {
            now::watch(dir.as_deref(), Duration::from_secs(interval), global).await
        }
        FsCommand::Stats { dir, .. } => mounting::stats(dir.as_deref(), global),
        FsCommand::Profile { dir, seconds } => {
            let lasts = (seconds > 0).then_some(Duration::from_secs(seconds));
            now::profile(dir.as_deref(), lasts, global).await
        }
    }
}

fn myself() -> Result<Credentials> {
    use rustix::process::{getegid, geteuid, getgroups};
    let groups = getgroups()?.into_iter().map(|g| g.as_raw()).collect();
    Ok(Credentials { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups, umask: 0 })
}

/// Asks the user at the terminal. Without a terminal the answer is no.
async fn confirm(question: &str) -> Result<bool> {
    use std::io::{IsTerminal, Write};
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    print!("{question} [y/N] ");
    firefly_console::out::Out.flush()?;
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
