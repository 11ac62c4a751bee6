//! `ff store recover`: recovery from a loss of quorum, with a single surviving member.

use anyhow::{Context as _, Result, bail};
use firefly_node::NodeConfig;
use firefly_node::members::Role;
use firefly_store::{Kv, Store, StoreOptions};
use std::path::Path;
use std::sync::Arc;

/// Prepares a store that may have lost its newest commits. Its counters advance, because other servers may still use
/// their IDs. Returns the credentials that are valid in it, because a lost commit may have revoked any of them.
pub(super) async fn allow_for_lost_commits(role: Role, store: Arc<Store>) -> Result<Vec<String>> {
    let now = firefly_types::clock::unix_ms();
    let credentials = match role {
        Role::Manager => {
            fs3_mgmtd::persist::skip(&*store).await?;
            let keys = fs3_mgmtd::persist::access_keys(&mut store.begin())?.into_iter();
            keys.filter(|key| !key.grant.is_expired(now / 1000)).map(|key| key.name).collect()
        }
        Role::Meta => fs3_meta::skip_numbers(&*store).await.map(|()| Vec::new())?,
        Role::Scheduler => {
            scheduler_server::skip_numbers(store.clone()).await?;
            let tokens = scheduler_server::valid_tokens(store.clone(), now)?;
            tokens.iter().map(|(id, user)| format!("{id} ({user})")).collect()
        }
    };
    // Closing writes a checkpoint, which blocks.
    tokio::task::spawn_blocking(move || drop(store)).await?;
    Ok(credentials)
}

/// Reports the revocations that may have been undone. `lost` says which those are.
pub(super) fn warn_of_revocations(role: Role, lost: &str, credentials: &[String]) {
    let (others, kind, command) = match role {
        Role::Manager => ("access keys and join tokens", "access keys", "`ff fs key revoke`"),
        Role::Scheduler => ("tokens and users", "tokens", "`ff token revoke` and `ff user revoke`"),
        Role::Meta => return,
    };
    let valid = if credentials.is_empty() { "none".into() } else { credentials.join(", ") };
    eprintln!(
        "ff: warning: revocations of {others} {lost} are undone; repeat them once the cluster runs, as with {command}. \
         Valid {kind}: {}",
        firefly_types::text::visible(&valid)
    );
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
        let store = Store::open_alone(&dir, StoreOptions::default(), id)?;
        let credentials = allow_for_lost_commits(role, store).await?;
        let others: Vec<String> = others.iter().map(u64::to_string).collect();
        println!("{name}: member {id} is now the only member; removed {}", others.join(" and "));
        warn_of_revocations(role, "that this member had not received", &credentials);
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
