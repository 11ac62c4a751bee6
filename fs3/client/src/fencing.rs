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
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After a shared outage, clients return a few seconds apart.
const SILENT_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Cutting off a client that polls would also lose the writes of other programs. Storage outages do not count.
const POLLING_CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
/// Revocations wait for the leases of lost storage servers.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which a client that is cut off can show that it has nothing to send.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);

/// Fences an attempt. Once this succeeds, fs3 accepts none of its writes through a [guarded](guard) client.
pub fn fence(fs: &Fs3, attempt: u64) -> BoxFuture<'_, Result<(), FsError>> {
    Box::pin(async move {
        let (connection, root) = (&fs.shared.meta.connection, Credentials::ROOT);
        let (mut enforce, mut announced) = (false, None);
        loop {
            let request =
                |caller| FenceAttemptsRequest { caller: Some(caller), attempts: vec![attempt], enforce };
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
    let reply = check(shared, attempts, &BTreeSet::new()).await?;
    let serial = match attempts {
        _ if reply.fenced.is_empty() => reply.fence_serial,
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
        LocalAttempts::Hosted(host) => stop_attempts(shared, host, reply).await,
    };
    fences.serial.fetch_max(serial, Ordering::AcqRel);
    Ok(())
}

/// Stops the fenced attempts, each independently, and returns the serial number that the client may then confirm. Their
/// last writes carry an older number and epoch, so they have no effect once the fence is enforced.
async fn stop_attempts(shared: &Shared, host: &Arc<dyn AttemptHost>, mut reply: CheckAttemptsReply) -> u64 {
    let attempts = LocalAttempts::Hosted(host.clone());
    let (mut stops, mut started, mut unflushed) = (JoinSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut abort_at = None;
    loop {
        for attempt in reply.fenced.iter().copied().filter(|attempt| started.insert(*attempt)) {
            let host = host.clone();
            stops.spawn(async move { host.stop(attempt).map(|()| attempt).await });
            unflushed.insert(attempt);
            // The server did not know that this one is unflushed too.
            reply.partial_serial = 0;
        }
        if unflushed.is_empty() {
            return reply.fence_serial;
        }
        shared.meta.connection.fences.serial.fetch_max(reply.partial_serial, Ordering::AcqRel);
        if reply.is_cut_off {
            abort_at.get_or_insert_with(|| Instant::now() + CUT_OFF_TIMEOUT);
        }
        let next_check = async {
            sleep(POLL_INTERVAL).await;
            check(shared, &attempts, &unflushed).await
        };
        tokio::select! {
            biased;
            Some(Ok(attempt)) = stops.join_next() => unflushed.retain(|other| *other != attempt),
            () = sleep_until(abort_at.unwrap_or_else(Instant::now)), if abort_at.is_some() => host.abort(),
            checked = next_check => reply = checked.unwrap_or(reply),
        }
    }
}

async fn check(
    shared: &Shared,
    attempts: &LocalAttempts,
    unflushed: &BTreeSet<u64>,
) -> Result<CheckAttemptsReply, FsError> {
    let list = || match attempts {
        LocalAttempts::Own(id) => Ok(BTreeSet::from([*id])),
        LocalAttempts::Hosted(host) => host.attempts().map_err(|error| {
            FsError::invalid(ErrorKind::Internal, format!("cannot list this machine's job attempts: {error}"))
        }),
    };
    loop {
        let asked = list()?;
        let request = |caller| CheckAttemptsRequest {
            caller: Some(caller),
            attempts: asked.iter().copied().collect(),
            unflushed: unflushed.iter().copied().collect(),
        };
        match shared.meta.connection.ask("checking job attempts", method::CHECK_ATTEMPTS, request).await {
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
