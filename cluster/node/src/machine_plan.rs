//! The configuration of one machine of a cluster, as `ff init` and `ff cluster` generate it.

use crate::config::{DiskSection, NodeConfig};
use crate::role_settings::RoleSettings;
use anyhow::Result;
use firefly_context::ClusterDescription;
use firefly_group::MemberSettings;
use firefly_registry::layout::{Role, STORAGE_PORT_OFFSET, meta_node};
use firefly_store::BackupPlace;
use fs3_mgmtd::MgmtdSettings;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

/// The directory of a machine's configuration, `cluster.toml` and secret.
pub const CONFIG_DIR: &str = "/etc/firefly";

/// What a machine runs. A control plane role has a member ID if it is replicated.
pub struct MachinePlan<'a> {
    /// The cluster's servers, and the settings that its machines share.
    pub cluster: &'a ClusterDescription,
    /// The IP address or host name at which the other machines reach it.
    pub address: &'a str,
    /// The machine's name as a failure domain, which must outlast its address.
    pub host: &'a str,
    pub port_base: u16,
    pub data_dir: &'a Path,
    pub backup: Option<&'a BackupPlace>,
    pub manager: Option<(MgmtdSettings, Option<u64>)>,
    pub meta: Option<Option<u64>>,
    /// With the number of compute nodes, or 0 if it can change.
    pub scheduler: Option<(u32, Option<u64>)>,
    pub disks: &'a [DiskSection],
    /// The agent's node ID.
    pub agent: Option<u32>,
}

impl MachinePlan<'_> {
    pub fn config(self) -> Result<NodeConfig> {
        let Self { cluster, address, port_base, .. } = self;
        let (managers, ip) = (&cluster.manager, address.parse::<IpAddr>().ok());
        let at = |port| SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
        let dir = |name| self.data_dir.join(name);
        let member = |role: Role, id: Option<u64>| {
            Some(MemberSettings { id: id?, listen: at(role.member_port(port_base)), advertise: None })
        };
        let mut config = NodeConfig::new(&cluster.cluster_id, &Path::new(CONFIG_DIR).join("secret"));
        (config.net, config.shared_dir) = (cluster.net.clone(), cluster.shared_dir.clone());
        if self.manager.is_some() || self.meta.is_some() || self.scheduler.is_some() {
            config.backup = self.backup.cloned();
        }
        if let Some((settings, id)) = self.manager {
            config = config.with_manager(&dir("manager"), at(Role::Manager.port(port_base)), settings);
            config.manager.as_mut().expect("just added").member = member(Role::Manager, id);
        }
        if let Some(id) = self.meta {
            let node = meta_node(id.unwrap_or(1));
            config = config.with_meta(&dir("meta"), node, at(Role::Meta.port(port_base)), managers);
            config.meta.as_mut().expect("just added").member = member(Role::Meta, id);
        }
        if let Some(first) = self.disks.first() {
            let listen = at(port_base.saturating_add(STORAGE_PORT_OFFSET));
            config = config.with_storage(&first.data_dir, first.node_id, listen, managers);
            let section = config.storage.as_mut().expect("just added");
            section.host = self.host.to_owned();
            if self.disks.len() > 1 || first.data_dir != dir("storage") {
                (section.node_id, section.data_dir, section.disks) = (None, None, self.disks.to_vec());
            }
        }
        if let Some((nodes, id)) = self.scheduler {
            config = config.with_scheduler(
                &dir("scheduler"),
                at(Role::Scheduler.port(port_base)),
                nodes,
                managers,
            );
            config.scheduler.as_mut().expect("just added").member = member(Role::Scheduler, id);
        }
        if let Some(id) = self.agent {
            config = config.with_agent(&dir("agent"), id, &cluster.scheduler, address, None);
        }
        if ip.is_none() {
            config.listen_on_name(address);
        }
        if !cluster.role_settings.is_empty() {
            RoleSettings::parse(&cluster.role_settings)?.apply(&mut config);
        }
        Ok(config)
    }
}
