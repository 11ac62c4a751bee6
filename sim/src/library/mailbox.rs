//! The shipped client's transport: it leaves each request in a mailbox, which the world empties.

use firefly_control::{Answer, Manager};
use firefly_net::{BufPool, Call, CallError, Response};
use firefly_proto::mgmtd::{
    CloseSessionRequest, GetRoutingRequest, OpenSessionReply, OpenSessionRequest, RenewSessionReply,
    RenewSessionRequest, RoutingTable,
};
use firefly_types::{ErrorKind, WireError, lock};
use fs3_chunks::transport::Transport;
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// The head and the payload of a storage server's reply.
pub(super) type StorageReply = Result<(Vec<u8>, Vec<u8>), WireError>;

pub(super) struct StorageRequest {
    pub(super) peer: String,
    pub(super) method: u16,
    pub(super) head: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) reply: oneshot::Sender<StorageReply>,
}

#[derive(Default)]
pub(super) struct Requests {
    pub(super) storage: Vec<StorageRequest>,
    /// Each waits for a table that is newer than this version.
    pub(super) routing: Vec<(u64, oneshot::Sender<RoutingTable>)>,
    pub(super) sessions: Vec<oneshot::Sender<OpenSessionReply>>,
}

#[derive(Clone)]
pub(super) struct Mailbox {
    pub(super) requests: Arc<Mutex<Requests>>,
    pool: BufPool,
}

impl Mailbox {
    pub(super) fn new() -> Self {
        Self { requests: Arc::default(), pool: BufPool::new(16 << 20) }
    }

    /// Posts a request to the manager. The world drops the sender of one that is lost.
    fn ask<T: Send + 'static>(&self, post: impl FnOnce(&mut Requests, oneshot::Sender<T>)) -> Answer<'_, T> {
        let (sender, reply) = oneshot::channel();
        post(&mut lock(&self.requests), sender);
        Box::pin(async {
            reply.await.map_err(|_| WireError::new(ErrorKind::Unavailable, "the manager is away"))
        })
    }
}

impl Transport for Mailbox {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        let Call { method, head, send, recv, timeout } = call;
        let (sender, reply) = oneshot::channel();
        let (head, payload) = (head.to_vec(), send.as_deref().unwrap_or_default().to_vec());
        lock(&self.requests).storage.push(StorageRequest {
            peer: peer.into(),
            method,
            head,
            payload,
            reply: sender,
        });
        Box::pin(async move {
            let peer = peer.to_owned();
            match tokio::time::timeout(timeout, reply).await {
                Err(_) => Err(CallError::Timeout { peer, method, after: timeout }),
                Ok(Ok(Ok((head, bytes)))) => {
                    let data = recv.map(|mut buffer| {
                        buffer.set_len(bytes.len());
                        buffer.copy_from_slice(&bytes);
                        buffer
                    });
                    Ok(Response { head: head.into(), data })
                }
                Ok(Ok(Err(error))) if error.kind != ErrorKind::Disconnected => Err(error.into()),
                Ok(_) => Err(CallError::Disconnected { peer, reason: "the peer is gone".into() }),
            }
        })
    }

    fn pool(&self) -> &BufPool {
        &self.pool
    }

    fn manager(&self) -> Arc<dyn Manager> {
        Arc::new(self.clone())
    }
}

impl Manager for Mailbox {
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable> {
        self.ask(|requests, sender| requests.routing.push((request.known_version, sender)))
    }

    fn open_session(&self, _: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
        self.ask(|requests, sender| requests.sessions.push(sender))
    }

    fn renew_session(&self, _: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
        unreachable!("a session outlasts its world")
    }

    fn close_session(&self, _: CloseSessionRequest) -> Answer<'_, ()> {
        unreachable!("a session outlasts its world")
    }
}
