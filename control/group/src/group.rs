//! A server's store as a member of a Raft group.

use crate::files;
use crate::links::{Links, MAX_MESSAGE_BYTES};
use firefly_control::{CheckToken, accept_connections};
use firefly_proto::status::to_status;
use firefly_proto::store::group_server::{Group, GroupServer};
use firefly_proto::store::{
    AddMemberReply, AddMemberRequest, DeliverReply, GiveWayReply, GiveWayRequest, ListFilesReply,
    ListFilesRequest, ListMembersReply, ListMembersRequest, Member, ReadFileReply, ReadFileRequest,
    RemoveMemberReply, RemoveMemberRequest, Said, TalkReply,
};
use firefly_store::{Membership, Store, StoreError, StoreOptions};
use firefly_types::ClusterSecret;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

/// Membership in a replicated control plane role, for high availability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSettings {
    /// Id of this member. The first member, which holds the initial data, is 1; `ff store add` adds the
    /// others.
    pub id: u64,
    /// Address for Raft traffic from the other members. Only the leader serves requests on the role's own
    /// address.
    pub listen: SocketAddr,
    /// Address that the other members connect to, as `host:port`, if it differs from `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
}

/// A failure to open a replicated store.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The store cannot be opened.
    #[error("cannot open the store {0}: {1}")]
    Store(String, StoreError),
    /// The first member has lost its data, but its group still exists.
    #[error(
        "{0} is empty, but {1} lists this server as member 1 of its group: remove the member there (`ff \
         store remove`), give this server a new `member.id`, start it, and add it (`ff store add`)"
    )]
    Lost(String, String),
    /// The Raft address cannot be bound.
    #[error("cannot listen on {0}: {1}; is another server running there?")]
    Listen(SocketAddr, std::io::Error),
}

/// Opens the store in `dir` as a member of a group, and serves the other members until `stop` fires. `files`
/// is the directory of the auxiliary files. `server` is the address at which the role serves while this
/// member is the leader.
pub async fn open(
    dir: &Path,
    files: Option<&Path>,
    options: StoreOptions,
    group: &MemberSettings,
    server: &str,
    secret: &ClusterSecret,
    stop: &CancellationToken,
) -> Result<Arc<Store>, GroupError> {
    let MemberSettings { id, listen, advertise } = group.clone();
    let is_new = !dir.join("state.redb").exists();
    let is_bootstrap = std::fs::remove_file(dir.join(BOOTSTRAP_FILE)).is_ok();
    let listener = TcpListener::bind(listen)
        .await
        .and_then(firefly_types::listen::with_max_backlog)
        .map_err(|error| GroupError::Listen(listen, error))?;
    let address = match advertise {
        Some(address) => address,
        None => listener.local_addr().map_err(|error| GroupError::Listen(listen, error))?.to_string(),
    };
    let membership = Membership { id, address: address.clone(), peers: Arc::new(Links::new(secret)) };
    let directory = dir.to_owned();
    let opened =
        tokio::task::spawn_blocking(move || Store::open_member(&directory, options, membership)).await;
    let opened = opened.unwrap_or_else(|error| Err(StoreError::Failed(error.to_string())));
    let store = opened.map_err(|error| GroupError::Store(dir.display().to_string(), error))?;
    // A weak reference lets a stopping server close its store despite open connections.
    let service = GroupServer::new(Service {
        id,
        server: server.to_owned(),
        store: Arc::downgrade(&store),
        files: files.map(Path::to_owned),
    });
    let service = InterceptedService::new(
        service.max_decoding_message_size(MAX_MESSAGE_BYTES),
        CheckToken::new(secret),
    );
    let server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .add_service(service);
    let incoming = accept_connections(listener, secret);
    let server = firefly_control::serve_until_stopped(incoming, stop.clone(), |connections, signal| {
        server.serve_with_incoming_shutdown(connections, signal)
    });
    tokio::spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "the Raft listener of the store has failed");
        }
    });
    tracing::info!(id, address, "the store is a member of a Raft group");
    if id == 1 && is_new && !is_bootstrap {
        // With an empty directory, the first member creates a new group. If it has only lost its data, there
        // would be two groups, and clients of this one would see an empty cluster.
        tokio::select! {
            by = store.claimed() => {
                // Closing writes to the directory, which must be empty at the next start too.
                tokio::task::spawn_blocking(move || drop(store)).await.ok();
                let removed = std::fs::remove_dir_all(dir);
                removed.unwrap_or_else(|error| tracing::error!(%error, "cannot empty {}", dir.display()));
                return Err(GroupError::Lost(dir.display().to_string(), by));
            }
            () = tokio::time::sleep(CONTACT_TIMEOUT) => {}
        }
    }
    Ok(store)
}

/// The marker file that permits a new group in an empty directory. It is lost with the directory, so data
/// loss is not mistaken for a first start.
pub const BOOTSTRAP_FILE: &str = "founds";

/// A running member contacts all others within this time, with or without a leader.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct Service {
    id: u64,
    server: String,
    store: Weak<Store>,
    files: Option<PathBuf>,
}

impl Service {
    fn store(&self) -> Result<Arc<Store>, Status> {
        self.store.upgrade().ok_or_else(|| status(StoreError::Closed))
    }
}

fn status(error: StoreError) -> Status {
    to_status(&error.into())
}

#[tonic::async_trait]
impl Group for Service {
    async fn talk(&self, request: Request<Streaming<Said>>) -> Result<Response<TalkReply>, Status> {
        let mut messages = request.into_inner();
        while let Some(Said { bytes }) = messages.message().await? {
            self.store()?.receive(&bytes).await.map_err(status)?;
        }
        Ok(Response::new(TalkReply {}))
    }

    async fn deliver(&self, request: Request<Said>) -> Result<Response<DeliverReply>, Status> {
        self.store()?.receive(&request.into_inner().bytes).await.map_err(status)?;
        Ok(Response::new(DeliverReply {}))
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersReply>, Status> {
        let members = self.store()?.members().await.map_err(status)?.into_iter();
        let member = |m: firefly_store::MemberStatus| Member {
            id: m.id,
            address: m.address,
            votes: m.votes,
            leads: m.leads,
            lacks: m.lacks,
            answers: m.answers,
        };
        let (own_id, own_server) = (self.id, self.server.clone());
        Ok(Response::new(ListMembersReply { members: members.map(member).collect(), own_id, own_server }))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberReply>, Status> {
        let AddMemberRequest { id, address } = request.into_inner();
        self.store()?.add(id, &address).await.map_err(status)?;
        Ok(Response::new(AddMemberReply {}))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberReply>, Status> {
        self.store()?.remove(request.into_inner().id).await.map_err(status)?;
        Ok(Response::new(RemoveMemberReply {}))
    }

    async fn give_way(&self, request: Request<GiveWayRequest>) -> Result<Response<GiveWayReply>, Status> {
        self.store()?.give_way(request.into_inner().id).await.map_err(status)?;
        Ok(Response::new(GiveWayReply {}))
    }

    async fn list_files(&self, _: Request<ListFilesRequest>) -> Result<Response<ListFilesReply>, Status> {
        Ok(Response::new(self.files.as_deref().map_or(Ok(ListFilesReply::default()), files::list)?))
    }

    async fn read_file(&self, request: Request<ReadFileRequest>) -> Result<Response<ReadFileReply>, Status> {
        let directory =
            self.files.clone().ok_or_else(|| Status::not_found("this store has no auxiliary files"))?;
        let read = tokio::task::spawn_blocking(move || files::read(&directory, request.get_ref())).await;
        read.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> MemberSettings {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        MemberSettings { id, listen: free.local_addr().unwrap(), advertise: None }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_first_member_that_has_lost_its_data_does_not_start_a_new_group() {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, secret) = (scratch.path().join("1"), ClusterSecret::generate());
        let (one, two, stop) = (member(1), member(2), CancellationToken::new());
        let start = async |group: &MemberSettings, stop: &CancellationToken| {
            let dir = scratch.path().join(group.id.to_string());
            open(&dir, None, StoreOptions::default(), group, "", &secret, stop).await
        };
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join(BOOTSTRAP_FILE), "").unwrap();
        let (first, second) =
            (start(&one, &stop).await.unwrap(), start(&two, &CancellationToken::new()).await.unwrap());
        first.add(2, &two.listen.to_string()).await.unwrap();
        stop.cancel();
        tokio::task::spawn_blocking(move || drop(first)).await.unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        let lost = loop {
            match start(&one, &CancellationToken::new()).await {
                // The previous server is still stopping.
                Err(GroupError::Listen(..)) => tokio::time::sleep(Duration::from_millis(50)).await,
                other => break other.map(|_| "it has made a group of its own"),
            }
        };
        assert!(matches!(lost, Err(GroupError::Lost(..))), "{lost:?}");
        assert!(!dir.exists(), "the next start must find out, too");
        drop(second);
    }
}
