//! Leader discovery, with real servers on loopback.

use crate::{Directory, Link, accept_connections, directory};
use firefly_proto::mgmtd::HeartbeatRequest;
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_proto::store::{ListServersRequest, Server};
use firefly_types::{ClusterSecret, ErrorKind};
use futures::future::BoxFuture;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tonic::Status;

/// A server that drops all its connections when it stops, like a killed process.
struct Process(Option<Runtime>);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

fn secret(of: u8) -> ClusterSecret {
    ClusterSecret::from_bytes([of; 32])
}

struct Members(Vec<Server>);

impl Directory for Members {
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>> {
        Box::pin(std::future::ready(Ok(self.0.clone())))
    }
}

fn serve(listener: TcpListener, servers: Vec<Server>, secret: &ClusterSecret) -> Process {
    let runtime = Runtime::new().unwrap();
    listener.set_nonblocking(true).unwrap();
    let (directory, _within) = (directory(Arc::new(Members(servers)), secret), runtime.enter());
    let incoming = accept_connections(tokio::net::TcpListener::from_std(listener).unwrap(), secret);
    runtime.spawn(tonic::transport::Server::builder().add_service(directory).serve_with_incoming(incoming));
    Process(Some(runtime))
}

/// The servers that the leader lists.
async fn ask(link: &Link) -> Result<Vec<Server>, Status> {
    let mut directory = DirectoryClient::new(link.authenticated());
    Ok(directory.list_servers(ListServersRequest {}).await?.into_inner().servers)
}

#[tokio::test]
async fn a_link_fails_over_to_a_learned_server() {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = listeners.each_ref().map(|it| it.local_addr().unwrap().to_string());
    let server = |id, address: &String| Server { id, address: address.clone() };
    let both = vec![server(1, &first), server(2, &second)];
    let [one, two] = listeners;
    let one = serve(one, both.clone(), &secret(1));
    let link = Link::open(&first, &secret(1)).unwrap();
    assert_eq!(ask(&link).await.unwrap(), both);

    drop(one);
    let left = vec![server(2, &second)];
    let _two = serve(two, left.clone(), &secret(1));
    // At most one request fails on the broken connection to the first server.
    let answered = match ask(&link).await {
        Err(_) => ask(&link).await,
        answered => answered,
    };
    assert_eq!(answered.unwrap(), left);
}

/// A leader that takes this long to answer a search.
struct SlowLeader(Duration);

impl Directory for SlowLeader {
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>> {
        Box::pin(async {
            tokio::time::sleep(self.0).await;
            Ok(Vec::new())
        })
    }
}

#[tokio::test]
async fn a_search_continues_across_requests_that_time_out() {
    let (listener, timeout) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Duration::from_millis(200));
    let link = Link::open(&listener.local_addr().unwrap().to_string(), &secret(1)).unwrap();
    let server = tonic::transport::Server::builder()
        .add_service(directory(Arc::new(SlowLeader(3 * timeout)), &secret(1)));
    tokio::spawn(server.serve_with_incoming(accept_connections(listener, &secret(1))));
    for _ in 0..200 {
        let mut manager = link.manager();
        let send = move |request| async move { manager.heartbeat(request).await };
        let error = link.within(timeout, HeartbeatRequest::default(), send).await.unwrap_err();
        // The server has no such method, and says so at once.
        if error.kind == ErrorKind::Unsupported {
            return;
        }
    }
    panic!("no request has reached the server");
}

#[tokio::test]
async fn a_wrong_secret_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let _server = serve(listener, Vec::new(), &secret(1));
    for link in [
        Link::open(&address, &secret(2)).unwrap(),
        Link::connect(&address, &secret(2), true).await.unwrap().unwrap(),
    ] {
        let refused = ask(&link).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unauthenticated);
        assert!(refused.message().contains("another cluster"), "{refused}");
    }
}

#[tokio::test]
async fn a_command_fails_at_once_if_no_server_is_expected() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let secret = secret(1);
    let waiting = Link::connect(&address, &secret, true);
    let result = tokio::select! {
        biased;
        _ = waiting => panic!("it must wait for a restarting server"),
        result = Link::connect(&address, &secret, false) => result.unwrap(),
    };
    assert!(result.is_err_and(|why| why.to_string().contains(&address)));
}
