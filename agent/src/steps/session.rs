//! A session: a process in a rank that serves one connection from the job's owner. The shim starts it with the job's
//! user, environment, limits and container, and with the connection as its standard input.

use super::command::{bind_to_numa_node, run_command};
use super::{NUMA_BINDING, listener, ssh};
use scheduler_job::steps::wire::{self, Frame, Message, Run};
use scheduler_job::steps::{MIN_GRACE, Settings, environment};
use scheduler_job::variables::{PORT_PREFIX, SETTINGS};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A command is passed to `entrypoint`, unless that is empty.
pub(super) async fn serve(entrypoint: &[OsString]) -> io::Result<i32> {
    let mut stream = UnixStream::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
    wire::write(&mut stream, &Message::Ready.into()).await?;
    let Some(Frame::Message(request)) = wire::read(&mut stream).await? else { return Ok(0) };
    let cause = match *request {
        Message::Run(run) => return execute(&run, entrypoint, stream).await.map(|()| 0),
        Message::Connect(port) => match connect(&port).await {
            Ok(mut server) => {
                wire::write(&mut stream, &Message::Ready.into()).await?;
                return tokio::io::copy_bidirectional(&mut stream, &mut server).await.map(|_| 0);
            }
            Err(cause) => cause,
        },
        Message::Ssh(key) => match ssh::Server::prepare(&key) {
            Ok(server) => {
                wire::write(&mut stream, &Message::Ready.into()).await?;
                return server.run(stream.into_std()?);
            }
            Err(cause) => cause,
        },
        _ => "the job does not support this request".into(),
    };
    wire::write(&mut stream, &Message::Refused(cause).into()).await.map(|()| 1)
}

/// The user's shell if it exists here and is one, and otherwise the best that does.
pub(super) fn shell() -> String {
    let is_shell = |path: &String| path.ends_with("sh") && std::path::Path::new(path).exists();
    let preferred = std::env::var("SHELL").into_iter().chain(["/bin/bash".into()]).find(is_shell);
    preferred.unwrap_or_else(|| "/bin/sh".into())
}

async fn execute(run: &Run, entrypoint: &[OsString], stream: UnixStream) -> io::Result<()> {
    let mut words = entrypoint.iter().cloned().chain(run.command.iter().map(OsString::from));
    let mut command = Command::new(words.next().unwrap_or_else(|| shell().into()));
    command.args(words);
    // In a batch job, `srun` starts steps as it does in the script.
    let commands = std::env::var("FIREFLY_STATUS").map(|status| environment::commands(&status));
    if let (Ok(commands), Ok(path)) = (commands, std::env::var("PATH"))
        && std::path::Path::new(&commands).is_dir()
    {
        command.env("PATH", format!("{commands}:{path}"));
    }
    if let Some((node, min_cpus)) = std::env::var(NUMA_BINDING).unwrap_or_default().split_once(':')
        && let (Ok(node), Ok(min_cpus)) = (node.parse(), min_cpus.parse())
    {
        bind_to_numa_node(command.env_remove(NUMA_BINDING), node, min_cpus);
    }
    let settings = std::env::var(SETTINGS).ok();
    let settings: Option<Settings> = settings.and_then(|text| serde_json::from_str(&text).ok());
    let grace = std::time::Duration::from_millis(settings.unwrap_or_default().grace_ms).max(MIN_GRACE);
    let (end, ending) = watch::channel(false);
    let mut sigterm = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        sigterm.recv().await;
        end.send_replace(true);
        end.closed().await;
    });
    run_command(Ok(command), run, stream, ending, grace, None).await;
    Ok(())
}

async fn connect(port: &str) -> Result<TcpStream, String> {
    let named = std::env::var(format!("{PORT_PREFIX}{}", port.to_uppercase()));
    let number: u16 = named.as_deref().unwrap_or(port).parse().map_err(|_| {
        format!("the job has no port {port:?}: give a number, or a name from the job's --port option")
    })?;
    let server = listener::connect(number).await;
    let server = server.map_err(|e| format!("cannot connect to port {number} in the job: {e}"))?;
    // Only latency suffers if this fails.
    let _ = server.set_nodelay(true);
    Ok(server)
}
