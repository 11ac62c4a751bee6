//! Scripted tests of quotas, full disks and paused clients: errors must come from `open` and `write`, not from `close`.
//!
//! The client and the metadata server are the production ones. Each negative control removes one field from their messages.

mod disk_space;
mod pauses;
mod quotas;

use super::cluster::{Cluster, SimTransport};
use super::{Options, run_in_simulated_time};
use firefly_control::Manager;
use firefly_net::{BufPool, Call, CallError, Identity, Response};
use firefly_proto::meta::{GetAttrRequest, WatchReply};
use firefly_proto::methods::{meta as method, storage};
use firefly_types::{ClusterId, ClusterSecret, ErrorKind, WireError};
use fs3_client::transport::Transport;
use fs3_client::{ClientOptions, Credentials, Durability, File, Fs3, FsError, OpenMode, ROOT};
use futures::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

const ADMIN: &Credentials = &Credentials::ROOT;
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

/// A guard that a negative control switches off.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Without {
    QuotaRecalls,
    CreateReservations,
    SpaceGrants,
    PendingFree,
    ReadOnlyLookups,
}

/// What a test shares with the connections of its clients.
#[derive(Default)]
struct Switches {
    without: Option<Without>,
    /// Storage refuses every write.
    is_full: AtomicBool,
    loses_create_replies: AtomicBool,
    reserve_requests: AtomicU32,
}

/// A client's connection to the cluster.
struct Connection {
    line: SimTransport,
    switches: Arc<Switches>,
}

impl Transport for Connection {
    fn call<'a>(&'a self, peer: &'a str, mut call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        Box::pin(async move {
            let (number, without) = (call.method, self.switches.without);
            let refuse = |kind| Err(CallError::Remote(WireError::new(kind, "refused by the test")));
            match (number, without) {
                (storage::UPDATE, _) if self.switches.is_full.load(Relaxed) => {
                    return refuse(ErrorKind::NoSpace);
                }
                (method::PENDING_FREE, Some(Without::PendingFree)) => return refuse(ErrorKind::Unsupported),
                (method::RESERVE, _) => drop(self.switches.reserve_requests.fetch_add(1, Relaxed)),
                (method::GET_ATTR, Some(Without::ReadOnlyLookups)) => {
                    let request = GetAttrRequest::decode(&call.head[..]).unwrap();
                    call.head = GetAttrRequest { read_only: false, ..request }.encode_to_vec().into();
                }
                _ => {}
            }
            let mut response = self.line.call(peer, call).await?;
            if number == method::BATCH && self.switches.loses_create_replies.load(Relaxed) {
                return refuse(ErrorKind::Timeout);
            }
            if number == method::WATCH {
                let mut reply = WatchReply::decode(&response.head[..]).unwrap();
                match without {
                    Some(Without::QuotaRecalls) => {
                        reply.recalls.iter_mut().for_each(|recall| recall.quotas = None)
                    }
                    Some(Without::CreateReservations) => reply.has_quotas = false,
                    Some(Without::SpaceGrants) => reply.space = None,
                    _ => {}
                }
                response.head = reply.encode_to_vec().into();
            }
            Ok(response)
        })
    }

    fn pool(&self) -> &BufPool {
        self.line.pool()
    }

    fn manager(&self) -> Arc<dyn Manager> {
        self.line.manager()
    }
}

/// Two clients, on nodes 1 and 2, and an empty directory that everybody may write to.
struct Setup {
    cluster: Arc<Cluster>,
    switches: Arc<Switches>,
    a: Arc<Fs3>,
    b: Arc<Fs3>,
    dir: u64,
}

/// Runs a test in simulated time. The seed decides the delays of all messages.
fn run<T>(seed: u64, without: Option<Without>, test: impl AsyncFnOnce(&Setup) -> T) -> T {
    run_in_simulated_time(async {
        let cluster = Cluster::new(seed, Options::default()).await;
        cluster.network.calm();
        let switches = Arc::new(Switches { without, ..Switches::default() });
        let connect = async |node| {
            let line = SimTransport { cluster: cluster.clone(), node };
            let secret = ClusterSecret::from_bytes([7; 32]);
            let identity = Identity { cluster: ClusterId(1), secret, name: format!("node {node}") };
            let options = ClientOptions { holds_after: 2, ..ClientOptions::new("manager", identity) };
            Fs3::connect_through(Arc::new(Connection { line, switches: switches.clone() }), options)
                .await
                .unwrap()
        };
        let (a, b) = (connect(1).await, connect(2).await);
        let dir = a.mkdir(ADMIN, ROOT, b"dir", 0o777).await.unwrap().inode_id;
        test(&Setup { cluster, switches, a, b, dir }).await
    })
}

impl Setup {
    /// Creates a file as the mount does. Also returns whether the create was deferred.
    async fn create_as(&self, fs: &Fs3, who: &Credentials, name: &str) -> Result<(File, bool), FsError> {
        if let Some((_, file)) = fs.create_missing(who, self.dir, name.as_bytes(), 0o644, WRITE) {
            return Ok((file, true));
        }
        Ok((fs.create(who, self.dir, name.as_bytes(), 0o644, true, WRITE).await?.1, false))
    }

    async fn create(&self, fs: &Fs3, name: &str) -> File {
        self.create_as(fs, ADMIN, name).await.unwrap().0
    }

    /// Creates and removes files until `a` defers a create, and returns that file.
    async fn create_deferred(&self, name: &str) -> File {
        for _ in 0..200 {
            if let Some((_, file)) = self.a.create_missing(ADMIN, self.dir, name.as_bytes(), 0o644, WRITE) {
                return file;
            }
            self.a
                .create(ADMIN, self.dir, b"scratch", 0o644, true, WRITE)
                .await
                .unwrap()
                .1
                .close()
                .await
                .unwrap();
            self.a.unlink(ADMIN, self.dir, b"scratch", false).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        panic!("the client never got a delegation");
    }

    async fn put(&self, fs: &Fs3, name: &str, data: &[u8]) -> Result<(), FsError> {
        let (file, _) = self.create_as(fs, ADMIN, name).await?;
        write(&file, data).await?;
        file.close().await
    }

    async fn open(&self, fs: &Fs3, name: &str, mode: OpenMode) -> Result<File, FsError> {
        let id = fs.lookup(ADMIN, self.dir, name.as_bytes()).await?.inode_id;
        Ok(fs.open(ADMIN, id, mode).await?.1)
    }

    async fn get(&self, fs: &Fs3, name: &str) -> Result<Vec<u8>, FsError> {
        let file = self.open(fs, name, OpenMode::default()).await?;
        let data = file.read_at(0, 1 << 20, false).await?.to_vec();
        file.close().await.map(|()| data)
    }
}

/// A buffered append, as the mount does it.
async fn write(file: &File, data: &[u8]) -> Result<(), FsError> {
    match file.try_append(data) {
        Some(result) => result,
        None => file.append(data, Durability::Buffered).await.map(drop),
    }
}

fn kind<T>(result: Result<T, FsError>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}
