//! The way to the other members of a store's group, over gRPC.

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
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};

/// Largest piece of what members say: the largest transaction, and room for what is around it.
pub(crate) const MOST_BYTES: usize = 32 << 20;
/// Messages that wait for one member at most; raft says again what is lost.
const QUEUE: usize = 1024;
/// Longest wait for a connection, and for a sign of life on one.
const SILENCE: Duration = Duration::from_secs(1);
/// Before a member that does not answer is dialled again.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait until a member has taken in a piece of a picture: its disk may be slow.
const TAKES_IN: Duration = Duration::from_secs(60);

/// What one member of a group answers.
pub type Member = GroupClient<InterceptedService<Channel, AddToken>>;

pub(crate) struct Links {
    runtime: Handle,
    secret: ClusterSecret,
    /// By address, what is to be said there.
    queues: Mutex<HashMap<String, mpsc::Sender<Vec<u8>>>>,
    /// For pictures.
    clients: Mutex<HashMap<String, Member>>,
}

impl Links {
    /// Within the runtime that is to carry them.
    pub(crate) fn new(secret: &ClusterSecret) -> Self {
        Self {
            runtime: Handle::current(),
            secret: secret.clone(),
            queues: Mutex::default(),
            clients: Mutex::default(),
        }
    }
}

/// A member's group service, connected when it is asked.
pub fn client(address: &str, secret: &ClusterSecret) -> Result<Member, StoreError> {
    let wrong = || StoreError::Member(format!("{address:?} is not an address: expected HOST:PORT"));
    let (address, dial) = (parse_address(address).ok_or_else(wrong)?.to_string(), Dial::new(secret));
    let connector = tower::service_fn(move |_: Uri| {
        let (address, dial) = (address.clone(), dial.clone());
        async move { dial.to_host(&address).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://firefly")
        .connect_timeout(SILENCE)
        .http2_keep_alive_interval(SILENCE)
        .keep_alive_timeout(SILENCE)
        .connect_with_connector_lazy(connector);
    Ok(GroupClient::with_interceptor(channel, AddToken::new(secret)).max_decoding_message_size(MOST_BYTES))
}

impl Peers for Links {
    fn send(&self, address: &str, bytes: Vec<u8>) {
        let mut queues = lock(&self.queues);
        let queue = queues.entry(address.to_owned()).or_insert_with(|| {
            let (queue, inbox) = mpsc::channel(QUEUE);
            self.runtime.spawn(talk(address.to_owned(), self.secret.clone(), inbox));
            queue
        });
        // Raft says it again.
        let _ = queue.try_send(bytes);
    }

    fn deliver(&self, address: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        let _within = self.runtime.enter();
        let mut client = {
            let mut clients = lock(&self.clients);
            match clients.get(address) {
                Some(client) => client.clone(),
                None => clients.entry(address.to_owned()).or_insert(client(address, &self.secret)?).clone(),
            }
        };
        let mut request = tonic::Request::new(Said { bytes });
        request.set_timeout(TAKES_IN);
        let answer = self.runtime.block_on(client.deliver(request));
        answer.map(drop).map_err(|status| StoreError::Failed(from_status(&status).message))
    }
}

/// Says what is queued, on one stream after the other.
async fn talk(address: String, secret: ClusterSecret, mut inbox: mpsc::Receiver<Vec<u8>>) {
    let mut client = match client(&address, &secret) {
        Ok(client) => client,
        Err(error) => return tracing::error!(%error, "cannot connect to a member of the store's group"),
    };
    let mut is_silent = false;
    while let Some(first) = inbox.recv().await {
        let (stream, said) = mpsc::channel(QUEUE);
        // There is room for it.
        let _ = stream.try_send(Said { bytes: first });
        let talking = client.talk(ReceiverStream::new(said));
        tokio::pin!(talking);
        let end = loop {
            tokio::select! {
                end = &mut talking => break end,
                bytes = inbox.recv() => match bytes {
                    Some(bytes) => _ = stream.try_send(Said { bytes }),
                    None => return,
                },
            }
        };
        match end {
            Err(status) if !is_silent => {
                tracing::warn!(
                    address,
                    why = status.message(),
                    "a member of the store's group is not responding"
                );
                is_silent = true;
            }
            Err(_) => {}
            Ok(_) => is_silent = false,
        }
        tokio::time::sleep(PAUSE).await;
        // What was said meanwhile is old.
        while inbox.try_recv().is_ok() {}
    }
}
