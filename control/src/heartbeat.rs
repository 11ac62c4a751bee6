//! The heartbeat loop of a server that the manager monitors.

use crate::backoff::OutageBackoff;
use crate::link::Link;
use crate::report::Report;
use crate::times::FIRST_HEARTBEAT_TIMEOUT;
use firefly_proto::mgmtd::{HeartbeatReply, HeartbeatRequest};
use firefly_types::ErrorKind;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Sends heartbeats until `stop`, and at once when `wake` is notified. `build` builds each request just before
/// it is sent, and `on_reply` receives the reply. Each heartbeat includes `report`.
///
/// If another process has replaced this one, `stop` is cancelled. The supervisor then restarts the process,
/// which learns whether its node id is free.
pub async fn heartbeats<T>(
    manager: Link,
    mut build: impl FnMut() -> (HeartbeatRequest, T),
    mut on_reply: impl FnMut(T, HeartbeatReply),
    report: &Report,
    wake: &Notify,
    stop: CancellationToken,
) {
    let (mut backoff, mut timeout) = (OutageBackoff::default(), FIRST_HEARTBEAT_TIMEOUT);
    let lost = report.counter("heartbeats without an answer");
    loop {
        let (workers, counters) = (report.workers(), report.counters());
        let (request, sent) = build();
        let request =
            HeartbeatRequest { workers, counters, unix_ms: firefly_types::clock::unix_ms(), ..request };
        let mut client = manager.manager();
        let call =
            manager.within(timeout, request, move |request| async move { client.heartbeat(request).await });
        let answer = tokio::select! {
            answer = call => answer,
            () = stop.cancelled() => return,
        };
        let wait = match answer {
            Ok(reply) => {
                backoff.succeeded("heartbeats");
                let interval = Duration::from_millis(reply.interval_ms.into());
                let interval = interval.clamp(Duration::from_millis(10), Duration::from_secs(60));
                on_reply(sent, reply);
                // A lease lasts at least three intervals. Waiting for a lost reply must not use it up.
                timeout = FIRST_HEARTBEAT_TIMEOUT.min(2 * interval);
                interval
            }
            Err(error) if error.kind == ErrorKind::Stale => {
                tracing::error!("{}", error.message);
                stop.cancel();
                return;
            }
            Err(error) => {
                lost.add(1);
                backoff.failed("heartbeats", &error).min(Duration::from_millis(200))
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = wake.notified() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}
