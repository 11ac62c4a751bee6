//! A control plane role, replicated or not: its store, leadership and service discovery.
//!
//! The role restarts in place when its store fails or its leadership ends, so the node's other roles keep running.

use crate::claim;
use crate::empty_start::BackupCheck;
use crate::founding::{self, FoundedDirectory, Record};
use crate::lost_metadata::{MetadataCheck, Obstacle};
use anyhow::{Context as _, Result, bail};
use firefly_control::{Directory, own_address};
use firefly_etcd::{Site, announce};
use firefly_group::{Host, MemberSettings, Servers, has_store};
use firefly_metrics::Readiness;
use firefly_proto::store::{self as proto, Server};
use firefly_store::founding::Start;
use firefly_store::{Store, StoreError, StoreOptions};
use firefly_types::{Backoff, ClusterId, ClusterSecret, lock};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// A future that completes when a role stops.
pub(crate) type RoleTask = BoxFuture<'static, Result<()>>;
/// Starts a role on a store that leads.
pub(crate) type StartRole = Box<dyn Fn(Term) -> BoxFuture<'static, Result<RoleTask>> + Send + Sync>;

/// Pause before a store that has failed is opened again. It doubles while the store keeps failing.
const REOPEN_DELAYS: Backoff = Backoff::endless(Duration::from_secs(1), Duration::from_secs(30));
/// Interval between checks for `ff store found`.
const ORDER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between a new metadata server's attempts to reach the manager.
const MANAGER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A control plane role's identity, as seen by other members and by clients.
#[derive(Clone)]
pub(crate) struct ControlRole {
    pub(crate) role: &'static str,
    pub(crate) member: Option<MemberSettings>,
    /// The address at which the role serves while it is the leader.
    server: String,
    cluster: ClusterId,
    secret: ClusterSecret,
}

/// A role's store.
pub(crate) struct StoreConfig {
    /// The role's data directory, which is `dir` or contains it.
    pub(crate) data_dir: PathBuf,
    pub(crate) dir: PathBuf,
    /// A directory that is replicated with the store.
    pub(crate) files: Option<PathBuf>,
    pub(crate) options: StoreOptions,
    /// Only a metadata server has it. The clients of the other roles remember their founding.
    pub(crate) metadata_check: Option<MetadataCheck>,
}

/// One period in which a role serves.
pub(crate) struct Term {
    pub(crate) store: Arc<Store>,
    /// The role must end when this fires.
    pub(crate) stop: CancellationToken,
    /// The service directory through which clients find the role's servers. Metadata servers have none.
    pub(crate) directory: Arc<dyn Directory>,
}

impl ControlRole {
    pub(crate) fn new(
        role: &'static str,
        listen: SocketAddr,
        advertise: Option<&str>,
        member: Option<MemberSettings>,
        (cluster, secret): (ClusterId, &ClusterSecret),
    ) -> Self {
        // A wildcard listen address is not routable, so use the host that the other members connect to.
        let member_host =
            member.as_ref().map(|m| m.advertise.clone().unwrap_or_else(|| m.listen.to_string()));
        let member_host = || Some(format!("{}:{}", member_host.as_ref()?.rsplit_once(':')?.0, listen.port()));
        let server = own_address(listen, advertise, &[]).or_else(member_host).unwrap_or_default();
        Self { role, member, server, cluster, secret: secret.clone() }
    }

    fn id(&self) -> u64 {
        self.member.as_ref().map_or(1, |member| member.id)
    }

    /// Runs the role until `stop` fires. Returns once it serves, follows or waits. `prepare` is called whenever the store
    /// has been opened, with a token that fires when it closes.
    pub(crate) async fn run(
        self,
        store: StoreConfig,
        stop: &CancellationToken,
        prepare: impl Fn(&Self, &Arc<Store>, &CancellationToken) -> StartRole + Send + Sync + 'static,
    ) -> Result<RoleTask> {
        claim::check(&store.dir, self.cluster)?;
        let mut host = None;
        if let Some(member) = &self.member {
            let (dir, files) = (&store.dir, store.files.as_deref());
            host = Some(Host::bind(self.role, dir, files, member, &self.server, &self.secret, stop).await?);
        }
        let (open, problem, started) = (Mutex::default(), Mutex::default(), CancellationToken::new());
        let runner = Arc::new(Runner { role: self, config: store, host, open, problem, started });
        runner.register_metrics();
        let (started, stop) = (runner.started.clone(), stop.clone());
        let task = tokio::spawn(async move { runner.supervise(&stop, prepare).await });
        let mut task: RoleTask = Box::pin(async move { task.await? });
        tokio::select! {
            biased;
            () = started.cancelled() => Ok(task),
            ended = &mut task => ended.map(|()| std::future::ready(Ok(())).boxed()),
        }
    }

    /// Registers the role in etcd. `settings` reports whether the settings from etcd were applied.
    pub(crate) fn register_in_etcd(
        &self,
        site: &Site,
        store: &Store,
        settings: watch::Receiver<String>,
        stop: &CancellationToken,
    ) {
        let server = firefly_etcd::Server {
            role: self.role.to_owned(),
            member: self.id(),
            address: self.server.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            settings: String::new(),
        };
        tokio::spawn(announce(site.clone(), server, store.leading(), settings, stop.clone()));
    }
}

struct Runner {
    role: ControlRole,
    config: StoreConfig,
    /// `None` if the role is not replicated.
    host: Option<Arc<Host>>,
    open: Mutex<Weak<Store>>,
    /// Why the role does not serve, apart from the problems that the host reports.
    problem: Mutex<String>,
    /// Fires when the start of the node no longer waits for this role. Until then, errors end the node.
    started: CancellationToken,
}

impl Runner {
    /// Opens the store and runs the role on it, again after each failure of the store.
    async fn supervise(
        &self,
        stop: &CancellationToken,
        prepare: impl Fn(&ControlRole, &Arc<Store>, &CancellationToken) -> StartRole,
    ) -> Result<()> {
        let mut failures = 0;
        while stop.run_until_cancelled(self.admitted()).await.transpose()?.is_some() {
            let began = Instant::now();
            let error = match self.open_store().await {
                Ok(store) => match self.use_store(store, stop, &prepare).await? {
                    Some(error) => error,
                    None => break,
                },
                Err(error) if self.can_retry(&error, REOPEN_DELAYS.nth(failures)) => error,
                Err(error) => {
                    return Err(error)
                        .context(format!("cannot open the store {}", self.config.dir.display()));
                }
            };
            let cause = match error {
                StoreError::Failed(cause) => cause,
                other => other.to_string(),
            };
            let dir = self.config.dir.display();
            let problem =
                format!("its store {dir} has failed: {cause}. It restarts by itself once that is fixed");
            match &self.host {
                Some(host) => host.report_failure(problem),
                None => self.set_problem(problem),
            }
            self.started.cancel();
            failures = if began.elapsed() > REOPEN_DELAYS.most { 0 } else { failures };
            stop.run_until_cancelled(sleep(REOPEN_DELAYS.nth(failures))).await;
            failures += 1;
        }
        Ok(())
    }

    /// Waits until the store may be opened or created.
    async fn admitted(&self) -> Result<()> {
        let StoreConfig { data_dir, dir, options, .. } = &self.config;
        let backup = BackupCheck::new(data_dir, dir, options.backup.as_ref().map(|(place, _)| place));
        let Some(host) = &self.host else {
            backup.run().await?;
            return self.await_metadata_check().await;
        };
        if host.start() == Start::Wait {
            self.started.cancel();
        } else if self.role.id() == 1 && !self.started.is_cancelled() {
            return backup.run().await;
        }
        // An empty member may belong to a group that still runs, so its backup matters only for a founding.
        host.admitted(|| backup.run().map(|outcome| outcome.map_err(|error| format!("{error:#}")))).await;
        Ok(())
    }

    /// Waits while an empty store would replace a lost file system, until the directory is back or the operator gives it up.
    async fn await_metadata_check(&self) -> Result<()> {
        let StoreConfig { dir, metadata_check: Some(check), .. } = &self.config else { return Ok(()) };
        while !has_store(dir) && !founding::is_ordered(dir) {
            let (problem, pause) = match check.obstacle(dir, &self.role.secret).await {
                None => break,
                Some(Obstacle::StoreIsLost(why)) if check.is_only_role => bail!(why),
                Some(Obstacle::StoreIsLost(why)) => (why, ORDER_POLL_INTERVAL),
                Some(Obstacle::ManagerIsSilent(why)) => (why, MANAGER_POLL_INTERVAL),
            };
            self.set_problem(problem);
            self.started.cancel();
            sleep(pause).await;
        }
        Ok(())
    }

    async fn open_store(&self) -> Result<Arc<Store>, StoreError> {
        let (dir, options) = (self.config.dir.clone(), self.config.options.clone());
        let store = match &self.host {
            Some(host) => host.open(options).await?,
            // Data that vanish under a running node are not a first start. A metadata server has checked that already.
            None if self.started.is_cancelled()
                && !has_store(&dir)
                && self.config.metadata_check.is_none() =>
            {
                return Err(StoreError::Failed("its files have disappeared".into()));
            }
            None => {
                let opened = tokio::task::spawn_blocking(move || Store::open(&dir, options)).await;
                opened.map_err(|error| StoreError::Failed(error.to_string()))??
            }
        };
        claim::claim(&self.config.dir, self.role.cluster);
        *lock(&self.open) = Arc::downgrade(&store);
        lock(&self.problem).clear();
        Ok(store)
    }

    /// Whether the node continues without this store for now. `delay` is the next pause.
    fn can_retry(&self, error: &StoreError, delay: Duration) -> bool {
        let has_started = self.started.is_cancelled();
        match error {
            // Requests in flight keep a failed store open for a moment. If it stays open, only a new process helps.
            StoreError::InUse(_) => has_started && delay < REOPEN_DELAYS.most,
            StoreError::Io { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
                has_started
            }
            StoreError::Io { .. } | StoreError::Failed(_) | StoreError::Corrupt(_) => {
                has_started || self.host.is_some()
            }
            _ => has_started,
        }
    }

    /// Runs the role on an open store, and closes it. Returns the store's failure, if that has ended the role.
    async fn use_store(
        &self,
        store: Arc<Store>,
        stop: &CancellationToken,
        prepare: &impl Fn(&ControlRole, &Arc<Store>, &CancellationToken) -> StartRole,
    ) -> Result<Option<StoreError>> {
        let closing = stop.child_token();
        let (failure, on_failure) = (store.failure(), closing.clone());
        tokio::spawn(closing.clone().run_until_cancelled_owned(failure.map(move |_| on_failure.cancel())));
        let start = prepare(&self.role, &store, &closing);
        let ended = if self.host.is_some() {
            self.started.cancel();
            let files = self.config.files.as_deref().map(|path| (path, &self.role.secret));
            let serve = |term| {
                self.serve(&store, &start, term).map(|ended| {
                    ended.map_err(|error| {
                        *lock(&self.problem) = format!("{error:#}");
                        format!("{error:#}")
                    })
                })
            };
            firefly_group::serve_while_leader(&store, &closing, files, serve).await;
            Ok(())
        } else {
            self.serve(&store, &start, closing.clone()).await
        };
        closing.cancel();
        let failure = store.failure().now_or_never().filter(|_| !stop.is_cancelled());
        // Closing writes a checkpoint, which blocks.
        tokio::task::spawn_blocking(move || drop((start, store))).await?;
        if failure.is_some() { Ok(failure) } else { ended.map(|()| None) }
    }

    /// Serves until `stop` fires or the role ends, except while the store is known not to be the cluster's.
    async fn serve(&self, store: &Arc<Store>, start: &StartRole, stop: CancellationToken) -> Result<()> {
        let dir = &self.config.dir;
        while !stop.is_cancelled() {
            let is_ordered = founding::is_ordered(dir);
            // Clients find metadata servers through the manager, whose founding covers them.
            let has_record = self.role.role != "meta";
            let record = if has_record { Some(Record::establish(store, is_ordered).await?) } else { None };
            if is_ordered {
                founding::finish_order(dir)?;
            }
            let ordered = async {
                while record.is_none_or(|record| record.founding.is_confirmed) || !founding::is_ordered(dir) {
                    sleep(ORDER_POLL_INTERVAL).await;
                }
            };
            if record.is_some_and(|record| record.is_superseded) {
                self.set_problem(format!(
                    "it has started empty, but other machines have used an earlier {} of this cluster, so it does not \
                     serve. Stop this node, move its control plane's data directories away, and run `ff store \
                     restore`; see docs/high-availability.md, \"Reinstalled machines\"",
                    self.role.role
                ));
                self.started.cancel();
                stop.run_until_cancelled(ordered).await;
                continue;
            }
            let (run, superseded) = (stop.child_token(), Arc::new(Notify::new()));
            let directory = self.directory(store, record, &superseded);
            let mut task = start(Term { store: store.clone(), stop: run.clone(), directory }).await?;
            lock(&self.problem).clear();
            self.started.cancel();
            let superseded = tokio::select! {
                ended = &mut task => return ended,
                () = ordered => None,
                () = superseded.notified() => record,
            };
            run.cancel();
            task.await?;
            if let Some(record) = superseded {
                record.supersede(store).await?;
            }
        }
        Ok(())
    }

    fn directory(
        &self,
        store: &Arc<Store>,
        record: Option<Record>,
        superseded: &Arc<Notify>,
    ) -> Arc<dyn Directory> {
        let own = Server { id: self.role.id(), address: self.role.server.clone() };
        let Some(Record { founding, .. }) = record else { return Arc::new(own) };
        Arc::new(FoundedDirectory {
            servers: match self.host {
                Some(_) => Arc::new(Servers::new(store, own, &self.role.secret)),
                None => Arc::new(own),
            },
            founding: proto::Founding {
                cluster_id: self.role.cluster.to_string(),
                role: self.role.role.to_owned(),
                time_ms: founding.time_ms,
                is_confirmed: founding.is_confirmed,
            },
            member_address: self.host.as_ref().map(|host| host.address().to_owned()).unwrap_or_default(),
            superseded: superseded.clone(),
        })
    }

    fn set_problem(&self, problem: String) {
        let mut known = lock(&self.problem);
        if *known != problem {
            tracing::error!("{}: {problem}", self.role.role);
            *known = problem;
        }
    }

    fn readiness(&self) -> Readiness {
        let (problem, store) = (lock(&self.problem).clone(), lock(&self.open).upgrade());
        let member_problem = self.host.as_ref().map(|host| host.problem()).unwrap_or_default();
        match store {
            _ if !member_problem.is_empty() => Readiness::Waits(member_problem),
            Some(store) if !store.leads() && store.has_leader() => Readiness::StandsBy,
            Some(store) if !store.leads() => {
                Readiness::Waits("no leader; a majority of the members must be running".into())
            }
            _ if !problem.is_empty() => Readiness::Waits(problem),
            None => Readiness::Waits("its store is not open".into()),
            Some(_) if self.host.is_some() => Readiness::Leads,
            Some(_) => Readiness::Serves,
        }
    }

    /// Registers the store's metrics and the role's `/readyz` status.
    fn register_metrics(self: &Arc<Self>) {
        let (sampled, observed, role) = (self.clone(), self.clone(), self.role.role);
        let collector = firefly_metrics::register_collector(move || {
            let store = lock(&sampled.open).upgrade();
            async move {
                match store {
                    Some(store) => store.samples(role).await,
                    None => Vec::new(),
                }
            }
        });
        collector.keep_forever();
        firefly_metrics::register_readiness(role, move || observed.readiness()).keep_forever();
    }
}
