//! The checks and conversions between a submit request and the specification that the core stores.

use crate::auth::Caller;
use crate::convert::{self, status};
use crate::notify::{self, WEBHOOK};
use crate::privacy::HIDDEN_ENV;
use crate::secrets;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ClusterSecret, ErrorKind, JobId};
use scheduler_core::{Core, Dependency, JobSpec, Policy};
use tonic::Status;

/// A submission that the caller is allowed to make.
pub(crate) struct Submission {
    pub(crate) spec: JobSpec,
    pub(crate) key: String,
    pub(crate) warnings: Vec<String>,
}

impl Submission {
    pub(crate) fn new(
        request: wire::SubmitRequest,
        caller: &Caller,
        core: &Core,
        secret: &ClusterSecret,
    ) -> Result<Self, Status> {
        let mut wanted = request.spec.ok_or_else(|| invalid("the request has no job specification"))?;
        let roles = std::mem::take(&mut wanted.roles);
        let mut submission = Self::of_one(wanted, request.idempotency_key, caller, core, secret)?;
        for role in roles {
            // Its secrets are encrypted for its user, so that is set before the core copies it from the main role.
            let (name, role) =
                (role.role.clone(), wire::JobSpec { user: submission.spec.user.clone(), ..role });
            let named = |error: Status| {
                let kind = firefly_proto::status::from_status(&error).kind;
                status(kind, format!("invalid role {name:?}: {}", error.message()))
            };
            submission
                .spec
                .roles
                .push(Self::of_one(role, String::new(), caller, core, secret).map_err(named)?.spec);
        }
        submission.warnings.extend(team_warnings(&submission.spec, core.policy()));
        Ok(submission)
    }

    fn of_one(
        mut wanted: wire::JobSpec,
        key: String,
        caller: &Caller,
        core: &Core,
        secret: &ClusterSecret,
    ) -> Result<Self, Status> {
        let key = set_owner(&mut wanted, key, caller)?;
        if wanted.validates && caller.only_own() {
            let what = "permission denied: `ff node validate` requires the operator role";
            return Err(status(ErrorKind::PermissionDenied, what));
        }
        check_priority(wanted.priority, caller, core.policy())?;
        let after = dependencies(core, std::mem::take(&mut wanted.after), caller)?;
        let mut secret_names = std::mem::take(&mut wanted.secret_env);
        let mut spec = JobSpec { after, origin: Some(caller.origin(core)), ..convert::spec_from(wanted) };
        spec.is_shared = core.shares_nodes(&spec);
        if let Some(original) = spec.env.remove(HIDDEN_ENV) {
            secret_names.extend(restore_environment(&mut spec, &original, caller, core, secret)?);
        }
        if let Some(name) = secret_names.iter().find(|name| !spec.env.contains_key(*name)) {
            return Err(invalid(&format!(
                "the secret variable {name} has no value: set it and submit again"
            )));
        }
        // Secret values count towards the size limits like any others.
        spec.validate().map_err(|refusal| status(refusal.kind(), refusal.to_string()))?;
        let warnings = notify::check(&spec, caller, core.policy())?.into_iter().collect();
        // Whoever knows a webhook's URL can post to it.
        for name in secret_names.into_iter().chain([WEBHOOK.to_owned()]) {
            if let Some(value) = spec.env.remove(&name) {
                let encrypted = secrets::encrypt(secret, &spec.user, &name, &value);
                let failure = || status(ErrorKind::Internal, format!("cannot encrypt the variable {name}"));
                spec.encrypted_env.insert(name.clone(), encrypted.ok_or_else(failure)?);
            }
        }
        Ok(Self { spec, key, warnings })
    }
}

/// The ways in which the rules of teams change a submission.
fn team_warnings(spec: &JobSpec, policy: &Policy) -> impl Iterator<Item = String> {
    let (team, named) = (policy.team_of(&spec.user), spec.account_label());
    let account = (!team.is_empty() && !named.is_empty() && named != team)
        .then(|| format!("the job is charged to your team {team}, and not to the account {named:?}"));
    let max = policy.max_time_limit_of(&spec.user).filter(|_| spec.time_limit_ms == 0);
    let max = max.map(|ms| firefly_types::Span(std::time::Duration::from_millis(ms)));
    account
        .into_iter()
        .chain(max.map(|max| format!("the job has no time limit, so it gets the maximum of {max}")))
}

fn invalid(what: &str) -> Status {
    status(ErrorKind::InvalidArgument, what)
}

/// Makes the token's user the owner, whatever the request claims. Returns an idempotency key that others cannot take.
fn set_owner(spec: &mut wire::JobSpec, key: String, caller: &Caller) -> Result<String, Status> {
    let Some(token) = &caller.token else { return Ok(key) };
    let Some((uid, gid)) = token.runs_as else {
        let what = format!(
            "this token cannot submit jobs, because it has no uid for {}: create one with `ff token create --uid`",
            token.user
        );
        return Err(status(ErrorKind::PermissionDenied, what));
    };
    (spec.user, spec.uid, spec.gid) = (token.user.clone(), uid, gid);
    Ok(if key.is_empty() { key } else { format!("{}/{key}", token.user) })
}

/// Adds the variables that [`HIDDEN_ENV`] stands for. Returns the names of the secret ones.
fn restore_environment(
    spec: &mut JobSpec,
    original: &str,
    caller: &Caller,
    core: &Core,
    secret: &ClusterSecret,
) -> Result<Vec<String>, Status> {
    let job = original.parse::<JobId>().ok().and_then(|id| core.members(id).next()).ok_or_else(|| {
        let what = format!(
            "cannot copy the hidden variables of job {original:?}: it is no longer kept; remove {HIDDEN_ENV} and \
             set the variables yourself"
        );
        status(ErrorKind::NotFound, what)
    })?;
    if job.spec.user != spec.user {
        let what =
            format!("permission denied: {} belongs to another user, who must run it again", job.label());
        return Err(status(ErrorKind::PermissionDenied, what));
    }
    caller.check(job)?;
    // The owner has seen these, and may have removed some on purpose.
    if !caller.owns(&job.spec.user) {
        for (name, value) in &job.spec.env {
            spec.env.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    for name in job.spec.encrypted_env.keys() {
        if let Some(value) = secrets::decrypt(secret, &job.spec, name) {
            spec.env.entry(name.clone()).or_insert(value);
        }
    }
    Ok(job.spec.encrypted_env.keys().cloned().collect())
}

/// Rejects a priority that the policy does not allow the caller.
pub(crate) fn check_priority(priority: i32, caller: &Caller, policy: &Policy) -> Result<(), Status> {
    let limit = policy.user_priorities.get(&caller.user).copied().unwrap_or(policy.max_user_priority);
    if priority <= limit || !caller.only_own() {
        return Ok(());
    }
    let what = format!(
        "permission denied: priority {priority} exceeds your limit of {limit}; choose a lower one, or ask an operator"
    );
    Err(status(ErrorKind::PermissionDenied, what))
}

/// Resolves the job names in dependencies.
pub(crate) fn dependencies(
    core: &Core,
    after: Vec<wire::Dependency>,
    caller: &Caller,
) -> Result<Vec<Dependency>, Status> {
    let mut all = Vec::new();
    for named in after {
        let wanted = if named.job.is_empty() { named.job_id.to_string() } else { named.job.clone() };
        all.extend(
            Selection::find_for_status(core, &wanted, caller)?
                .dependencies(core, &convert::dependency_from(named)),
        );
    }
    Ok(all)
}
