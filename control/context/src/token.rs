//! Token authentication, for users without the cluster secret on any machine that reaches the scheduler.
//!
//! The token comes from `FIREFLY_TOKEN`, or from the file `token` in a state directory that has no `secret`.
//! The scheduler's address comes from `FIREFLY_SCHEDULER` or from `cluster.toml`: the directory's, or else the
//! machine's. A token is never an argument, because every user of a machine can see arguments.
//!
//! In a job, commands without other credentials use the job's token. Elsewhere on a machine of the cluster, they use
//! the user's Unix account.

use crate::context::{ACCESS_HINT, ClusterDescription, Context, MACHINE_STATE, open_to_all};
use anyhow::{Context as _, Result, bail};
use firefly_control::unix_auth::SOCKET;
use firefly_control::{JOB_SCHEDULER, JOB_TOKEN, Link};
use firefly_proto::scheduler::GetCallerRequest;
use firefly_types::{ClusterSecret, Span};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The variable that holds a user token.
pub const TOKEN_VARIABLE: &str = "FIREFLY_TOKEN";
/// The variable that holds the schedulers' addresses, in place of `cluster.toml`.
pub const SCHEDULER_VARIABLE: &str = "FIREFLY_SCHEDULER";

/// Commands warn for this long before a token expires.
const EXPIRY_WARNING_TIME: Duration = Duration::from_hours(7 * 24);

/// Warns once per process if its user token expires soon.
pub(crate) async fn warn_of_expiry(context: &Context, scheduler: &Link) {
    static IS_CHECKED: AtomicBool = AtomicBool::new(false);
    if !context.has_token || !has_own_credentials(&context.state) || IS_CHECKED.swap(true, Ordering::Relaxed)
    {
        return;
    }
    // The command's own request reports any error.
    let Ok(reply) = scheduler.scheduler().get_caller(GetCallerRequest {}).await else { return };
    let caller = reply.into_inner();
    let left = Duration::from_millis(caller.expires_unix_ms.saturating_sub(firefly_types::clock::unix_ms()));
    if left.is_zero() || left >= EXPIRY_WARNING_TIME {
        return;
    }
    let step = match caller.token_id {
        0 => "ask an administrator for a new one".to_owned(),
        id => format!(
            "run `ff token renew {id}` on a machine of the cluster, after `ff logout` there, or ask an administrator"
        ),
    };
    eprintln!("ff: warning: your token expires in {}: {step}", Span(left).rounded().in_words());
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The token and its source. `None` if the cluster secret is to be used.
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

/// The context of a user with a token, if there is a token.
pub(crate) fn open(state: &Path, json: bool) -> Result<Option<Context>> {
    let Some((token, source)) = token(state)? else { return Ok(None) };
    with_token(state, json, (&token, &source), variable(SCHEDULER_VARIABLE)).map(Some)
}

/// The context of a job that acts for its owner, if this process belongs to a job.
pub(crate) fn open_as_job(state: &Path, json: bool) -> Result<Option<Context>> {
    let Some(token) = variable(JOB_TOKEN) else { return Ok(None) };
    // Schedulers that are discovered through etcd have no address in the agent's configuration.
    let addresses = variable(JOB_SCHEDULER).unwrap_or_default();
    let addresses: Vec<&str> = addresses.split(',').filter(|address| address.contains(':')).collect();
    with_token(state, json, (&token, JOB_TOKEN), (!addresses.is_empty()).then(|| addresses.join(",")))
        .map(Some)
}

/// The context of the user's Unix account, if `state` is this machine's and its daemon offers Unix authentication.
pub(crate) fn open_as_account(state: &Path, json: bool) -> Result<Option<Context>> {
    let lacks_secret = std::fs::File::open(state.join("secret"))
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if !(state == Path::new(MACHINE_STATE) && lacks_secret && Path::new(SOCKET).exists()) {
        return Ok(None);
    }
    let cluster: ClusterDescription = firefly_types::config::load(&state.join("cluster.toml"))?;
    if !cluster.has_scheduler() {
        bail!(
            "cannot authenticate you: this cluster has no scheduler; use the mount, or ask an administrator for an \
             access key (see docs/security.md)"
        );
    }
    let secret = firefly_control::use_unix_login(crate::unix_auth::log_in)?;
    Ok(Some(Context { state: state.to_owned(), json, cluster, secret, has_token: true }))
}

/// Whether the user has credentials for the scheduler other than a job's token.
pub(crate) fn has_own_credentials(state: &Path) -> bool {
    let has_secret =
        || ClusterSecret::load(&state.join("secret")).is_ok_and(|secret| secret.grant().is_none());
    variable(TOKEN_VARIABLE).is_some() || has_secret() || std::fs::File::open(state.join("token")).is_ok()
}

fn with_token(
    state: &Path,
    json: bool,
    (token, source): (&str, &str),
    scheduler: Option<String>,
) -> Result<Context> {
    if !firefly_control::use_token(token) {
        bail!("invalid user token in {source}: a token starts with fft_; create one with `ff token create`");
    }
    let description = [state, MACHINE_STATE.as_ref()].map(|dir| dir.join("cluster.toml"));
    let description = description.into_iter().find(|path| path.exists());
    let cluster = match (scheduler, description) {
        (Some(scheduler), _) => ClusterDescription { scheduler, ..Default::default() },
        (None, Some(description)) => firefly_types::config::load(&description)?,
        (None, None) => bail!(
            "cannot locate the scheduler: run `ff login`, set {SCHEDULER_VARIABLE} to its HOST:PORT, or copy the cluster's \
             cluster.toml to {}; {ACCESS_HINT}",
            state.display()
        ),
    };
    Ok(Context { state: state.to_owned(), json, cluster, secret: ClusterSecret::generate(), has_token: true })
}
