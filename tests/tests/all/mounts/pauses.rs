//! The [pause workload](firefly_sim::pauses) on two real mounts, one of which is paused.

use super::{Mounts, number};
use firefly_sim::pauses::{self, Call, File, Node, Reply, Stat};
use firefly_sim::posix::Errno;
use fs3_core::leases::LIVENESS_TIMEOUT;
use rand::RngExt;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const MIN_ROUNDS: u64 = 8;

struct Pair {
    mounts: Mounts,
    open: BTreeMap<File, fs::File>,
}

/// Unlike a drop, this reports the error.
fn close(file: fs::File) -> io::Result<()> {
    // SAFETY: the descriptor is ours, and is not used again.
    let result = unsafe { libc::close(std::os::fd::IntoRawFd::into_raw_fd(file)) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

impl Pair {
    fn path(&self, node: Node, path: &str) -> PathBuf {
        self.mounts.nodes[usize::from(node == Node::Other)]
            .directory(&format!("{}/top/{path}", self.mounts.histories))
    }

    fn execute(&mut self, node: Node, call: &Call) -> io::Result<Reply> {
        let at = |path| self.path(node, path);
        let open =
            |path, is_new| OpenOptions::new().append(true).create_new(is_new).mode(0o644).open(at(path));
        match *call {
            Call::Create(path, ref data) | Call::Append(path, ref data) => {
                let mut file = open(path, matches!(call, Call::Create(..)))?;
                file.write_all(data)?;
                close(file)?;
            }
            Call::CreateOpen(path, file) | Call::Open(path, file) => {
                let opened = open(path, matches!(call, Call::CreateOpen(..)))?;
                self.open.insert(file, opened);
            }
            Call::Write(file, ref data) => (&self.open[&file]).write_all(data)?,
            Call::Sync(file) => self.open[&file].sync_all()?,
            Call::Links(file) => return Ok(Reply::Links(self.open[&file].metadata()?.nlink())),
            Call::Close(file) => self.open.remove(&file).map_or(Ok(()), close)?,
            Call::MakeDir(path) => fs::DirBuilder::new().mode(0o755).create(at(path))?,
            Call::RemoveDir(path) => fs::remove_dir(at(path))?,
            Call::Unlink(path) => fs::remove_file(at(path))?,
            Call::Rename(from, to) => fs::rename(at(from), at(to))?,
            Call::Chmod(path, mode) => fs::set_permissions(at(path), Permissions::from_mode(mode))?,
            Call::Stat(path) => {
                let seen = fs::metadata(at(path))?;
                let times = [(seen.mtime(), seen.mtime_nsec()), (seen.ctime(), seen.ctime_nsec())];
                let times =
                    times.map(|(seconds, nanos)| i128::from(seconds) * 1_000_000_000 + i128::from(nanos));
                return Ok(Reply::Stat(Stat { mode: seen.mode() & 0o777, times }));
            }
            Call::Read(path) => return fs::read(at(path)).map(Reply::Bytes),
            Call::List(path) => {
                let names = fs::read_dir(at(path))?
                    .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
                return names.collect::<io::Result<_>>().map(Reply::Names);
            }
            Call::SyncDirectories => fs::File::open(self.mounts.nodes[0].mount.mountpoint())?.sync_all()?,
        }
        Ok(Reply::Done)
    }
}

impl pauses::Cluster for Pair {
    async fn begin(&mut self) {
        self.mounts.histories += 1;
        let busy = self.mounts.nodes[0].directory(&self.mounts.histories.to_string());
        fs::create_dir(&busy).unwrap();
        (0..40).for_each(|nth| fs::create_dir(busy.join(nth.to_string())).unwrap());
        assert_eq!(self.call(Node::Holder, &Call::MakeDir("")).await, Reply::Done);
    }

    async fn call(&mut self, node: Node, call: &Call) -> Reply {
        self.execute(node, call)
            .unwrap_or_else(|error| Reply::Failed(Errno(error.raw_os_error().expect("an errno"))))
    }

    async fn suspend(&mut self, is_long: bool) {
        // No partition: that would start a process, whose copies of our descriptors would flush the open files.
        self.mounts.nodes[0].mount.signal(libc::SIGSTOP).unwrap();
        if is_long {
            std::thread::sleep(
                LIVENESS_TIMEOUT + Duration::from_millis(self.mounts.rng.random_range(1000..3000)),
            );
        }
    }

    async fn resume(&mut self) {
        self.mounts.nodes[0].mount.signal(libc::SIGCONT).unwrap();
    }
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn deferred_changes_of_a_suspended_mount_commit_as_a_prefix_or_are_reported() {
    let (seed, seconds) =
        (number("FIREFLY_FAULTS_SEED").unwrap_or(1), number("FIREFLY_FAULTS_SECONDS").unwrap_or(0));
    let Some(mounts) = Mounts::start(seed) else { return };
    let (mut pair, started) = (Pair { mounts, open: BTreeMap::new() }, Instant::now());
    let (runtime, mut rounds, mut losses) = (tokio::runtime::Runtime::new().unwrap(), 0, 0);
    while rounds < MIN_ROUNDS || losses == 0 || started.elapsed().as_secs() < seconds {
        assert!(
            losses > 0 || rounds < 10 * MIN_ROUNDS,
            "no change was pending at any of {rounds} suspensions"
        );
        let summary = runtime.block_on(pauses::round(&mut pair, (seed << 32) + rounds));
        losses += u64::from(
            summary.unwrap_or_else(|error| panic!("seed {seed}, round {rounds}: {error}")).has_loss,
        );
        rounds += 1;
    }
    println!("{rounds} rounds, {losses} with a loss");
}
