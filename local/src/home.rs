//! A state folder that was moved, or copied. Its configurations name their files relative to it, so that it can lie
//! anywhere; the file `home` remembers where it was last. A copy beside its original could do harm to that (same
//! addresses, same secret, same jobs), so it is made a cluster of its own before anything of it starts.

use crate::cluster::{LocalCluster, write_private};
use crate::ports::Ports;
use anyhow::{Context as _, Result, bail};
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use std::fs;
use std::os::unix::ffi::OsStrExt;

impl LocalCluster {
    /// Notes that the folder is at home where it lies, and makes its configurations name files relative to it.
    pub fn settle(&self) -> Result<()> {
        if let Some(old) = self.path_in_configurations()? {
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

    /// Makes a copy a cluster of its own: other ports, another secret, and none of the processes and ranks that the
    /// original has. It keeps the identity that its data was written under.
    pub fn part_from_original(&self, port_base: u16) -> Result<()> {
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
                    fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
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
            // A line names one address, and a new one may be another's old one.
            // The backup and the place in a site's etcd stay the original's.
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
        self.settle()
    }

    /// Has the roles that keep the cluster's state copy it to `place`, from their next start on.
    pub fn back_up_to(&self, place: &BackupPlace) -> Result<()> {
        let line = format!("backup = {}\n", toml::Value::try_from(place)?);
        self.edit_configurations(|text| {
            if !["[manager]", "[meta]", "[scheduler]"].iter().any(|section| text.contains(section)) {
                return text.to_owned();
            }
            let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("backup = "));
            // Above all sections.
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
                let new = path.with_extension("new");
                fs::write(&new, edited)
                    .and_then(|()| fs::rename(&new, &path))
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(())
    }
}
