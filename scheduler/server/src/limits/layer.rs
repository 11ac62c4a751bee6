//! The layer between authentication and the gRPC services, which applies the limits.

use super::fields::{MAX_MESSAGE_BYTES, MAX_NAME_BYTES};
use super::rules::{Limited, at_most};
use super::streams::{Permit, StreamKind, Streams};
use crate::actor::Handle;
use crate::auth::Caller;
use firefly_proto::scheduler as wire;
use futures::StreamExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use prost::Message;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codec::{BufferSettings, EncodeBody};
use tonic::codegen::http::{Request, Response};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{Layer, Service};

/// The other services, for backups and the server list, receive no text.
const PACKAGE: &str = "/firefly.scheduler.v1.";

/// A method's name, the filter for its requests, and the kind of stream that it opens for a user.
type Method = (&'static str, fn(Body) -> Body, Option<StreamKind>);

/// A method that is missing here cannot be called.
pub(super) const METHODS: &[Method] = &[
    ("Submit", limited::<wire::SubmitRequest>, None),
    ("SubmitJob", limited::<wire::SubmitRequest>, None),
    ("CheckJob", limited::<wire::SubmitRequest>, None),
    ("RequeueJob", limited::<wire::RequeueJobRequest>, None),
    ("UpdateJob", limited::<wire::UpdateJobRequest>, None),
    ("GetStepAccess", limited::<wire::GetJobRequest>, None),
    ("RelaySteps", limited::<wire::RelayData>, Some(StreamKind::Session)),
    ("EnterJob", limited::<wire::EnterJobData>, Some(StreamKind::Session)),
    ("GetCaller", limited::<wire::GetCallerRequest>, None),
    ("ListJobs", limited::<wire::ListJobsRequest>, None),
    ("GetJob", limited::<wire::GetJobRequest>, None),
    ("WatchJob", limited::<wire::WatchJobRequest>, Some(StreamKind::Watch)),
    ("StopJob", limited::<wire::StopJobRequest>, None),
    ("SignalJob", limited::<wire::SignalJobRequest>, None),
    ("SuspendJob", limited::<wire::HoldJobRequest>, None),
    ("HoldJob", limited::<wire::HoldJobRequest>, None),
    ("ResumeJob", limited::<wire::GetJobRequest>, None),
    ("ReorderJob", limited::<wire::ReorderJobRequest>, None),
    ("WhyJob", limited::<wire::GetJobRequest>, None),
    ("Logs", limited::<wire::LogsRequest>, Some(StreamKind::Log)),
    ("Close", limited::<wire::CloseRequest>, None),
    ("Trace", limited::<wire::TraceRequest>, Some(StreamKind::Trace)),
    ("Stacks", limited::<wire::StacksRequest>, Some(StreamKind::Stacks)),
    ("Input", limited::<wire::InputChunk>, Some(StreamKind::Input)),
    ("ListNodes", limited::<wire::ListNodesRequest>, None),
    ("CordonNode", limited::<wire::CordonNodeRequest>, None),
    ("RemoveNode", limited::<wire::RemoveNodeRequest>, None),
    ("DeclareNodeOff", limited::<wire::DeclareNodeOffRequest>, None),
    ("ListMaintenance", limited::<wire::ListMaintenanceRequest>, None),
    ("Maintain", limited::<wire::Maintenance>, None),
    ("ReserveNodes", limited::<wire::Maintenance>, None),
    ("CancelMaintenance", limited::<wire::CancelMaintenanceRequest>, None),
    ("Policy", limited::<wire::PolicyRequest>, None),
    ("Accounts", limited::<wire::AccountsRequest>, None),
    ("Losses", limited::<wire::LossesRequest>, None),
    ("CreateToken", limited::<wire::CreateTokenRequest>, None),
    ("ListTokens", limited::<wire::ListTokensRequest>, None),
    ("RevokeToken", limited::<wire::RevokeTokenRequest>, None),
    ("Audit", limited::<wire::AuditRequest>, None),
    ("OpenPage", limited::<wire::OpenPageRequest>, None),
    ("GetFileKey", limited::<wire::GetFileKeyRequest>, None),
    ("RenewToken", limited::<wire::RenewTokenRequest>, None),
    ("UserAccess", limited::<wire::UserAccessRequest>, None),
    ("GetHealth", limited::<wire::GetHealthRequest>, None),
    ("Attach", limited::<wire::AgentReport>, None),
    // It answers an `EnterJob` call, which is counted.
    ("Tunnel", limited::<wire::TunnelData>, None),
];

/// A request body whose messages are within their limits. It fails at the first one that is refused.
fn limited<T: Limited + Message + Default + 'static>(body: Body) -> Body {
    let decoder = ProstCodec::<T, T>::raw_decoder(BufferSettings::default());
    let messages = Streaming::new_request(decoder, body, None, Some(MAX_MESSAGE_BYTES)).map(|message| {
        let mut message = message?;
        message.limit()?;
        Ok(message)
    });
    let encoder = ProstCodec::<T, T>::raw_encoder(BufferSettings::default());
    Body::new(EncodeBody::new_client(encoder, messages, None, None))
}

/// A layer that applies the limits to authenticated requests.
#[derive(Clone)]
pub(crate) struct Limits {
    pub(crate) actor: Handle,
    pub(crate) streams: Streams,
}

impl<S> Layer<S> for Limits {
    type Service = LimitedService<S>;

    fn layer(&self, inner: S) -> LimitedService<S> {
        LimitedService { limits: self.clone(), inner }
    }
}

/// A service behind [`Limits`].
#[derive(Clone)]
pub(crate) struct LimitedService<S> {
    limits: Limits,
    inner: S,
}

impl Limits {
    /// Returns the filtered request, and the permit for its stream.
    async fn admit(&self, request: Request<Body>) -> Result<(Request<Body>, Option<Permit>), Status> {
        let Some(path) = request.uri().path().strip_prefix(PACKAGE) else { return Ok((request, None)) };
        let method = METHODS.iter().find(|(name, ..)| path.rsplit('/').next() == Some(name));
        let (_, filter, kind) =
            method.ok_or_else(|| Status::unimplemented("this scheduler has no such method"))?;
        let user = request.extensions().get::<Caller>().map(|caller| caller.user.clone()).unwrap_or_default();
        at_most(user.len(), MAX_NAME_BYTES, "bytes").map_err(|excess| excess.within("user"))?;
        let permit = match kind {
            Some(kind) => Some(self.streams.open(&self.actor, &user, *kind).await?),
            None => None,
        };
        Ok((request.map(filter), permit))
    }
}

impl<S> Service<Request<Body>> for LimitedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The instance that is ready must get the call.
        let fresh = self.clone();
        let Self { limits, mut inner } = std::mem::replace(self, fresh);
        Box::pin(async move {
            let (request, permit) = match limits.admit(request).await {
                Ok(admitted) => admitted,
                Err(status) => return Ok(status.into_http()),
            };
            let response = inner.call(request).await?;
            let Some(permit) = permit else { return Ok(response) };
            // The response body owns the permit, and is dropped however the stream ends.
            let with_permit = move |error| {
                let _ = &permit;
                error
            };
            Ok(response.map(|body| Body::new(body.map_err(with_permit))))
        })
    }
}
