//! What the roles of a node have to do with a site's etcd: they show there that they run, and take settings from it. What
//! was taken last is kept beside the role's data, so that it counts while etcd is away, too.

use firefly_control::Link;
use firefly_etcd::{Site, follow};
use firefly_proto::scheduler::PolicyRequest;
use firefly_types::{ClusterSecret, config};
use fs3_mgmtd::MgmtdSettings;
use futures::future::BoxFuture;
use scheduler_server::{SchedulerConfig, policy_over};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// The file in a role's folder with what was taken from etcd.
pub(crate) const TAKEN: &str = "from-etcd.toml";

/// Until something good is offered to a role again that does not answer now.
const AGAIN: Duration = Duration::from_secs(1);

/// A role's settings, and over them what it took from etcd last. `lay` puts a text over settings, and checks them.
fn with_taken<T: Clone>(settings: &T, data_dir: &Path, lay: fn(&T, &str) -> Result<T, String>) -> T {
    let path = data_dir.join(TAKEN);
    let Ok(text) = std::fs::read_to_string(&path) else { return settings.clone() };
    lay(settings, &text).unwrap_or_else(|why| {
        tracing::error!("ignoring the invalid settings in {}: {why}", path.display());
        settings.clone()
    })
}

fn settings_over(settings: &MgmtdSettings, text: &str) -> Result<MgmtdSettings, String> {
    let founded = |it: &MgmtdSettings| (it.storage_nodes.clone(), it.replication, it.chains_per_node);
    let laid = config::laid_over(settings, text).map_err(|error| error.to_string())?;
    laid.check().map_err(|error| error.to_string())?;
    match founded(&laid) == founded(settings) {
        true => Ok(laid),
        false => {
            Err("storage_nodes, replication and chains_per_node cannot be changed after the first start"
                .into())
        }
    }
}

/// The manager's settings as its file and etcd say, and what became of those in etcd.
pub(crate) fn take_settings(
    site: &Site,
    data_dir: &Path,
    configured: MgmtdSettings,
) -> (watch::Receiver<MgmtdSettings>, watch::Receiver<String>) {
    let (set, settings) = watch::channel(with_taken(&configured, data_dir, settings_over));
    let (said, heard) = watch::channel(String::new());
    let (base, dir) = (configured.clone(), data_dir.to_owned());
    let check = Box::new(move |text: &str| settings_over(&configured, text).map(drop));
    let apply = move || -> Applied {
        let next = with_taken(&base, &dir, settings_over);
        set.send_if_modified(|before| std::mem::replace(before, next.clone()) != next);
        Box::pin(std::future::ready(Ok(())))
    };
    tokio::spawn(take(site.clone(), "manager", data_dir.join(TAKEN), check, Box::new(apply), said));
    (settings, heard)
}

/// A scheduler's configuration with the policy that was taken from etcd last.
pub(crate) fn with_policy(wanted: &SchedulerConfig) -> SchedulerConfig {
    let mut wanted = wanted.clone();
    if wanted.policy_over.is_some() {
        wanted.policy = with_taken(&wanted.policy, &wanted.data_dir, policy_over);
    }
    wanted
}

/// Has a scheduler take its policy from etcd, too; returns what becomes of that.
pub(crate) fn take_policy(
    site: &Site,
    wanted: &SchedulerConfig,
    leads: watch::Receiver<bool>,
) -> watch::Receiver<String> {
    let (said, heard) = watch::channel(String::new());
    let (policy, address, secret) = (wanted.policy.clone(), wanted.listen.to_string(), wanted.secret.clone());
    let check = Box::new(move |text: &str| policy_over(&policy, text).map(drop));
    let apply = move || -> Applied {
        // One that begins to lead reads it then.
        if !*leads.borrow() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(reload(address.clone(), secret.clone()))
    };
    let kept = wanted.data_dir.join(TAKEN);
    tokio::spawn(take(site.clone(), "policy", kept, check, Box::new(apply), said));
    heard
}

/// Why a text cannot count.
type Check = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;
/// What comes of putting in force what was taken.
type Applied = BoxFuture<'static, Result<(), String>>;

/// Takes the setting `name` from etcd whenever it changes: what `check` lets pass is kept in the file `kept`, and `apply`
/// puts it in force. `said` hears what became of it.
async fn take(
    site: Site,
    name: &'static str,
    kept: PathBuf,
    check: Check,
    apply: Box<dyn Fn() -> Applied + Send + Sync>,
    said: watch::Sender<String>,
) {
    // Whatever etcd has now, this counts.
    let mut verdict = if kept.exists() { IN_FORCE.to_owned() } else { String::new() };
    let (mut is_due, mut missing) = (false, None);
    let mut news = follow(&site, name);
    loop {
        let missed = |why: &String| format!("not in force yet: {why}");
        said.send_replace(missing.as_ref().map_or_else(|| verdict.clone(), missed));
        tokio::select! {
            text = news.recv() => {
                let Some(text) = text else { return };
                match check(&text).and_then(|()| keep(&kept, &text)) {
                    Ok(()) => (verdict, is_due) = (IN_FORCE.to_owned(), true),
                    Err(why) => {
                        // Readers of etcd's keys want one line.
                        let why = why.split_whitespace().collect::<Vec<_>>().join(" ");
                        tracing::error!("ignoring settings/{name} in etcd: {why}");
                        verdict = format!("refused, nothing changes: {why}");
                    }
                }
            }
            () = tokio::time::sleep(AGAIN), if is_due => {}
        }
        if is_due {
            missing = apply().await.err();
            is_due = missing.is_some();
        }
    }
}

/// What a server says of settings that it took.
const IN_FORCE: &str = "in force";

fn keep(path: &Path, text: &str) -> Result<(), String> {
    let new = path.with_extension("new");
    let kept = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path));
    kept.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Has the scheduler at `address` read its policy again.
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
    fn what_was_taken_counts_unless_it_is_wrong() {
        let dir = tempfile::tempdir().unwrap();
        let settings = MgmtdSettings::new(vec![firefly_types::NodeId(3)]);
        let taken = |text: &str| {
            keep(&dir.path().join(TAKEN), text).unwrap();
            with_taken(&settings, dir.path(), settings_over).moves_per_node
        };
        assert_eq!((taken("moves_per_node = 4"), taken("")), (4, 1));
        for wrong in ["moves_per_node = 0", "moves_per_node = 4\nreplication = 7", "moves = 4"] {
            assert!(settings_over(&settings, wrong).is_err(), "{wrong}");
            assert_eq!(taken(wrong), 1, "{wrong}");
        }
    }
}
