//! Settings overrides from a site's etcd. The last accepted overrides are cached in the role's data directory, so they
//! also apply while etcd is unavailable.

use firefly_control::Link;
use firefly_etcd::{Site, follow};
use firefly_proto::scheduler::PolicyRequest;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::{ClusterSecret, config};
use fs3_mgmtd::MgmtdSettings;
use futures::future::BoxFuture;
use scheduler_server::{SchedulerConfig, policy_over};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// The file in a role's data directory that caches the overrides.
pub(crate) const CACHE_FILE: &str = "from-etcd.toml";

/// The delay before valid overrides are applied again to a role that did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A role's settings with the cached overrides applied. `merge` applies and validates them.
fn with_cached_overrides<T: Clone>(
    settings: &T,
    data_dir: &Path,
    merge: fn(&T, &str) -> Result<T, String>,
) -> T {
    let path = data_dir.join(CACHE_FILE);
    let Ok(text) = std::fs::read_to_string(&path) else { return settings.clone() };
    merge(settings, &text).unwrap_or_else(|why| {
        tracing::error!("ignoring the invalid settings in {}: {why}", path.display());
        settings.clone()
    })
}

fn settings_over(settings: &MgmtdSettings, text: &str) -> Result<MgmtdSettings, String> {
    let immutable = |it: &MgmtdSettings| (it.storage_nodes.clone(), it.replication, it.chains_per_node);
    let merged = config::laid_over(settings, text).map_err(|error| error.to_string())?;
    merged.check().map_err(|error| error.to_string())?;
    match immutable(&merged) == immutable(settings) {
        true => Ok(merged),
        false => {
            Err("storage_nodes, replication and chains_per_node cannot be changed after the first start"
                .into())
        }
    }
}

/// Watches the manager's overrides. Returns the effective settings and the status of the overrides.
pub(crate) fn watch_manager_settings(
    site: &Site,
    data_dir: &Path,
    configured: MgmtdSettings,
) -> (watch::Receiver<MgmtdSettings>, watch::Receiver<String>) {
    let (set, settings) = watch::channel(with_cached_overrides(&configured, data_dir, settings_over));
    let (status, status_updates) = watch::channel(String::new());
    let (base, dir) = (configured.clone(), data_dir.to_owned());
    let check = Box::new(move |text: &str| settings_over(&configured, text).map(drop));
    let apply = move || -> Applied {
        let next = with_cached_overrides(&base, &dir, settings_over);
        set.send_if_modified(|before| std::mem::replace(before, next.clone()) != next);
        Box::pin(std::future::ready(Ok(())))
    };
    tokio::spawn(watch_overrides(
        site.clone(),
        "manager",
        data_dir.join(CACHE_FILE),
        check,
        Box::new(apply),
        status,
    ));
    (settings, status_updates)
}

/// The scheduler's configuration with the cached policy overrides applied.
pub(crate) fn with_policy(config: &SchedulerConfig) -> SchedulerConfig {
    let mut config = config.clone();
    if config.policy_over.is_some() {
        config.policy = with_cached_overrides(&config.policy, &config.data_dir, policy_over);
    }
    config
}

/// Watches the scheduler's policy overrides. Returns their status.
pub(crate) fn watch_policy(
    site: &Site,
    config: &SchedulerConfig,
    is_leader: watch::Receiver<bool>,
) -> watch::Receiver<String> {
    let (status, status_updates) = watch::channel(String::new());
    let (policy, address, secret) = (config.policy.clone(), config.listen.to_string(), config.secret.clone());
    let check = Box::new(move |text: &str| policy_over(&policy, text).map(drop));
    let apply = move || -> Applied {
        // A follower reads the cache when it becomes the leader.
        if !*is_leader.borrow() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(reload(address.clone(), secret.clone()))
    };
    let cache = config.data_dir.join(CACHE_FILE);
    tokio::spawn(watch_overrides(site.clone(), "policy", cache, check, Box::new(apply), status));
    status_updates
}

/// Validates the text of the overrides.
type Check = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;
/// The result of applying the overrides.
type Applied = BoxFuture<'static, Result<(), String>>;

/// Watches the overrides under `name` in etcd. Text that passes `check` is written to `cache` and activated by `apply`.
/// The outcome is sent to `status`.
async fn watch_overrides(
    site: Site,
    name: &'static str,
    cache: PathBuf,
    check: Check,
    apply: Box<dyn Fn() -> Applied + Send + Sync>,
    status: watch::Sender<String>,
) {
    // The cached overrides are in effect until etcd delivers new ones.
    let mut outcome = if cache.exists() { IN_FORCE.to_owned() } else { String::new() };
    let (mut needs_apply, mut apply_error) = (false, None);
    let mut updates = follow(&site, name);
    loop {
        let pending = |why: &String| format!("not in force yet: {why}");
        status.send_replace(apply_error.as_ref().map_or_else(|| outcome.clone(), pending));
        tokio::select! {
            text = updates.recv() => {
                let Some(text) = text else { return };
                match check(&text).and_then(|()| write_cache(&cache, &text)) {
                    Ok(()) => (outcome, needs_apply) = (IN_FORCE.to_owned(), true),
                    Err(why) => {
                        // Readers of etcd's keys want one line.
                        let why = why.split_whitespace().collect::<Vec<_>>().join(" ");
                        tracing::error!("ignoring settings/{name} in etcd: {why}");
                        outcome = format!("refused, nothing changes: {why}");
                    }
                }
            }
            () = tokio::time::sleep(RETRY_INTERVAL), if needs_apply => {}
            // The role's store has closed.
            () = status.closed() => return,
        }
        if needs_apply {
            apply_error = apply().await.err();
            needs_apply = apply_error.is_some();
        }
    }
}

/// The status of overrides that were applied.
const IN_FORCE: &str = "in force";

fn write_cache(path: &Path, text: &str) -> Result<(), String> {
    atomic_file::replace(path, text, Mode::DEFAULT, Durability::Unsynced)
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Makes the scheduler at `address` reload its policy.
async fn reload(address: String, secret: ClusterSecret) -> Result<(), String> {
    let link = Link::connect(&address, &secret, false).await.map_err(|error| error.to_string())?;
    let link = link.map_err(|error| error.to_string())?;
    let reloaded = link.scheduler().policy(PolicyRequest { reload: true }).await;
    reloaded.map(drop).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_overrides_apply_unless_they_are_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let settings = MgmtdSettings::new(vec![firefly_types::NodeId(3)]);
        let cached = |text: &str| {
            write_cache(&dir.path().join(CACHE_FILE), text).unwrap();
            with_cached_overrides(&settings, dir.path(), settings_over).moves_per_node
        };
        assert_eq!((cached("moves_per_node = 4"), cached("")), (4, 1));
        for invalid in ["moves_per_node = 0", "moves_per_node = 4\nreplication = 7", "moves = 4"] {
            assert!(settings_over(&settings, invalid).is_err(), "{invalid}");
            assert_eq!(cached(invalid), 1, "{invalid}");
        }
    }
}
