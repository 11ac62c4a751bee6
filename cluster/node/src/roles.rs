//! Startup of each role.

use crate::config::{
    AgentSection, ManagerSection, MetaSection, NodeConfig, SchedulerSection, StorageSection,
};
use crate::control_role::{ControlRole, RoleTask, StartRole, StoreConfig, Term};
use crate::lost_metadata::MetadataCheck;
use crate::{description, file_backup, site};
use anyhow::Result;
use firefly_context::SOURCE_PREFIX;
use firefly_control::Directory;
use firefly_etcd::Site;
use firefly_net::{Fabric, Identity};
use firefly_proto::scheduler::ClusterInfo;
use firefly_store::{BackupPlace, Store, StoreOptions};
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_mgmtd::{MgmtdConfig, MgmtdSettings};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// State shared by the roles of a node.
pub(crate) struct Node {
    pub(crate) cluster: ClusterId,
    pub(crate) secret: ClusterSecret,
    /// The directory of the secret's file.
    pub(crate) cluster_dir: std::path::PathBuf,
    pub(crate) shared_dir: Option<std::path::PathBuf>,
    pub(crate) site: Option<Site>,
    pub(crate) backups: Option<BackupPlace>,
    pub(crate) health: scheduler_server::HealthSource,
    pub(crate) stop: CancellationToken,
}

impl Node {
    fn identity(&self, name: String) -> Identity {
        Identity { cluster: self.cluster, secret: self.secret.clone(), name }
    }

    /// The store of a role that keeps it in `data_dir`, with the role's own part of the backup location.
    fn store(&self, role: &ControlRole, data_dir: &Path, options: StoreOptions) -> StoreConfig {
        let backup = self.backups.as_ref().map(|all| NodeConfig::backup_in(all, self.cluster, role.role));
        let options = StoreOptions { backup: backup.map(|place| (place, self.secret.clone())), ..options };
        StoreConfig {
            data_dir: data_dir.to_owned(),
            dir: data_dir.to_owned(),
            files: None,
            options,
            metadata_check: None,
        }
    }

    pub(crate) async fn manager(&self, section: ManagerSection) -> Result<RoleTask> {
        let (listen, advertise) = (section.listen, section.advertise.as_deref());
        let role =
            ControlRole::new("manager", listen, advertise, section.member, (self.cluster, &self.secret));
        let config = MgmtdConfig {
            listen,
            data_dir: section.data_dir,
            identity: self.identity("manager".into()),
            settings: section.settings,
        };
        let (store, site) = (self.store(&role, &config.data_dir, StoreOptions::default()), self.site.clone());
        let prepare =
            move |role: &ControlRole, store: &Arc<Store>, closing: &CancellationToken| -> StartRole {
                let (config, mut settings) = (config.clone(), watch::channel(config.settings.clone()).1);
                if let Some(site) = &site {
                    let (current, status) =
                        site::watch_manager_settings(site, &config.data_dir, config.settings.clone());
                    settings = current;
                    role.register_in_etcd(site, store, status, closing);
                }
                Box::new(move |Term { store, stop, directory }| {
                    Box::pin(manage(store, config.clone(), directory, settings.clone(), stop))
                })
            };
        role.run(store, &self.stop, prepare).await
    }

    /// `is_shared`: this node also runs a storage server or an agent.
    pub(crate) async fn meta(
        &self,
        section: MetaSection,
        is_shared: bool,
        check: MetadataCheck,
    ) -> Result<RoleTask> {
        let advertise = section.settings.advertise.as_deref();
        let role =
            ControlRole::new("meta", section.listen, advertise, section.member, (self.cluster, &self.secret));
        let config = fs3_meta::MetaConfig {
            node_id: NodeId(section.node_id),
            listen: section.listen,
            manager: section.manager,
            data_dir: section.data_dir,
            identity: self.identity(format!("meta n{}", section.node_id)),
            settings: section.settings,
        };
        // A single-machine cluster runs its other roles in other processes.
        let options = config.settings.store(!is_shared && !config.listen.ip().is_loopback());
        let store =
            StoreConfig { metadata_check: Some(check), ..self.store(&role, &config.data_dir, options) };
        let (site, cluster_dir) = (self.site.clone(), self.cluster_dir.clone());
        let prepare =
            move |role: &ControlRole, store: &Arc<Store>, closing: &CancellationToken| -> StartRole {
                if let Some(site) = &site {
                    role.register_in_etcd(site, store, watch::channel(String::new()).1, closing);
                }
                let (config, cluster_dir) = (config.clone(), cluster_dir.clone());
                Box::new(move |Term { store, stop, .. }| {
                    let backups = file_backup::trigger(Arc::downgrade(&store), cluster_dir.clone());
                    let running =
                        fs3_meta::serve_on(store, config.clone(), fs3_meta::cluster_chunks(&config), stop);
                    let inspector = Arc::new(crate::inspector::Fsck::new(&config));
                    Box::pin(async move {
                        let running = running.await?;
                        running.meta.set_inspector(inspector);
                        Ok(Box::pin(async move {
                            tokio::select! {
                                stopped = running.stopped() => Ok(stopped?),
                                never = backups => match never {},
                            }
                        }) as RoleTask)
                    })
                })
            };
        role.run(store, &self.stop, prepare).await
    }

    /// `file` is the configuration file, from which the server reloads its disks.
    pub(crate) async fn storage(
        &self,
        section: StorageSection,
        file: &Path,
        has_agent: bool,
    ) -> Result<RoleTask> {
        let (disks, location) = (section.checked_disks()?, section.location()?);
        let map_cache_bytes = section.map_cache_bytes(firefly_types::memory::usable_bytes(), has_agent);
        let config = fs3_storage::StorageConfig {
            node_id: disks[0].node_id,
            listen: section.listen,
            advertise: section.advertise,
            manager: section.manager,
            data_dir: disks[0].data_dir.clone(),
            identity: self.identity(format!("storage {}", disks[0].node_id)),
            capacity_bytes: section.capacity.map_or(u64::MAX, |c| c.0),
            map_cache_bytes,
        };
        let disks = crate::storage::watch_disks(file.to_owned(), disks);
        let running = fs3_storage::serve_disks(config, location, disks, self.stop.clone()).await?;
        Ok(Box::pin(async move {
            running.stopped().await;
            Ok(())
        }))
    }

    /// `file` is the configuration file, from which the scheduler reloads its policy.
    pub(crate) async fn scheduler(&self, section: SchedulerSection, file: &Path) -> Result<RoleTask> {
        let (listen, advertise) = (section.listen, section.advertise.as_deref());
        let role =
            ControlRole::new("scheduler", listen, advertise, section.member, (self.cluster, &self.secret));
        let mut config =
            scheduler_server::SchedulerConfig::new(listen, section.data_dir, self.secret.clone());
        let certificate = match section.web_cert_file {
            Some(chain) => scheduler_server::Certificate::Of {
                key: section.web_key_file.unwrap_or_else(|| chain.clone()),
                chain,
            },
            None => scheduler_server::Certificate::Own(config.data_dir.join("page.pem")),
        };
        config.page =
            scheduler_server::Page::open(section.web_listen, listen, certificate, self.stop.clone()).await;
        config.health = Some(self.health.clone());
        config.files = section.manager;
        config.cluster = Some(ClusterInfo {
            cluster_id: self.cluster.to_string(),
            shared_dir: self.shared_dir.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default(),
            tls: Fabric::shared().options().tls,
            ..ClusterInfo::default()
        });
        config.policy = section.policy;
        config.policy_file = Some(file.to_owned());
        config.check_file =
            |file| crate::NodeConfig::load(file).map(drop).map_err(|error| format!("{error:#}"));
        config.event_log_bytes = section.event_log.map_or(config.event_log_bytes, |size| size.0);
        config.log_bytes_per_job = section.log_per_job.map_or(config.log_bytes_per_job, |size| size.0);
        config.log_bytes_per_user = section.log_per_user.map_or(config.log_bytes_per_user, |size| size.0);
        config.policy_over = self.site.as_ref().map(|_| config.data_dir.join(site::CACHE_FILE));
        // The scheduler has its jobs in memory, so a large cache would only keep copies after they are gone.
        let options = StoreOptions { cache_bytes: 16 << 20, ..StoreOptions::default() };
        let store = StoreConfig {
            dir: config.data_dir.join("store"),
            files: Some(config.data_dir.join("logs")),
            ..self.store(&role, &config.data_dir, options)
        };
        let site = self.site.clone();
        let prepare =
            move |role: &ControlRole, store: &Arc<Store>, closing: &CancellationToken| -> StartRole {
                if let Some(site) = &site {
                    role.register_in_etcd(
                        site,
                        store,
                        site::watch_policy(site, &config, store.leading()),
                        closing,
                    );
                }
                if let Some(page) = config.page.as_ref().filter(|_| role.member.is_some()) {
                    page.follow(store, config.secret.clone(), closing.clone());
                }
                let config = config.clone();
                Box::new(move |Term { store, stop, directory }| {
                    let running =
                        scheduler_server::serve_on(store, site::with_policy(&config), directory, stop);
                    Box::pin(async move {
                        let running = running.await?;
                        Ok(Box::pin(async move {
                            running.wait().await;
                            Ok(())
                        }) as RoleTask)
                    })
                })
            };
        role.run(store, &self.stop, prepare).await
    }

    /// `stop` ends only the agent, and the node continues.
    pub(crate) async fn agent(&self, section: AgentSection, stop: CancellationToken) -> Result<RoleTask> {
        let mut config = firefly_agent::AgentConfig::new(
            NodeId(section.node_id),
            section.scheduler,
            // Absolute, because ranks get paths in it and have other working directories.
            std::path::absolute(section.data_dir)?,
            self.secret.clone(),
        );
        config.address = section.address;
        config.trusted_networks =
            Fabric::shared().options().trusted_networks.iter().map(ToString::to_string).collect();
        config.slots = section.slots;
        config.group = section.group;
        config.labels = section.labels;
        config.simulation = section.simulation;
        (config.limits, config.checks) = (section.limits, section.checks);
        config.mount_source = format!("{SOURCE_PREFIX}{}", self.cluster);
        config.cluster_dir.clone_from(&self.cluster_dir);
        config.shared_dir.clone_from(&self.shared_dir);
        config.boot_mounts = fs3_mount::mounts_at_boot;
        let in_fstab = fs3_mount::mounts_at_boot(&config.mount_source);
        config.checks.mounts.extend(description::track_mount_point(&self.cluster_dir, &in_fstab));
        config.place = firefly_agent::Place { zone: section.zone, spine: section.spine, leaf: section.leaf };
        let running = firefly_agent::serve(config, stop.clone()).await?;
        let node_stop = self.stop.clone();
        Ok(Box::pin(async move {
            running.wait().await;
            if stop.is_cancelled() {
                node_stop.cancelled().await;
            }
            Ok(())
        }))
    }
}

/// Starts a manager, and restarts it in place whenever its settings change.
async fn manage(
    store: Arc<Store>,
    config: MgmtdConfig,
    directory: Arc<dyn Directory>,
    mut settings: watch::Receiver<MgmtdSettings>,
    stop: CancellationToken,
) -> Result<RoleTask> {
    let serve = move |settings: MgmtdSettings, stop: &CancellationToken| {
        let config = MgmtdConfig { settings, ..config.clone() };
        fs3_mgmtd::serve_on(store.clone(), config, directory.clone(), stop.clone())
    };
    let mut instance_stop = stop.child_token();
    let first = settings.borrow_and_update().clone();
    let mut running = serve(first, &instance_stop).await?;
    Ok(Box::pin(async move {
        let ended = loop {
            let finished = running.finished();
            tokio::pin!(finished);
            tokio::select! {
                ended = &mut finished => break ended,
                Ok(()) = settings.changed() => instance_stop.cancel(),
            }
            let ended = finished.await;
            if ended.is_err() || stop.is_cancelled() {
                break ended;
            }
            instance_stop = stop.child_token();
            let next = settings.borrow_and_update().clone();
            running = serve(next, &instance_stop).await?;
        };
        // Dropping `serve` closes the store, which writes a checkpoint and blocks.
        tokio::task::spawn_blocking(move || drop(serve)).await?;
        Ok(ended?)
    }))
}
