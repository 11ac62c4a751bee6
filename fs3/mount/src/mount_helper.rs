//! `mount.fs3`: this binary under the name by which mount(8) and /etc/fstab find it.
//!
//! The source of the mount is the folder with `cluster.toml` and `secret`.

use crate::mount::{How, is_mounted};
use crate::remount::mount_unit;
use crate::serve::start_mount;
use anyhow::{Result, ensure};
use firefly_context::{Context, Global, StateDir, Usage, routing};
use firefly_proto::mgmtd::NodeRole;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What mount(8) asks for.
#[derive(Debug, PartialEq, Eq)]
pub struct Request {
    state: PathBuf,
    dir: PathBuf,
    how: How,
    /// How long to wait for a cluster that does not answer yet, if the options say so.
    patience: Option<Duration>,
    /// Only look at the arguments.
    fake: bool,
}

/// A person waits as long as for NFS. systemd has a limit of its own, and would not try a mount again that has failed.
fn usual_patience(cgroups: &str) -> Duration {
    if mount_unit(cgroups).is_some() { Duration::MAX } else { Duration::from_secs(120) }
}

impl Request {
    /// What the arguments ask for, if the program was called by the helper's name.
    pub fn called(mut arguments: impl Iterator<Item = OsString>) -> Option<Result<Self, Usage>> {
        let name = arguments.next()?;
        (Path::new(&name).file_name()? == "mount.fs3").then(|| Self::parse(arguments))
    }

    fn parse(mut arguments: impl Iterator<Item = OsString>) -> Result<Self, Usage> {
        let mut places = Vec::new();
        let (mut how, mut fake, mut patience) = (How::default(), false, None);
        while let Some(argument) = arguments.next() {
            match argument.to_str() {
                Some("-o") => {
                    let options = arguments.next().unwrap_or_default();
                    for option in options.to_string_lossy().split(',') {
                        match option.split_once('=').unwrap_or((option, "")) {
                            ("ro", _) => how.read_only = true,
                            ("rw", _) => how.read_only = false,
                            ("noexec", _) => how.no_exec = true,
                            ("exec", _) => how.no_exec = false,
                            ("relatime", _) => how.relatime = true,
                            ("noatime", _) => how.relatime = false,
                            ("no_io_uring", _) => how.no_io_uring = true,
                            ("retry", minutes) => {
                                let minutes: u64 = minutes.parse().map_err(|_| {
                                    Usage(format!("retry={minutes}: not a number of minutes"))
                                })?;
                                patience = Some(Duration::from_secs(minutes.saturating_mul(60)));
                            }
                            // How every mount of fs3 is, and what concerns only mount(8) and systemd.
                            ("" | "defaults" | "nosuid" | "nodev" | "async" | "auto" | "noauto", _)
                            | ("nodiratime" | "nofail" | "_netdev" | "nouser" | "allow_other", _) => {}
                            (own, _) if own.starts_with("x-") || own.starts_with("comment") => {}
                            (other, _) => {
                                return Err(Usage(format!(
                                    "unknown fs3 mount option {other:?}; supported options are ro, noexec, \
                                     relatime, no_io_uring and retry=MINUTES"
                                )));
                            }
                        }
                    }
                }
                Some("-t" | "-N") => drop(arguments.next()),
                Some(flags) if flags.starts_with('-') && flags.len() > 1 => {
                    fake |= flags.contains('f');
                    how.read_only |= flags.contains('r');
                }
                _ => places.push(PathBuf::from(argument)),
            }
        }
        let [state, dir] = <[PathBuf; 2]>::try_from(places)
            .map_err(|_| Usage("mount.fs3 needs two arguments: the directory that contains cluster.toml, and the mount point".into()))?;
        Ok(Self { state, dir, how, patience, fake })
    }

    pub async fn run(self) -> Result<()> {
        if self.fake {
            return Ok(());
        }
        let global = Global { state: Some(self.state), json: false };
        let context = global.open()?;
        // `mount -a` looks for its source in the table of mounts, where the cluster's identity stands instead.
        if is_mounted(&StateDir::at(&context.state), &self.dir)? {
            return Ok(());
        }
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let patience = self.patience.unwrap_or_else(|| usual_patience(&groups));
        let (started, mut said) = (Instant::now(), String::new());
        loop {
            let error = match answers(&context).await {
                Err(error) => error,
                Ok(()) => match start_mount(&self.dir, self.how, &global) {
                    // A manager that has just started believes its servers to be alive.
                    Err(error) if answers(&context).await.is_err() => error,
                    done => return done,
                },
            };
            if started.elapsed() >= patience {
                return Err(error);
            }
            let reason = format!("{error:#}");
            if reason != said {
                eprintln!("mount.fs3: {reason}; retrying");
                said = reason;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
}

/// Whether the servers are there that a mount needs to begin.
async fn answers(context: &Context) -> Result<()> {
    let table = routing(&mut context.manager().await?).await?;
    ensure!(
        table.nodes.iter().any(|node| node.role() == NodeRole::Meta && node.alive),
        "no metadata server is running"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(line: &str) -> Option<Result<Request, String>> {
        let request = Request::called(line.split(' ').map(OsString::from))?;
        Some(request.map_err(|Usage(text)| text))
    }

    #[test]
    fn the_arguments_of_mount_are_understood() {
        let request =
            called("/sbin/mount.fs3 /etc/firefly /data -o rw,_netdev,x-systemd.automount").unwrap().unwrap();
        let expected = Request {
            state: "/etc/firefly".into(),
            dir: "/data".into(),
            how: How::default(),
            patience: None,
            fake: false,
        };
        assert_eq!(request, expected);
        let request = called("mount.fs3 -v /etc/firefly /data -n -o ro,retry=0").unwrap().unwrap();
        assert!(request.how.read_only && request.patience == Some(Duration::ZERO));
        let request =
            called("mount.fs3 /etc/firefly /data -o relatime,noexec,no_io_uring,allow_other,nosuid");
        let expected = How { no_exec: true, relatime: true, no_io_uring: true, ..How::default() };
        assert_eq!(request.unwrap().unwrap().how, expected);
        for wrong in ["mount.fs3 /data", "mount.fs3 a b -o quota", "mount.fs3 a b -o retry=x"] {
            assert!(called(wrong).unwrap().is_err(), "{wrong}");
        }
        assert!(called("ff fs mount /data").is_none());
    }

    #[test]
    fn a_mount_at_boot_waits_for_a_cluster_that_comes_much_later() {
        assert_eq!(usual_patience("0::/system.slice/data.mount\n"), Duration::MAX);
        assert_eq!(usual_patience("0::/user.slice/session-3.scope\n"), Duration::from_secs(120));
    }
}
