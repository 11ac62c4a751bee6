//! How each role is started.

use crate::config::{
    AgentSection, ManagerSection, MetaSection, NodeConfig, SchedulerSection, StorageSection,
};
use crate::empty_start::store_options;
use crate::place::{Ending, Place, when_it_leads};
use crate::site;
use anyhow::Result;
use firefly_context::SOURCE_PREFIX;
use firefly_control::Directory;
use firefly_etcd::Site;
use firefly_net::Identity;
use firefly_store::{BackupPlace, Store, StoreOptions};
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_mgmtd::{MgmtdConfig, MgmtdSettings};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// What the roles of a node have in common.
pub(crate) struct Node {
    pub(crate) cluster: ClusterId,
    pub(crate) secret: ClusterSecret,
    pub(crate) site: Option<Site>,
    pub(crate) backups: Option<BackupPlace>,
    pub(crate) stop: CancellationToken,
}

impl Node {
    fn identity(&self, name: String) -> Identity {
        Identity { cluster: self.cluster, secret: self.secret.clone(), name }
    }

    fn backup(&self, role: &str) -> Option<BackupPlace> {
        self.backups.as_ref().map(|all| NodeConfig::backup_in(all, self.cluster, role))
    }

    pub(crate) async fn manager(&self, section: ManagerSection) -> Result<Ending> {
        let (listen, advertise) = (section.listen, section.advertise.as_deref());
        let place = Place::new("manager", listen, advertise, section.member, (self.cluster, &self.secret));
        let wanted = MgmtdConfig {
            listen,
            data_dir: section.data_dir,
            identity: self.identity("manager".into()),
            settings: section.settings,
        };
        let dir = wanted.data_dir.clone();
        let options = store_options(
            &wanted.data_dir,
            &dir,
            place.member.as_ref(),
            self.backup("manager"),
            StoreOptions::default(),
        )
        .await?;
        let store = place.open(&dir, None, options, &self.stop).await?;
        let mut settings = watch::channel(wanted.settings.clone()).1;
        if let Some(site) = &self.site {
            let (newest, said) = site::take_settings(site, &dir, wanted.settings.clone());
            settings = newest;
            place.show(site, &store, said, &self.stop);
        }
        let directories = place.clone();
        let begin = move |store, stop| {
            let directory = directories.directory(&store);
            manage(store, wanted.clone(), directory, settings.clone(), stop)
        };
        Ok(match place.member {
            None => begin(store, self.stop.clone()).await?,
            Some(_) => {
                let serve = move |store, stop| {
                    let managing = begin(store, stop);
                    async move { managing.await?.await }
                };
                when_it_leads(store, None, &place, &self.stop, serve)
            }
        })
    }

    pub(crate) async fn meta(&self, section: MetaSection) -> Result<Ending> {
        let advertise = section.settings.advertise.as_deref();
        let place =
            Place::new("meta", section.listen, advertise, section.member, (self.cluster, &self.secret));
        let wanted = fs3_meta::MetaConfig {
            node_id: NodeId(section.node_id),
            listen: section.listen,
            manager: section.manager,
            data_dir: section.data_dir,
            identity: self.identity(format!("meta n{}", section.node_id)),
            settings: section.settings,
        };
        let dir = wanted.data_dir.clone();
        let options = store_options(
            &wanted.data_dir,
            &dir,
            place.member.as_ref(),
            self.backup("meta"),
            wanted.settings.store(),
        )
        .await?;
        let store = place.open(&dir, None, options, &self.stop).await?;
        if let Some(site) = &self.site {
            place.show(site, &store, watch::channel(String::new()).1, &self.stop);
        }
        Ok(match place.member {
            None => {
                let chunks = fs3_meta::cluster_chunks(&wanted);
                let running = fs3_meta::serve_on(store, wanted, chunks, self.stop.clone()).await?;
                Box::pin(async move { Ok(running.stopped().await?) })
            }
            Some(_) => {
                let serve = move |store, stop| {
                    let chunks = fs3_meta::cluster_chunks(&wanted);
                    let running = fs3_meta::serve_on(store, wanted.clone(), chunks, stop);
                    async move { Ok(running.await?.stopped().await?) }
                };
                when_it_leads(store, None, &place, &self.stop, serve)
            }
        })
    }

    pub(crate) async fn storage(&self, section: StorageSection) -> Result<Ending> {
        let running = fs3_storage::serve(
            fs3_storage::StorageConfig {
                node_id: NodeId(section.node_id),
                listen: section.listen,
                advertise: section.advertise,
                manager: section.manager,
                data_dir: section.data_dir,
                identity: self.identity(format!("storage n{}", section.node_id)),
                capacity_bytes: section.capacity.map_or(u64::MAX, |c| c.0),
            },
            self.stop.clone(),
        )
        .await?;
        Ok(Box::pin(async move {
            running.stopped().await;
            Ok(())
        }))
    }

    /// `file`: the configuration, which is read again when the policy has changed.
    pub(crate) async fn scheduler(&self, section: SchedulerSection, file: &Path) -> Result<Ending> {
        let (listen, advertise) = (section.listen, section.advertise.as_deref());
        let place = Place::new("scheduler", listen, advertise, section.member, (self.cluster, &self.secret));
        let mut wanted =
            scheduler_server::SchedulerConfig::new(listen, section.data_dir, self.secret.clone());
        let certificate = match section.web_cert_file {
            Some(chain) => scheduler_server::Certificate::Of {
                key: section.web_key_file.unwrap_or_else(|| chain.clone()),
                chain,
            },
            None => scheduler_server::Certificate::Own(wanted.data_dir.join("page.pem")),
        };
        wanted.page =
            scheduler_server::Page::open(section.web_listen, listen, certificate, self.stop.clone()).await;
        wanted.files = section.manager;
        wanted.policy = section.policy;
        wanted.policy_file = Some(file.to_owned());
        wanted.event_log_bytes = section.event_log.map_or(wanted.event_log_bytes, |size| size.0);
        wanted.log_bytes_per_job = section.log_per_job.map_or(wanted.log_bytes_per_job, |size| size.0);
        wanted.log_bytes_per_user = section.log_per_user.map_or(wanted.log_bytes_per_user, |size| size.0);
        let dir = wanted.data_dir.join("store");
        let options = store_options(
            &wanted.data_dir,
            &dir,
            place.member.as_ref(),
            self.backup("scheduler"),
            StoreOptions::default(),
        )
        .await?;
        let logs = wanted.data_dir.join("logs");
        let store = place.open(&dir, Some(&logs), options, &self.stop).await?;
        if let Some(site) = &self.site {
            wanted.policy_over = Some(wanted.data_dir.join(site::TAKEN));
            place.show(site, &store, site::take_policy(site, &wanted, store.leading()), &self.stop);
        }
        if let Some(page) = wanted.page.as_ref().filter(|_| place.member.is_some()) {
            page.follow(&store, self.secret.clone(), self.stop.clone());
        }
        let directories = place.clone();
        let begin = move |store, stop| {
            let directory = directories.directory(&store);
            scheduler_server::serve_on(store, site::with_policy(&wanted), directory, stop)
        };
        Ok(match place.member {
            None => {
                let running = begin(store, self.stop.clone()).await?;
                Box::pin(async move {
                    running.wait().await;
                    Ok(())
                })
            }
            Some(_) => {
                let serve = move |store, stop| {
                    let running = begin(store, stop);
                    async move {
                        running.await?.wait().await;
                        Ok(())
                    }
                };
                when_it_leads(store, Some(logs), &place, &self.stop, serve)
            }
        })
    }

    pub(crate) async fn agent(&self, section: AgentSection) -> Result<Ending> {
        let mut wanted = firefly_agent::AgentConfig::new(
            NodeId(section.node_id),
            section.scheduler,
            // Ranks, which run in other folders, hear of files in it.
            std::path::absolute(section.data_dir)?,
            self.secret.clone(),
        );
        wanted.address = section.address;
        wanted.slots = section.slots;
        wanted.group = section.group;
        (wanted.limits, wanted.checks) = (section.limits, section.checks);
        wanted.mount_source = format!("{SOURCE_PREFIX}{}", self.cluster);
        wanted.boot_mounts = fs3_mount::mounts_at_boot(&wanted.mount_source);
        wanted.place = firefly_agent::Place { zone: section.zone, spine: section.spine, leaf: section.leaf };
        let running = firefly_agent::serve(wanted, self.stop.clone()).await?;
        Ok(Box::pin(async move {
            running.wait().await;
            Ok(())
        }))
    }
}

/// Starts a manager, which begins anew, as after a restart, when its settings change.
async fn manage(
    store: Arc<Store>,
    wanted: MgmtdConfig,
    directory: Arc<dyn Directory>,
    mut settings: watch::Receiver<MgmtdSettings>,
    stop: CancellationToken,
) -> Result<Ending> {
    let serve = move |settings: MgmtdSettings, stop: &CancellationToken| {
        let wanted = MgmtdConfig { settings, ..wanted.clone() };
        fs3_mgmtd::serve_on(store.clone(), wanted, directory.clone(), stop.clone())
    };
    let mut until = stop.child_token();
    let first = settings.borrow_and_update().clone();
    let mut running = serve(first, &until).await?;
    Ok(Box::pin(async move {
        let ended = loop {
            let finished = running.finished();
            tokio::pin!(finished);
            tokio::select! {
                ended = &mut finished => break ended,
                Ok(()) = settings.changed() => until.cancel(),
            }
            let ended = finished.await;
            if ended.is_err() || stop.is_cancelled() {
                break ended;
            }
            until = stop.child_token();
            let next = settings.borrow_and_update().clone();
            running = serve(next, &until).await?;
        };
        // The store closes with it, which writes a checkpoint and blocks.
        tokio::task::spawn_blocking(move || drop(serve)).await?;
        Ok(ended?)
    }))
}
