//! Retry on failover: a user's request is repeated on the new leader if the server fails before replying.
//!
//! The failed server may already have executed the request. That is safe, because every command is
//! idempotent: it sets a state, or carries a key by which the scheduler recognises it. The servers' own loops
//! do not use this and retry in their own ways.

use crate::link::Inner;
use crate::search::Unreachable;
use crate::times::RETRY_INTERVAL;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use std::iter::successors;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{Bytes, Service};
use tonic::transport::{Channel, Error};
use tower::ServiceExt;

/// The transport of a [`crate::Link`].
#[derive(Clone)]
pub struct RetryChannel(pub(crate) Mode);

#[derive(Clone)]
pub(crate) enum Mode {
    /// Each call is made once.
    Once(Channel),
    /// For a command: each call is retried until a server replies.
    Retry(Arc<Inner>),
}

impl Service<Request<Body>> for RetryChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match &mut self.0 {
            Mode::Once(channel) => Service::poll_ready(channel, context),
            // Each attempt waits for its own connection.
            Mode::Retry(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match &mut self.0 {
            Mode::Once(channel) => Box::pin(Service::call(channel, request).map(or_refusal)),
            Mode::Retry(link) => Box::pin(call_with_retries(link.clone(), request)),
        }
    }
}

async fn call_with_retries(link: Arc<Inner>, request: Request<Body>) -> Result<Response<Body>, Error> {
    let (head, body) = request.into_parts();
    let message = match unary_message(body) {
        Ok(message) => message,
        // A streaming request cannot be replayed.
        Err(body) => return link.channel().oneshot(Request::from_parts(head, body)).await,
    };
    let until = Instant::now() + link.timeout();
    loop {
        let again = Request::from_parts(head.clone(), Body::new(Full::new(message.clone())));
        let answer = tokio::select! {
            answer = link.channel().oneshot(again) => or_refusal(answer),
            // The old leader is stopped or partitioned and will not reply.
            () = link.replaced() => continue,
        };
        if !answer.as_ref().map_or(true, is_unavailable) || Instant::now() + RETRY_INTERVAL >= until {
            return answer;
        }
        // The server may keep refusing on this connection.
        link.reconnect();
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Turns a refusal by the only reachable server into a reply instead of a connection failure.
fn or_refusal(answer: Result<Response<Body>, Error>) -> Result<Response<Body>, Error> {
    let Err(error) = &answer else { return answer };
    let mut reasons = successors(Some(error as &dyn std::error::Error), |error| error.source());
    match reasons.find_map(|reason| reason.downcast_ref::<Unreachable>()).and_then(Unreachable::refusal) {
        Some(refusal) => Ok(refusal.into_http()),
        None => answer,
    }
}

/// Whether the server is stopping or is no longer the leader.
fn is_unavailable(answer: &Response<Body>) -> bool {
    let status = answer.headers().get("grpc-status");
    status.is_some_and(|status| Code::from_bytes(status.as_bytes()) == Code::Unavailable)
}

/// The complete message of a unary request. For a stream, returns the body unchanged as the error.
fn unary_message(mut body: Body) -> Result<Bytes, Body> {
    let mut started = Vec::new();
    while started.len() < 2
        && let Some(next) = body.frame().now_or_never()
    {
        match (next, &started[..]) {
            (Some(frame), _) => started.push(frame),
            (None, [Ok(frame)]) if frame.is_data() => {
                return Ok(frame.data_ref().cloned().unwrap_or_default());
            }
            (None, _) => break,
        }
    }
    Err(Body::new(StreamBody::new(stream::iter(started).chain(BodyStream::new(body)))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Link;
    use crate::directory::directory;
    use crate::wire::accept_connections;
    use firefly_proto::store::backups_client::BackupsClient;
    use firefly_proto::store::backups_server::{Backups, BackupsServer};
    use firefly_proto::store::{GetBackupReply, GetBackupRequest, Server};
    use firefly_types::ClusterSecret;
    use http_body::Frame;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;
    use tokio::task::JoinHandle;
    use tonic::Status;
    use tonic::transport::Server as Grpc;

    /// How a test server handles a request.
    #[derive(Clone, Copy)]
    enum Behaviour {
        Answers,
        /// Like a stopped or partitioned server.
        Hangs,
        Ends,
    }

    struct TestServer(Behaviour, Arc<AtomicU32>);

    #[tonic::async_trait]
    impl Backups for TestServer {
        async fn get_backup(
            &self,
            _: tonic::Request<GetBackupRequest>,
        ) -> Result<tonic::Response<GetBackupReply>, Status> {
            self.1.fetch_add(1, Ordering::Relaxed);
            match self.0 {
                Behaviour::Answers => Ok(tonic::Response::new(GetBackupReply::default())),
                Behaviour::Hangs => std::future::pending().await,
                Behaviour::Ends => Err(Status::unavailable("the server is stopping")),
            }
        }
    }

    /// Serves on this port as the leader. Returns the port, a request counter and the server's task.
    async fn lead(port: u16, behaviour: Behaviour) -> (u16, Arc<AtomicU32>, JoinHandle<()>) {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let (address, requests) = (listener.local_addr().unwrap(), Arc::new(AtomicU32::new(0)));
        let own = Server { id: 1, address: address.to_string() };
        let server = Grpc::builder()
            .add_service(directory(Arc::new(own), &secret()))
            .add_service(BackupsServer::new(TestServer(behaviour, requests.clone())));
        let server = server.serve_with_incoming(accept_connections(listener, &secret()));
        (address.port(), requests, tokio::spawn(async move { server.await.unwrap() }))
    }

    fn secret() -> ClusterSecret {
        ClusterSecret::from_bytes([1; 32])
    }

    async fn connect(ports: &[u16]) -> BackupsClient<crate::Authenticated> {
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let link = Link::connect(&addresses.join(","), &secret(), true).await.unwrap().unwrap();
        BackupsClient::new(link.authenticated())
    }

    /// An unused port.
    fn free() -> u16 {
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    #[tokio::test]
    async fn a_request_is_retried_on_the_new_leader() {
        for behaviour in [Behaviour::Hangs, Behaviour::Ends] {
            let (next, (first, requests, server)) = (free(), lead(0, behaviour).await);
            let mut client = connect(&[first, next]).await;
            let started = Instant::now();
            let call = tokio::spawn(async move { client.get_backup(GetBackupRequest {}).await });
            while requests.load(Ordering::Relaxed) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            // It accepts no new connections, and the existing ones stay silent.
            server.abort();
            let (_, requests, _) = lead(next, Behaviour::Answers).await;
            call.await.unwrap().unwrap();
            assert_eq!(requests.load(Ordering::Relaxed), 1);
            assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
        }
    }

    #[tokio::test]
    async fn a_request_to_a_slow_leader_is_not_retried() {
        let (first, requests, _) = lead(0, Behaviour::Hangs).await;
        let mut client = connect(&[first, free()]).await;
        let call = client.get_backup(GetBackupRequest {});
        assert!(tokio::time::timeout(Duration::from_secs(2), call).await.is_err());
        assert_eq!(requests.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn an_unserved_request_fails_with_the_last_error() {
        let (only, requests, _) = lead(0, Behaviour::Ends).await;
        let error = connect(&[only]).await.get_backup(GetBackupRequest {}).await.unwrap_err();
        assert_eq!(error.message(), "the server is stopping");
        assert!(requests.load(Ordering::Relaxed) > 1);
    }

    #[tokio::test]
    async fn only_unary_requests_are_retried() {
        let bytes = Bytes::from_static(b"one");
        assert_eq!(unary_message(Body::new(Full::new(bytes.clone()))).unwrap(), bytes);
        let (sender, receiver) = futures::channel::mpsc::unbounded();
        let frame = |text: &'static [u8]| Ok::<_, Status>(Frame::data(Bytes::from_static(text)));
        sender.unbounded_send(frame(b"one")).unwrap();
        let stream = unary_message(Body::new(StreamBody::new(receiver))).unwrap_err();
        sender.unbounded_send(frame(b" two")).unwrap();
        drop(sender);
        assert_eq!(stream.collect().await.unwrap().to_bytes(), "one two");
    }
}
