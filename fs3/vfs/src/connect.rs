//! The connection to a cluster, and the caller's identity.

use crate::{Error, Result, Vfs};
use anyhow::Context as _;
use firefly_context::{Context, Global};
use firefly_net::{Client, Fabric, NetOptions, Traffic, Transport};
use firefly_types::Span;
use firefly_types::attempts::ID_VARIABLE;
use fs3_client::fencing::{self, LocalAttempts};
use fs3_client::transport;
use fs3_client::{ClientOptions, Credentials, Fs3, Pin};
use rustix::io::Errno;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The umask if `/proc` does not show it.
const DEFAULT_UMASK: u32 = 0o022;

/// The process that opened the process-wide network devices, or 0.
static FABRIC_OWNER: AtomicU32 = AtomicU32::new(0);

/// The effective user and groups of this process, without a umask.
pub fn process_credentials() -> Result<Credentials> {
    use rustix::process::{getegid, geteuid, getgroups};
    let groups = getgroups()?.into_iter().map(|group| group.as_raw()).collect();
    Ok(Credentials { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups, umask: 0 })
}

/// umask(2) cannot read the mask without changing it for other threads.
fn process_umask() -> Option<u32> {
    let status = firefly_types::procfs::read("/proc/self/status").ok()?;
    u32::from_str_radix(status.lines().find_map(|line| line.strip_prefix("Umask:"))?.trim(), 8).ok()
}

/// The pins of the job that this process runs in, unless that job belongs to another cluster.
fn job_pins(context: &Context) -> anyhow::Result<Option<Vec<Pin>>> {
    let source = std::env::var("FIREFLY_MOUNT_SOURCE").ok();
    let is_same_cluster = source.is_none_or(|source| source.contains(&context.cluster.cluster_id));
    let text = std::env::var(Pin::VARIABLE).ok().filter(|text| is_same_cluster && !text.is_empty());
    text.map(|text| serde_json::from_str(&text)).transpose().context(Pin::VARIABLE)
}

/// The timeout of calls that the environment asks for.
fn requested_timeout() -> anyhow::Result<Option<Duration>> {
    let Some(text) = std::env::var("FIREFLY_FS_TIMEOUT").ok().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let Span(timeout) = Span::parse_or_seconds(text.trim()).ok().with_context(|| {
        format!("FIREFLY_FS_TIMEOUT is {text:?}: set it to a duration such as 30s, or to 0 for no limit")
    })?;
    Ok(Some(if timeout.is_zero() { Duration::MAX } else { timeout }))
}

impl Vfs {
    /// Connects to the cluster that the state directory describes. With `None`, it finds the directory as `ff` does.
    /// `name` identifies the program in the servers' logs.
    ///
    /// Operations run with this process's user, groups and umask. After a `fork`, the child must connect again on a
    /// new runtime, and must neither use nor drop the parent's objects.
    pub async fn connect(state: Option<&Path>, name: &str) -> Result<Self> {
        let global = Global { state: state.map(Path::to_owned), json: false }.or_from_environment();
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, Self::connect_command(&global, name)).await;
        let connected =
            connected.context("the cluster is not responding; check it with `ff status`").flatten();
        let failed = |error| Error::new(Errno::NOTCONN, format_args!("cannot connect to fs3: {error:#}"));
        connected.map_err(failed)?.1.for_process(true)
    }

    /// As [`Vfs::connect`], for a command of `ff`. No umask applies.
    pub async fn connect_command(global: &Global, name: &str) -> anyhow::Result<(Context, Self)> {
        let context = global.open()?.for_files().await?;
        let process = std::process::id();
        let owner = FABRIC_OWNER.compare_exchange(0, process, Ordering::AcqRel, Ordering::Acquire);
        let fabric = context.open_network()?;
        // Fails early if the cluster is stopped.
        context.manager_link().await?;
        let options = ClientOptions::new(context.cluster.manager.clone(), context.identity(name)?);
        let mut network = transport::connect(&options)?;
        if owner.is_err_and(|owner| owner != process) {
            // A forked child must not use the RDMA devices of its parent.
            let tcp = NetOptions { transport: Transport::Tcp, ..fabric.options().clone() };
            let (fabric, traffic) = (Fabric::open(tcp)?, Traffic::Storage);
            let settings = firefly_net::ClientOptions { fabric, traffic, ..Default::default() };
            network =
                transport::over(Client::with_options(options.identity.clone(), settings), network.manager());
        }
        let (pins, timeout) = (job_pins(&context)?, requested_timeout()?);
        let client = Fs3::connect_through(network, options).await?;
        timeout.into_iter().for_each(|timeout| client.set_timeout(timeout));
        if let Some(attempt) = std::env::var(ID_VARIABLE).ok().and_then(|id| id.parse().ok()) {
            fencing::guard(&client, LocalAttempts::Own(attempt)).await?;
        }
        pins.into_iter().for_each(|pins| client.set_pins(pins));
        Ok((context, Self::new(client, process_credentials()?)))
    }

    /// The same connection with the current user and groups of this process. Reading its umask takes longer, and
    /// only operations that create something need it.
    pub fn for_process(&self, with_umask: bool) -> Result<Self> {
        let umask = if with_umask { process_umask().unwrap_or(DEFAULT_UMASK) } else { 0 };
        Ok(Self::new(self.client.clone(), Credentials { umask, ..process_credentials()? }))
    }
}
