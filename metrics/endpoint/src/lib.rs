//! Where Prometheus and those who watch processes ask: `/metrics`, `/livez` and `/readyz`, in each process that serves.

use anyhow::Result;
use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use firefly_metrics::{Format, Registration, Sample, names};
use serde::{Deserialize, Serialize};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;

/// Where a process says how it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSettings {
    /// Address of `/metrics`, `/livez` and `/readyz`. They require no authentication. Default: loopback only, on the
    /// first free port from 7600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
}

/// Ports that are tried. The kernel gives them to nobody by itself, so that none is taken from a server that starts later.
const PORTS: std::ops::Range<u16> = 7600..8000;
/// A part that does not answer within this is left out.
const PATIENCE: Duration = Duration::from_secs(3);

/// The listener of this process.
#[derive(Debug)]
pub struct Endpoint {
    has_begun: Arc<AtomicBool>,
    file: Option<PathBuf>,
    _offer: Registration,
}

impl Endpoint {
    /// Opens it. Where it cannot listen the process serves without it. `file`: says where it is, as `file_sd_configs` of
    /// Prometheus reads it.
    pub async fn open(settings: &MetricsSettings, file: Option<PathBuf>) -> Result<Self> {
        let has_begun = Arc::new(AtomicBool::new(false));
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let offer = firefly_metrics::register_collector(move || std::future::ready(of_process(began)));
        let mut endpoint = Self { has_begun: has_begun.clone(), file: None, _offer: offer };
        let listener = match bind(settings.listen).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::error!(%error, at = ?settings.listen, "cannot listen for metrics requests; continuing without metrics (check `listen` in [metrics])");
                return Ok(endpoint);
            }
        };
        let mut at = listener.local_addr()?;
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/livez", get(|| async { "ok\n" }))
            .route("/readyz", get(move || std::future::ready(readiness(has_begun.load(Relaxed)))));
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let mut server = tonic::transport::Server::builder().accept_http1(true);
        let server = server.add_routes(router.into()).serve_with_incoming(incoming);
        tokio::spawn(async move {
            server
                .await
                .unwrap_or_else(|error| tracing::error!(%error, "the metrics endpoint failed; restart the process to restore it"));
        });
        tracing::info!(%at, "serving metrics");
        if let Some(file) = file {
            if at.ip().is_unspecified() {
                at.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            // On a full disk the process matters more.
            if let Err(error) = tell(&file, at) {
                tracing::warn!(%error, "cannot write {}; Prometheus will not discover this process", file.display());
            }
            endpoint.file = Some(file);
        }
        Ok(endpoint)
    }

    /// The process ends in good order. Of one that does not, Prometheus shall see that it does not answer.
    pub fn ends(self) {
        if let Some(file) = &self.file {
            let _ = std::fs::remove_file(file);
        }
    }

    /// All that this process is for has been started.
    pub fn has_begun(&self) {
        self.has_begun.store(true, Relaxed);
    }
}

async fn bind(listen: Option<SocketAddr>) -> std::io::Result<TcpListener> {
    if let Some(listen) = listen {
        return TcpListener::bind(listen).await;
    }
    for port in PORTS {
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            return Ok(listener);
        }
    }
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
}

/// Entries of a file that Prometheus reads.
#[derive(Serialize, Deserialize)]
struct Target {
    targets: Vec<String>,
    labels: std::collections::BTreeMap<String, String>,
}

fn tell(file: &Path, at: SocketAddr) -> Result<()> {
    let process = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let target = Target { targets: vec![at.to_string()], labels: [("process".to_owned(), process)].into() };
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder)?;
    }
    // Whole or not at all: Prometheus watches the folder.
    let new = file.with_extension("new");
    std::fs::write(&new, serde_json::to_vec(&[target])?)?;
    Ok(std::fs::rename(&new, file)?)
}

/// The address that such a file names.
pub fn told_by(file: &Path) -> Option<String> {
    let targets: Vec<Target> = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    targets.into_iter().next()?.targets.into_iter().next()
}

async fn metrics(headers: HeaderMap) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let format = Format::accepted(accepted);
    let looks = firefly_metrics::collect().into_iter().map(|look| tokio::time::timeout(PATIENCE, look));
    let told = futures::future::join_all(looks).await;
    let mut samples: Vec<Sample> = told.into_iter().flatten().flatten().collect();
    let standings = firefly_metrics::readiness();
    samples.extend(
        standings.iter().map(|(role, standing)| names::READY.counts(&[role], standing.is_ready().into())),
    );
    ([(header::CONTENT_TYPE, format.content_type())], firefly_metrics::encode(samples, format))
        .into_response()
}

fn readiness(has_begun: bool) -> Response {
    let standings = firefly_metrics::readiness();
    let is_ready = has_begun && standings.iter().all(|(_, standing)| standing.is_ready());
    let mut said: String = standings.iter().map(|(role, standing)| format!("{role}: {standing}\n")).collect();
    if !has_begun {
        said += "startup is not complete\n";
    }
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, said).into_response()
}

/// What every process tells.
fn of_process(began: f64) -> Vec<Sample> {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let memory =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    vec![
        names::BUILD.is(&[env!("CARGO_PKG_VERSION")], 1.0),
        names::STARTED.is(&[], began),
        names::CPU.is(&[], cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9),
        names::MEMORY.counts(&[], memory.unwrap_or(0_u64) * 1024),
        names::FILES.counts(&[], files as u64),
    ]
}
