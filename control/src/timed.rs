//! Request metrics for a gRPC server.

use firefly_metrics::{Call, Calls, Sample};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::{Layer, Service};

/// A layer around all services of a server. Unknown methods are not counted, so that clients cannot create
/// new series.
#[derive(Clone, Debug)]
pub struct Timed {
    names: &'static [&'static str],
    calls: Arc<Calls>,
}

impl Timed {
    /// Counts calls of these methods.
    pub fn new(names: &'static [&'static str]) -> Self {
        Self { names, calls: Arc::new(Calls::new(names)) }
    }

    /// The metric samples of these calls.
    pub fn samples(&self, role: &str) -> Vec<Sample> {
        self.calls.samples(role)
    }
}

impl<S> Layer<S> for Timed {
    type Service = TimedService<S>;

    fn layer(&self, inner: S) -> TimedService<S> {
        TimedService { timed: self.clone(), inner }
    }
}

/// A service whose replies are counted.
#[derive(Clone, Debug)]
pub struct TimedService<S> {
    timed: Timed,
    inner: S,
}

impl<S> Service<Request<Body>> for TimedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let requested = request.uri().path().rsplit('/').next().unwrap_or_default();
        let method = self.timed.names.iter().position(|name| *name == requested);
        let (answer, calls, started) = (self.inner.call(request), self.timed.calls.clone(), Instant::now());
        Box::pin(async move {
            let answer = answer.await;
            if let Some(method) = method {
                // An error before the first message is in the headers.
                let status = answer.as_ref().ok().and_then(|answer| answer.headers().get("grpc-status"));
                let code = status.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
                let failed =
                    matches!(code, Code::Internal | Code::DataLoss | Code::Unavailable | Code::Unknown);
                calls.ended(method, Call { took: started.elapsed(), failed, ..Call::default() });
            }
            answer
        })
    }
}
