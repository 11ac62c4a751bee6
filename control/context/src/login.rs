//! The files that `ff login` keeps in a user's state directory: `token` and `cluster.toml`.

use crate::connect::sentence;
use crate::context::{ClusterDescription, MACHINE_STATE};
use anyhow::{Context as _, Result, ensure};
use firefly_proto::scheduler::{GetCallerReply, GetCallerRequest};
use firefly_types::ClusterSecret;
use firefly_types::atomic_file::{self, Durability, Mode};
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// The first line of a `cluster.toml` that a login may replace and a logout may remove.
const HEADER: &str = "# Written by `ff login`. `ff logout` removes this file.\n";

fn is_from_login(description: &Path) -> bool {
    fs::read_to_string(description).is_ok_and(|text| text.starts_with(HEADER))
}

/// Fails if commands would not use a token in this directory.
pub fn check_directory(state: &Path) -> Result<()> {
    ensure!(
        !state.join("secret").exists(),
        "cannot log in: {} already has a cluster's secret or an access key; choose another directory with --state or \
         FIREFLY_STATE",
        state.display()
    );
    Ok(())
}

/// The schedulers of an earlier login, or else those of this machine's cluster.
pub fn known_schedulers(state: &Path) -> Option<String> {
    let load = |dir: &Path| firefly_types::config::load::<ClusterDescription>(&dir.join("cluster.toml")).ok();
    let cluster = load(state).or_else(|| load(MACHINE_STATE.as_ref()))?;
    Some(cluster.scheduler).filter(|addresses| addresses.contains(':'))
}

/// Verifies a token with the schedulers at these addresses. Then saves it, with what the scheduler says about its
/// cluster. The process must not have used another token.
pub async fn log_in(state: &Path, schedulers: &str, token: &str) -> Result<GetCallerReply> {
    // Without the servers' key, the token would go to whoever answers at the address.
    ensure!(
        firefly_control::split_token(token).1.is_some() && firefly_control::use_token(token),
        "the token lacks the key of its cluster: paste the whole line that `ff token create` has \
         printed, which starts with fft_"
    );
    // The token takes the place of this secret.
    let link = firefly_control::Link::connect(schedulers, &ClusterSecret::generate(), true).await?;
    let link =
        link.context("the token's cluster has no leading scheduler there; give all addresses that `ff token create` has printed, and \
         check the firewall")?;
    let reply = link.scheduler().get_caller(GetCallerRequest {}).await.map_err(|status| sentence(&status))?;
    let info = reply.get_ref().cluster.clone();
    let info = info.context("the scheduler has not described its cluster")?;

    let path = state.join("cluster.toml");
    let old = path.exists().then(|| firefly_types::config::load::<ClusterDescription>(&path));
    let old = old.and_then(Result::ok).filter(|old| old.cluster_id == info.cluster_id);
    let is_own = !path.exists() || is_from_login(&path);
    ensure!(
        is_own || old.is_some(),
        "{} describes another cluster; remove it, or choose another directory with --state",
        path.display()
    );
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(state)
        .with_context(|| format!("cannot create {}", state.display()))?;
    if is_own {
        // Settings that the user has added are kept.
        let mut cluster =
            ClusterDescription { scheduler: link.addresses().join(","), ..old.unwrap_or_default() };
        cluster.update(info);
        replace(&path, &format!("{HEADER}{}", toml::to_string_pretty(&cluster)?))?;
    }
    replace(&state.join("token"), &format!("{token}\n"))?;
    Ok(reply.into_inner())
}

/// Replaces a file atomically by one that only its owner can read.
fn replace(path: &Path, text: &str) -> Result<()> {
    atomic_file::replace_shared(path, text, Mode::PRIVATE, Durability::SyncFile)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Removes the files of a login. Returns whether there was a token.
pub fn log_out(state: &Path) -> Result<bool> {
    let remove = |path: &Path| match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true).with_context(|| format!("cannot remove {}", path.display())),
    };
    let (had_token, description) = (remove(&state.join("token"))?, state.join("cluster.toml"));
    if is_from_login(&description) {
        remove(&description)?;
    }
    Ok(had_token)
}
