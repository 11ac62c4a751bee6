//! The agent's half of a tunnel between a job's owner and a rank's shim.

use crate::config::AgentConfig;
use firefly_control::Link;
use firefly_control::tunnel::{MAX_QUEUED_MESSAGES, pump};
use firefly_proto::scheduler::TunnelData;
use scheduler_job::steps::session_client::with_socket_path;
use std::io;
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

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
        connect(&control).map_err(|e| format!("the rank has ended, or was started by release 0.2.0: {e}"))
    });
    let (requests, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let error = shim.as_ref().err().cloned().unwrap_or_default();
    requests.send(TunnelData { tunnel, error, data: Vec::new() }).await.map_err(|e| e.to_string())?;
    let replies =
        link.gateway().tunnel(ReceiverStream::new(stream)).await.map_err(|e| e.message().to_owned())?;
    let replies = replies.into_inner().map(|reply| Ok(reply.map_err(|e| e.message().to_owned())?.data));
    pump(shim?, requests, |data| TunnelData { data, ..TunnelData::default() }, replies).await
}
