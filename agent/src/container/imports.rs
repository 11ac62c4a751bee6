//! Changes to the image store on behalf of a job's user, who must not write to it.

use crate::cgroup::{self, RankCgroup};
use crate::config::AgentConfig;
use crate::files::{Imports, Prepare};
use crate::sys;
use firefly_types::ByteSize;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

const DEFAULT_QUOTA: ByteSize = ByteSize(200 << 30);

impl Imports {
    pub(crate) fn of(config: &AgentConfig) -> Self {
        let quota_bytes = config.limits.images_per_user.unwrap_or(DEFAULT_QUOTA).0;
        Self { cluster_dir: config.cluster_dir.clone(), quota_bytes }
    }

    /// The command `ff image serve` on a user's connection. It runs as root, within the job's limits. Nothing but its
    /// input comes from the user.
    pub(crate) fn command(&self, prepare: &Prepare, stream: &UnixStream) -> io::Result<Command> {
        if self.quota_bytes == 0 || !rustix::process::geteuid().is_root() {
            return Err(io::Error::other(
                "this node leaves that to administrators (`limits.images_per_user`)",
            ));
        }
        let mut command = scheduler_job::program::program(false);
        command.arg("--state").arg(&self.cluster_dir).args(["image", "serve"]);
        command.args([format!("--user={}", prepare.user), format!("--quota={}", self.quota_bytes)]);
        command
            .env_clear()
            .envs(["PATH", "TMPDIR"].iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        let connection = || stream.try_clone().map(OwnedFd::from);
        command.stdin(connection()?).stdout(connection()?).stderr(connection()?);
        let procs_files = prepare.cell.as_ref().map(RankCgroup::procs_files).transpose()?.unwrap_or_default();
        // SAFETY: all make only async-signal-safe system calls, on memory prepared before the fork.
        unsafe {
            command.pre_exec(move || {
                cgroup::enter(&procs_files)?;
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
                sys::become_rank(None, c"/")
            });
        }
        Ok(command)
    }
}
