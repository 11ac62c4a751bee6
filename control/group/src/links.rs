//! The gRPC transport between the members of a Raft group.

use firefly_control::{AddToken, Dial, parse_address};
use firefly_proto::status::from_status;
use firefly_proto::store::Said;
use firefly_proto::store::group_client::GroupClient;
use firefly_store::{Peers, StoreError};
use firefly_types::{ClusterSecret, lock};
use hyper_util::rt::TokioIo;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};

/// Size limit of a Raft message: the largest transaction plus overhead.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// Messages queued per member. Raft retransmits what is dropped.
const MAX_QUEUED_MESSAGES: usize = 1024;
/// Silence after which a connection is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A ping waits behind up to a megabyte of entries. A longer timeout would delay the recovery from a partition.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// A snapshot starts again from its beginning if its connection is closed.
const SNAPSHOT_PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before reconnecting to an unresponsive member.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Timeout for delivering one piece of a snapshot. The member's disk may be slow.
const SNAPSHOT_PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of one member's group service.
pub type Member = GroupClient<InterceptedService<Channel, AddToken>>;

/// The runtime of all Raft connections of this process. On the roles' runtime, heartbeats would queue behind the clients
/// that reconnect to a new leader, and that would cause the next election.
pub(crate) fn runtime() -> std::io::Result<Handle> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);
    let mut shared = lock(&RUNTIME);
    let start =
        || Builder::new_multi_thread().worker_threads(1).thread_name("raft-links").enable_all().build();
    let runtime = shared.take().map_or_else(start, Ok)?;
    Ok(shared.insert(runtime).handle().clone())
}

pub(crate) struct Links {
    runtime: Handle,
    secret: ClusterSecret,
    /// The outgoing messages, by address.
    queues: Mutex<HashMap<String, mpsc::Sender<Vec<u8>>>>,
    /// The clients for snapshots.
    clients: Mutex<HashMap<String, Member>>,
}

impl Links {
    pub(crate) fn new(runtime: Handle, secret: &ClusterSecret) -> Self {
        Self { runtime, secret: secret.clone(), queues: Mutex::default(), clients: Mutex::default() }
    }
}

/// A client of a member's group service, which connects on first use.
pub fn client(address: &str, secret: &ClusterSecret) -> Result<Member, StoreError> {
    client_with_timeout(address, secret, PING_TIMEOUT)
}

fn client_with_timeout(
    address: &str,
    secret: &ClusterSecret,
    ping_timeout: Duration,
) -> Result<Member, StoreError> {
    let wrong = || StoreError::Member(format!("{address:?} is not an address: expected HOST:PORT"));
    let (address, dial) = (parse_address(address).ok_or_else(wrong)?.to_string(), Dial::new(secret));
    let connector = tower::service_fn(move |_: Uri| {
        let (address, dial) = (address.clone(), dial.clone());
        async move { dial.to_host(&address).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://firefly")
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(ping_timeout)
        .connect_with_connector_lazy(connector);
    Ok(GroupClient::with_interceptor(channel, AddToken::new(secret))
        .max_decoding_message_size(MAX_MESSAGE_BYTES))
}

impl Peers for Links {
    fn send(&self, address: &str, bytes: Vec<u8>) {
        let mut queues = lock(&self.queues);
        let queue = queues.entry(address.to_owned()).or_insert_with(|| {
            let (queue, inbox) = mpsc::channel(MAX_QUEUED_MESSAGES);
            self.runtime.spawn(send_queued(address.to_owned(), self.secret.clone(), inbox));
            queue
        });
        // Raft retransmits a dropped message.
        let _ = queue.try_send(bytes);
    }

    fn deliver(&self, address: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        let _within = self.runtime.enter();
        let mut client = {
            let mut clients = lock(&self.clients);
            match clients.get(address) {
                Some(client) => client.clone(),
                None => {
                    let client = client_with_timeout(address, &self.secret, SNAPSHOT_PING_TIMEOUT)?;
                    clients.entry(address.to_owned()).or_insert(client).clone()
                }
            }
        };
        let mut request = tonic::Request::new(Said { bytes });
        request.set_timeout(SNAPSHOT_PIECE_TIMEOUT);
        let answer = self.runtime.block_on(client.deliver(request));
        answer.map(drop).map_err(|status| StoreError::Failed(from_status(&status).message))
    }
}

/// Sends queued messages, and opens a new stream whenever one ends.
async fn send_queued(address: String, secret: ClusterSecret, mut inbox: mpsc::Receiver<Vec<u8>>) {
    let mut client = match client(&address, &secret) {
        Ok(client) => client,
        Err(error) => return tracing::error!(%error, "cannot connect to a member of the store's group"),
    };
    let mut is_down = false;
    while let Some(first) = inbox.recv().await {
        let (stream, outgoing) = mpsc::channel(MAX_QUEUED_MESSAGES);
        // The new channel has capacity.
        let _ = stream.try_send(Said { bytes: first });
        let sending = client.talk(ReceiverStream::new(outgoing));
        tokio::pin!(sending);
        let end = loop {
            tokio::select! {
                end = &mut sending => break end,
                bytes = inbox.recv() => match bytes {
                    Some(bytes) => _ = stream.try_send(Said { bytes }),
                    None => return,
                },
            }
        };
        match end {
            Err(status) if !is_down => {
                tracing::warn!(
                    address,
                    why = status.message(),
                    "a member of the store's group is not responding"
                );
                is_down = true;
            }
            Err(_) => {}
            Ok(_) => is_down = false,
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
        // Messages that were queued meanwhile are stale.
        while inbox.try_recv().is_ok() {}
    }
}
