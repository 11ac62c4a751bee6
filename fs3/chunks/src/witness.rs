//! A client's reports about the storage servers that do not answer it.

use crate::probes::Prober;
use crate::routing::RoutingCache;
use crate::transport::Transport;
use firefly_control::Session;
use firefly_proto::mgmtd::RenewSessionRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A probe that has been unanswered for less time is not worth a report.
const MIN_UNANSWERED_MS: u32 = 300;

/// Probes servers after calls to them have failed, and reports to the manager until `stop`. With `is_permanent`, some
/// servers are probed all the time.
pub fn spawn(
    net: &dyn Transport,
    routing: &RoutingCache,
    session: &Arc<Session>,
    is_permanent: bool,
    stop: &CancellationToken,
) {
    let Some(prober) = net.prober().cloned() else { return };
    let (routing, session) = (routing.clone(), session.clone());
    tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
        tokio::join!(
            routing.for_each(|table| prober.set_table(table)),
            report(&prober, &session, is_permanent)
        )
    }));
}

async fn report(prober: &Prober, session: &Session, is_permanent: bool) {
    let (name, mut is_failing) = (session.client_id.to_string(), false);
    loop {
        // The manager believes only a client that reaches other servers, so those are probed as well.
        let probes = prober.update((is_permanent || is_failing).then_some(&name));
        let was_failing = is_failing;
        is_failing = probes.iter().any(|probe| probe.unanswered_ms >= MIN_UNANSWERED_MS);
        if is_failing || was_failing {
            let request =
                RenewSessionRequest { client_id: session.client_id, session_epoch: session.epoch(), probes };
            // `Session::keep` handles a session that has ended, and the next report replaces this one.
            let _ = session.manager().renew_session(request).await;
        } else if !is_permanent && !prober.has_suspects() {
            prober.suspected().await;
            continue;
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
