//! The steps of joining and leaving, which change the manager, the scheduler and the groups.

use crate::groups::Group;
use crate::layout::Role;
use crate::plan::{awaits_chains, check_departure};
use crate::record::{Registry, is_departing};
use crate::survey::Survey;
use firefly_control::Link;
use firefly_control::times::REQUEST_TIMEOUT;
use firefly_proto::cluster::{Machine, MachineState, Progress, RegistryRecord, RemoveMode};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::manager_server::Manager;
use firefly_proto::mgmtd::operator_server::Operator;
use firefly_proto::mgmtd::{
    AcceptDisk, AddNode, AdministerRequest, DrainNode, GetRecoveryRequest, GetRoutingRequest, KeyInfo,
    ListWorkersRequest, RemoveNode, RevokeKeyRequest, RoutingTable, WorkerState,
};
use firefly_proto::scheduler::{
    CordonNodeRequest, ListMaintenanceRequest, ListNodesRequest, RemoveNodeRequest,
};
use firefly_proto::status::to_status;
use firefly_store::{Kv, MAX_VALUE_BYTES, Store, StoreError, transact};
use firefly_types::key::{KeyGrant, KeyUsers};
use firefly_types::secret::to_hex;
use firefly_types::{ClusterSecret, ErrorKind, InodeId, JobId, NodeId, WireError};
use futures::future::join_all;
use prost::Message;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::Mutex;
use tonic::{Code, Request, Status};

/// The key of the registry in the manager's store.
const KEY: &[u8] = b"registry";
const ROOT_INODE: InodeId = InodeId(1);
const DRAIN_REASON: &str = "leaving the cluster";
const SCHEDULER_IS_DOWN: &str = "the scheduler, which does not respond: run `ff status`";

/// The manager's own services, which the registry calls in its process.
pub(crate) trait Host: Manager + Operator {}

impl<T: Manager + Operator> Host for T {}

/// The registry's access to the cluster.
pub(crate) struct Cluster {
    /// Weak, so that an open connection does not keep a stopping manager's store open.
    store: Weak<Store>,
    manager: Arc<dyn Host>,
    pub(crate) secret: ClusterSecret,
    /// Held while members change or a departure is decided. It holds the time at which a member was last added.
    changes: Mutex<Option<Instant>>,
}

fn status(error: impl Into<WireError>) -> Status {
    to_status(&error.into())
}

fn decode(bytes: Option<Vec<u8>>) -> Result<Registry, WireError> {
    let damaged =
        |error| WireError::new(ErrorKind::Corrupt, format!("the registry of machines is damaged: {error}"));
    RegistryRecord::decode(&*bytes.unwrap_or_default()).map(Registry).map_err(damaged)
}

fn waiting(awaited: impl Into<String>) -> Progress {
    Progress { awaited: awaited.into(), ..Progress::default() }
}

fn draining(awaited: String) -> Progress {
    Progress { is_draining: true, ..waiting(awaited) }
}

/// Treats a refusal with this code as success.
fn ignoring<T>(code: Code, result: Result<T, Status>) -> Result<(), Status> {
    result.map(drop).or_else(|status| if status.code() == code { Ok(()) } else { Err(status) })
}

/// A reinstalled machine keeps its name and ID, but must get another key.
fn key_name(machine: &Machine) -> String {
    format!("machine-{:.40}-{:.8}", machine.name, to_hex(&machine.claim_hash))
}

impl Cluster {
    pub(crate) fn new(store: &Arc<Store>, manager: Arc<dyn Host>, secret: &ClusterSecret) -> Self {
        Self { store: Arc::downgrade(store), manager, secret: secret.clone(), changes: Mutex::default() }
    }

    fn store(&self) -> Result<Arc<Store>, Status> {
        self.store.upgrade().ok_or_else(|| status(StoreError::Closed))
    }

    pub(crate) async fn read(&self) -> Result<Registry, Status> {
        let store = self.store()?;
        store.assured().await.map_err(status)?;
        decode(store.begin().get(KEY).map_err(status)?).map_err(status)
    }

    /// Makes a decision and stores its result, in one transaction.
    pub(crate) async fn decide<T>(
        &self,
        dry_run: bool,
        decide: impl Fn(&mut Registry) -> Result<T, WireError>,
    ) -> Result<T, Status> {
        let store = self.store()?;
        store.assured().await.map_err(status)?;
        let decided = transact(&*store, |txn| {
            let before = decode(txn.get(KEY)?)?;
            let mut registry = before.clone();
            let result = decide(&mut registry)?;
            if registry.0.encoded_len() > MAX_VALUE_BYTES {
                let message =
                    "the registry of machines is full: remove machines, or add them with `ff init --add`";
                return Err(WireError::new(ErrorKind::TooLarge, message));
            }
            if registry != before && !dry_run {
                txn.put(KEY, &registry.0.encode_to_vec());
            }
            Ok(result)
        });
        decided.await.map_err(status)
    }

    pub(crate) async fn table(&self) -> Result<RoutingTable, Status> {
        Ok(self.manager.get_routing(Request::new(GetRoutingRequest::default())).await?.into_inner())
    }

    async fn order(&self, order: Order) -> Result<(), Status> {
        self.manager.administer(Request::new(AdministerRequest { order: Some(order) })).await.map(drop)
    }

    /// Looks at the cluster, and records its machines' present addresses and memberships.
    pub(crate) async fn survey(&self) -> Result<(Registry, Survey), Status> {
        let members = self.store()?.members().await.map_err(status)?;
        let mut survey = Survey { table: self.table().await?, members, scheduler: None };
        let follow = |registry: &mut Registry, survey: &Survey| {
            for (id, address) in survey.sightings(registry) {
                address.inspect(|address| registry.set_address(id, *address));
            }
            let voters: Vec<u64> = survey.members.iter().filter(|it| it.votes).map(|it| it.id).collect();
            registry.record_voters(&registry.machines_of(Role::Manager, &voters));
            Ok(registry.clone())
        };
        let schedulers =
            self.decide(true, |registry| follow(registry, &survey)).await?.addresses(Role::Scheduler, 0);
        let nodes = async {
            let link = Link::connect(&schedulers.join(","), &self.secret, false).await.ok()?.ok()?;
            let nodes = link.scheduler().list_nodes(ListNodesRequest {}).await.ok()?.into_inner().nodes;
            Some((link, nodes))
        };
        survey.scheduler = tokio::time::timeout(REQUEST_TIMEOUT, nodes).await.ok().flatten();
        Ok((self.decide(false, |registry| follow(registry, &survey)).await?, survey))
    }

    /// The cluster secret, or the node key of a compute-only machine.
    pub(crate) async fn credential(&self, machine: &Machine) -> Result<String, Status> {
        if !machine.compute_only {
            return Ok(self.secret.to_text());
        }
        // Jobs of any user, including root, must find the same files as on the other machines.
        let (node, users) = (Some(NodeId(machine.id)), KeyUsers::All);
        let grant = KeyGrant { id: 0, root: ROOT_INODE, expires_unix_s: 0, read_only: false, node, users };
        // An admission omits the claim's hash, which the name needs.
        let name = key_name(self.read().await?.machine(machine.id).map_err(status)?);
        let key = KeyInfo { name, path: "/".into(), grant: grant.encode() };
        Ok(self.manager.create_key(Request::new(key)).await?.into_inner().secret)
    }

    /// Brings the groups in line with the registry. Returns what they wait for.
    async fn reconcile_groups(&self) -> Result<Option<String>, Status> {
        let mut last_addition = self.changes.lock().await;
        let registry = self.read().await?;
        if !registry.manages_members() {
            return Ok(None);
        }
        let is_relevant = |machine: &Machine| machine.state() != MachineState::Replaced;
        let groups = Role::ALL.map(|role| Group::observe(&registry, role, &self.secret, is_relevant));
        let groups = join_all(groups).await;
        let unfit: BTreeSet<u32> = groups.iter().flat_map(Group::unfit).collect();
        let running = groups.iter().flat_map(Group::running).filter(|id| !unfit.contains(id)).collect();
        let voters = groups.iter().flat_map(|group| group.voters(&registry)).collect();
        let assign = |registry: &mut Registry| {
            registry.record_voters(&voters);
            registry.assign_members(&running);
            Ok(registry.clone())
        };
        let (registry, mut awaited) = (self.decide(false, assign).await?, None);
        for group in groups {
            // A leader may have changed, which the next request finds out.
            let failed =
                |status: Status| Some(format!("a change of the control plane: {}", status.message()));
            let next = group
                .reconcile(&registry, &running, &self.secret, &mut last_addition)
                .await
                .unwrap_or_else(failed);
            awaited = awaited.or(next);
        }
        Ok(awaited)
    }

    /// The next step of putting a machine into service.
    pub(crate) async fn activate(&self, id: u32, awaits_agent: bool) -> Result<Progress, Status> {
        self.decide(false, |registry| registry.mark_joined(id)).await?;
        let (registry, survey) = self.survey().await?;
        let machine = registry.machine(id).map_err(status)?;
        let refused =
            self.manager.get_recovery(Request::new(GetRecoveryRequest {})).await?.into_inner().refused_disks;
        let mut awaited = None;
        for disk in &machine.disks {
            let node_id = disk.node_id;
            let node = survey.table.nodes.iter().find(|node| node.node_id == node_id);
            let refusal = refused.iter().find(|refused| refused.node_id == node_id);
            if node.is_none() {
                ignoring(Code::AlreadyExists, self.order(Order::AddNode(AddNode { node_id })).await)?;
            } else if disk.is_inherited && refusal.is_some() {
                ignoring(Code::NotFound, self.order(Order::AcceptDisk(AcceptDisk { node_id })).await)?;
            } else if disk.is_inherited && node.is_some_and(|node| node.draining) {
                self.order(Order::DrainNode(DrainNode { node_id, cancel: true })).await?;
            }
            if node.is_none_or(|node| !node.alive) {
                let cause = refusal.map(|refusal| format!(": {}", refusal.problem)).unwrap_or_default();
                awaited = Some(format!("the disk {} to come into service{cause}", disk.path));
            }
        }
        let disks: Vec<u32> = machine.disks.iter().map(|disk| disk.node_id).collect();
        if awaits_chains(&survey.table, &disks) {
            awaited = awaited.or(Some("the new chains to start".into()));
        }
        if awaits_agent
            && machine.parts.unwrap_or_default().scheduler
            && survey.agents().iter().all(|node| node.node_id != id)
        {
            let agent = if survey.scheduler.is_some() { "the agent to register" } else { SCHEDULER_IS_DOWN };
            awaited = awaited.or(Some(agent.into()));
        }
        if machine.member_ids.is_some() {
            // A member that the others cannot reach must be found out now, not when it is needed.
            for role in Role::ALL.into_iter().filter(|role| role.member_id(machine.member_ids).is_some()) {
                if Group::observe(&registry, role, &self.secret, |other| other.id == id)
                    .await
                    .running()
                    .is_empty()
                {
                    let (port, address) = (role.member_port(registry.port_base()), &machine.address);
                    return Ok(waiting(format!("a connection from the manager to port {port} of {address}")));
                }
            }
            awaited = self.reconcile_groups().await?.or(awaited);
        }
        if awaited.is_none() {
            self.decide(false, |registry| registry.mark_active(id)).await?;
        }
        Ok(waiting(awaited.unwrap_or_default()))
    }

    /// The next step of removing a machine.
    pub(crate) async fn remove(&self, id: u32, mode: RemoveMode, dry_run: bool) -> Result<Progress, Status> {
        // Two machines must not each rely on the other one's disks.
        let exclusive = self.changes.lock().await;
        let (registry, survey) = self.survey().await?;
        let machine = match mode {
            RemoveMode::Predecessor => registry.predecessor(id),
            _ => registry.machine(id).map(Some),
        };
        let Some(machine) = machine.map_err(status)? else { return Ok(Progress::default()) };
        let Machine { id, name, .. } = machine;
        let is_lost = matches!(mode, RemoveMode::Gone | RemoveMode::Predecessor);
        if !is_lost && machine.state() == MachineState::Replaced {
            // Its disks were not drained, so it must not delete them.
            return Err(status(WireError::new(ErrorKind::NotFound, "another machine has replaced this one")));
        }
        if is_lost && survey.observed(&registry).up.contains(id) {
            let message = format!("{name} is still up: run `ff cluster leave` on it, or switch it off");
            return Err(status(WireError::new(ErrorKind::Busy, message)));
        }
        self.decide(true, |registry| registry.depart(*id)).await?;
        let disks: Vec<u32> = machine.disks.iter().map(|disk| disk.node_id).collect();
        let nodes = || survey.table.nodes.iter().filter(|node| disks.contains(&node.node_id));
        // A drain that has begun waits for a disk that fails meanwhile.
        if is_lost || !is_departing(machine) {
            check_departure(&survey.table, name, &disks).map_err(status)?;
        }
        if dry_run {
            return Ok(Progress::default());
        }
        self.decide(false, |registry| registry.depart(*id)).await?;
        let targets = survey.table.targets.iter().filter(|target| disks.contains(&target.node_id)).count();
        for node in nodes().filter(|node| !node.draining) {
            let drained =
                self.order(Order::DrainNode(DrainNode { node_id: node.node_id, cancel: false })).await;
            // A disk without targets can go even if too few remain for the replicas.
            if targets > 0 { drained? } else { ignoring(Code::InvalidArgument, drained)? }
        }
        drop(exclusive);
        if machine.compute_only && is_lost {
            self.revoke_key(machine).await?;
        }
        let jobs = self.drain_jobs(machine, &survey, is_lost).await?;
        // The members of a lost machine are replaced at once. Those of a running one serve until the end.
        let moves_members = machine.member_ids.is_some() && (is_lost || (jobs.is_none() && targets == 0));
        if moves_members && let Some(awaited) = self.reconcile_groups().await? {
            return Ok(waiting(awaited));
        }
        if let Some(progress) = jobs {
            return Ok(progress);
        }
        if targets > 0 {
            let workers =
                self.manager.list_workers(Request::new(ListWorkersRequest {})).await?.into_inner().workers;
            let blocked = workers
                .iter()
                .find(|worker| worker.state() == WorkerState::Blocked && worker.name == "drain");
            let cause = blocked.map(|worker| format!(" ({})", worker.detail)).unwrap_or_default();
            return Ok(draining(format!("{targets} replicas to move to other disks{cause}")));
        }
        if mode == RemoveMode::Drain {
            return Ok(Progress::default());
        }
        for node in nodes() {
            ignoring(
                Code::NotFound,
                self.order(Order::RemoveNode(RemoveNode { node_id: node.node_id })).await,
            )?;
        }
        if let Some((link, _)) =
            survey.scheduler.as_ref().filter(|_| machine.parts.unwrap_or_default().scheduler)
            && let Err(refusal) = ignoring(
                Code::NotFound,
                link.scheduler().remove_node(RemoveNodeRequest { node_id: *id }).await,
            )
        {
            return Ok(waiting(format!("the scheduler: {}", refusal.message())));
        }
        // Before the record goes, so that an interruption leaves no key that nothing refers to.
        if machine.compute_only {
            self.revoke_key(machine).await?;
        }
        let delete = |registry: &mut Registry| {
            registry.delete(*id);
            Ok(())
        };
        self.decide(false, delete).await?;
        tracing::info!("machine {name} was removed from the cluster");
        Ok(if mode == RemoveMode::Predecessor {
            waiting("the replaced machine to be removed")
        } else {
            Progress::default()
        })
    }

    async fn revoke_key(&self, machine: &Machine) -> Result<(), Status> {
        let request = Request::new(RevokeKeyRequest { name: key_name(machine) });
        ignoring(Code::NotFound, self.manager.revoke_key(request).await)
    }

    /// Drains the machine's compute node. Returns what that waits for.
    async fn drain_jobs(
        &self,
        machine: &Machine,
        survey: &Survey,
        is_lost: bool,
    ) -> Result<Option<Progress>, Status> {
        if !machine.parts.unwrap_or_default().scheduler {
            return Ok(None);
        }
        let Some((link, nodes)) = &survey.scheduler else { return Ok(Some(waiting(SCHEDULER_IS_DOWN))) };
        let Some(node) = nodes.iter().find(|node| node.node_id == machine.id) else { return Ok(None) };
        let mut scheduler = link.scheduler();
        let windows = scheduler.list_maintenance(ListMaintenanceRequest {}).await?.into_inner().windows;
        let is_draining =
            windows.iter().any(|window| window.node_ids == [machine.id] && window.reason == DRAIN_REASON);
        if !is_draining && !is_lost {
            let reason = DRAIN_REASON.to_owned();
            let request = CordonNodeRequest {
                node_id: machine.id,
                cordon: true,
                reason,
                drain: true,
                validated: false,
            };
            scheduler.cordon_node(request).await?;
            // A job may have started since the survey.
            return Ok(Some(waiting("the node to drain")));
        }
        let jobs: Vec<String> = node.jobs.iter().map(|job| JobId(*job).to_string()).collect();
        let advice = match is_lost || node.state == "lost" {
            true => format!(
                "`ff job why` shows when they restart; if the machine is off, `ff node off {}` restarts them now",
                machine.id
            ),
            false => "`ff job stop` ends one".into(),
        };
        Ok((!jobs.is_empty())
            .then(|| draining(format!("jobs to end or move: {} ({advice})", jobs.join(" ")))))
    }
}
