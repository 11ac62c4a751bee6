//! `ff store found`: the operator's order to start a control plane role empty, or to accept one that has.

use anyhow::{Context as _, Result, bail};
use firefly_context::Global;
use firefly_group::has_store;
use firefly_local::LocalCluster;
use firefly_node::members::{Role, health};
use firefly_node::{NodeConfig, order_founding};
use std::path::{Path, PathBuf};

/// Fails if the role's group has a leader. A cluster that cannot be reached from here is no obstacle.
pub(super) async fn refuse_second_group(role: Role, cluster: &str, global: &Global) -> Result<()> {
    let Some(context) = global.open().ok().filter(|it| it.cluster.cluster_id == cluster) else {
        return Ok(());
    };
    if let Some(leader) = health(&context, role).await.ok().flatten().and_then(|group| group.leader) {
        bail!(
            "cannot start a second {name}: its group is running, with member {leader} as the leader. Add this machine to \
             it instead; see docs/recovery.md",
            name = role.name()
        );
    }
    Ok(())
}

/// The directory at which the relative paths of a configuration start. The roles of `ff up` run in their state directory.
fn working_directory(file: &Path) -> PathBuf {
    let file = file.canonicalize().unwrap_or_default();
    let state = file.parent().filter(|dir| dir.ends_with("conf")).and_then(Path::parent);
    state.filter(|state| LocalCluster::at(state).exists()).map(Path::to_owned).unwrap_or_default()
}

pub(super) async fn run(file: &Path, only: Option<Role>, yes: bool, global: &Global) -> Result<()> {
    let config = NodeConfig::load(file)?;
    let base = working_directory(file);
    let stores = config.stores().filter(|(role, ..)| only.is_none_or(|only| only == *role));
    let stores: Vec<_> = stores.map(|(role, dir, member)| (role, base.join(dir), member)).collect();
    if stores.is_empty() {
        bail!(
            "cannot found: {} configures no {}",
            file.display(),
            only.map_or("control plane role", Role::name)
        );
    }
    if !yes {
        bail!(
            "founding makes all machines accept the state on this one, even if it is empty. They then stop jobs that it \
             does not know, and files that it does not know become unreachable. If the cluster has run before, prefer \
             `ff store restore`. Otherwise pass --yes"
        );
    }
    for (role, ..) in stores.iter().filter(|(_, dir, _)| !has_store(dir)) {
        refuse_second_group(*role, &config.cluster_id, global).await?;
    }
    for (role, dir, member) in stores {
        let name = role.name();
        let state = if has_store(&dir) { "its present data" } else { "no data" };
        order_founding(&dir, member).with_context(|| format!("cannot found the {name}"))?;
        if !global.json {
            println!("{name}: founded with {state}; it serves as soon as it runs");
        }
    }
    Ok(())
}
