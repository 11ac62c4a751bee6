//! Fences of job attempts. `docs/design-scheduler.md` describes the protocol.

pub use crate::local_attempts::{AttemptHost, LocalAttempts};

use crate::shared::Shared;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{
    CheckAttemptsReply, CheckAttemptsRequest, FenceAttemptsReply, FenceAttemptsRequest,
};
use firefly_proto::methods::meta as method;
use firefly_proto::mgmtd::{PublicState, RoutingTable};
use firefly_types::{ErrorKind, WireError};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After a shared outage, clients return a few seconds apart.
const SILENT_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Cutting off a client that polls would also lose the writes of other programs. Storage outages do not count.
const POLLING_CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
/// Revocations wait for the leases of lost storage servers.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which a client that is cut off can show that it has nothing to send.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);

/// Fences attempts. Once this succeeds, fs3 accepts none of their writes through a [guarded](guard) client.
pub fn fence<'a>(fs: &'a Fs3, attempts: &'a [u64]) -> BoxFuture<'a, Result<(), FsError>> {
    Box::pin(async move {
        let (connection, root) = (&fs.shared.meta.connection, Credentials::ROOT);
        let (mut enforce, mut announced) = (false, None);
        loop {
            let request =
                |caller| FenceAttemptsRequest { caller: Some(caller), attempts: attempts.to_vec(), enforce };
            let FenceAttemptsReply { polling, silent } = connection
                .ask_as(&root, ENFORCE_TIMEOUT, "fencing job attempts", method::FENCE_ATTEMPTS, request)
                .await?;
            if enforce {
                return Ok(());
            }
            if polling > 0 && blocks_writes(fs.shared.io.routing().current().table()) {
                announced = None;
            }
            let timeout = if polling > 0 { POLLING_CLIENT_TIMEOUT } else { SILENT_CLIENT_TIMEOUT };
            enforce = (polling, silent) == (0, 0)
                || announced.get_or_insert_with(Instant::now).elapsed() >= timeout;
            if !enforce {
                sleep(POLL_INTERVAL).await;
            }
        }
    })
}

/// Whether a healthy client may be unable to flush.
fn blocks_writes(table: &RoutingTable) -> bool {
    table.chains.iter().any(|chain| {
        let needed = if chain.coding.is_some() { 1 } else { table.min_write_replicas.max(1) };
        chain.states().filter(|state| *state == PublicState::Serving).count() < needed as usize
    })
}

/// Subjects a new client to the fences of its attempts. Call it before the first change.
pub fn guard(fs: &Fs3, attempts: LocalAttempts) -> BoxFuture<'_, Result<(), FsError>> {
    watch(&fs.shared, attempts, 1);
    Box::pin(handle_fences(&fs.shared))
}

/// Sends all buffered changes. Unlike a sync, it leaves losses to be reported, and may be cancelled.
pub async fn flush(fs: &Fs3) {
    flush_shared(&fs.shared).await;
}

async fn flush_shared(shared: &Arc<Shared>) {
    let flush = |shared: Arc<Shared>| tokio::spawn(async move { shared.flush_everything().await });
    while !matches!(flush(shared.clone()).await, Ok(Ok(()))) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Guards the successor in a handover, which starts without unsent writes.
pub(crate) fn inherit(from: &Shared, to: &Arc<Shared>) {
    let fences = &from.meta.connection.fences;
    if let Some(attempts) = fences.attempts.get() {
        watch(to, attempts.clone(), fences.serial.load(Ordering::Acquire));
    }
}

fn watch(shared: &Arc<Shared>, attempts: LocalAttempts, serial: u64) {
    let fences = shared.meta.connection.fences.clone();
    fences.attempts.get_or_init(|| attempts);
    fences.serial.store(serial, Ordering::Release);
    let (client, for_session) = (Arc::downgrade(shared), Arc::downgrade(shared));
    shared.session.epoch_check.get_or_init(|| Box::new(move || Box::pin(catch_up(for_session.clone()))));
    tokio::spawn(shared.stop.clone().run_until_cancelled_owned(async move {
        loop {
            fences.announced.notified().await;
            catch_up(client.clone()).await;
        }
    }));
}

/// Completes only once the client holds no writes of fenced attempts.
async fn catch_up(client: Weak<Shared>) {
    while let Some(shared) = client.upgrade().filter(|shared| shared.session.is_over().is_none()) {
        let Err(error) = handle_fences(&shared).await else { return };
        tracing::debug!(%error, "cannot handle the fences of job attempts");
        drop(shared);
        sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

async fn handle_fences(shared: &Arc<Shared>) -> Result<(), FsError> {
    let fences = &shared.meta.connection.fences;
    let (Some(attempts), _turn) = (fences.attempts.get(), fences.turn.lock().await) else { return Ok(()) };
    let reply = check(shared, attempts).await?;
    match attempts {
        _ if reply.fenced.is_empty() => {}
        LocalAttempts::Own(_) => {
            let cause = "this process belongs to a job attempt that was fenced; terminate it";
            let error = WireError::new(ErrorKind::PermissionDenied, cause);
            let failure = || FsError::Remote { what: "accessing fs3".into(), error: error.clone() };
            shared.session.revoke(error.clone());
            shared.leases.revoke(failure());
            // The fence waits for clients that poll.
            shared.listens.cancel();
            return Err(failure());
        }
        LocalAttempts::Hosted(host) => {
            let cut_off = async {
                while !check(shared, attempts).await.is_ok_and(|reply| reply.is_cut_off) {
                    sleep(POLL_INTERVAL).await;
                }
                sleep(CUT_OFF_TIMEOUT).await;
            };
            // The flush carries the old serial number and epoch, so it has no effect once the fence is enforced.
            tokio::select! {
                () = async { host.stop(&reply.fenced).await; flush_shared(shared).await } => {}
                () = cut_off => host.abort(),
            }
        }
    }
    fences.serial.fetch_max(reply.fence_serial, Ordering::AcqRel);
    Ok(())
}

async fn check(shared: &Shared, attempts: &LocalAttempts) -> Result<CheckAttemptsReply, FsError> {
    let list = || match attempts {
        LocalAttempts::Own(id) => Ok(BTreeSet::from([*id])),
        LocalAttempts::Hosted(host) => host.attempts().map_err(|error| {
            FsError::invalid(ErrorKind::Internal, format!("cannot list this machine's job attempts: {error}"))
        }),
    };
    loop {
        let asked = list()?;
        let request =
            |caller| CheckAttemptsRequest { caller: Some(caller), attempts: asked.iter().copied().collect() };
        match shared.meta.connection.ask("checking job attempts", method::CHECK_ATTEMPTS, request).await {
            // A server of 0.4.0 has no fences.
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(CheckAttemptsReply::default()),
            // An attempt can start and be fenced while the request waits in an outage.
            Ok(_) if !list()?.is_subset(&asked) => {}
            reply => return reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::ChainInfo;

    #[test]
    fn a_missing_replica_is_an_outage_only_if_writes_need_it() {
        let states = vec![PublicState::Serving.into(), PublicState::Offline.into()];
        let chains = vec![ChainInfo { states, ..ChainInfo::default() }];
        let table = RoutingTable { chains, min_write_replicas: 2, ..RoutingTable::default() };
        assert!(blocks_writes(&table));
        assert!(!blocks_writes(&RoutingTable { min_write_replicas: 1, ..table }));
    }
}
