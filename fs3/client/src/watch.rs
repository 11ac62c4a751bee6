//! The poll loop. It passes renewals, recalls, expiries and failovers on to each mechanism.

use crate::FsError;
use crate::lease::Lease;
use crate::lease::poll::{PendingAcks, poll};
use crate::parallel::all;
use crate::shared::Shared;
use firefly_proto::meta::{GetAttrRequest, QuotaRecall, Recall, WatchReply, WatchRequest};
use firefly_proto::meta_compat;
use firefly_types::{Backoff, ErrorKind};
use futures::FutureExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Polls the metadata server once, so that the client is active from the start. Returns the server's instance.
pub(crate) async fn begin(shared: &Shared) -> Result<u64, FsError> {
    let (sent, reply) = poll(&shared.meta.connection, WatchRequest::default()).await?;
    if !meta_compat::is_supported_server(&reply) {
        let why = "cannot use the file system, because an earlier upgrade of the cluster is unfinished; run \
                   `ff upgrade finish` with the release that the servers run";
        return Err(FsError::invalid(ErrorKind::Unsupported, why));
    }
    apply_limits(shared, &reply);
    shared.meta.cache.renew(sent, &reply);
    shared.leases.renew(sent, &reply);
    Ok(reply.instance)
}

fn apply_limits(shared: &Shared, reply: &WatchReply) {
    shared.reservations.set_has_quotas(reply.has_quotas);
    shared.space_grant.renew(reply);
}

/// Polls for recalls and handles them until `stop`. `instance` identifies the server that
/// granted the leases.
pub(crate) async fn run(shared: Weak<Shared>, mut instance: u64, stop: CancellationToken) {
    // Hold no strong reference, so that the client ends with its last user.
    let Some(meta) = shared.upgrade().map(|shared| shared.meta.clone()) else { return };
    let acks = Arc::new(PendingAcks::default());
    tokio::spawn({
        let (acks, meta, stop) = (acks.clone(), meta.clone(), stop.clone());
        async move { acks.send(&meta.connection, &meta.cache, stop).await }
    });
    let (mut failures, mut received, mut is_writing) = (0, instance, false);
    loop {
        let request = WatchRequest { instance, received, is_writing, ..Default::default() };
        let reply = tokio::select! {
            reply = poll(&meta.connection, request) => reply,
            () = stop.cancelled() => return,
        };
        let Some(shared) = shared.upgrade() else { return };
        let (sent, reply) = match reply {
            Ok(reply) => reply,
            Err(FsError::Remote { error, .. }) if error.kind == ErrorKind::PermissionDenied => {
                shared.session.revoke(error.clone());
                return shared.leases.revoke(FsError::Remote { what: "accessing a file".into(), error });
            }
            Err(error) => {
                failures += 1;
                tracing::debug!(%error, "cannot poll for lease recalls");
                let delay = Backoff::CLUSTER.delay(failures, Duration::ZERO, rand::random());
                drop(shared);
                tokio::time::sleep(delay.unwrap_or(Backoff::CLUSTER.most)).await;
                continue;
            }
        };
        failures = 0;
        if reply.fence_serial > meta.connection.fences.serial.load(Ordering::Acquire) {
            meta.connection.fences.announced.notify_one();
        }
        is_writing = shared.space_grant.was_used();
        apply_limits(&shared, &reply);
        if !shared.leases.is_active() || reply.instance != instance {
            meta.cache.reset();
            shared.reservations.reset();
        }
        if !shared.leases.is_active() {
            tracing::warn!("the session with the metadata server expired; revalidating all open files");
            if !revalidate_after_expiry(&shared).await {
                continue;
            }
        }
        if reply.instance != instance {
            match shared.leases.reclaim(&meta.connection, reply.instance).await {
                // The new leader numbers its recalls from there.
                Ok(()) => (instance, received) = (reply.instance, reply.instance),
                Err(error) => tracing::debug!(%error, "cannot reclaim leases from the new metadata server"),
            }
        }
        meta.cache.renew(sent, &reply);
        for recall in &reply.recalls {
            received = received.max(recall.id);
            let (shared, acks, recall) = (shared.clone(), acks.clone(), recall.clone());
            tokio::spawn(async move {
                handle_recall(&shared, &recall).await;
                if let Some(open) = shared.find(recall.inode_id) {
                    open.has_seen_times.store(true, Ordering::Release);
                }
                acks.add(&recall);
            });
        }
        shared.leases.renew(sent, &reply);
    }
}

async fn handle_recall(shared: &Shared, recall: &Recall) {
    let (meta, id) = (&shared.meta, recall.inode_id);
    let _awake = meta.connection.gate.read().await;
    if let Some(quotas) = &recall.quotas {
        return handle_quota_recall(shared, quotas).await;
    }
    if recall.look {
        shared.leases.flush_cache(recall).await;
        meta.delegations.flush_directory(id).await;
        meta.deferred_closes.flush_inode(id).await;
        if let Some(open) = shared.find(id)
            && let Err(error) = open.flush().await
        {
            tracing::warn!(inode = id, %error, "cannot flush the file for another node that reads it");
        }
        return;
    }
    // Order matters: a concurrent open either sees the recall or is found below.
    shared.leases.recall(id);
    meta.delegations.recall(id, recall.is_internal).await;
    meta.deferred_closes.flush_inode(id).await;
    if let Some(open) = shared.find(id) {
        open.stop().await;
    }
    shared.leases.invalidate_cache(recall).await;
}

/// Commits all that changes the usage of the recalled quotas, and returns the reservations on them.
async fn handle_quota_recall(shared: &Shared, recall: &QuotaRecall) {
    let scopes = shared.reservations.revoke(recall);
    if let Err(error) = shared.meta.delegations.flush().await {
        tracing::warn!(%error, "cannot commit deferred changes for a quota recall");
    }
    shared.meta.deferred_closes.flush().await;
    let files: Vec<_> =
        shared.reservations.files(&scopes).into_iter().filter_map(|id| shared.find(id)).collect();
    let flushes = files.iter().filter(|file| file.has_dirty()).map(|file| file.flush().boxed()).collect();
    for error in all(flushes).await.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "cannot flush a file for a quota recall; its quota stays reserved");
    }
    shared.reservations.return_unused(recall).await;
}

/// Discards buffered writes to files that other clients changed while this one was expired.
/// False: the check failed and must be repeated.
async fn revalidate_after_expiry(shared: &Shared) -> bool {
    shared.leases.count_expiry();
    for open in shared.all_open() {
        shared.leases.recall(open.id);
        open.state().lease = Lease::default();
        // An unbuffered write in flight is not dirty, and would be sent again.
        let is_writing = open.writers.load(Ordering::Acquire) > 0 && open.gate.try_write().is_err();
        // A pending create is sent before the next write, and succeeds unless its delegation was revoked.
        if open.has_pending_create() || !(is_writing || open.has_dirty()) {
            continue;
        }
        // No recall is handled meanwhile, so two returning writers of one file must not wait for each other's flush.
        let request = GetAttrRequest { inode_id: open.id, committed_only: true, ..Default::default() };
        match shared.meta.cache.fetch_attr(&shared.meta.connection, request).await {
            Ok(attr) => open.learn(&attr),
            Err(error) if error.kind() == ErrorKind::NotFound => open.give_up(None),
            Err(error) => {
                tracing::warn!(inode = open.id, %error, "cannot revalidate a file with buffered writes after the session expired; retrying");
                return false;
            }
        }
    }
    true
}
