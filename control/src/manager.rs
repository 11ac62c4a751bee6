//! What everybody asks a manager. The simulator brings its own.

use crate::link::Link;
use crate::times::ANSWER;
use firefly_proto::mgmtd::{
    CloseSessionRequest, GetRoutingRequest, OpenSessionReply, OpenSessionRequest, RenewSessionReply,
    RenewSessionRequest, RoutingTable,
};
use firefly_proto::status::from_status;
use firefly_types::{ErrorKind, WireError};
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// What comes of a question.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, WireError>>;

/// The manager that leads. Each question ends within its time.
pub trait Manager: Send + Sync + 'static {
    /// The routing table, at once if newer than the known one.
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable>;
    /// A session, or the next epoch of one.
    fn open_session(&self, request: OpenSessionRequest) -> Answer<'_, OpenSessionReply>;
    /// The session goes on.
    fn renew_session(&self, request: RenewSessionRequest) -> Answer<'_, RenewSessionReply>;
    /// The session has ended.
    fn close_session(&self, request: CloseSessionRequest) -> Answer<'_, ()>;
}

impl Link {
    /// An answer within `limit`. Without one, the connection may lead to a machine that is gone: the next question takes
    /// another.
    pub(crate) async fn within<Q, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        limit: Duration,
        question: Q,
        ask: impl FnOnce(Request<Q>) -> F,
    ) -> Result<T, WireError> {
        let error = match tokio::time::timeout(limit, ask(Request::new(question))).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => from_status(&status),
            Err(_) => {
                let asked = self.addresses().join(" or ");
                WireError::new(ErrorKind::Timeout, format!("{asked} did not respond within {limit:?}"))
            }
        };
        // Another cluster may have got the address of one of several servers.
        if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Unauthenticated) {
            self.doubt();
        }
        Err(error)
    }

    /// An answer that a person waits for, as all do who begin to use the cluster: if another server leads meanwhile, that
    /// one is to be asked.
    async fn soon<Q, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        question: Q,
        ask: impl FnOnce(Request<Q>) -> F,
    ) -> Result<T, WireError> {
        tokio::select! {
            answer = self.within(ANSWER, question, ask) => answer,
            () = self.replaced() => Err(WireError::new(ErrorKind::Unavailable, "the leader has changed")),
        }
    }
}

impl Manager for Link {
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable> {
        let (wait, mut manager) = (Duration::from_millis(request.wait_ms.into()), self.manager());
        let ask = move |request| async move { manager.get_routing(request).await };
        match wait {
            Duration::ZERO => Box::pin(self.soon(request, ask)),
            wait => Box::pin(self.within(wait + ANSWER, request, ask)),
        }
    }

    fn open_session(&self, request: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
        let mut manager = self.manager();
        Box::pin(self.soon(request, move |request| async move { manager.open_session(request).await }))
    }

    fn renew_session(&self, request: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
        let mut manager = self.manager();
        Box::pin(self.within(
            ANSWER,
            request,
            move |request| async move { manager.renew_session(request).await },
        ))
    }

    fn close_session(&self, request: CloseSessionRequest) -> Answer<'_, ()> {
        let mut manager = self.manager();
        // A command that ends waits for it.
        let close = move |request| async move { manager.close_session(request).await };
        Box::pin(async move { self.soon(request, close).await.map(drop) })
    }
}
