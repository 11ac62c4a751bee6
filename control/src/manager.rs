//! The manager's client interface. The simulator has its own implementation.

use crate::link::Link;
use crate::times::{REQUEST_TIMEOUT, TABLE_TIMEOUT};
use firefly_proto::mgmtd::{
    CloseSessionRequest, GetRoutingRequest, OpenSessionReply, OpenSessionRequest, RenewSessionReply,
    RenewSessionRequest, RoutingTable,
};
use firefly_proto::status::from_status;
use firefly_types::{ErrorKind, WireError};
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The pending result of a request.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, WireError>>;

/// The current leader among the managers. Every request has a timeout.
pub trait Manager: Send + Sync + 'static {
    /// The routing table. Returns at once if it is newer than the known version.
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable>;
    /// Opens a session, or its next epoch.
    fn open_session(&self, request: OpenSessionRequest) -> Answer<'_, OpenSessionReply>;
    /// Renews a session.
    fn renew_session(&self, request: RenewSessionRequest) -> Answer<'_, RenewSessionReply>;
    /// Closes a session.
    fn close_session(&self, request: CloseSessionRequest) -> Answer<'_, ()>;
}

impl Link {
    /// Sends a request with the timeout `limit`. After a timeout the peer may be dead, so the link looks for
    /// a new connection. A search for the leader outlives the request.
    pub(crate) async fn within<Q, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        limit: Duration,
        request_message: Q,
        send: impl FnOnce(Request<Q>) -> F,
    ) -> Result<T, WireError> {
        let error = match tokio::time::timeout(limit, send(Request::new(request_message))).await {
            Ok(Ok(answer)) => {
                crate::manager_clock::observe(&answer);
                return Ok(answer.into_inner());
            }
            Ok(Err(status)) => from_status(&status),
            Err(_) => {
                let servers = self.addresses().join(" or ");
                WireError::new(ErrorKind::Timeout, format!("{servers} did not respond within {limit:?}"))
            }
        };
        match error.kind {
            ErrorKind::Timeout => self.reconnect_in_background(),
            // Another cluster may have taken over the address of one of the servers.
            ErrorKind::Unauthenticated => self.reconnect(),
            _ => {}
        }
        Err(error)
    }

    /// Sends an interactive request, such as a client's first ones. It fails early if the leader changes, so
    /// that the caller retries there.
    async fn interactive<Q, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        limit: Duration,
        request_message: Q,
        send: impl FnOnce(Request<Q>) -> F,
    ) -> Result<T, WireError> {
        tokio::select! {
            answer = self.within(limit, request_message, send) => answer,
            () = self.replaced() => Err(WireError::new(ErrorKind::Unavailable, "the leader has changed")),
        }
    }
}

impl Manager for Link {
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable> {
        let (wait, mut manager) = (Duration::from_millis(request.wait_ms.into()), self.manager());
        let send = move |request| async move { manager.get_routing(request).await };
        let limit = if request.only_space { REQUEST_TIMEOUT } else { TABLE_TIMEOUT };
        match wait {
            Duration::ZERO => Box::pin(self.interactive(limit, request, send)),
            wait => Box::pin(self.within(wait + limit, request, send)),
        }
    }

    fn open_session(&self, request: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
        let mut manager = self.manager();
        let open = move |request| async move { manager.open_session(request).await };
        // The reply waits for a commit, and then for the servers to fence a job's earlier attempt.
        Box::pin(self.interactive(2 * REQUEST_TIMEOUT, request, open))
    }

    fn renew_session(&self, request: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
        let mut manager = self.manager();
        Box::pin(self.within(REQUEST_TIMEOUT, request, move |request| async move {
            manager.renew_session(request).await
        }))
    }

    fn close_session(&self, request: CloseSessionRequest) -> Answer<'_, ()> {
        let mut manager = self.manager();
        // An exiting command waits for this.
        let close = move |request| async move { manager.close_session(request).await };
        Box::pin(async move { self.interactive(REQUEST_TIMEOUT, request, close).await.map(drop) })
    }
}
