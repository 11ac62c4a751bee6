//! `mount.fs3`, the name under which mount(8) runs this binary.
//!
//! The mount's source is the directory that contains `cluster.toml` and `secret`.

use crate::mount::{How, is_mounted, parse_timeout};
use crate::owner::owner;
use crate::remount::mount_unit;
use crate::serve::start_mount;
use anyhow::{Result, ensure};
use firefly_context::{Context, Global, StateDir, Usage, routing};
use firefly_proto::mgmtd::NodeRole;
use firefly_types::Span;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The arguments from mount(8).
#[derive(Debug, PartialEq, Eq)]
pub struct Request {
    state: PathBuf,
    dir: PathBuf,
    how: How,
    /// How long to wait for an unavailable cluster (`retry=`).
    retry_timeout: Option<Duration>,
    /// Only validate the arguments (`-f`).
    fake: bool,
}

/// An interactive mount waits as long as NFS does. systemd has its own timeout, and would not retry a failed mount.
fn default_retry_timeout(cgroups: &str) -> Duration {
    if mount_unit(cgroups).is_some() { Duration::MAX } else { Duration::from_secs(120) }
}

impl Request {
    /// Parses the arguments, if the program was invoked as `mount.fs3`.
    pub fn called(mut arguments: impl Iterator<Item = OsString>) -> Option<Result<Self, Usage>> {
        let name = arguments.next()?;
        (Path::new(&name).file_name()? == "mount.fs3").then(|| Self::parse(arguments))
    }

    fn parse(mut arguments: impl Iterator<Item = OsString>) -> Result<Self, Usage> {
        let mut paths = Vec::new();
        let (mut how, mut fake, mut retry_timeout) = (How::default(), false, None);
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
                            ("relaxed_close", _) => how.relaxed_close = true,
                            ("metadata_cache", size) => {
                                let invalid = |error| Usage(format!("metadata_cache={size}: {error}"));
                                how.metadata_cache = Some(size.parse().map_err(invalid)?);
                            }
                            ("allow_other", _) => (how.allow_other, how.allow_uid) = (true, None),
                            ("allow_uid", uid) => {
                                let invalid =
                                    |_| Usage(format!("allow_uid={uid}: expected a number, as from `id -u`"));
                                (how.allow_other, how.allow_uid) =
                                    (false, Some(uid.parse().map_err(invalid)?));
                            }
                            ("hard", _) => how.timeout = None,
                            ("timeout", time) => {
                                let invalid = |error| Usage(format!("timeout={time}: {error}"));
                                how.timeout = Some(parse_timeout(time).map_err(invalid)?);
                            }
                            ("retry", time) => {
                                let invalid = |error| Usage(format!("retry={time}: {error}"));
                                retry_timeout = Some(time.parse::<Span>().map_err(invalid)?.0);
                            }
                            // Options that always apply to fs3, or that concern only mount(8) and systemd.
                            ("" | "defaults" | "nosuid" | "nodev" | "async" | "auto" | "noauto", _)
                            | ("nodiratime" | "nofail" | "_netdev" | "nouser", _) => {}
                            // These have no effect, but an old line in /etc/fstab must not fail at boot.
                            ("io_uring" | "no_io_uring", _) => {}
                            (own, _) if own.starts_with("x-") || own.starts_with("comment") => {}
                            (other, _) => {
                                return Err(Usage(format!(
                                    "unknown fs3 mount option {other:?}; supported options are ro, noexec, \
                                     relatime, relaxed_close, metadata_cache=SIZE, timeout=TIME, retry=TIME, allow_other \
                                     and allow_uid=UID"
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
                _ => paths.push(PathBuf::from(argument)),
            }
        }
        let [state, dir] = <[PathBuf; 2]>::try_from(paths)
            .map_err(|_| Usage("mount.fs3 needs two arguments: the directory that contains cluster.toml, and the mount point".into()))?;
        Ok(Self { state, dir, how, retry_timeout, fake })
    }

    pub async fn run(mut self) -> Result<()> {
        if self.fake {
            return Ok(());
        }
        let global = Global { state: Some(self.state), json: false };
        let context = global.open()?.for_files().await?;
        // `mount -a` does not recognise an existing mount, because the mount table shows the cluster ID as its source.
        if is_mounted(&StateDir::at(&context.state), &self.dir)? {
            return Ok(());
        }
        if !self.how.allow_other {
            // The user of sudo does not count, so that `sudo mount` has the same result as a boot.
            self.how.allow_uid = self.how.allow_uid.or_else(|| owner(&context, None));
        }
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let retry_timeout = self.retry_timeout.unwrap_or_else(|| default_retry_timeout(&groups));
        let (started, mut last_reason) = (Instant::now(), String::new());
        loop {
            let error = match check_available(&context).await {
                Err(error) => error,
                Ok(()) => match start_mount(&self.dir, self.how, &global) {
                    // A manager that has just started assumes that its servers are alive.
                    Err(error) if check_available(&context).await.is_err() => error,
                    done => return done,
                },
            };
            if started.elapsed() >= retry_timeout {
                return Err(error);
            }
            let reason = format!("{error:#}");
            if reason != last_reason {
                eprintln!("mount.fs3: {reason}; retrying");
                last_reason = reason;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
}

/// Why `mount.fs3` would refuse the options of a line in `/etc/fstab`.
pub(crate) fn refusal(options: &str) -> Option<String> {
    let arguments = ["STATE", "DIR", "-o", options].map(OsString::from);
    Request::parse(arguments.into_iter()).err().map(|Usage(text)| text)
}

/// Checks that the servers needed for mounting are available.
async fn check_available(context: &Context) -> Result<()> {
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
    fn arguments_from_mount_are_parsed() {
        let request =
            called("/sbin/mount.fs3 /etc/firefly /data -o rw,_netdev,x-systemd.automount").unwrap().unwrap();
        let expected = Request {
            state: "/etc/firefly".into(),
            dir: "/data".into(),
            how: How::default(),
            retry_timeout: None,
            fake: false,
        };
        assert_eq!(request, expected);
        let request = called("mount.fs3 -v /etc/firefly /data -n -o ro,retry=0").unwrap().unwrap();
        assert!(request.how.read_only && request.retry_timeout == Some(Duration::ZERO));
        let request =
            called("mount.fs3 /etc/firefly /data -o relatime,noexec,no_io_uring,allow_other,nosuid");
        let expected = How { no_exec: true, relatime: true, allow_other: true, ..How::default() };
        assert_eq!(request.unwrap().unwrap().how, expected);
        let request = called("mount.fs3 /etc/firefly /data -o relaxed_close,io_uring,metadata_cache=1GiB");
        let metadata_cache = Some(firefly_types::ByteSize(1 << 30));
        let expected = How { relaxed_close: true, metadata_cache, ..How::default() };
        assert_eq!(request.unwrap().unwrap().how, expected);
        let timeout = |option| {
            called(&format!("mount.fs3 /etc/firefly /data -o {option}"))
                .unwrap()
                .map(|request| request.how.timeout.map(u32::from))
        };
        assert_eq!([timeout("timeout=30s"), timeout("hard")], [Ok(Some(30)), Ok(None)]);
        assert!(timeout("timeout=0").unwrap_err().contains("timeout=0"));
        for (option, spelling) in [("timeout=30", "30s"), ("retry=5", "5m"), ("metadata_cache=512", "512MiB")]
        {
            assert!(timeout(option).unwrap_err().contains(spelling), "{option}");
        }
        let error = called("mount.fs3 /etc/firefly /data -o metadata_cache=lots").unwrap().unwrap_err();
        assert!(error.contains("metadata_cache=lots"), "{error}");
        for invalid in ["mount.fs3 /data", "mount.fs3 a b -o quota", "mount.fs3 a b -o retry=x"] {
            assert!(called(invalid).unwrap().is_err(), "{invalid}");
        }
        assert!(called("ff fs mount /data").is_none());
    }

    #[test]
    fn a_systemd_mount_retries_indefinitely() {
        assert_eq!(default_retry_timeout("0::/system.slice/data.mount\n"), Duration::MAX);
        assert_eq!(default_retry_timeout("0::/user.slice/session-3.scope\n"), Duration::from_secs(120));
    }
}
