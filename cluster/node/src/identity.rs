//! The machine that a node's control plane belongs to. A cloned disk image would otherwise run a second control plane
//! with the same data. The manager and the scheduler judge disks and agents, because an empty copy has no record.

use crate::address::{Addresses, save};
use crate::config::NodeConfig;
use anyhow::{Context as _, Result};
use firefly_types::machine::{MachineIdentity, TAKEOVER_FILE};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A control plane role of a configuration.
struct Role<'a> {
    name: &'static str,
    data_dir: &'a Path,
    store_dir: PathBuf,
    listen: SocketAddr,
    is_member: bool,
}

fn roles(config: &NodeConfig) -> impl Iterator<Item = Role<'_>> {
    let manager = config.manager.as_ref().map(|s| ("manager", &s.data_dir, "", s.listen, &s.member));
    let meta = config.meta.as_ref().map(|s| ("meta", &s.data_dir, "", s.listen, &s.member));
    let scheduler =
        config.scheduler.as_ref().map(|s| ("scheduler", &s.data_dir, "store", s.listen, &s.member));
    [manager, meta, scheduler].into_iter().flatten().map(|(name, data_dir, store, listen, member)| Role {
        name,
        data_dir,
        store_dir: data_dir.join(store),
        listen,
        is_member: member.is_some(),
    })
}

impl Role<'_> {
    /// It is next to the data directory, because a restore needs that empty.
    fn owner_file(&self) -> PathBuf {
        self.data_dir.with_added_extension("machine")
    }

    fn has_data(&self) -> bool {
        firefly_group::has_store(&self.store_dir)
    }

    /// Why the role must not start on `machine`. Otherwise records it as the owner.
    fn refusal(&self, machine: &MachineIdentity, addresses: &Addresses) -> Option<String> {
        let owner = MachineIdentity::load(&self.owner_file());
        let is_owner = self.owner_file().exists() && owner.is_same_machine(machine);
        let former = addresses.moves().find(|(_, now)| *now == self.listen.ip());
        match former {
            _ if self.has_data() && !owner.is_same_machine(machine) => {
                let dir = self.data_dir.display();
                return Some(format!("{dir} is a copy of the data of another machine, {}", owner.host));
            }
            // An empty member only waits, but a role that is not replicated would serve an empty cluster.
            Some((former, _)) if !(is_owner || self.is_member || self.has_data()) => {
                return Some(format!(
                    "it has never run here, and its configuration is for the machine at {former}"
                ));
            }
            _ => {}
        }
        let owner = owner.admit(machine).unwrap_or_else(|| machine.clone());
        save(&self.owner_file(), &format!("{owner}\n"));
        None
    }
}

/// Removes the control plane roles that belong to another machine, and says why. The other roles still start, so that
/// the cluster can report the copy.
pub(crate) fn remove_copied_roles(
    config: &mut NodeConfig,
    machine: &MachineIdentity,
    addresses: &Addresses,
) -> Option<String> {
    // A single-machine cluster moves with its state directory.
    let networked = roles(config).filter(|role| !role.listen.ip().is_loopback());
    let refusals: Vec<(&str, String)> =
        networked.filter_map(|role| Some((role.name, role.refusal(machine, addresses)?))).collect();
    let names: Vec<&str> = refusals.iter().map(|(name, _)| *name).collect();
    config.manager.take_if(|_| names.contains(&"manager"));
    config.meta.take_if(|_| names.contains(&"meta"));
    config.scheduler.take_if(|_| names.contains(&"scheduler"));
    Some(format!(
        "cannot start the {}: {}. If this machine replaces that one, run `ff machine accept`",
        names.join(", "),
        refusals.first()?.1
    ))
}

/// Its content changes with each [`accept_machine`].
fn accepted_file(config: &NodeConfig) -> PathBuf {
    config.state_dir().join("accepted")
}

/// Assigns the roles and disks of `config` to this machine, in place of the one that has had them.
pub fn accept_machine(config: &NodeConfig) -> Result<()> {
    let machine = MachineIdentity::local().take_over(rand::random());
    let disks = config.storage.iter().flat_map(|storage| storage.all_disks()).map(|(_, dir)| dir.to_owned());
    let agent = config.agent.iter().map(|agent| agent.data_dir.clone());
    let stores = roles(config).filter(Role::has_data).map(|role| role.store_dir);
    let takeovers = disks.chain(agent).chain(stores).map(|dir| dir.join(TAKEOVER_FILE));
    let owners = roles(config).map(|role| role.owner_file());
    for path in takeovers.chain(owners).chain([accepted_file(config)]) {
        let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        created.and_then(|()| machine.save(&path)).with_context(|| {
            format!("cannot write {}; run this command as the user that runs `ff serve`", path.display())
        })?;
    }
    Ok(())
}

/// Completes when [`accept_machine`] has run after this call.
pub(crate) fn accepted(config: &NodeConfig) -> impl Future<Output = ()> + use<> {
    let path = accepted_file(config);
    let before = std::fs::read(&path).ok();
    async move {
        while tokio::fs::read(&path).await.ok().is_none_or(|now| Some(now) == before) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs3_mgmtd::MgmtdSettings;

    #[test]
    fn a_clone_starts_no_control_plane_until_it_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            |listen: &str| {
                let (listen, settings) = (listen.parse().unwrap(), MgmtdSettings::new(Vec::new()));
                NodeConfig::default()
                    .with_manager(&dir.path().join("manager"), listen, settings)
                    .with_storage(&dir.path().join("storage"), 3, listen, "")
            };
        let start = |listen, machine: &MachineIdentity| {
            let mut config = config(listen);
            let refusal = remove_copied_roles(&mut config, machine, &Addresses::default());
            assert!(config.storage.is_some() && config.manager.is_none() == refusal.is_some());
            refusal
        };
        let [original, clone] = ["original", "clone"].map(MachineIdentity::named);
        assert_eq!([start("10.0.0.1:1", &original), start("10.0.0.2:1", &original)], [None, None]);
        std::fs::create_dir(dir.path().join("manager")).unwrap();
        std::fs::write(dir.path().join("manager/state.redb"), "data").unwrap();
        assert!(start("10.0.0.1:1", &clone).unwrap().contains("another machine, original"));
        assert_eq!(start("127.0.0.1:1", &clone), None);
        accept_machine(&config("10.0.0.1:1")).unwrap();
        assert_eq!(start("10.0.0.1:1", &MachineIdentity::local()), None);
    }
}
