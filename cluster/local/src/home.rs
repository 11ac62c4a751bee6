//! Relocation of a state directory that was moved or copied.
//!
//! The configurations use relative paths, and the file `home` records the last location. A copy shares addresses,
//! secret and jobs with its original and could damage it. So a copy becomes a separate cluster before any of its roles
//! starts.

use crate::cluster::{LocalCluster, write_private};
use crate::ports::Ports;
use anyhow::{Context as _, Result, bail};
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use firefly_types::atomic_file::{self, Durability, Mode};
use std::fs;
use std::os::unix::ffi::OsStrExt;

impl LocalCluster {
    /// Records the directory's current location, and makes the paths in its configurations relative.
    pub fn record_location(&self) -> Result<()> {
        if let Some(old) = firefly_context::migrate::former_home(self)? {
            let old = old.to_str().context("the path of the state directory is not valid UTF-8")?.to_owned();
            self.edit_configurations(|text| text.replace(&format!("\"{old}/"), "\""))?;
        }
        let path = self.home_path();
        if fs::read(&path).ok().as_deref() != Some(self.state().as_os_str().as_bytes()) {
            fs::write(&path, self.state().as_os_str().as_bytes())
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Turns a copy into a separate cluster, with new ports, a new secret, and none of the original's processes and
    /// ranks. It keeps the cluster ID, under which its data was written.
    pub fn separate_from_original(&self, port_base: u16) -> Result<()> {
        for name in self.roles()? {
            if self.configuration(&name)?.members().next().is_some() {
                bail!(
                    "cannot start a copy of this cluster while the original exists: its control plane is \
                     replicated, and the copy's members would join the original's; start the copy on another \
                     machine"
                );
            }
        }
        let run = self.records();
        fs::remove_dir_all(&run)
            .and_then(|()| fs::create_dir(&run))
            .with_context(|| format!("cannot empty {}", run.display()))?;
        let roles = self.roles()?;
        let mut listening = Vec::new();
        for name in &roles {
            let config = self.configuration(name)?;
            listening.extend(config.listens());
            if let Some(agent) = config.agent {
                let dir = self.state().join(name);
                if dir.exists() && agent.data_dir.ends_with(name) {
                    scheduler_job::remove_tree(&dir)
                        .with_context(|| format!("cannot remove {}", dir.display()))?;
                }
            }
        }
        let mut ports = Ports::reserve(port_base, listening.len() as u16)?;
        let moved: Vec<(String, String)> =
            listening.iter().map(|old| (format!("\"{old}\""), format!("\"{}\"", ports.take()))).collect();
        let secret = self.state().join("secret");
        fs::remove_file(&secret).with_context(|| format!("cannot replace {}", secret.display()))?;
        write_private(&secret, &format!("{}\n", ClusterSecret::generate().to_hex()))?;
        self.edit_configurations(|text| {
            // Replace one address per line, because a new address may equal another role's old one. Drop the backup and
            // etcd settings, which belong to the original.
            let mut is_etcd = false;
            let is_own = |line: &&str| {
                is_etcd = if line.starts_with('[') { line.starts_with("[etcd]") } else { is_etcd };
                !is_etcd && !line.starts_with("backup")
            };
            let lines = text.split_inclusive('\n').filter(is_own).map(|line| {
                let known = moved.iter().find(|(old, _)| line.contains(old));
                known.map_or_else(|| line.to_owned(), |(old, new)| line.replace(old, new))
            });
            lines.collect()
        })?;
        let mut description = self.context()?.cluster;
        description.manager = self.configuration("manager")?.address();
        description.scheduler = self.configuration("scheduler")?.address();
        description.etcd = None;
        description.copy = format!("{:08x}", rand::random::<u32>());
        fs::write(self.state().join("cluster.toml"), toml::to_string_pretty(&description)?)?;
        self.record_location()
    }

    /// Sets the backup location of the control plane roles. It takes effect at their next start.
    pub fn set_backup_location(&self, location: &BackupPlace) -> Result<()> {
        let line = format!("backup = {}\n", toml::Value::try_from(location)?);
        self.edit_configurations(|text| {
            if !["[manager]", "[meta]", "[scheduler]"].iter().any(|section| text.contains(section)) {
                return text.to_owned();
            }
            let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("backup = "));
            // A top-level key must precede all sections.
            std::iter::once(line.as_str()).chain(lines).collect()
        })
    }

    fn edit_configurations(&self, edit: impl Fn(&str) -> String) -> Result<()> {
        for name in self.roles()? {
            let path = self.config_path(&name);
            let text =
                fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let edited = edit(&text);
            if edited != text {
                atomic_file::replace(&path, edited, Mode::DEFAULT, Durability::Unsynced)
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(())
    }
}
