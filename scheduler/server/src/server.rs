//! The daemon's life.

use crate::account_watch::AccountWatch;
use crate::actor::{self, Handle, View};
use crate::auth::{Access, Audit, Gate, Guard, JobTokens, Keys, Tokens};
use crate::config::SchedulerConfig;
use crate::diagnoses::Diagnoses;
use crate::error::SchedulerError;
use crate::events::EventLog;
use crate::gateway::{Agents, Gateway, Newest};
use crate::goodput::Goodput;
use crate::input::Inputs;
use crate::journal::Journal;
use crate::limits::{Limits, Streams};
use crate::logs::{JobLogs, LogOwner};
use crate::metrics::{self, Counts};
use crate::notify::Notifier;
use crate::page::Site;
use crate::pins::Pins;
use crate::service::Service;
use crate::stacks::Stacks;
use crate::traces::Traces;
use crate::tunnels::Tunnels;
use crate::usage::LiveUsage;
use firefly_control::{Directory, Link, Timed, directory};
use firefly_metrics::names::LOGS_KEPT;
use firefly_proto::methods::SCHEDULER;
use firefly_proto::scheduler::agent_gateway_server::AgentGatewayServer;
use firefly_proto::scheduler::scheduler_server::SchedulerServer;
use firefly_proto::store::Server;
use firefly_store::{Store, StoreOptions};
use scheduler_core::{Core, Job};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The interval at which each user's logs are checked against their limit.
const SWEEP: Duration = Duration::from_secs(10);

/// A scheduler that serves.
#[derive(Debug)]
pub struct Running {
    pub addr: SocketAddr,
    task: JoinHandle<()>,
}

impl Running {
    /// Returns when the daemon has ended and its folder is free for the next one.
    pub async fn wait(self) {
        // The task ends by its token; a panic in it has been reported by the runtime.
        let _ = self.task.await;
    }
}

/// Starts a scheduler and returns once it listens. It runs until `stop` fires, and fires `stop`
/// itself if its state can no longer be written.
pub async fn serve(config: SchedulerConfig, stop: CancellationToken) -> Result<Running, SchedulerError> {
    let dir = config.data_dir.join("store");
    let made = |source| SchedulerError::Folder { path: config.data_dir.display().to_string(), source };
    std::fs::create_dir_all(&config.data_dir).map_err(made)?;
    let opened = tokio::task::spawn_blocking(move || Store::open(&dir, StoreOptions::default())).await;
    let store = opened.map_err(|e| SchedulerError::Damaged(e.to_string()))??;
    let alone = Server { id: 1, address: config.listen.to_string() };
    serve_on(store, config, Arc::new(alone), stop).await
}

/// As [`serve`], on a store that is open and leads. `servers` tells clients who else may.
pub async fn serve_on(
    store: Arc<Store>,
    config: SchedulerConfig,
    servers: Arc<dyn Directory>,
    stop: CancellationToken,
) -> Result<Running, SchedulerError> {
    config.policy.validate().map_err(SchedulerError::Policy)?;
    let folder = |source| SchedulerError::Folder { path: config.data_dir.display().to_string(), source };
    std::fs::create_dir_all(&config.data_dir).map_err(folder)?;
    let logs =
        Arc::new(JobLogs::open(config.data_dir.join("logs"), config.log_bytes_per_job).map_err(folder)?);
    let backups = firefly_group::backups(&store, &config.secret);
    let opened = tokio::task::spawn_blocking(move || Journal::load(store));
    let (journal, loaded) = opened.await.map_err(|e| SchedulerError::Damaged(e.to_string()))??;
    let mut events =
        EventLog::open(&config.data_dir.join("events"), config.event_log_bytes).map_err(folder)?;
    let now = actor::now();
    events.begin(now, config.policy.clone(), loaded.records.clone());
    let core = Core::restore(config.policy.clone(), loaded.records, now);
    let listen = |source| SchedulerError::Listen { address: config.listen, source };
    let listener = TcpListener::bind(config.listen)
        .await
        .and_then(firefly_types::listen::with_max_backlog)
        .map_err(listen)?;
    let addr = listener.local_addr().map_err(listen)?;

    let counts = Arc::new(Counts::new(&core));
    let access = if journal.is_empty() { Access::of_new_cluster() } else { loaded.access };
    let (people, known) = watch::channel(Arc::new(Tokens::of(loaded.tokens).with_access(access)));
    let files = config.files.as_ref().map(|manager| Link::open(manager, &config.secret)).transpose()?;
    let keys = files.clone().map(|manager| Keys::start(manager, known.clone(), &stop));
    let job_tokens = JobTokens::of(&core);
    let gate = Gate::new(&config.secret, known, job_tokens.clone(), keys.clone());
    let stacks = Stacks::new(logs.dir().to_owned());
    let state = actor::State {
        job_tokens,
        diagnoses: Diagnoses::new(&core, loaded.diagnoses, stacks.clone(), now),
        notifier: Notifier::new(&core, logs.clone(), config.secret.clone()),
        goodput: Goodput::restore(loaded.goodput, &core),
        core,
        journal,
        checkpoints: loaded.checkpoints,
        stacks: stacks.clone(),
        control_users: Default::default(),
        uses: LiveUsage::default(),
        checks: crate::actor::Checks::new(),
        unavailable: crate::actor::Unavailable::new(),
        refused_copies: Default::default(),
        events,
        logs: logs.clone(),
        secret: config.secret.clone(),
        audit: Audit::of(loaded.acts),
        counts: counts.clone(),
        people,
    };
    let (handle, actor) = actor::spawn(state, stop.clone());
    tokio::spawn(sweep_logs(handle.clone(), logs.clone(), config.log_bytes_per_user, stop.clone()));
    let file_access = config.files.clone().zip(keys.clone()).and_then(|(manager, keys)| {
        let cluster = config.cluster.as_ref()?.cluster_id.parse().ok()?;
        let identity =
            firefly_net::Identity { cluster, secret: config.secret.clone(), name: "scheduler".into() };
        Some((fs3_client::ClientOptions::new(manager, identity), keys))
    });
    tokio::spawn(
        stop.clone().run_until_cancelled_owned(crate::fencing::run(handle.clone(), file_access.clone())),
    );
    let pins = file_access.map(|(options, keys)| Pins::new(options, keys, handle.clone()));
    if let Some(pins) = &pins {
        tokio::spawn(stop.clone().run_until_cancelled_owned(pins.clone().maintain()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(pins.clone().take_deferred()));
    }
    let (inputs, traces, tunnels) = (Inputs::default(), Traces::default(), Tunnels::default());
    let accounts = AccountWatch::new(gate.clone(), handle.clone());
    tokio::spawn(stop.clone().run_until_cancelled_owned(accounts.clone().run()));
    let service = Arc::new(Service {
        forecasts: crate::forecast::Forecasts::new(handle.clone()),
        accounts,
        inputs: inputs.clone(),
        traces: traces.clone(),
        stacks: stacks.clone(),
        tunnels: tunnels.clone(),
        actor: handle.clone(),
        logs: logs.clone(),
        policy_file: config.policy_file.clone(),
        check_file: config.check_file,
        policy_over: config.policy_over.clone(),
        numbering: tokio::sync::Mutex::default(),
        gate: gate.clone(),
        pins,
        page: config.page.clone(),
        health: config.health.clone(),
        cluster: config.cluster.clone(),
        stop: stop.clone(),
    });
    let limits = Limits { actor: handle.clone(), streams: Streams::default() };
    if let Some(page) = &config.page {
        let (service, actor, gate, logs) = (service.clone(), handle.clone(), gate.clone(), logs.clone());
        page.show(Some(Site {
            service,
            actor,
            gate,
            logs,
            stop: stop.clone(),
            overview: Default::default(),
            files,
            streams: limits.streams.clone(),
            volume: Default::default(),
        }));
    }
    let timed = Timed::new(&SCHEDULER);
    let offer = {
        let (actor, logs, counts, timed) = (handle.clone(), logs.clone(), counts.clone(), timed.clone());
        firefly_metrics::register_collector(move || {
            let (actor, logs, counts) = (actor.clone(), logs.clone(), counts.clone());
            let mut samples = timed.samples("scheduler");
            async move {
                // A scheduler that stops has nothing more to say.
                let seen = actor.query(move |view| metrics::samples(view, &counts)).await;
                samples.extend(seen.unwrap_or_default());
                samples.push(LOGS_KEPT.counts(&[], logs.sizes().values().sum()));
                samples
            }
        })
    };
    let gateway = Gateway {
        counts,
        inputs,
        traces,
        stacks,
        tunnels,
        actor: handle,
        logs,
        stop: stop.clone(),
        sessions: 1.into(),
        newest: Newest::default(),
        agents: Agents::default(),
        keys,
    };
    let incoming = firefly_control::accept_connections(listener, &config.secret);
    let server = tonic::transport::Server::builder()
        // A node or a person whose machine vanished is noticed, however quiet the stream.
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(10)))
        .layer(timed)
        // Before all of them, so that none can be forgotten.
        .layer(Guard(gate))
        .layer(limits)
        .add_service(SchedulerServer::from_arc(service))
        .add_service(AgentGatewayServer::new(gateway))
        .add_service(backups)
        .add_service(directory(servers, &config.secret));
    let task = tokio::spawn(async move {
        let _offer = offer;
        let serve = |connections, signal| server.serve_with_incoming_shutdown(connections, signal);
        if let Err(error) = firefly_control::serve_until_stopped(incoming, stop.clone(), serve).await {
            tracing::error!(%error, "the scheduler's gRPC server failed");
        }
        stop.cancel();
        if let Some(page) = config.page {
            page.show(None);
        }
        // The store's folder is free once the actor has let go of it.
        let _ = actor.await;
    });
    tracing::info!(%addr, "the scheduler is listening");
    Ok(Running { addr, task })
}

/// Keeps the logs of each user's jobs within their limit.
async fn sweep_logs(actor: Handle, logs: Arc<JobLogs>, most_bytes: u64, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(SWEEP) => {}
        }
        let sizes = logs.sizes();
        if sizes.values().sum::<u64>() <= most_bytes {
            continue;
        }
        let look = move |view: View<'_>| {
            let owner = |j: &Job| LogOwner {
                ended: j.state.is_final().then_some(j.ended_unix_ms),
                job: j.id,
                user: j.spec.user.clone(),
            };
            sizes.keys().filter_map(|id| view.core.job(*id)).map(owner).collect()
        };
        let Ok(owners) = actor.query(look).await else { return };
        let logs = logs.clone();
        // A panic in it has been reported.
        let _ = tokio::task::spawn_blocking(move || logs.sweep(owners, most_bytes)).await;
    }
}
