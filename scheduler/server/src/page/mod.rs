//! The web page: what a browser gets, and what it may ask.
//!
//! ```text
//! browser ──▶ listener: for the life of the process ──▶ site: while the scheduler leads
//!               │ files of the page (`files`)             │ who is it? (a cookie with a token, `visitor`)
//!               ▼                                         ▼
//!             the same for everybody                    the same service that answers gRPC, or a look
//!                                                       at the state made for the page (`looks`, `line`, `output`)
//! ```
//!
//! * Everything but the files needs a log-in, and goes by the same table of rights as gRPC (`people::may`).
//! * What changes something must come from the page itself: other sites' pages are refused.
//! * Texts of users are data in JSON; the page puts them into the document as text.

mod certificate;
mod elsewhere;
mod files;
mod lanes;
mod line;
mod looks;
mod output;
mod routes;
mod visitor;
mod volume;

#[cfg(test)]
mod tests;

pub use self::certificate::Certificate;
use self::certificate::Current;
use self::elsewhere::Elsewhere;
use crate::actor::Handle;
use crate::logs::JobLogs;
use crate::people::Gate;
use crate::service::Service;
use firefly_control::Link;
use firefly_types::lock;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// From a scheduler's port to that of its page, where nobody has said which.
const APART: u16 = 100;

/// Where browsers come in. It listens for the life of the process, and has something to say while the scheduler leads.
#[derive(Clone)]
pub struct Page(Arc<Inner>);

struct Inner {
    at: SocketAddr,
    /// `None`: it cannot speak TLS, and is for this machine only.
    certificate: Option<Arc<Current>>,
    site: Mutex<Option<Arc<Site>>>,
    /// While another scheduler leads: what is known of its page.
    elsewhere: Mutex<Elsewhere>,
}

/// What a scheduler that leads gives to its page.
pub(crate) struct Site {
    pub(crate) service: Arc<Service>,
    pub(crate) actor: Handle,
    pub(crate) gate: Gate,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) stop: CancellationToken,
    /// The last overview for those who see everything, and when it was made: many look, and each look costs.
    pub(crate) overview: Mutex<Option<(Instant, Arc<serde_json::Value>)>>,
    /// The manager of the file system, if the site has one.
    pub(crate) files: Option<Link>,
    /// What it said last, and when.
    pub(crate) volume: Mutex<Option<(Instant, Arc<serde_json::Value>)>>,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Page({})", self.0.at)
    }
}

impl Page {
    /// Listens on `listen`, or, where nobody has said where, on this machine's loopback address at a port near that of the
    /// `scheduler`. `None`: it cannot; the scheduler serves without it.
    pub async fn open(
        listen: Option<SocketAddr>,
        scheduler: SocketAddr,
        certificate: Certificate,
        stop: CancellationToken,
    ) -> Option<Self> {
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let near = if scheduler.port() == 0 { 0 } else { scheduler.port().checked_add(APART).unwrap_or(0) };
        let bound = match listen {
            Some(listen) => TcpListener::bind(listen).await,
            // Somebody else may be there: then the kernel chooses.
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
        let (site, elsewhere) = (Mutex::default(), Mutex::default());
        let page = Self(Arc::new(Inner { at, certificate, site, elsewhere }));
        let incoming = firefly_control::incoming(listener, tls);
        let mut server = tonic::transport::Server::builder().accept_http1(true);
        let server = server.add_routes(routes::all(page.clone()).into());
        tokio::spawn(async move {
            let served = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await;
            served.unwrap_or_else(|error| tracing::error!(%error, "the web UI's server failed"));
        });
        tracing::info!(address = page.address(), "the web UI is listening");
        Some(page)
    }

    /// Where browsers find it.
    pub(crate) fn address(&self) -> String {
        let at = self.0.at;
        match host_name() {
            // Nobody else can listen in.
            _ if at.ip().is_loopback() => format!("http://{at}"),
            // It listens on every interface, and has no better name for itself.
            Some(name) if at.ip().is_unspecified() => format!("https://{name}:{}", at.port()),
            _ if at.ip().is_unspecified() => format!("https://localhost:{}", at.port()),
            _ => format!("https://{at}"),
        }
    }

    /// By which people know the page's certificate, where they must see to that themselves.
    pub(crate) fn fingerprint(&self) -> String {
        let certificate = self.0.certificate.as_ref().filter(|_| !self.0.at.ip().is_loopback());
        certificate.map(|certificate| certificate.fingerprint()).unwrap_or_default()
    }

    /// The scheduler leads, or (`None`) does not any more.
    pub(crate) fn show(&self, site: Option<Site>) {
        *lock(&self.0.site) = site.map(Arc::new);
    }

    fn site(&self) -> Option<Arc<Site>> {
        lock(&self.0.site).clone()
    }
}

fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned();
    (!name.is_empty()).then_some(name)
}
