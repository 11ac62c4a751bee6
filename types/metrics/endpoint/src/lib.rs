//! The HTTP endpoint of every server process: `/metrics`, `/livez` and `/readyz`.

use anyhow::Result;
use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use firefly_metrics::{Format, Registration, Sample, names};
use firefly_types::atomic_file::{self, Durability, Mode};
use serde::{Deserialize, Serialize};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;

/// Settings of the endpoint for metrics and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSettings {
    /// Address of `/metrics`, `/livez` and `/readyz`. They require no authentication. Default: loopback only, on the
    /// first free port from 7600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
}

/// The default ports. They are below the ephemeral range, so the endpoint takes no port that the kernel chose for
/// another server.
const PORTS: std::ops::Range<u16> = 7600..8000;
/// A collector that takes longer is left out of the response.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The running endpoint of this process.
#[derive(Debug)]
pub struct Endpoint {
    is_started: Arc<AtomicBool>,
    file: Option<PathBuf>,
    _offer: Registration,
}

impl Endpoint {
    /// Starts the endpoint. If it cannot listen, the process continues without it. Its address is written to `file` in
    /// the format of Prometheus's `file_sd_configs`.
    pub async fn open(settings: &MetricsSettings, file: Option<PathBuf>) -> Result<Self> {
        let is_started = Arc::new(AtomicBool::new(false));
        let start_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let offer =
            firefly_metrics::register_collector(move || std::future::ready(process_metrics(start_time)));
        let mut endpoint = Self { is_started: is_started.clone(), file: None, _offer: offer };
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
            .route("/readyz", get(move || std::future::ready(readiness(is_started.load(Relaxed)))));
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
            // A full disk must not stop the process.
            if let Err(error) = write_discovery_file(&file, at) {
                tracing::warn!(%error, "cannot write {}; Prometheus will not discover this process", file.display());
            }
            endpoint.file = Some(file);
        }
        Ok(endpoint)
    }

    /// Removes the discovery file at a clean shutdown. After a crash it remains, so Prometheus reports the target as
    /// down.
    pub fn close(self) {
        if let Some(file) = &self.file {
            let _ = std::fs::remove_file(file);
        }
    }

    /// Marks startup as complete, for `/readyz`.
    pub fn mark_started(&self) {
        self.is_started.store(true, Relaxed);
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

/// An entry of a Prometheus discovery file.
#[derive(Serialize, Deserialize)]
struct Target {
    targets: Vec<String>,
    labels: std::collections::BTreeMap<String, String>,
}

fn write_discovery_file(file: &Path, at: SocketAddr) -> Result<()> {
    let process = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let target = Target { targets: vec![at.to_string()], labels: [("process".to_owned(), process)].into() };
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    // Replace the file atomically, because Prometheus watches the directory.
    Ok(atomic_file::replace(file, serde_json::to_vec(&[target])?, Mode::DEFAULT, Durability::Unsynced)?)
}

/// The address in a discovery file.
pub fn discovered_address(file: &Path) -> Option<String> {
    let targets: Vec<Target> = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    targets.into_iter().next()?.targets.into_iter().next()
}

async fn metrics(headers: HeaderMap) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let format = Format::accepted(accepted);
    let collectors =
        firefly_metrics::collect().into_iter().map(|collect| tokio::time::timeout(COLLECT_TIMEOUT, collect));
    let collected = futures::future::join_all(collectors).await;
    let mut samples: Vec<Sample> = collected.into_iter().flatten().flatten().collect();
    let standings = firefly_metrics::readiness();
    samples.extend(
        standings.iter().map(|(role, standing)| names::READY.counts(&[role], standing.is_ready().into())),
    );
    ([(header::CONTENT_TYPE, format.content_type())], firefly_metrics::encode(samples, format))
        .into_response()
}

fn readiness(is_started: bool) -> Response {
    let standings = firefly_metrics::readiness();
    let is_ready = is_started && standings.iter().all(|(_, standing)| standing.is_ready());
    let mut body: String = standings.iter().map(|(role, standing)| format!("{role}: {standing}\n")).collect();
    if !is_started {
        body += "startup is not complete\n";
    }
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, body).into_response()
}

/// The metrics that every process has.
fn process_metrics(start_time: f64) -> Vec<Sample> {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let memory =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    vec![
        names::BUILD.is(&[env!("CARGO_PKG_VERSION")], 1.0),
        names::STARTED.is(&[], start_time),
        names::CPU.is(&[], cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9),
        names::MEMORY.counts(&[], memory.unwrap_or(0_u64) * 1024),
        names::FILES.counts(&[], files as u64),
    ]
}
