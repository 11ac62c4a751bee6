//! A control plane role, replicated or not: its store, leadership and service discovery.

use crate::claim;
use anyhow::{Context as _, Result};
use firefly_control::{Directory, own_address};
use firefly_etcd::{Site, announce};
use firefly_group::{MemberSettings, Servers};
use firefly_metrics::Readiness;
use firefly_proto::store::Server;
use firefly_store::{Store, StoreOptions};
use firefly_types::{ClusterId, ClusterSecret};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A future that completes when a role stops.
pub(crate) type RoleTask = futures::future::BoxFuture<'static, Result<()>>;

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

    /// Opens the role's store, as a member of its group if it is replicated. The `files` directory is replicated with
    /// the store.
    pub(crate) async fn open(
        &self,
        dir: &Path,
        files: Option<&Path>,
        options: StoreOptions,
        stop: &CancellationToken,
    ) -> Result<Arc<Store>> {
        claim::check(dir, self.cluster)?;
        let store = if let Some(member) = &self.member {
            let (server, secret) = (&self.server, &self.secret);
            firefly_group::open(dir, files, options, member, server, secret, stop).await?
        } else {
            let path = dir.to_owned();
            let opened = tokio::task::spawn_blocking(move || Store::open(&path, options)).await?;
            opened.with_context(|| format!("cannot open the store {}", dir.display()))?
        };
        claim::claim(dir, self.cluster);
        self.register_metrics(&store);
        Ok(store)
    }

    /// Registers the store's metrics and the role's `/readyz` status.
    fn register_metrics(&self, store: &Arc<Store>) {
        let (sampled, observed, role) = (Arc::downgrade(store), Arc::downgrade(store), self.role);
        let collector = firefly_metrics::register_collector(move || {
            let store = sampled.upgrade();
            async move {
                match store {
                    Some(store) => store.samples(role).await,
                    None => Vec::new(),
                }
            }
        });
        collector.keep_forever();
        let is_replicated = self.member.is_some();
        let readiness = firefly_metrics::register_readiness(role, move || match observed.upgrade() {
            None => Readiness::Waits("it has stopped".into()),
            Some(store) if store.leads() && is_replicated => Readiness::Leads,
            Some(store) if store.leads() => Readiness::Serves,
            Some(store) if store.has_leader() => Readiness::StandsBy,
            Some(_) => Readiness::Waits("no leader; a majority of the members must be running".into()),
        });
        readiness.keep_forever();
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

    /// The service directory through which clients find the role's servers.
    pub(crate) fn directory(&self, store: &Arc<Store>) -> Arc<dyn Directory> {
        let own = Server { id: self.id(), address: self.server.clone() };
        match self.member {
            Some(_) => Arc::new(Servers::new(store, own, &self.secret)),
            None => Arc::new(own),
        }
    }
}

/// Runs `serve` whenever this member is the leader. The `files` directory is replicated with the store.
pub(crate) fn serve_while_leader<F: Future<Output = Result<()>> + Send + 'static>(
    store: Arc<Store>,
    files: Option<PathBuf>,
    role: &ControlRole,
    stop: &CancellationToken,
    serve: impl FnMut(Arc<Store>, CancellationToken) -> F + Send + 'static,
) -> RoleTask {
    let (stop, secret) = (stop.clone(), role.secret.clone());
    Box::pin(async move {
        let files = files.as_deref().map(|path| (path, &secret));
        let ended = firefly_group::serve_while_leader(store.clone(), stop, files, serve).await;
        // Closing writes a checkpoint, which blocks.
        tokio::task::spawn_blocking(move || drop(store)).await?;
        ended
    })
}
