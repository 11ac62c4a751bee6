//! The configuration files that follow from an admission.

use crate::files::{self, DATA_DIR, DESCRIPTION, NODE, config_path};
use anyhow::{Context as _, Result};
use firefly_context::ClusterDescription;
use firefly_node::{DiskSection, MachinePlan, NodeConfig};
use firefly_proto::cluster::{Admission, Machine, Parts};
use firefly_registry::layout::Role;
use firefly_store::BackupPlace;
use fs3_mgmtd::MgmtdSettings;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// What a machine should run.
pub(crate) struct Configuration {
    pub(crate) machine: Machine,
    pub(crate) description: ClusterDescription,
    pub(crate) node: NodeConfig,
    /// `None` without a file system.
    pub(crate) mount_point: Option<PathBuf>,
}

impl Configuration {
    pub(crate) fn new(admission: &Admission) -> Result<Self> {
        let (machine, settings) =
            (admission.machine.clone().unwrap_or_default(), admission.settings.clone().unwrap_or_default());
        let Parts { scheduler, file_system } = machine.parts.unwrap_or_default();
        let description = ClusterDescription {
            manager: admission.managers.join(","),
            scheduler: if scheduler { admission.schedulers.join(",") } else { String::new() },
            without_fs3: !file_system,
            // Its certificate files exist only on the machine that has invited.
            etcd: None,
            ..toml::from_str(&settings.description)
                .context("the cluster runs a newer release: install that one")?
        };
        let backup = Some(&settings.backup)
            .filter(|backup| !backup.is_empty())
            .map(|backup| backup.parse::<BackupPlace>());
        let backup =
            backup.transpose().map_err(|error| anyhow::anyhow!("invalid backup location: {error}"))?;
        let disk = |disk: &firefly_proto::cluster::Disk| DiskSection {
            node_id: disk.node_id,
            data_dir: disk.path.clone().into(),
        };
        let member_id = |role: Role| role.member_id(machine.member_ids);
        machine.address.parse::<IpAddr>().context("the manager sent an invalid address")?;
        let plan = MachinePlan {
            cluster: &description,
            address: &machine.address,
            host: &machine.name,
            port_base: settings.port_base.try_into()?,
            data_dir: Path::new(DATA_DIR),
            backup: backup.as_ref(),
            manager: member_id(Role::Manager).map(|id| (MgmtdSettings::new(Vec::new()), Some(id))),
            meta: member_id(Role::Meta).map(Some),
            scheduler: member_id(Role::Scheduler).map(|id| (0, Some(id))),
            disks: &machine.disks.iter().map(disk).collect::<Vec<_>>(),
            agent: scheduler.then_some(machine.id),
        };
        let node = plan.config()?;
        let mount_point = crate::mount::parse_mount_point(&settings.mount_point).map_err(anyhow::Error::msg);
        let mount_point =
            file_system.then_some(mount_point).transpose().context("the cluster's mount point is invalid")?;
        Ok(Self { machine, description, node, mount_point: mount_point.map(PathBuf::from) })
    }

    pub(crate) fn disks(&self) -> Vec<PathBuf> {
        self.machine.disks.iter().map(|disk| disk.path.clone().into()).collect()
    }

    /// Marks the groups that this machine founds. The manager's is founded only with the cluster.
    pub(crate) fn found_groups(&self, with_manager: bool) -> Result<()> {
        let (founds, mut node) = (self.machine.founds.unwrap_or_default(), self.node.clone());
        node.manager.take_if(|_| !with_manager);
        node.meta.take_if(|_| !founds.file_system);
        node.scheduler.take_if(|_| !founds.scheduler);
        if node.members().next().is_none() { Ok(()) } else { firefly_node::found(&node) }
    }

    pub(crate) fn write(&self) -> Result<()> {
        files::write(&config_path(DESCRIPTION), &toml::to_string_pretty(&self.description)?, 0o644)?;
        files::write(&config_path(NODE), &self.node.to_toml()?, 0o644)
    }

    /// `text`, an existing `node.toml`, with the roles and disks that it lacks. It only appends, so edits and comments stay.
    pub(crate) fn extend(&self, text: &str) -> Result<String> {
        let present: toml::Table = toml::from_str(text)?;
        let mut missing = toml::Table::try_from(&self.node)?;
        missing.retain(|key, _| {
            ["meta", "storage", "scheduler", "agent"].contains(&key) && !present.contains_key(key)
        });
        let mut extended = format!("{}\n", text.trim_end());
        if !missing.is_empty() {
            extended += &format!("\n{}", toml::to_string_pretty(&missing)?);
        }
        if let Some(storage) = present.get("storage") {
            let listed =
                storage.get("disks").and_then(toml::Value::as_array).into_iter().flatten().chain([storage]);
            let ids: Vec<i64> = listed.filter_map(|disk| disk.get("node_id")?.as_integer()).collect();
            for disk in self.machine.disks.iter().filter(|disk| !ids.contains(&disk.node_id.into())) {
                let section = DiskSection { node_id: disk.node_id, data_dir: disk.path.clone().into() };
                extended += &format!("\n[[storage.disks]]\n{}", toml::to_string(&section)?);
            }
        }
        let hint = "write each disk as a [[storage.disks]] table, and repeat this command";
        toml::from_str::<toml::Table>(&extended).with_context(|| format!("cannot add to {NODE}: {hint}"))?;
        Ok(extended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::cluster::{Disk, MemberIds, Settings};

    fn configuration(disks: &[&str]) -> Configuration {
        let has_fs3 = !disks.is_empty();
        let disk =
            |(path, node_id): (&&str, u32)| Disk { node_id, path: (*path).into(), is_inherited: false };
        let machine = Machine {
            address: "10.0.0.2".into(),
            id: 2,
            parts: Some(Parts { scheduler: true, file_system: has_fs3 }),
            member_ids: Some(MemberIds { manager: 2, scheduler: 2, meta: if has_fs3 { 2 } else { 0 } }),
            disks: disks.iter().zip(4..).map(disk).collect(),
            ..Machine::default()
        };
        let description = "cluster_id = \"1\"\n[net]\ntls = true\n".into();
        let settings =
            Settings { description, port_base: 7400, mount_point: "/data".into(), ..Settings::default() };
        let (managers, schedulers) = (vec!["10.0.0.1:7400".into()], vec!["10.0.0.1:7401".into()]);
        let admission = Admission {
            machine: Some(machine),
            settings: Some(settings),
            managers,
            schedulers,
            ..Default::default()
        };
        Configuration::new(&admission).unwrap()
    }

    #[test]
    fn a_configuration_grows_without_losing_edits() {
        let first = configuration(&[]);
        assert!(first.node.net.tls && first.description.without_fs3 && first.mount_point.is_none());
        let mut text =
            format!("# Edited.\n{}group = \"a100\"\n", toml::to_string_pretty(&first.node).unwrap());
        for disks in [&["/var/lib/firefly/storage"][..], &["/var/lib/firefly/storage", "/b", "/c"]] {
            let extended = configuration(disks).extend(&text).unwrap();
            assert!(extended.starts_with(&text));
            assert_eq!(configuration(disks).extend(&extended).unwrap(), extended);
            text = extended;
        }
        let node: NodeConfig = toml::from_str(&text).unwrap();
        assert_eq!(node.storage.unwrap().all_disks().map(|(id, _)| id).collect::<Vec<_>>(), [4, 5, 6]);
        assert_eq!((node.meta.unwrap().node_id, node.agent.unwrap().group.as_str()), (1002, "a100"));
    }
}
