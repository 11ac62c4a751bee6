//! The agent's half of a tunnel between a job's owner and a rank's shim.

use crate::config::AgentConfig;
use firefly_control::Link;
use firefly_control::tunnel::{MAX_QUEUED_MESSAGES, pump};
use firefly_proto::scheduler::TunnelData;
use firefly_types::lock;
use scheduler_job::steps::session_client::with_socket_path;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// The scheduler limits each user's sessions. But a tunnel outlives its session while the rank does not read from it.
const MAX_TUNNELS_PER_RANK: usize = 1_024;

/// By control directory. Each open tunnel holds a clone.
static OPEN_TUNNELS: Mutex<BTreeMap<PathBuf, Arc<()>>> = Mutex::new(BTreeMap::new());

/// Counts a tunnel until the result is dropped.
fn count(control: &Path) -> Result<Arc<()>, String> {
    let mut open = lock(&OPEN_TUNNELS);
    open.retain(|_, tunnels| Arc::strong_count(tunnels) > 1);
    let tunnels = open.entry(control.to_owned()).or_default();
    if Arc::strong_count(tunnels) > MAX_TUNNELS_PER_RANK {
        return Err(format!(
            "the rank has reached the fixed limit of {MAX_TUNNELS_PER_RANK} open connections; close some"
        ));
    }
    Ok(tunnels.clone())
}

/// Starts a tunnel. `control` is the rank's control directory, if the rank is on this node.
pub(crate) fn open(config: &AgentConfig, tunnel: u64, control: Option<PathBuf>) {
    // A connection of its own, because a tunnel that nobody reads would use up the flow control window of the orders.
    let link = Link::open(&config.scheduler, &config.secret).map_err(|e| e.to_string());
    tokio::spawn(async move {
        if let Err(error) = async { run(link?, tunnel, control).await }.await {
            tracing::info!(error, "a session's tunnel has failed");
        }
    });
}

fn connect(control: &Path) -> io::Result<UnixStream> {
    // Without blocking, because the socket's owner can fill its backlog.
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    with_socket_path(control, |path| Ok(rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?))?;
    UnixStream::from_std(socket.into())
}

async fn run(link: Link, tunnel: u64, control: Option<PathBuf>) -> Result<(), String> {
    let shim = control.ok_or_else(|| "the rank has ended".to_owned()).and_then(|control| {
        let permit = count(&control)?;
        let shim = connect(&control).map_err(|e| format!("the rank has ended: {e}"))?;
        Ok((shim, permit))
    });
    let (requests, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let error = shim.as_ref().err().cloned().unwrap_or_default();
    requests.send(TunnelData { tunnel, error, data: Vec::new() }).await.map_err(|e| e.to_string())?;
    let replies =
        link.gateway().tunnel(ReceiverStream::new(stream)).await.map_err(|e| e.message().to_owned())?;
    let replies = replies.into_inner().map(|reply| Ok(reply.map_err(|e| e.message().to_owned())?.data));
    let (shim, _permit) = shim?;
    pump(shim, requests, |data| TunnelData { data, ..TunnelData::default() }, replies).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_has_its_own_limit_on_tunnels() {
        let (one, other) = (Path::new("/one"), Path::new("/other"));
        let mut permits: Vec<_> = (0..MAX_TUNNELS_PER_RANK).map(|_| count(one).unwrap()).collect();
        assert!(count(one).is_err() && count(other).is_ok());
        permits.pop();
        assert!(count(one).is_ok());
    }
}
