//! Web sessions: login, session tokens and origin checks.
//!
//! The browser keeps its session token in `localStorage` and sends it in a header. A cookie would
//! also reach every other port of the host, such as another user's TensorBoard.

use super::files::with_status;
use super::{Page, Site};
use crate::auth::{Caller, Kind, Token, TokenRequest, allowed, fresh, sender};
use crate::convert::status;
use crate::limits::{Limited, Permit, StreamKind};
use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use firefly_types::{ErrorKind, lock};
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;
use tonic::{Code, Status};

/// The header with the session token. A reverse proxy may need `Authorization` for its own login.
const SESSION_HEADER: &str = "firefly-session";
/// The maximum size of a request body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// The maximum size of a request's path and query.
const MAX_URL_BYTES: usize = 8 << 10;

/// An API error, which converts to an HTTP response.
#[derive(Debug)]
pub(super) struct ApiError(pub(super) Status);

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let code = match self.0.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unimplemented | Code::FailedPrecondition | Code::AlreadyExists => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::PAYLOAD_TOO_LARGE,
            Code::Unavailable | Code::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        as_json(code, &json!({ "error": self.0.message() }))
    }
}

pub(super) fn as_json(code: StatusCode, value: &serde_json::Value) -> Response {
    json_response(code, value.to_string().into())
}

pub(super) fn json_response(code: StatusCode, body: Body) -> Response {
    let mut response = with_status(code, body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// A logged-in user's session on the leader.
pub(super) struct WebSession {
    pub(super) site: Arc<Site>,
    pub(super) caller: Caller,
}

impl WebSession {
    /// Builds a request to the gRPC service, if the user's role and the limits allow it.
    pub(super) fn ask<T: Limited>(&self, rpc: &str, mut message: T) -> Result<tonic::Request<T>, ApiError> {
        self.may(rpc)?;
        message.limit().map_err(Status::from)?;
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        Ok(request)
    }

    /// Counts a request towards the user's limit on streams.
    pub(super) async fn open_stream(&self, kind: StreamKind) -> Result<Permit, ApiError> {
        Ok(self.site.streams.open(&self.site.actor, &self.caller.user, kind).await?)
    }

    /// Rejects a call that the user's role does not allow.
    pub(super) fn may(&self, rpc: &str) -> Result<(), ApiError> {
        Ok(allowed(self.caller.role(), &format!("/firefly.scheduler.v1.Scheduler/{rpc}"))?)
    }

    pub(super) fn token(&self) -> Option<&Token> {
        self.caller.token.as_deref()
    }
}

/// The host that the browser requested.
fn host(parts: &Parts) -> String {
    let named = parts.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    named.or(parts.uri.authority().map(|it| it.as_str())).unwrap_or_default().to_owned()
}

/// The text whose hash is stored for a session token. The suffix is part of the stored format, and makes only a
/// token from the header valid, because browsers send cookies to other ports too.
fn stored_form(session_token: &str) -> String {
    format!("{session_token}.header")
}

/// Rejects cross-site requests. Browsers send `Origin` with every request that can change state.
fn check_origin(parts: &Parts) -> Result<(), ApiError> {
    if parts.method == Method::GET || parts.method == Method::HEAD {
        return Ok(());
    }
    let origin =
        parts.headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok()).unwrap_or_default();
    let from = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
    if from.is_some_and(|from| !from.is_empty() && from == host(parts)) {
        return Ok(());
    }
    let what = "request rejected: its Origin is not the web UI; a reverse proxy must forward the \
         Host header";
    Err(ApiError(status(ErrorKind::PermissionDenied, what)))
}

fn leader_site(page: &Page) -> Result<Arc<Site>, ApiError> {
    let not_leader = || {
        let known = lock(&page.0.leader_notice).text.clone();
        let what = "This scheduler is not the leader. Run `ff dashboard` to get the address of the \
             leader's web UI.";
        ApiError(status(ErrorKind::Unavailable, if known.is_empty() { what.to_owned() } else { known }))
    };
    page.site().ok_or_else(not_leader)
}

impl FromRequestParts<Page> for WebSession {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, page: &Page) -> Result<Self, ApiError> {
        check_origin(parts)?;
        if parts.uri.path_and_query().is_some_and(|url| url.as_str().len() > MAX_URL_BYTES) {
            let message =
                format!("the URL exceeds the fixed limit of {MAX_URL_BYTES} bytes; shorten the search");
            return Err(ApiError(status(ErrorKind::InvalidArgument, message)));
        }
        let site = leader_site(page)?;
        let presented = parts
            .headers
            .get(SESSION_HEADER)
            .and_then(|value| value.to_str().ok())
            .ok_or_else(|| ApiError(status(ErrorKind::Unauthenticated, "log in first")))?;
        let token = site.gate.token(&stored_form(presented))?;
        if token.kind != Kind::Login {
            return Err(ApiError(status(ErrorKind::Unauthenticated, "log in first")));
        }
        let caller = Caller::with_token(token, sender(&parts.extensions));
        Ok(Self { site, caller })
    }
}

/// Parses a JSON request body.
pub(super) async fn body<T: for<'a> Deserialize<'a>>(body: Body) -> Result<T, ApiError> {
    let wrong = |why: String| ApiError(status(ErrorKind::InvalidArgument, why));
    let bytes = to_bytes(body, MAX_BODY_BYTES).await.map_err(|error| wrong(error.to_string()))?;
    serde_json::from_slice(if bytes.is_empty() { b"{}" } else { &bytes })
        .map_err(|error| wrong(error.to_string()))
}

#[derive(Deserialize)]
struct LoginBody {
    token: String,
}

/// Exchanges a user token or a login link for a session token.
pub(super) async fn log_in(State(page): State<Page>, request: Request) -> Result<Response, ApiError> {
    let (parts, sent) = request.into_parts();
    check_origin(&parts)?;
    let site = leader_site(&page)?;
    let LoginBody { token: presented } = body(sent).await?;
    let presented = presented.trim();
    let token = site.gate.token(presented)?;
    let caller = Caller::with_token(token, sender(&parts.extensions));
    let login = fresh();
    let token_request = TokenRequest::LogIn {
        presented: site.gate.hash(presented),
        hash: site.gate.hash(&stored_form(&login)),
    };
    let token = site.actor.people(token_request, caller.act("log in", "page", "")).await?;
    Ok(as_json(StatusCode::OK, &json!({ "user": token.user, "session": login })))
}

pub(super) async fn log_out(session: WebSession) -> Result<Response, ApiError> {
    if let Some(token) = session.token() {
        let act = session.caller.act("log out", "page", "");
        session.site.actor.people(TokenRequest::Revoke(token.id), act).await?;
    }
    Ok(as_json(StatusCode::OK, &json!({})))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(method: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = axum::http::Request::builder().method(method).uri("/api/session");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn cross_origin_changes_are_rejected() {
        let own = ("host", "10.0.0.1:7501");
        let pass = |method, headers: &[(&str, &str)]| check_origin(&parts(method, headers)).is_ok();
        assert!(pass("GET", &[own]));
        assert!(pass("POST", &[own, ("origin", "http://10.0.0.1:7501")]));
        assert!(pass("DELETE", &[own, ("origin", "https://10.0.0.1:7501")]));
        for origin in
            ["null", "", "http://", "http://10.0.0.1:7502", "http://10.0.0.1", "http://evil", "10.0.0.1:7501"]
        {
            assert!(!pass("POST", &[own, ("origin", origin)]), "{origin:?}");
        }
        assert!(!pass("POST", &[own]) && !pass("PUT", &[]) && !pass("POST", &[("origin", "http://")]));
    }
}
