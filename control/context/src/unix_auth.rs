//! A command's first request to the daemon that vouches for its user.

use anyhow::{Result, bail};
use firefly_control::unix_auth::{SOCKET, UnixLogin};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// How long a command waits for a daemon that is restarting, or for its name service.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn log_in() -> Result<UnixLogin> {
    let started = Instant::now();
    loop {
        match UnixLogin::open(SOCKET.as_ref(), DAEMON_TIMEOUT) {
            Ok(login) => return Ok(login),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                bail!("cannot authenticate you: {error}; run `ff login` with a token from an administrator")
            }
            Err(_) if started.elapsed() < DAEMON_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
            Err(error) => bail!(
                "cannot authenticate you: this machine's Firefly service does not respond at {SOCKET}: {error}; unless \
                 the cluster is stopped, use another machine, or ask an administrator to run `ff doctor`"
            ),
        }
    }
}
