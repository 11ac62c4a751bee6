//! Unprivileged local users who have the cluster secret.

use crate::{Cluster, Ran, ff, ran};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// A world-readable copy of `ff`, the address file and the secret. A test cluster's own directory is private.
pub struct Members(tempfile::TempDir);

impl Members {
    /// Copies the files of `cluster`.
    pub fn of(cluster: &Cluster) -> Self {
        let dir = tempfile::tempdir().expect("a scratch directory");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("its mode");
        fs::copy(ff(), dir.path().join("ff")).expect("copying ff");
        for name in ["cluster.toml", "secret"] {
            fs::copy(cluster.local.state().join(name), dir.path().join(name)).expect("copying");
        }
        let members = Self(dir);
        fs::set_permissions(members.secret(), Permissions::from_mode(0o644)).expect("its mode");
        members
    }

    /// The directory with the copies.
    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// The path of the world-readable secret.
    pub fn secret(&self) -> std::path::PathBuf {
        self.dir().join("secret")
    }

    /// Runs `ff` as this user.
    pub fn ff(&self, user: u32, args: &[&str]) -> Ran {
        self.ff_in(user, self.dir(), args)
    }

    /// As [`Members::ff`], with another state directory.
    pub fn ff_in(&self, user: u32, state: &Path, args: &[&str]) -> Ran {
        let mut command = Command::new(self.dir().join("ff"));
        command.arg("--state").arg(state).args(args).uid(user).gid(user).current_dir("/");
        ran(command)
    }
}

/// Runs a shell script as this user, with `path` as `$0`.
pub fn shell_as(user: u32, script: &str, path: &Path) -> Ran {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).arg(path).uid(user).gid(user).current_dir("/");
    ran(command)
}
