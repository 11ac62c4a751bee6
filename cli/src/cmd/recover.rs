//! `ff store recover`: recovery from a loss of quorum, with a single surviving member.

use anyhow::{Context as _, Result, bail};
use firefly_node::NodeConfig;
use firefly_node::members::Role;
use firefly_store::{Store, StoreOptions};
use std::path::Path;
use std::sync::Arc;

/// Advances the counters of a store that may have lost its newest commits, because other servers may still
/// use their IDs.
pub(super) async fn skip_lost_ids(role: Role, store: Arc<Store>) -> Result<()> {
    match role {
        Role::Manager => fs3_mgmtd::persist::skip(&*store).await?,
        Role::Meta => fs3_meta::skip_numbers(&*store).await?,
        Role::Scheduler => scheduler_server::skip_numbers(store.clone()).await?,
    }
    // Closing writes a checkpoint, which blocks.
    Ok(tokio::task::spawn_blocking(move || drop(store)).await?)
}

/// Makes each member on this machine the only member of its role.
pub(super) async fn run(file: &Path, yes: bool) -> Result<()> {
    let stores = NodeConfig::load(file)?.stores();
    let members: Vec<_> = stores.filter_map(|(role, dir, id)| Some((role, dir, id?))).collect();
    if members.is_empty() {
        bail!(
            "cannot recover: {} configures no replicated manager, metadata server or scheduler",
            file.display()
        );
    }
    if !yes {
        bail!(
            "recovery permanently removes all other managers, metadata servers and schedulers from the \
             cluster. Use it only if the quorum is lost: delete the data directories of the other surviving \
             members, then pass --yes"
        );
    }
    for (role, dir, id) in members {
        let name = role.name();
        let others = Store::keep_only(&dir, id)
            .with_context(|| format!("cannot recover the {name}; its store is unchanged"))?;
        skip_lost_ids(role, Store::open_alone(&dir, StoreOptions::default(), id)?).await?;
        let others: Vec<String> = others.iter().map(u64::to_string).collect();
        println!("{name}: member {id} is now the only member; removed {}", others.join(" and "));
    }
    if file.with_file_name(firefly_node::JOURNAL_FILE).exists() {
        println!(
            "start the node, then use `ff cluster join --replace` for each lost machine; see docs/recovery.md"
        );
    } else {
        println!(
            "start the recovered roles, then add members with `ff store add`, using IDs that were never used before"
        );
    }
    Ok(())
}
