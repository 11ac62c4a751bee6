//! The web UI: its static files and its HTTP API.
//!
//! ```text
//! browser ──▶ listener: for the life of the process ──▶ site: while this scheduler is the leader
//!               │ static files (`files`)                  │ session token (`session`)
//!               ▼                                         ▼
//!             public                                    the gRPC service, or a view of the
//!                                                       state (`jobs`, `queue`, `output`, …)
//! ```
//!
//! * Everything except the static files needs a login, and uses the same permissions as gRPC (`auth::may`).
//! * Requests that change state must come from the web UI's own origin.
//! * User text is sent as JSON data, and the web UI inserts it only as text.

mod certificate;
mod files;
mod filter;
mod goodput;
mod incidents;
mod job;
mod jobs;
mod leader;
mod metrics;
mod nodes;
mod output;
mod queue;
mod routes;
mod session;
mod tracks;
mod utilization;
mod views;
mod volume;

#[cfg(test)]
mod tests;

pub use self::certificate::Certificate;
use self::certificate::Current;
use self::leader::LeaderNotice;
use crate::actor::Handle;
use crate::auth::Gate;
use crate::limits::Streams;
use crate::logs::JobLogs;
use crate::service::Service;
use firefly_control::Link;
use firefly_types::lock;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The default offset from the scheduler's port to the web UI's.
const PORT_OFFSET: u16 = 100;

/// The web UI's server. It listens for the life of the process, and serves data while this
/// scheduler is the leader.
#[derive(Clone)]
pub struct Page(Arc<Inner>);

struct Inner {
    at: SocketAddr,
    /// `None` if TLS is unavailable, which is allowed only on loopback.
    certificate: Option<Arc<Current>>,
    site: Mutex<Option<Arc<Site>>>,
    /// The leader's web UI, while this scheduler is a follower.
    leader_notice: Mutex<LeaderNotice>,
}

/// The services that the leader provides to its web UI.
pub(crate) struct Site {
    pub(crate) service: Arc<Service>,
    pub(crate) actor: Handle,
    pub(crate) gate: Gate,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) streams: Streams,
    pub(crate) stop: CancellationToken,
    /// The cached overview for users who can see all jobs, and its creation time.
    pub(crate) overview: Mutex<Option<(Instant, Arc<serde_json::Value>)>>,
    /// The file system's manager, if there is one.
    pub(crate) files: Option<Link>,
    /// The cached file system status, and its creation time.
    pub(crate) volume: Mutex<Option<(Instant, Arc<serde_json::Value>)>>,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Page({})", self.0.at)
    }
}

impl Page {
    /// Listens on `listen`, or by default on loopback at a port near the `scheduler`'s. Returns
    /// `None` on failure, and the scheduler then runs without a web UI.
    pub async fn open(
        listen: Option<SocketAddr>,
        scheduler: SocketAddr,
        certificate: Certificate,
        stop: CancellationToken,
    ) -> Option<Self> {
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let near =
            if scheduler.port() == 0 { 0 } else { scheduler.port().checked_add(PORT_OFFSET).unwrap_or(0) };
        let bound = match listen {
            Some(listen) => TcpListener::bind(listen).await,
            // If the port is in use, let the kernel choose one.
            None => match TcpListener::bind(local(near)).await {
                Ok(listener) => Ok(listener),
                Err(_) => TcpListener::bind(local(0)).await,
            },
        };
        let (listener, at) = match bound.and_then(|listener| listener.local_addr().map(|at| (listener, at))) {
            Ok(bound) => bound,
            Err(error) => {
                let at = listen.unwrap_or(local(near));
                tracing::error!(
                    %at,
                    %error,
                    "the web UI cannot listen on this address; the scheduler runs without it"
                );
                return None;
            }
        };
        let certificate = match Current::open(certificate, at) {
            Ok(certificate) => Some(certificate),
            Err(error) if at.ip().is_loopback() => {
                tracing::warn!(%error, "cannot load a certificate; the web UI runs without TLS");
                None
            }
            Err(error) => {
                tracing::error!(%error, "cannot load a certificate; the scheduler runs without the web UI");
                return None;
            }
        };
        let tls = certificate.as_ref().map(certificate::config);
        let (site, leader_notice) = (Mutex::default(), Mutex::default());
        let page = Self(Arc::new(Inner { at, certificate, site, leader_notice }));
        let incoming = firefly_control::incoming(listener, tls);
        let mut server = tonic::transport::Server::builder().accept_http1(true);
        let server = server.add_routes(routes::all(page.clone()).into());
        tokio::spawn(async move {
            let serve = |connections, signal| server.serve_with_incoming_shutdown(connections, signal);
            let served = firefly_control::serve_until_stopped(incoming, stop, serve).await;
            served.unwrap_or_else(|error| tracing::error!(%error, "the web UI's server failed"));
        });
        tracing::info!(address = page.address(), "the web UI is listening");
        Some(page)
    }

    /// The URL of the web UI.
    pub(crate) fn address(&self) -> String {
        let at = self.0.at;
        match firefly_types::procfs::host_name() {
            // Loopback traffic needs no encryption.
            _ if at.ip().is_loopback() => format!("http://{at}"),
            // It listens on all interfaces, so the host name is the best guess.
            Some(name) if at.ip().is_unspecified() => format!("https://{name}:{}", at.port()),
            _ if at.ip().is_unspecified() => format!("https://localhost:{}", at.port()),
            _ => format!("https://{at}"),
        }
    }

    /// The certificate's fingerprint, if users must verify it themselves.
    pub(crate) fn fingerprint(&self) -> String {
        let certificate = self.0.certificate.as_ref().filter(|_| !self.0.at.ip().is_loopback());
        certificate.map(|certificate| certificate.fingerprint()).unwrap_or_default()
    }

    /// Sets the leader's services, or clears them when leadership is lost.
    pub(crate) fn show(&self, site: Option<Site>) {
        *lock(&self.0.site) = site.map(Arc::new);
    }

    fn site(&self) -> Option<Arc<Site>> {
        lock(&self.0.site).clone()
    }
}
