//! A server's store as a member of a Raft group.

use crate::links::{self, Links, MAX_MESSAGE_BYTES, client};
use crate::probe_schedule::ProbeSchedule;
use crate::{files, probes};
use firefly_control::{CheckToken, accept_connections};
use firefly_proto::status::to_status;
use firefly_proto::store::group_server::{Group, GroupServer};
use firefly_proto::store::{
    AddMemberReply, AddMemberRequest, DeliverReply, FoundReply, FoundRequest, GiveWayReply, GiveWayRequest,
    ListFilesReply, ListFilesRequest, ListMembersReply, ListMembersRequest, MemberDisk, ProbeReply,
    ProbeRequest, ReadFileReply, ReadFileRequest, RemoveMemberReply, RemoveMemberRequest, Said, TalkReply,
};
use firefly_store::{Membership, Store, StoreError, StoreOptions, sender_address};
use firefly_types::{ClusterSecret, lock};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

/// Timeout for asking a member that could not be added for the reason.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Membership in a replicated control plane role, for high availability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSettings {
    /// Id of this member. `ff store add` founds the group on member 1, and adds the others. IDs are never
    /// reused.
    pub id: u64,
    /// Address for Raft traffic from the other members. Only the leader serves requests on the role's own
    /// address.
    pub listen: SocketAddr,
    /// Address that the other members connect to, as `host:port`, if it differs from `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
}

/// A failure to start a member.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The Raft address cannot be bound.
    #[error("cannot listen on {0}: {1}; {advice}", advice = firefly_types::listen::advice(.1))]
    Listen(SocketAddr, std::io::Error),
}

/// The recipient of the outcome of an order to found a group.
pub(crate) type Order = oneshot::Sender<Result<(), String>>;

/// Whether `dir` holds a store.
pub fn has_store(dir: &Path) -> bool {
    dir.join("state.redb").exists()
}

/// Why a member takes no part in its group.
#[derive(Clone, Default, PartialEq, Eq)]
struct Problem {
    text: String,
    /// Its store has failed. Otherwise it waits for admission.
    is_failure: bool,
}

/// A member's server. It outlives the store, so that a member without data or with a failed disk can say so.
pub struct Host {
    pub(crate) role: &'static str,
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) dir: PathBuf,
    pub(crate) secret: ClusterSecret,
    runtime: Handle,
    server: String,
    files: Option<PathBuf>,
    /// A weak reference lets a stopping server close its store despite open connections.
    store: Mutex<Weak<Store>>,
    problem: Mutex<Problem>,
    probe_schedule: Arc<Mutex<ProbeSchedule>>,
    /// The address of the last member whose message found no open store.
    pub(crate) contact: watch::Sender<String>,
    order: mpsc::Sender<Order>,
    pub(crate) orders: tokio::sync::Mutex<mpsc::Receiver<Order>>,
}

impl Host {
    /// Serves the other members until `stop` fires. `dir` is the store's directory, and `files` that of the auxiliary
    /// files. `server` is the address at which the role serves while this member is the leader.
    pub async fn bind(
        role: &'static str,
        dir: &Path,
        files: Option<&Path>,
        group: &MemberSettings,
        server: &str,
        secret: &ClusterSecret,
        stop: &CancellationToken,
    ) -> Result<Arc<Self>, GroupError> {
        let MemberSettings { id, listen, advertise } = group.clone();
        let failed = |error| GroupError::Listen(listen, error);
        let runtime = links::runtime().map_err(failed)?;
        let bind =
            async move { TcpListener::bind(listen).await.and_then(firefly_types::listen::with_max_backlog) };
        let listener = runtime.spawn(bind).await.unwrap_or_else(|error| Err(error.into())).map_err(failed)?;
        let address = match advertise {
            Some(address) => address,
            None => listener.local_addr().map_err(failed)?.to_string(),
        };
        let (order, orders) = mpsc::channel(1);
        let host = Arc::new(Self {
            role,
            id,
            address,
            dir: dir.to_owned(),
            secret: secret.clone(),
            runtime,
            server: server.to_owned(),
            files: files.map(Path::to_owned),
            store: Mutex::default(),
            problem: Mutex::default(),
            probe_schedule: Arc::default(),
            contact: watch::Sender::default(),
            order,
            orders: orders.into(),
        });
        let service = InterceptedService::new(
            GroupServer::from_arc(host.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            CheckToken::new(secret),
        );
        let server = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(10)))
            .add_service(service);
        let incoming = accept_connections(listener, secret);
        let server = firefly_control::serve_until_stopped(incoming, stop.clone(), |connections, signal| {
            server.serve_with_incoming_shutdown(connections, signal)
        });
        host.runtime.spawn(async move {
            if let Err(error) = server.await {
                tracing::error!(%error, "the Raft listener of the store has failed");
            }
        });
        Ok(host)
    }

    /// Opens the store. It is created if it is missing, so wait for [`Host::admitted`] first.
    pub async fn open(&self, options: StoreOptions) -> Result<Arc<Store>, StoreError> {
        let (id, address, dir) = (self.id, self.address.clone(), self.dir.clone());
        let membership = Membership {
            id,
            address: address.clone(),
            peers: Arc::new(Links::new(self.runtime.clone(), &self.secret)),
        };
        let opened = tokio::task::spawn_blocking(move || Store::open_member(&dir, options, membership)).await;
        let store = opened.unwrap_or_else(|error| Err(StoreError::Failed(error.to_string())))?;
        tracing::info!(role = self.role, id, address, "the store is a member of a Raft group");
        *lock(&self.store) = Arc::downgrade(&store);
        *lock(&self.problem) = Problem::default();
        let schedule = self.probe_schedule.clone();
        self.runtime.spawn(probes::run(Arc::downgrade(&store), id, address, self.secret.clone(), schedule));
        Ok(store)
    }

    /// The address at which the other members reach this one.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Why this member takes no part in its group; empty if it does.
    pub fn problem(&self) -> String {
        lock(&self.problem).text.clone()
    }

    /// Reports a failure of the store, until it is next opened.
    pub fn report_failure(&self, text: String) {
        self.set_problem(Problem { text, is_failure: true });
    }

    /// Reports why the store may not be created yet, until [`Host::end_wait`].
    pub(crate) fn report_wait(&self, text: String) {
        self.set_problem(Problem { text, is_failure: false });
    }

    pub(crate) fn end_wait(&self) {
        let mut problem = lock(&self.problem);
        if !problem.is_failure {
            problem.text.clear();
        }
    }

    fn set_problem(&self, problem: Problem) {
        let mut known = lock(&self.problem);
        if *known != problem {
            tracing::warn!("{} member {}: {}", self.role, self.id, problem.text);
            *known = problem;
        }
    }

    fn store(&self) -> Result<Arc<Store>, Status> {
        let store = lock(&self.store).upgrade();
        store.ok_or_else(|| match self.problem().as_str() {
            "" => status(StoreError::Closed),
            problem => Status::unavailable(format!("{} member {}: {problem}", self.role, self.id)),
        })
    }

    async fn view(&self) -> ListMembersReply {
        let Problem { text, is_failure } = lock(&self.problem).clone();
        let mut view = ListMembersReply {
            own_id: self.id,
            own_server: self.server.clone(),
            role: self.role.to_owned(),
            own_address: self.address.clone(),
            problem: text,
            ..ListMembersReply::default()
        };
        if let Ok(store) = self.store()
            && let Ok(members) = store.members().await
        {
            view.members = members.into_iter().map(probes::describe).collect();
            if let Some(own) = view.members.iter_mut().find(|member| member.id == self.id) {
                view.own_disk = own.disk;
                // A group that has never grown has not recorded it.
                if own.address.is_empty() {
                    own.address.clone_from(&self.address);
                }
            }
            view.group = store.group();
            // A data directory may hold a store that was created, but never added to a group.
            view.is_empty = view.group == 0 && view.members.is_empty();
        } else if !has_store(&self.dir) {
            view.is_empty = true;
        } else if is_failure {
            view.set_own_disk(MemberDisk::Failed);
        }
        view
    }

    /// Adds a member. A failure includes the member's own explanation.
    async fn add(&self, id: u64, address: &str) -> Result<(), Status> {
        let store = self.store()?;
        let Err(error) = store.add(id, address).await else { return Ok(()) };
        let ask =
            async { client(address, &self.secret).ok()?.list_members(ListMembersRequest {}).await.ok() };
        let view = tokio::time::timeout(REQUEST_TIMEOUT, ask).await.ok().flatten().map(Response::into_inner);
        match view.filter(|view| view.own_id == id && matches!(error, StoreError::Member(_))) {
            Some(view) if !view.problem.is_empty() => Err(status(StoreError::Member(format!(
                "cannot add member {id} at {address}: {}",
                view.problem
            )))),
            // It creates its store only when it is added, which takes long on a busy disk.
            Some(view) if view.group == 0 || view.group == store.group() => {
                store.add(id, address).await.map_err(status)
            }
            _ => Err(status(error)),
        }
    }
}

fn status(error: StoreError) -> Status {
    to_status(&error.into())
}

#[tonic::async_trait]
impl Group for Host {
    async fn talk(&self, request: Request<Streaming<Said>>) -> Result<Response<TalkReply>, Status> {
        let mut messages = request.into_inner();
        while let Some(Said { bytes }) = messages.message().await? {
            match self.store() {
                Ok(store) => store.receive(&bytes).await.map_err(status)?,
                Err(_) => _ = sender_address(&bytes).map(|address| self.contact.send_replace(address)),
            }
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
        Ok(Response::new(self.view().await))
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let ProbeRequest { caller_id, caller_group, caller_address, padding } = request.into_inner();
        if !padding.is_empty() {
            lock(&self.probe_schedule).received_large_probe();
        }
        if let Ok(store) = self.store() {
            // The view reports a store that has failed.
            let _ = store.probed_by(caller_id, caller_group, caller_address).await;
        }
        Ok(Response::new(ProbeReply { view: Some(self.view().await), padding }))
    }

    async fn found(&self, _: Request<FoundRequest>) -> Result<Response<FoundReply>, Status> {
        if !has_store(&self.dir) {
            let (order, outcome) = oneshot::channel();
            let busy = || Status::unavailable("another founding is in progress: repeat the command");
            self.order.try_send(order).map_err(|_| busy())?;
            outcome.await.map_err(|_| busy())?.map_err(Status::failed_precondition)?;
        }
        Ok(Response::new(FoundReply {}))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberReply>, Status> {
        let AddMemberRequest { id, address } = request.into_inner();
        self.add(id, &address).await?;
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

    async fn list_files(
        &self,
        request: Request<ListFilesRequest>,
    ) -> Result<Response<ListFilesReply>, Status> {
        let Some(directory) = self.files.clone() else { return Ok(Response::new(ListFilesReply::default())) };
        let list =
            tokio::task::spawn_blocking(move || files::list(&directory, request.get_ref().known_digest))
                .await;
        list.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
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
    use crate::BOOTSTRAP_FILE;
    use firefly_store::Kv;

    /// A member that opens its store when it is admitted.
    struct Running {
        host: Arc<Host>,
        store: watch::Receiver<Option<Arc<Store>>>,
        stop: CancellationToken,
    }

    fn secret() -> ClusterSecret {
        ClusterSecret::from_bytes([7; 32])
    }

    async fn until(mut is_so: impl AsyncFnMut() -> bool) {
        let wait = async {
            while !is_so().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("in time");
    }

    impl Running {
        async fn start(root: &Path, id: u64, listen: &str) -> Self {
            let settings = MemberSettings { id, listen: listen.parse().unwrap(), advertise: None };
            let (dir, stop, secret) = (root.join(id.to_string()), CancellationToken::new(), secret());
            let host = loop {
                match Host::bind("meta", &dir, None, &settings, "", &secret, &stop).await {
                    Ok(host) => break host,
                    // The previous server is still stopping.
                    Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            };
            let (opened, store) = watch::channel(None);
            let member = host.clone();
            tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
                member.admitted(async || Ok(())).await;
                loop {
                    match member.open(StoreOptions::default()).await {
                        Err(StoreError::InUse(_)) => tokio::time::sleep(Duration::from_millis(50)).await,
                        store => break opened.send_replace(Some(store.unwrap())),
                    }
                }
            }));
            Self { host, store, stop }
        }

        async fn store(&mut self) -> Arc<Store> {
            self.store.wait_for(Option::is_some).await.unwrap().clone().unwrap()
        }

        /// Returns its address.
        async fn stop(mut self) -> String {
            let store = Arc::downgrade(&self.store().await);
            self.stop.cancel();
            tokio::task::spawn_blocking(move || drop(self.store)).await.unwrap();
            until(async || store.strong_count() == 0).await;
            self.host.address.clone()
        }
    }

    async fn pair(root: &Path) -> (Running, Running) {
        std::fs::create_dir(root.join("1")).unwrap();
        std::fs::write(root.join("1").join(BOOTSTRAP_FILE), "").unwrap();
        let (mut one, two) = (Running::start(root, 1, ANY).await, Running::start(root, 2, ANY).await);
        one.store().await;
        one.host.add(2, &two.host.address).await.unwrap();
        (one, two)
    }

    const ANY: &str = "127.0.0.1:0";

    /// Returns the address of a proxy for `server`, which delays the bytes in each direction.
    async fn delayed(server: String, delay: Duration) -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
        let forward = move |mut from: OwnedReadHalf, mut to: OwnedWriteHalf| {
            let (queue, mut queued) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                let mut bytes = vec![0; 1 << 16];
                while let Ok(length @ 1..) = from.read(&mut bytes).await {
                    let _ = queue.send((tokio::time::Instant::now() + delay, bytes[..length].to_vec()));
                }
            });
            tokio::spawn(async move {
                while let Some((due, bytes)) = queued.recv().await {
                    tokio::time::sleep_until(due).await;
                    let _ = to.write_all(&bytes).await;
                }
            });
        };
        let listener = TcpListener::bind(ANY).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let far = tokio::net::TcpStream::connect(&server).await.unwrap();
                let (near, far) = (near.into_split(), far.into_split());
                forward(near.0, far.1);
                forward(far.0, near.1);
            }
        });
        address
    }

    #[tokio::test]
    async fn a_group_commits_while_the_runtime_of_its_role_is_blocked() {
        let root = tempfile::tempdir().unwrap();
        let (mut one, mut two) = pair(root.path()).await;
        until(async || two.host.view().await.members.iter().filter(|member| member.votes).count() == 2).await;
        let stores = [one.store().await, two.store().await];
        let elsewhere = std::thread::spawn(move || {
            let commit = until(async || {
                let Some(leader) = stores.iter().find(|store| store.leads()) else { return false };
                let put = firefly_store::transact(&**leader, |txn| {
                    txn.put(b"key", b"value");
                    Ok::<_, StoreError>(())
                });
                put.await.is_ok()
            });
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(commit);
        });
        elsewhere.join().unwrap();
    }

    #[tokio::test]
    async fn a_slow_link_to_a_member_is_healthy() {
        let root = tempfile::tempdir().unwrap();
        let (mut one, two) = pair(root.path()).await;
        // A third member, so that the leader's lease does not depend on the slow link.
        let three = Running::start(root.path(), 3, ANY).await;
        let address = delayed(three.host.address.clone(), Duration::from_millis(150)).await;
        until(async || one.host.add(3, &address).await.is_ok() || two.host.add(3, &address).await.is_ok())
            .await;
        let store = one.store().await;
        until(async || {
            let members = store.members().await.unwrap();
            members.iter().any(|member| member.address == address && member.link == firefly_store::Link::Ok)
        })
        .await;
    }

    #[tokio::test]
    async fn a_member_reports_a_failed_disk_only_after_a_failure() {
        let (dir, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let settings = MemberSettings { id: 2, listen: ANY.parse().unwrap(), advertise: None };
        let host = Host::bind("meta", dir.path(), None, &settings, "", &secret(), &stop).await.unwrap();
        let create_store = async {
            until(async || host.problem().contains("waits to be added")).await;
            // The state of a store that is being created or restored: it has a file, but is not open.
            std::fs::write(dir.path().join("state.redb"), "").unwrap();
            assert_ne!(host.view().await.own_disk(), MemberDisk::Failed);
        };
        tokio::join!(host.admitted(async || Ok(())), create_store);
        // With a problem, the leader would give up on a member whose disk is only slow.
        assert_eq!(host.view().await.problem, "");

        host.report_failure("I/O error".to_owned());
        host.admitted(async || Ok(())).await;
        let view = host.view().await;
        assert_eq!((view.own_disk(), view.problem.as_str()), (MemberDisk::Failed, "I/O error"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_first_member_that_has_lost_its_data_does_not_start_a_new_group() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (one, _two) = pair(old.path()).await;
        let one = Running::start(new.path(), 1, &one.stop().await).await;
        until(async || one.host.problem().contains("has had a member 1")).await;
        let refused = one.host.found(Request::new(FoundRequest {})).await.unwrap_err();
        assert!(refused.message().contains("replace the member"), "{refused:?}");
        assert!(!new.path().join("1").exists(), "the next start must find out, too");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_that_returns_at_another_address_restores_the_quorum() {
        let root = tempfile::tempdir().unwrap();
        let (one, mut two) = pair(root.path()).await;
        until(async || two.host.view().await.members.iter().filter(|member| member.votes).count() == 2).await;
        one.stop().await;
        let mut one = Running::start(root.path(), 1, "127.0.0.2:0").await;
        let stores = [one.store().await, two.store().await];
        until(async || {
            let Some(leader) = stores.iter().find(|store| store.leads()) else { return false };
            let members = leader.members().await.unwrap();
            let is_moved = members.iter().any(|member| member.address == one.host.address);
            is_moved
                && members.iter().all(|member| member.problem().is_none())
                && leader.assured().await.is_ok()
        })
        .await;
    }
}
