//! A person who does not hold the cluster's secret: commands show a token instead, from any machine that reaches the
//! scheduler.
//!
//! The token is in `FIREFLY_TOKEN`, or in the file `token` of the state folder, in place of `secret`. Where the scheduler is
//! says `FIREFLY_SCHEDULER`, or the folder's `cluster.toml`. A token is never an argument: every user of a machine sees
//! those.

use crate::context::{ClusterDescription, Context, LET_IN, open_to_all};
use anyhow::{Context as _, Result, bail};
use firefly_endpoint::MetricsSettings;
use firefly_net::NetOptions;
use firefly_types::ClusterSecret;
use std::path::Path;

/// Holds a person's token.
pub const TOKEN_VARIABLE: &str = "FIREFLY_TOKEN";
/// Addresses of the schedulers, where no `cluster.toml` says them.
pub const SCHEDULER_VARIABLE: &str = "FIREFLY_SCHEDULER";

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The token that is to be shown, and where it is from; `None`: the folder's secret counts.
fn token(state: &Path) -> Result<Option<(String, String)>> {
    if let Some(token) = variable(TOKEN_VARIABLE) {
        return Ok(Some((token, TOKEN_VARIABLE.to_owned())));
    }
    let file = state.join("token");
    if state.join("secret").exists() || !file.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    if let Some(warning) = open_to_all(&file) {
        eprintln!("ff: {warning}");
    }
    Ok(Some((text.trim().to_owned(), file.display().to_string())))
}

/// The cluster for a person with a token, if there is one.
pub(crate) fn open(state: &Path, json: bool) -> Result<Option<Context>> {
    let Some((token, place)) = token(state)? else { return Ok(None) };
    if !firefly_control::show(&token) {
        bail!("invalid user token in {place}: a token starts with fft_; create one with `ff token create`");
    }
    let description = state.join("cluster.toml");
    let cluster = match variable(SCHEDULER_VARIABLE) {
        Some(scheduler) => ClusterDescription {
            cluster_id: String::new(),
            manager: String::new(),
            scheduler,
            etcd: None,
            net: NetOptions::default(),
            metrics: MetricsSettings::default(),
            copy: String::new(),
        },
        None if description.exists() => firefly_types::config::load(&description)?,
        None => bail!(
            "cannot locate the scheduler: set {SCHEDULER_VARIABLE} to its HOST:PORT, or copy the cluster's \
             cluster.toml to {}; {LET_IN}",
            state.display()
        ),
    };
    Ok(Some(Context {
        state: state.to_owned(),
        json,
        cluster,
        secret: ClusterSecret::generate(),
        is_person: true,
    }))
}
