//! A role that can be one of several: its store, when it serves, and how others find it.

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

/// What waits for a role's end.
pub(crate) type Ending = futures::future::BoxFuture<'static, Result<()>>;

/// A role that can be one of several, as the others and its clients see it.
#[derive(Clone)]
pub(crate) struct Place {
    role: &'static str,
    pub(crate) member: Option<MemberSettings>,
    /// Where the role answers while it leads.
    server: String,
    cluster: ClusterId,
    secret: ClusterSecret,
}

impl Place {
    pub(crate) fn new(
        role: &'static str,
        listen: SocketAddr,
        advertise: Option<&str>,
        member: Option<MemberSettings>,
        (cluster, secret): (ClusterId, &ClusterSecret),
    ) -> Self {
        // One that listens on every interface is on the machine that the other members dial.
        let beside = member.as_ref().map(|m| m.advertise.clone().unwrap_or_else(|| m.listen.to_string()));
        let beside = || Some(format!("{}:{}", beside.as_ref()?.rsplit_once(':')?.0, listen.port()));
        let server = own_address(listen, advertise, &[]).or_else(beside).unwrap_or_default();
        Self { role, member, server, cluster, secret: secret.clone() }
    }

    fn id(&self) -> u64 {
        self.member.as_ref().map_or(1, |member| member.id)
    }

    /// Opens the role's store, as a member of its group if it has one. `files`: a folder that goes with the store.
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
            let folder = dir.to_owned();
            let opened = tokio::task::spawn_blocking(move || Store::open(&folder, options)).await?;
            opened.with_context(|| format!("cannot open the store {}", dir.display()))?
        };
        claim::claim(dir, self.cluster);
        self.tell_of(&store);
        Ok(store)
    }

    /// Has metrics and `/readyz` tell of the store, and so of the role.
    fn tell_of(&self, store: &Arc<Store>) {
        let (told, stands, role) = (Arc::downgrade(store), Arc::downgrade(store), self.role);
        let tells = firefly_metrics::register_collector(move || {
            let store = told.upgrade();
            async move {
                match store {
                    Some(store) => store.samples(role).await,
                    None => Vec::new(),
                }
            }
        });
        tells.keep_forever();
        let is_one_of_several = self.member.is_some();
        let stands = firefly_metrics::register_readiness(role, move || match stands.upgrade() {
            None => Readiness::Waits("it has stopped".into()),
            Some(store) if store.leads() && is_one_of_several => Readiness::Leads,
            Some(store) if store.leads() => Readiness::Serves,
            Some(store) if store.has_leader() => Readiness::StandsBy,
            Some(_) => Readiness::Waits("no leader; a majority of the members must be running".into()),
        });
        stands.keep_forever();
    }

    /// Shows the role in a site's etcd. `settings`: what became of those that stand there.
    pub(crate) fn show(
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

    /// What tells clients where the role can answer.
    pub(crate) fn directory(&self, store: &Arc<Store>) -> Arc<dyn Directory> {
        let own = Server { id: self.id(), address: self.server.clone() };
        match self.member {
            Some(_) => Arc::new(Servers::new(store, own, &self.secret)),
            None => Arc::new(own),
        }
    }
}

/// Has one of several serve whenever its store leads. `files`: a folder that goes with the store.
pub(crate) fn when_it_leads<F: Future<Output = Result<()>> + Send + 'static>(
    store: Arc<Store>,
    files: Option<PathBuf>,
    place: &Place,
    stop: &CancellationToken,
    serve: impl FnMut(Arc<Store>, CancellationToken) -> F + Send + 'static,
) -> Ending {
    let (stop, secret) = (stop.clone(), place.secret.clone());
    Box::pin(async move {
        let files = files.as_deref().map(|folder| (folder, &secret));
        let ended = firefly_group::serve_while_leader(store.clone(), stop, files, serve).await;
        // Closing writes a checkpoint, which blocks.
        tokio::task::spawn_blocking(move || drop(store)).await?;
        ended
    })
}
