//! The node's part in health checks: its description for `ff doctor`, and the cluster's status for commands and the
//! web UI.

use crate::config::NodeConfig;
use crate::members::{self, Role};
use firefly_context::{ClusterDescription, Context, SOURCE_PREFIX};
use firefly_doctor::status::{self, Facts, Group, Membership};
use firefly_doctor::stop::Orders;
use firefly_doctor::{Host, Plan, Port, PortKind};
use firefly_net::Identity;
use firefly_proto::scheduler::{GetHealthReply, HealthProblem};
use firefly_types::{ClusterSecret, lock};
use futures::future::join_all;
use scheduler_server::{HEALTH_REFRESH_INTERVAL, HealthSource};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio_util::sync::CancellationToken;

/// Asks the cluster's servers and the members of its control plane.
pub async fn facts(context: &Context) -> Facts {
    let cluster = &context.cluster;
    let present = [cluster.has_manager(), cluster.has_file_system(), cluster.has_scheduler()];
    let group = async |role: Role| {
        let mut waiting = Vec::new();
        let membership = match members::health(context, role).await {
            Ok(None) => Membership::NotReplicated,
            Ok(Some(health)) => {
                waiting = health.waiting;
                Membership::Known { leader: health.leader, members: health.members }
            }
            Err(error) => Membership::Unknown(format!("{error:#}")),
        };
        Group { role: role.name(), membership, waiting }
    };
    let roles = Role::ALL.into_iter().zip(present).filter(|(_, is_present)| *is_present);
    status::gather(context, join_all(roles.map(|(role, _)| group(role)))).await
}

/// What `config` makes of this machine. `name` identifies the configuration in a bug report.
pub fn host(config: &NodeConfig, name: &Path) -> Host {
    let server = |role: &str, listen: SocketAddr| Port {
        number: listen.port(),
        kind: PortKind::Server,
        role: role.into(),
    };
    let control = [
        config.manager.as_ref().map(|s| ("manager", s.listen, &s.member, &s.data_dir)),
        config.meta.as_ref().map(|s| ("meta", s.listen, &s.member, &s.data_dir)),
        config.scheduler.as_ref().map(|s| ("scheduler", s.listen, &s.member, &s.data_dir)),
    ];
    let (mut ports, mut plan) = (Vec::new(), Plan::default());
    for (role, listen, member, data_dir) in control.into_iter().flatten() {
        ports.push(server(role, listen));
        let member = member.as_ref().map(|member| server(&format!("{role} member"), member.listen));
        ports.extend(member.map(|port| Port { kind: PortKind::Member, ..port }));
        plan.data_dirs.push(data_dir.clone());
    }
    if let Some(storage) = &config.storage {
        ports.push(server("storage", storage.listen));
        plan.disks
            .extend(storage.data_dir.iter().chain(storage.disks.iter().map(|disk| &disk.data_dir)).cloned());
    }
    plan.data_dirs.extend(config.agent.as_ref().map(|agent| agent.data_dir.clone()));
    plan.agent = config.agent.is_some();
    plan.address = address(config).filter(|ip| !ip.is_unspecified());
    plan.mount_source = Some(format!("{SOURCE_PREFIX}{}", config.cluster_id));
    let etcd_password = config.etcd.as_ref().and_then(|etcd| etcd.password_file.clone());
    let default_s3 = std::env::home_dir().map(|home| home.join(".aws/credentials"));
    let named_s3 = std::env::var_os("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let secret_files =
        [Some(config.secret_file.clone()), config.backup_credentials_file.clone(), etcd_password];
    Host {
        plan,
        ports,
        // Serialised again, because a comment in the file may hold anything.
        configs: [(name.display().to_string(), config.to_toml().unwrap_or_default())].into(),
        secret_files: secret_files.into_iter().chain([default_s3, named_s3]).flatten().collect(),
        ..Host::default()
    }
}

/// The address on which the node's servers listen, or else that of its ranks.
fn address(config: &NodeConfig) -> Option<IpAddr> {
    let of_agent = |address: &str| address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    config.listens().first().map(SocketAddr::ip).or_else(|| Some(of_agent(&config.agent.as_ref()?.address)))
}

/// Starts the diagnostics service, unless the node is part of a cluster on one machine.
pub(crate) fn serve(
    config: &NodeConfig,
    file: &Path,
    identity: Identity,
    orders: Orders,
    stop: &CancellationToken,
) {
    let is_local_agent = config.agent.as_ref().is_some_and(|agent| agent.address == "localhost");
    let Some(ip) = address(config).filter(|ip| !ip.is_loopback() && !is_local_agent) else { return };
    let mut host = host(config, file);
    host.plan.is_daemon = true;
    host.stop_orders = Some(orders);
    // Without systemd, the log is usually a file.
    host.logs.push("/proc/self/fd/2".into());
    firefly_doctor::serve(host, identity, SocketAddr::new(ip, firefly_doctor::PORT), stop.clone());
}

/// The cluster as the roles of `config` reach it.
pub(crate) fn context(config: &NodeConfig, state: &Path, secret: &ClusterSecret) -> Context {
    let (own, meta, storage) = (config.scheduler.as_ref(), config.meta.as_ref(), config.storage.as_ref());
    let manager =
        own.and_then(|s| s.manager.as_ref()).or(meta.map(|s| &s.manager)).or(storage.map(|s| &s.manager));
    let scheduler = own.map(|s| s.advertise.clone().unwrap_or_else(|| s.listen.to_string()));
    let described = firefly_types::config::load::<ClusterDescription>(&state.join("cluster.toml"));
    let cluster = described.ok().filter(|cluster| cluster.cluster_id == config.cluster_id);
    let cluster = cluster.unwrap_or_else(|| ClusterDescription {
        cluster_id: config.cluster_id.clone(),
        manager: manager.cloned().unwrap_or_default(),
        scheduler: scheduler.or(config.agent.as_ref().map(|s| s.scheduler.clone())).unwrap_or_default(),
        ..ClusterDescription::default()
    });
    // The process has opened its network already.
    let cluster = ClusterDescription { net: config.net.clone(), ..cluster };
    Context { state: state.to_owned(), json: false, cluster, secret: secret.clone(), has_token: false }
}

/// The problems of `ff status --check` for users and the web UI. A request never waits for the servers.
pub(crate) fn for_users(config: NodeConfig, state: PathBuf, secret: ClusterSecret) -> HealthSource {
    #[derive(Default)]
    struct Cache {
        verdict: Option<(Instant, GetHealthReply)>,
        is_refreshing: bool,
    }
    let cache = Arc::new(Mutex::new(Cache::default()));
    HealthSource(Arc::new(move |max_age| {
        let mut cached = lock(&cache);
        let is_due = cached.verdict.as_ref().is_none_or(|(at, _)| at.elapsed() > HEALTH_REFRESH_INTERVAL);
        if is_due && !cached.is_refreshing {
            let context = context(&config, &state, &secret);
            let cache = cache.clone();
            // Its own thread keeps the requests and the judgement off the scheduler's runtime.
            let refresh = move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let verdict = runtime.ok().map(|runtime| {
                    let facts = runtime.block_on(facts(&context));
                    let (verdict, damaged_files) = (status::judge(&facts), status::damage::lines(&facts));
                    let problems = verdict
                        .problems
                        .iter()
                        .map(|it| HealthProblem { text: it.to_string(), is_failure: it.is_failure })
                        .collect();
                    (
                        Instant::now(),
                        GetHealthReply { problems, next_failure: verdict.next_failure, damaged_files },
                    )
                });
                *lock(&cache) = Cache { verdict, is_refreshing: false };
            };
            cached.is_refreshing = std::thread::Builder::new().spawn(refresh).is_ok();
        }
        cached.verdict.clone().filter(|(at, _)| at.elapsed() < max_age).map(|(_, verdict)| verdict)
    }))
}
