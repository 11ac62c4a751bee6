//! The heartbeat loop of a server that the manager monitors.

use crate::backoff::OutageBackoff;
use crate::heartbeat_timeout::HeartbeatTimeout;
use crate::link::Link;
use crate::protocol::is_old_manager;
use crate::report::Report;
use crate::target_reports::TargetReports;
use firefly_proto::mgmtd::{HeartbeatReply, HeartbeatRequest};
use firefly_types::bugs::Injected;
use firefly_types::{ErrorKind, WireError, protocol};
use std::time::{Duration, Instant};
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
    let (mut backoff, mut timeout) = (OutageBackoff::default(), HeartbeatTimeout::new(Injected::NONE));
    let (mut targets, mut confirmed) = (TargetReports::default(), 0);
    let lost = report.counter("heartbeats without an answer");
    loop {
        let (workers, counters) = (report.workers(), report.counters());
        let (request, sent) = build();
        let mut request =
            HeartbeatRequest { workers, counters, unix_ms: firefly_types::clock::unix_ms(), ..request };
        // After any failure, the reports are sent in full.
        targets.omit(&mut request, std::mem::take(&mut confirmed));
        let (omits_targets, targets_version) = (request.omits_targets, request.targets_version);
        let (started, reconnected) = (Instant::now(), manager.reconnected());
        let mut client = manager.manager();
        let call = manager
            .within(timeout.get(), request, move |request| async move { client.heartbeat(request).await });
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = reconnected => continue,
            () = stop.cancelled() => return,
        };
        let answer = answer.and_then(|reply| match is_old_manager(targets_version, &reply) {
            true => Err(WireError::new(ErrorKind::Unsupported, protocol::refusal("the manager"))),
            false => Ok(reply),
        });
        let wait = match answer {
            Ok(reply) => {
                backoff.succeeded("heartbeats");
                let interval = Duration::from_millis(reply.interval_ms.into());
                let interval = interval.clamp(Duration::from_millis(10), Duration::from_secs(60));
                let round_trip = started.elapsed();
                timeout.answered(round_trip, interval, Duration::from_millis(reply.lease_ms.into()));
                confirmed = reply.targets_version;
                on_reply(sent, reply);
                // The lease runs from the sending.
                interval.saturating_sub(round_trip)
            }
            Err(error) if error.kind == ErrorKind::Stale => {
                tracing::error!("{}", error.message);
                stop.cancel();
                return;
            }
            // A new leader needs the reports.
            Err(error) if omits_targets && error.kind == ErrorKind::Unavailable => continue,
            Err(error) => {
                lost.add(1);
                if error.kind == ErrorKind::Timeout {
                    timeout.expired();
                }
                // A pause after a timeout would use up the rest of the lease.
                let pause = backoff.failed("heartbeats", &error).min(Duration::from_millis(200));
                pause.saturating_sub(started.elapsed())
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = wake.notified() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}
