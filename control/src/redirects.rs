//! Redirects: the present address of a machine that configurations name by a former address, or by a name that
//! resolves to none of its addresses. Each is a file `redirect-HOST`, which all processes of a machine read.

use crate::address::host_of;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

fn path(dir: &Path, host: &str) -> PathBuf {
    dir.join(format!("redirect-{host}"))
}

/// Makes the processes that use `dir` also try `to` for servers that are configured at `host`. `None` ends that.
pub fn set_redirect(dir: &Path, host: &str, to: Option<IpAddr>) -> io::Result<()> {
    match to {
        _ if target(dir, host) == to => Ok(()),
        Some(to) => crate::members::write(&path(dir, host), &format!("{to}\n")),
        None => std::fs::remove_file(path(dir, host)),
    }
}

fn target(dir: &Path, host: &str) -> Option<IpAddr> {
    std::fs::read_to_string(path(dir, host)).ok()?.trim().parse().ok()
}

/// The address to which `dir` redirects `address`, which is `host:port`.
pub(crate) fn redirect(dir: &Path, address: &str) -> Option<String> {
    let port = address.rsplit_once(':')?.1.parse().ok()?;
    Some(SocketAddr::new(target(dir, host_of(address))?, port).to_string())
}
