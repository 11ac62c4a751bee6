//! Long polling for the newest routing table.

use crate::backoff::OutageBackoff;
use crate::delta;
use crate::manager::Manager;
use crate::times::{LONG_POLL, RETRY_INTERVAL};
use firefly_proto::mgmtd::{GetRoutingRequest, RoutingTable};
use firefly_types::{Backoff, WireError};
use std::sync::Arc;
use std::time::Instant;
use tokio_util::sync::CancellationToken;

/// Passes every routing table that is newer than `known` to `take`, until `stop`. Without a table, pass the default one.
/// The manager sends only differences, so the usage figures in these tables are outdated.
pub async fn follow_routing<F: Future<Output = ()>>(
    manager: Arc<dyn Manager>,
    known: RoutingTable,
    take: impl FnMut(RoutingTable) -> F,
    stop: CancellationToken,
) {
    stop.run_until_cancelled(follow(manager, known, take)).await;
}

async fn follow<F: Future<Output = ()>>(
    manager: Arc<dyn Manager>,
    mut known: RoutingTable,
    mut take: impl FnMut(RoutingTable) -> F,
) {
    let (mut backoff, mut accepts_delta) = (OutageBackoff::default(), true);
    loop {
        let known_version = known.version;
        // The first request returns at once.
        let wait_ms = if known_version == 0 { 0 } else { LONG_POLL.as_millis() as u32 };
        let request = GetRoutingRequest { known_version, wait_ms, accepts_delta, only_space: false };
        match manager.get_routing(request).await {
            // A manager that lost its state would send an older one: never go back.
            Ok(reply) if reply.version > known_version => {
                backoff.succeeded("routing table");
                let table = delta::apply(known.clone(), reply);
                accepts_delta = table.is_some();
                if let Some(table) = table {
                    known = table.clone();
                    take(table).await;
                }
            }
            Ok(_) => {
                backoff.succeeded("routing table");
                // A stopping manager replies at once.
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => tokio::time::sleep(backoff.failed("routing table", &error)).await,
        }
    }
}

/// Retries until the request succeeds or [`Backoff::CLUSTER`] runs out, so that clients and servers can start
/// in any order.
pub async fn with_retries<T, F: Future<Output = Result<T, WireError>>>(
    mut request: impl FnMut() -> F,
) -> Result<T, WireError> {
    let (start, mut tries) = (Instant::now(), 0);
    loop {
        let error = match request().await {
            Err(error) if error.kind.is_retryable() => error,
            ended => return ended,
        };
        tries += 1;
        match Backoff::CLUSTER.delay(tries, start.elapsed(), rand::random()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::Answer;
    use firefly_proto::mgmtd::*;
    use firefly_types::ErrorKind;
    use std::sync::Mutex;
    use tokio::sync::Notify;

    /// Replies with these versions in turn, and then notifies.
    struct Scripted(Mutex<Vec<Result<u64, ErrorKind>>>, Notify);

    impl Manager for Scripted {
        fn get_routing(&self, _: GetRoutingRequest) -> Answer<'_, RoutingTable> {
            let next = self.0.lock().unwrap().pop();
            Box::pin(async move {
                match next {
                    Some(Ok(version)) => Ok(RoutingTable { version, ..RoutingTable::default() }),
                    Some(Err(kind)) => Err(WireError::new(kind, "no")),
                    None => {
                        self.1.notify_one();
                        std::future::pending().await
                    }
                }
            })
        }
        fn open_session(&self, _: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
            unreachable!()
        }
        fn renew_session(&self, _: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
            unreachable!()
        }
        fn close_session(&self, _: CloseSessionRequest) -> Answer<'_, ()> {
            unreachable!()
        }
    }

    #[tokio::test]
    async fn only_newer_tables_are_taken_despite_failures() {
        let mut script =
            vec![Ok(0), Ok(3), Err(ErrorKind::Unavailable), Ok(2), Ok(3), Err(ErrorKind::Stale), Ok(5)];
        script.reverse();
        let (manager, mut taken) = (Arc::new(Scripted(Mutex::new(script), Notify::new())), Vec::new());
        let take = |table: RoutingTable| {
            taken.push(table.version);
            std::future::ready(())
        };
        let following =
            follow_routing(manager.clone(), RoutingTable::default(), take, CancellationToken::new());
        tokio::select! {
            () = following => {}
            () = manager.1.notified() => {}
        }
        assert_eq!(taken, [3, 5]);
    }
}
