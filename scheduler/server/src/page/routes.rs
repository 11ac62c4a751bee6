//! What the page can ask. Each handler that needs to know who asks takes a [`Visitor`], and there is no other way to the site.

use super::files::{EDITION, POLICY, at, with_status};
use super::visitor::{Refusal, Visitor, as_json, body, log_in, log_out};
use super::{Page, lanes, line, looks, output, volume};
use crate::convert::{once_more, status};
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::header::LOCATION;
use axum::http::{HeaderName, HeaderValue, StatusCode};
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

type Answer = Result<Response, Refusal>;

pub(super) fn all(page: Page) -> Router {
    let router = Router::new()
        .route("/api/session", post(log_in).delete(log_out))
        .route("/api/elsewhere", get(elsewhere))
        .route("/api/me", get(me))
        .route("/api/overview", get(overview))
        .route("/api/jobs", get(jobs))
        .route("/api/jobs/{job}", get(job))
        .route("/api/jobs/{job}/output", get(log))
        .route("/api/jobs/{job}/trace", get(trace))
        .route("/api/jobs/{job}/{wish}", post(steer))
        .route("/api/queue", get(queue))
        .route("/api/files", get(files))
        .route("/api/nodes", get(nodes))
        .route("/api/nodes/{node}/{wish}", post(set_aside))
        .route("/api/windows/{window}", delete(unplan))
        .route("/api/accounts", get(accounts))
        .route("/api/audit", get(audit))
        .fallback(get(file));
    router.layer(from_fn(encrypted)).layer(map_response(guarded)).with_state(page)
}

async fn encrypted(request: Request, next: Next) -> Response {
    match way_to_tls(&request) {
        Some(way) => way,
        None => next.run(request).await,
    }
}

/// Sends browsers on other machines to `https`. What a proxy before the page has decrypted comes with a header that says
/// so.
fn way_to_tls(request: &Request) -> Option<Response> {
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

/// What browsers are to see to, with every answer.
async fn guarded(mut response: Response) -> Response {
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
    if let Ok(edition) = HeaderValue::from_str(&EDITION) {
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
    Err(Refusal(status(ErrorKind::NotFound, "unknown API endpoint")))
}

/// What stands behind the `?` of an address.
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

/// The page of the scheduler that leads, if this one does not: no secret, and there is nobody here to log in at.
async fn elsewhere(State(page): State<Page>) -> Answer {
    let link = lock(&page.0.elsewhere).link.clone().filter(|_| page.site().is_none());
    found(&json!({ "link": link }))
}

async fn me(visitor: Visitor) -> Answer {
    let may = |rpc: &str| visitor.may(rpc).is_ok();
    found(&json!({
        "user": visitor.caller.user,
        "role": visitor.caller.role().map(|role| role.name()),
        "expires": visitor.token().map(|token| token.expires_unix_ms),
        "only_own": visitor.caller.only_own(),
        "steers_nodes": may("CordonNode"),
    }))
}

async fn overview(visitor: Visitor) -> Answer {
    visitor.may("ListJobs")?;
    visitor.may("ListNodes")?;
    found(&*looks::overview(&visitor).await?)
}

async fn jobs(visitor: Visitor, query: RawQuery) -> Answer {
    visitor.may("ListJobs")?;
    let (wanted, caller) = (looks::Wanted::of(&Query::of(query)), visitor.caller.clone());
    found(&visitor.site.actor.query(move |view| looks::jobs(view, &wanted, &caller)).await?)
}

async fn job(visitor: Visitor, Path(job): Path<String>) -> Answer {
    visitor.may("GetJob")?;
    visitor.may("WhyJob")?;
    let caller = visitor.caller.clone();
    found(&visitor.site.actor.query(move |view| looks::job(view, &job, &caller)).await??)
}

async fn log(visitor: Visitor, Path(job): Path<String>, query: RawQuery) -> Answer {
    visitor.may("Logs")?;
    found(&output::answer(&visitor, job, &Query::of(query)).await?)
}

async fn trace(visitor: Visitor, Path(job): Path<String>, query: RawQuery) -> Answer {
    found(&lanes::answer(&visitor, job, &Query::of(query)).await?)
}

#[derive(Deserialize)]
struct Said {
    #[serde(default)]
    reason: String,
    /// Of a job in the queue: the one that it shall go before.
    #[serde(default)]
    before: Option<String>,
    #[serde(default)]
    priority: Option<i32>,
    /// Of a new job: however often it is asked for, there is one.
    #[serde(default)]
    key: String,
    /// Of a maintenance window, in milliseconds since 1970.
    #[serde(default)]
    from: u64,
    #[serde(default)]
    until: u64,
}

async fn steer(visitor: Visitor, Path((job, wish)): Path<(String, String)>, sent: Body) -> Answer {
    let Said { reason, before, priority, key, .. } = body(sent).await?;
    let service = &visitor.site.service;
    match wish.as_str() {
        "stop" => {
            drop(service.stop_job(visitor.ask("StopJob", wire::StopJobRequest { job, reason })?).await?)
        }
        "suspend" => {
            drop(
                service.suspend_job(visitor.ask("SuspendJob", wire::HoldJobRequest { job, reason })?).await?,
            );
        }
        "hold" => {
            drop(service.hold_job(visitor.ask("HoldJob", wire::HoldJobRequest { job, reason })?).await?)
        }
        "resume" => drop(service.resume_job(visitor.ask("ResumeJob", wire::GetJobRequest { job })?).await?),
        "priority" => {
            let request = wire::ReorderJobRequest { job, priority, user_rank: None };
            drop(service.reorder_job(visitor.ask("ReorderJob", request)?).await?);
        }
        "again" => return again(&visitor, job, key).await,
        "place" => {
            visitor.may("ReorderJob")?;
            line::place(&visitor, job, before).await?;
        }
        _ => return unknown().await,
    }
    found(&json!({}))
}

/// Submits a job once more, as a new one.
async fn again(visitor: &Visitor, job: String, idempotency_key: String) -> Answer {
    let service = &visitor.site.service;
    let old = service.get_job(visitor.ask("GetJob", wire::GetJobRequest { job })?).await?.into_inner();
    let request = wire::SubmitRequest { spec: once_more(old), idempotency_key };
    let new = service.submit(visitor.ask("Submit", request)?).await?.into_inner();
    found(&json!({ "job": JobId(new.job_id).to_string() }))
}

async fn queue(visitor: Visitor, query: RawQuery) -> Answer {
    visitor.may("ListJobs")?;
    let (from, caller) = (Query::of(query).number("from").unwrap_or(0), visitor.caller.clone());
    found(&visitor.site.actor.query(move |view| line::all(view, from, &caller)).await?)
}

async fn nodes(visitor: Visitor, query: RawQuery) -> Answer {
    visitor.may("ListNodes")?;
    let (wanted, caller) = (looks::Wanted::of(&Query::of(query)), visitor.caller.clone());
    found(&visitor.site.actor.query(move |view| looks::nodes(view, &wanted, &caller)).await?)
}

async fn files(visitor: Visitor) -> Answer {
    visitor.may("ListNodes")?;
    let caller = visitor.caller.clone();
    let busiest = visitor.site.actor.query(move |view| looks::busiest(view, &caller)).await?;
    found(&json!({ "volume": *volume::answer(&visitor.site).await?, "jobs": busiest }))
}

async fn set_aside(visitor: Visitor, Path((node, wish)): Path<(String, String)>, sent: Body) -> Answer {
    let Said { reason, from, until, .. } = body(sent).await?;
    let wrong = |_| Refusal(status(ErrorKind::NotFound, format!("no node {node:?}")));
    let NodeId(node_id) = node.parse().map_err(wrong)?;
    let (cordon, drain) = match wish.as_str() {
        "cordon" => (true, false),
        "drain" => (true, true),
        "uncordon" => (false, false),
        "remove" => {
            let request = wire::RemoveNodeRequest { node_id };
            visitor.site.service.remove_node(visitor.ask("RemoveNode", request)?).await?;
            return found(&json!({}));
        }
        "maintain" => {
            let (node_ids, from_unix_ms, until_unix_ms) = (vec![node_id], from, until);
            let window = wire::Maintenance { id: 0, node_ids, from_unix_ms, until_unix_ms, reason };
            visitor.site.service.maintain(visitor.ask("Maintain", window)?).await?;
            return found(&json!({}));
        }
        _ => return unknown().await,
    };
    let request = wire::CordonNodeRequest { node_id, cordon, reason, drain, validated: false };
    visitor.site.service.cordon_node(visitor.ask("CordonNode", request)?).await?;
    found(&json!({}))
}

/// Drops a maintenance window.
async fn unplan(visitor: Visitor, Path(id): Path<u32>) -> Answer {
    let request = visitor.ask("CancelMaintenance", wire::CancelMaintenanceRequest { id })?;
    visitor.site.service.cancel_maintenance(request).await?;
    found(&json!({}))
}

async fn accounts(visitor: Visitor, query: RawQuery) -> Answer {
    let query = Query::of(query);
    let by = match query.text("by") {
        "" => "user",
        by => by,
    };
    let today = visitor.site.actor.query(|view| view.now.unix_ms / 86_400_000).await?;
    let until_day = u32::try_from(today).unwrap_or(u32::MAX);
    let days = query.number("days").unwrap_or(30).clamp(1, 3_650);
    let request = wire::AccountsRequest {
        from_day: until_day.saturating_sub(days - 1),
        until_day,
        by_day: by == "day",
        by_user: by == "user",
        by_group: by == "group",
        by_job: by == "job",
        ..wire::AccountsRequest::default()
    };
    let reply = visitor.site.service.accounts(visitor.ask("Accounts", request)?).await?.into_inner();
    found(&looks::accounts(reply.accounts, by, days))
}

async fn audit(visitor: Visitor, query: RawQuery) -> Answer {
    let query = Query::of(query);
    let request = wire::AuditRequest {
        about: query.text("about").trim().to_owned(),
        before: query.number("before").unwrap_or(0),
        most: 100,
    };
    let acts = visitor.site.service.audit(visitor.ask("Audit", request)?).await?.into_inner().acts;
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
    fn a_query_is_read_whatever_stands_in_it() {
        let query = Query::of(RawQuery(Some("find=a%20b+c%3Cscript%3E&from=50&x&y=%&z=%zz%C3%A9%ff".into())));
        assert_eq!((query.text("find"), query.number::<usize>("from")), ("a b c<script>", Some(50)));
        assert_eq!((query.text("x"), query.text("y"), query.text("z")), ("", "%", "%zzé\u{fffd}"));
        assert_eq!(query.number::<u32>("find"), None);
    }
}
