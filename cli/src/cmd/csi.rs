//! `ff csi`.

use anyhow::{Context as _, Result, bail};
use firefly_context::Global;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};

/// Run the Kubernetes CSI driver
///
/// The Container Storage Interface driver provisions volumes as directories of the file system, and mounts
/// them into pods. See docs/kubernetes.md for deployment.
#[derive(clap::Args, Clone, Debug)]
pub struct CsiArgs {
    /// Unix socket to listen on
    #[arg(long, value_name = "PATH")]
    pub socket: PathBuf,
    /// Mount point of the file system on this node. Pods get bind mounts from it. Without this option, the
    /// driver only creates and deletes volumes
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Kubernetes node name [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Directory of the file system in which to create volumes
    #[arg(long, value_name = "PATH", default_value = "/volumes", value_parser = fs3_csi::parse_volumes_dir)]
    pub volumes_dir: String,
}

/// Serves until SIGTERM or SIGINT.
pub async fn run(args: CsiArgs, global: &Global) -> Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mount = args.mount.as_deref().map(std::path::absolute).transpose()?;
    let node = args.node.or_else(firefly_types::procfs::host_name);
    let node = node.context("cannot read the host name: pass --node NAME")?;
    let listener = listen(&args.socket)?;
    let driver = fs3_csi::Driver { mount, node, dir: args.volumes_dir, global: global.clone() };
    let result = tokio::select! {
        served = driver.serve(listener) => served,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    let _ = std::fs::remove_file(&args.socket);
    result
}

/// Binds the socket. Replaces a stale socket, but not that of a running driver.
fn listen(path: &Path) -> Result<UnixListener> {
    let context = || format!("cannot listen on {}", path.display());
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            bail!("{}: another driver is using the socket", context());
        }
        std::fs::remove_file(path).with_context(context)?;
    }
    let listener = UnixListener::bind(path).with_context(context)?;
    // Anyone who can connect can mount and delete volumes.
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).with_context(context)?;
    Ok(listener)
}
