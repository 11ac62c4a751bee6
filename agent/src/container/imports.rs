//! Changes to the image store on behalf of a job's user, who must not write to it.

use super::Namespace;
use crate::cgroup::{self, RankCgroup};
use crate::config::AgentConfig;
use crate::files::{Imports, Prepare};
use crate::sys;
use firefly_types::ByteSize;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

const DEFAULT_QUOTA: ByteSize = ByteSize(200 << 30);
/// The mount point of an import's volume. On the host, it is an empty directory.
pub(super) const SCRATCH: &str = "/run/firefly-import";
/// The received layers, their copy, their decompressed form and the unpacked tree exist at the same time.
const SCRATCH_COPIES: u64 = 4;
const MIN_SCRATCH_BYTES: u64 = 64 << 20;

impl Imports {
    pub(crate) fn of(config: &AgentConfig) -> Self {
        let quota_bytes = config.limits.images_per_user.unwrap_or(DEFAULT_QUOTA).0;
        Self { cluster_dir: config.cluster_dir.clone(), quota_bytes }
    }

    /// Fails if users cannot change images through this node.
    pub(crate) fn check_allowed(&self) -> Result<(), &'static str> {
        let is_allowed = self.quota_bytes > 0 && rustix::process::geteuid().is_root();
        is_allowed.then_some(()).ok_or("this node leaves that to administrators (`limits.images_per_user`)")
    }

    pub(super) fn scratch_limit(&self) -> ByteSize {
        ByteSize(self.quota_bytes.saturating_mul(SCRATCH_COPIES).max(MIN_SCRATCH_BYTES))
    }

    /// The command `ff image serve` on a user's connection. It runs as root, within the job's limits, in the namespace
    /// that has its volume. Nothing but its input comes from the user.
    pub(crate) fn command(
        &self,
        prepare: &Prepare,
        stream: &UnixStream,
        scratch: Namespace,
    ) -> io::Result<Command> {
        let mut command = scheduler_job::program::program(false);
        command.arg("--state").arg(&self.cluster_dir).args(["image", "serve"]);
        command.args([format!("--user={}", prepare.user), format!("--quota={}", self.quota_bytes)]);
        command.arg(format!("--uid={}", prepare.uid));
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("TMPDIR", SCRATCH);
        let connection = || stream.try_clone().map(OwnedFd::from);
        command.stdin(connection()?).stdout(connection()?).stderr(connection()?);
        let procs_files = prepare.cell.as_ref().map(RankCgroup::procs_files).transpose()?.unwrap_or_default();
        // SAFETY: all make only async-signal-safe system calls, on memory prepared before the fork.
        unsafe {
            command.pre_exec(move || {
                cgroup::enter(&procs_files)?;
                crate::oom::raise_own_score(crate::oom::MAX_SCORE);
                move_into_link_name_space(scratch.file.as_fd(), Some(LinkNameSpaceType::Mount))?;
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
                sys::become_rank(None, c"/")
            });
        }
        Ok(command)
    }
}
