//! The web UI's HTTP API. A handler can reach the scheduler only through an authenticated
//! [`WebSession`].

use super::files::{ASSET_VERSION, POLICY, accepts_gzip, at, gzip, with_status};
use super::filter::ListFilter;
use super::session::{ApiError, WebSession, as_json, body, json_response, log_in, log_out};
use super::{Page, goodput, incidents, job, jobs, metrics, nodes, output, queue, tracks, views, volume};
use crate::convert::{once_more, status};
use crate::limits::StreamKind;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::header::{CONTENT_ENCODING, LOCATION};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn, map_response};
use axum::response::Response;
use axum::routing::{delete, get, post};
use firefly_control::Sender;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::scheduler_server::Scheduler;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashMap;
use tokio_stream::StreamExt;

type Answer = Result<Response, ApiError>;

pub(super) fn all(page: Page) -> Router {
    let router = Router::new()
        .route("/api/session", post(log_in).delete(log_out))
        .route("/api/elsewhere", get(leader_notice))
        .route("/api/me", get(me))
        .route("/api/overview", get(overview))
        .route("/api/jobs", get(jobs))
        .route("/api/jobs/{job}", get(job))
        .route("/api/jobs/{job}/output", get(log))
        .route("/api/jobs/{job}/output.txt", get(download_log))
        .route("/api/jobs/{job}/metrics", get(metrics))
        .route("/api/jobs/{job}/results", get(results))
        .route("/api/jobs/{job}/stacks", get(saved_stacks))
        .route("/api/jobs/{job}/trace", get(trace))
        .route("/api/jobs/{job}/{action}", post(job_action))
        .route("/api/queue", get(queue))
        .route("/api/health", get(health))
        .route("/api/files", get(files))
        .route("/api/nodes", get(nodes))
        .route("/api/nodes/{node}/{action}", post(node_action))
        .route("/api/windows/{window}", delete(cancel_window))
        .route("/api/accounts", get(accounts))
        .route("/api/goodput", get(cluster_goodput))
        .route("/api/audit", get(audit))
        .fallback(get(file));
    router.layer(from_fn(encrypted)).layer(map_response(security_headers)).with_state(page)
}

async fn encrypted(request: Request, next: Next) -> Response {
    match redirect_to_tls(&request) {
        Some(redirect) => redirect,
        None => next.run(request).await,
    }
}

/// Redirects remote browsers to `https`, unless a header says that a proxy has terminated TLS.
fn redirect_to_tls(request: &Request) -> Option<Response> {
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let is_private = request.extensions().get::<Sender>().is_none_or(Sender::is_private);
    if is_private || header("x-forwarded-proto").is_some_and(|it| it.eq_ignore_ascii_case("https")) {
        return None;
    }
    let path = request.uri().path_and_query().map_or("/", |it| it.as_str());
    let to = format!("https://{}{path}", header("host").unwrap_or_default());
    let mut response = with_status(StatusCode::PERMANENT_REDIRECT, Body::empty());
    response.headers_mut().insert(LOCATION, HeaderValue::from_str(&to).ok()?);
    Some(response)
}

/// Adds the security headers to every response.
async fn security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    if let Ok(edition) = HeaderValue::from_str(&ASSET_VERSION) {
        headers.insert(HeaderName::from_static("firefly-page"), edition);
    }
    response
}

async fn file(request: Request) -> Answer {
    match request.uri().path().starts_with("/api/") {
        true => unknown().await,
        false => Ok(at(request.uri().path(), request.headers())),
    }
}

async fn unknown() -> Answer {
    Err(ApiError(status(ErrorKind::NotFound, "unknown API endpoint")))
}

/// A parsed query string.
pub(super) struct Query(HashMap<String, String>);

impl Query {
    pub(super) fn of(RawQuery(text): RawQuery) -> Self {
        Self(form_urlencoded::parse(text.unwrap_or_default().as_bytes()).into_owned().collect())
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.text(name).parse().ok()
    }
}

fn found(value: &Value) -> Answer {
    Ok(as_json(StatusCode::OK, value))
}

/// The leader's URL, if this scheduler is a follower. It needs no login: it is not secret, and a
/// follower cannot authenticate users.
async fn leader_notice(State(page): State<Page>) -> Answer {
    let link = lock(&page.0.leader_notice).link.clone().filter(|_| page.site().is_none());
    found(&json!({ "link": link }))
}

async fn me(session: WebSession) -> Answer {
    let may = |rpc: &str| session.may(rpc).is_ok();
    found(&json!({
        "user": session.caller.user,
        "role": session.caller.role().map(|role| role.name()),
        "expires": session.token().map(|token| token.expires_unix_ms),
        "only_own": session.caller.only_own(),
        "steers_nodes": may("CordonNode"),
    }))
}

async fn overview(session: WebSession) -> Answer {
    session.may("ListJobs")?;
    session.may("ListNodes")?;
    found(&*views::overview(&session).await?)
}

async fn jobs(session: WebSession, query: RawQuery) -> Answer {
    session.may("ListJobs")?;
    let (wanted, caller) = (ListFilter::of(&Query::of(query)), session.caller.clone());
    found(&session.site.actor.query(move |view| jobs::list(view, &wanted, &caller)).await?)
}

async fn job(session: WebSession, Path(job): Path<String>) -> Answer {
    session.may("GetJob")?;
    session.may("WhyJob")?;
    found(&job::details(&session, job).await?)
}

async fn log(session: WebSession, Path(job): Path<String>, query: RawQuery, headers: HeaderMap) -> Answer {
    session.may("Logs")?;
    let piece = output::answer(&session, job, &Query::of(query)).await?.to_string();
    // A piece can be larger than all files of the page together, which matters on mobile connections.
    let compressed = accepts_gzip(&headers).then(|| gzip(&piece, flate2::Compression::fast())).flatten();
    let Some(compressed) = compressed else { return Ok(json_response(StatusCode::OK, piece.into())) };
    let mut response = json_response(StatusCode::OK, compressed.into());
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Ok(response)
}

async fn download_log(session: WebSession, Path(job): Path<String>, query: RawQuery) -> Answer {
    session.may("Logs")?;
    output::download(&session, job, &Query::of(query)).await
}

async fn metrics(session: WebSession, Path(job): Path<String>, query: RawQuery) -> Answer {
    let ranks = Query::of(query).number("rank").into_iter().collect();
    found(&metrics::series(&tracks::fetch(&session, job, ranks).await?))
}

async fn results(session: WebSession, Path(job): Path<String>) -> Answer {
    session.may("Trace")?;
    found(&tracks::results(&session, job).await?)
}

async fn saved_stacks(session: WebSession, Path(job): Path<String>) -> Answer {
    let _permit = session.open_stream(StreamKind::Stacks).await?;
    let request = session.ask("Stacks", wire::StacksRequest { job, saved: true, ..Default::default() })?;
    let ranks: Result<Vec<_>, _> = session.site.service.stacks(request).await?.into_inner().collect().await;
    found(&incidents::stacks(ranks?))
}

async fn trace(session: WebSession, Path(job): Path<String>, query: RawQuery) -> Answer {
    found(&tracks::answer(&session, job, &Query::of(query)).await?)
}

#[derive(Deserialize)]
struct ActionBody {
    #[serde(default)]
    reason: String,
    /// For reordering: the job to move in front of.
    #[serde(default)]
    before: Option<String>,
    #[serde(default)]
    priority: Option<i32>,
    /// For resubmission: the idempotency key.
    #[serde(default)]
    key: String,
    /// For a maintenance window: its bounds in Unix milliseconds.
    #[serde(default)]
    from: u64,
    #[serde(default)]
    until: u64,
}

async fn job_action(session: WebSession, Path((job, action)): Path<(String, String)>, sent: Body) -> Answer {
    let ActionBody { reason, before, priority, key, .. } = body(sent).await?;
    let service = &session.site.service;
    match action.as_str() {
        "stop" => {
            drop(service.stop_job(session.ask("StopJob", wire::StopJobRequest { job, reason })?).await?)
        }
        "suspend" => {
            drop(
                service.suspend_job(session.ask("SuspendJob", wire::HoldJobRequest { job, reason })?).await?,
            );
        }
        "hold" => {
            drop(service.hold_job(session.ask("HoldJob", wire::HoldJobRequest { job, reason })?).await?)
        }
        "resume" => drop(service.resume_job(session.ask("ResumeJob", wire::GetJobRequest { job })?).await?),
        "priority" => {
            let request = wire::ReorderJobRequest { job, priority, user_rank: None, reason };
            drop(service.reorder_job(session.ask("ReorderJob", request)?).await?);
        }
        "again" => return resubmit(&session, job, key).await,
        "place" => {
            session.may("ReorderJob")?;
            queue::place(&session, job, before).await?;
        }
        _ => return unknown().await,
    }
    found(&json!({}))
}

/// Resubmits a job as a new job.
async fn resubmit(session: &WebSession, job: String, idempotency_key: String) -> Answer {
    let service = &session.site.service;
    let old = service.get_job(session.ask("GetJob", wire::GetJobRequest { job })?).await?.into_inner();
    if !old.spec.as_ref().is_some_and(|spec| job::is_owner(&session.caller, spec)) {
        let what =
            format!("cannot run {} again: it belongs to another user; ask its owner to rerun it", old.label);
        return Err(ApiError(status(ErrorKind::PermissionDenied, what)));
    }
    if old.spec.as_ref().is_some_and(|spec| !spec.snapshot.is_empty()) {
        let what = format!(
            "cannot run {0} again here: it would overwrite the results in its code snapshot; use `ff job rerun {0}`",
            old.label
        );
        return Err(ApiError(status(ErrorKind::InvalidArgument, what)));
    }
    let request = wire::SubmitRequest { spec: once_more(old), idempotency_key };
    let new = service.submit(session.ask("Submit", request)?).await?.into_inner();
    found(&json!({ "job": JobId(new.job_id).to_string() }))
}

async fn queue(session: WebSession, query: RawQuery) -> Answer {
    session.may("ListJobs")?;
    let (wanted, caller) = (ListFilter::of(&Query::of(query)), session.caller.clone());
    let forecast = session.site.service.forecasts.current().await?;
    found(&session.site.actor.query(move |view| queue::all(view, &forecast, &wanted, &caller)).await?)
}

async fn nodes(session: WebSession, query: RawQuery) -> Answer {
    session.may("ListNodes")?;
    let (wanted, caller) = (ListFilter::of(&Query::of(query)), session.caller.clone());
    found(&session.site.actor.query(move |view| nodes::nodes(view, &wanted, &caller)).await?)
}

async fn health(session: WebSession) -> Answer {
    /// An older verdict is not shown.
    const MAX_VERDICT_AGE: std::time::Duration = std::time::Duration::from_secs(30);
    session.may("GetHealth")?;
    let verdict = session.site.service.health.as_ref().and_then(|source| source.0(MAX_VERDICT_AGE));
    // Only this role could read the paths anyway, because it can act as any user.
    let is_admin = session.caller.role().is_none_or(|role| role == crate::auth::Role::Admin);
    let damaged = verdict.as_ref().filter(|_| is_admin).map(|it| it.damaged_files.clone());
    let problems = verdict.map(|it| it.problems.into_iter().map(|problem| problem.text).collect::<Vec<_>>());
    found(&json!({ "problems": problems, "damaged": damaged.unwrap_or_default() }))
}

async fn files(session: WebSession) -> Answer {
    session.may("ListNodes")?;
    let caller = session.caller.clone();
    let busiest = session.site.actor.query(move |view| views::busiest(view, &caller)).await?;
    found(&json!({ "volume": *volume::answer(&session.site).await?, "jobs": busiest }))
}

async fn node_action(
    session: WebSession,
    Path((node, action)): Path<(String, String)>,
    sent: Body,
) -> Answer {
    let ActionBody { reason, from, until, .. } = body(sent).await?;
    let wrong = |_| ApiError(status(ErrorKind::NotFound, format!("no node {node:?}")));
    let NodeId(node_id) = node.parse().map_err(wrong)?;
    let (cordon, drain) = match action.as_str() {
        "cordon" => (true, false),
        "drain" => (true, true),
        "uncordon" => (false, false),
        "remove" => {
            let request = wire::RemoveNodeRequest { node_id };
            session.site.service.remove_node(session.ask("RemoveNode", request)?).await?;
            return found(&json!({}));
        }
        "maintain" => {
            let (node_ids, from_unix_ms, until_unix_ms) = (vec![node_id], from, until);
            let window = wire::Maintenance {
                id: 0,
                node_ids,
                from_unix_ms,
                until_unix_ms,
                reason,
                team: String::new(),
            };
            session.site.service.maintain(session.ask("Maintain", window)?).await?;
            return found(&json!({}));
        }
        _ => return unknown().await,
    };
    let request = wire::CordonNodeRequest { node_id, cordon, reason, drain, validated: false };
    session.site.service.cordon_node(session.ask("CordonNode", request)?).await?;
    found(&json!({}))
}

/// Cancels a maintenance window.
async fn cancel_window(session: WebSession, Path(id): Path<u32>) -> Answer {
    let request = session.ask("CancelMaintenance", wire::CancelMaintenanceRequest { id })?;
    session.site.service.cancel_maintenance(request).await?;
    found(&json!({}))
}

/// The number of days of a report, its first day and its last day.
async fn period(session: &WebSession, query: &Query) -> Result<(u32, u32, u32), ApiError> {
    let today = session.site.actor.query(|view| view.now.unix_ms / 86_400_000).await?;
    let until_day = u32::try_from(today).unwrap_or(u32::MAX);
    let days = query.number("days").unwrap_or(30).clamp(1, 3_650);
    Ok((days, until_day.saturating_sub(days - 1), until_day))
}

async fn cluster_goodput(session: WebSession, query: RawQuery) -> Answer {
    let (days, from_day, until_day) = period(&session, &Query::of(query)).await?;
    let service = &session.site.service;
    let request = wire::LossesRequest { from_day, until_day, user: String::new() };
    let losses = service.losses(session.ask("Losses", request)?).await?.into_inner().losses;
    let request = wire::AccountsRequest { from_day, until_day, ..Default::default() };
    let total = service.accounts(session.ask("Accounts", request)?).await?.into_inner().accounts.pop();
    found(&goodput::of_cluster(&total.unwrap_or_default(), &losses, days))
}

async fn accounts(session: WebSession, query: RawQuery) -> Answer {
    let query = Query::of(query);
    let by = match query.text("by") {
        "" => "user",
        by => by,
    };
    let (days, from_day, until_day) = period(&session, &query).await?;
    let request = wire::AccountsRequest {
        from_day,
        until_day,
        by_day: by == "day",
        by_user: by == "user",
        by_group: by == "group",
        by_job: by == "job",
        by_account: by == "account",
        by_gpu_type: by == "gpu-type",
        ..wire::AccountsRequest::default()
    };
    let reply = session.site.service.accounts(session.ask("Accounts", request)?).await?.into_inner();
    found(&views::accounts(reply.accounts, by, days))
}

async fn audit(session: WebSession, query: RawQuery) -> Answer {
    let query = Query::of(query);
    let request = wire::AuditRequest {
        about: query.text("about").trim().to_owned(),
        before: query.number("before").unwrap_or(0),
        most: 100,
    };
    let acts = session.site.service.audit(session.ask("Audit", request)?).await?.into_inner().acts;
    let act = |act: &wire::Act| {
        json!({
            "number": act.number, "at": act.unix_ms, "user": act.user, "token": act.token, "from": act.from,
            "did": act.did, "to": act.to, "owner": act.owner, "detail": act.detail,
        })
    };
    found(&json!({ "acts": acts.iter().map(act).collect::<Vec<_>>() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_queries_are_tolerated() {
        let query = Query::of(RawQuery(Some("find=a%20b+c%3Cscript%3E&from=50&x&y=%&z=%zz%C3%A9%ff".into())));
        assert_eq!((query.text("find"), query.number::<usize>("from")), ("a b c<script>", Some(50)));
        assert_eq!((query.text("x"), query.text("y"), query.text("z")), ("", "%", "%zzé\u{fffd}"));
        assert_eq!(query.number::<u32>("find"), None);
    }
}
