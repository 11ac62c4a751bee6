//! The namespace as a service on net frames.

use crate::access::need_member;
use crate::error::MetaError;
use crate::meta::Meta;
use crate::offline::root_attribute;
use firefly_metrics::Calls;
use firefly_net::{Reply, Request, Service};
use firefly_proto::methods::meta::GET_BACKUP;
use firefly_proto::methods::{META, meta_name};
use firefly_recovery_core::{Attributes, HISTORY_ATTRIBUTE, TIMETABLE_ATTRIBUTE};
use firefly_store::StoreError;
use firefly_types::WireError;
use futures::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use tokio::sync::watch;

/// Answers calls from the wire.
pub struct MetaService {
    meta: Arc<Meta>,
    calls: Arc<Calls>,
    /// Closed when the server stops. Unlike a cancellation token, it has no lock that all requests share.
    stop: Option<watch::Receiver<()>>,
}

impl MetaService {
    /// Serves `meta`.
    pub fn new(meta: Arc<Meta>) -> Self {
        Self { meta, calls: Arc::new(Calls::new(&META)), stop: None }
    }

    /// Cancels the calls in flight when `stop` closes, and clients retry them at the next server. A stopping server reads
    /// no more requests, so a call that waits for another client could only time out.
    pub(crate) fn until(self, stop: watch::Receiver<()>) -> Self {
        Self { stop: Some(stop), ..self }
    }

    /// Counts what is answered.
    pub(crate) fn counted(&self) -> Arc<Calls> {
        self.calls.clone()
    }

    async fn answer(&self, request: Request) -> Result<Reply, WireError> {
        // Some answers come from memory only, and another meta server may know better.
        self.meta.kv().assured().await?;
        let grant = request.key.as_ref().map(|key| &key.grant);
        grant.map_or(Ok(()), |grant| self.meta.cluster().check_key(grant))?;
        if request.method == GET_BACKUP {
            need_member(grant).map_err(|error| error.to_wire())?;
            let mut status = self.meta.kv().backup();
            if let (Some(status), Some(notice)) = (&mut status, self.meta.retention_notice()) {
                let reasons: Vec<String> = status.why.take().into_iter().chain([notice]).collect();
                status.why = Some(reasons.join("; "));
            }
            let read = |name| root_attribute(self.meta.kv(), name).map_err(|error| error.to_wire());
            let files =
                Attributes { timetable: read(TIMETABLE_ATTRIBUTE)?, history: read(HISTORY_ATTRIBUTE)? };
            let reply = firefly_group::backup_reply(status);
            return Ok(Reply::head([reply.encode_to_vec(), files.encode_to_vec()].concat()));
        }
        match self.meta.handle_for(request.key.as_ref(), request.method, &request.head).await {
            Ok(reply) => Ok(Reply::head(reply)),
            Err(error) => {
                let (method, peer) = (meta_name(request.method), request.peer.as_str());
                if error.kind().is_fault() {
                    tracing::error!(method, peer, %error, "a request failed");
                } else {
                    tracing::debug!(method, peer, %error, "refused");
                }
                Err(error.to_wire())
            }
        }
    }
}

impl Service for MetaService {
    /// Every message of the namespace fits in a head.
    fn payload_limit(&self, _method: u16) -> usize {
        0
    }

    fn accepts_keys(&self) -> bool {
        true
    }

    fn calls(&self) -> Option<&Calls> {
        Some(&self.calls)
    }

    fn handle<'a>(&'a self, request: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
        Box::pin(async move {
            let is_stopping = || self.stop.as_ref().is_some_and(|stop| stop.has_changed().is_err());
            let stopped = async { self.stop.clone()?.changed().await.err() };
            let answer = tokio::select! {
                biased;
                answer = self.answer(request), if !is_stopping() => Some(answer),
                Some(_) = stopped => None,
            };
            // A cancelled change has released its claims, but may still commit. So a lease in a later reply could be stale.
            let stopping = || Err(MetaError::from(StoreError::Closed).to_wire());
            answer.filter(|_| !is_stopping()).unwrap_or_else(stopping)
        })
    }
}
