//! The transport between a client and the cluster. The simulator substitutes its own, and all
//! layers above are unchanged.

use crate::probes::Prober;
use crate::{ClientOptions, FsError};
use firefly_control::{Link, Manager};
use firefly_net::{BufPool, Call, CallError, Client, Response, Traffic};
use firefly_types::{ErrorKind, Nanos};
use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};

/// One client's connection to the servers and the manager.
pub trait Transport: Send + Sync + 'static {
    /// Calls the server at address `peer`.
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>>;

    /// Memory for payloads.
    fn pool(&self) -> &BufPool;

    /// The manager.
    fn manager(&self) -> Arc<dyn Manager>;

    /// The probes of the servers, if this transport sends any.
    fn prober(&self) -> Option<&Arc<Prober>> {
        None
    }
}

struct Network {
    servers: Client,
    manager: Arc<dyn Manager>,
    prober: Option<Arc<Prober>>,
}

/// The network transport. It connects lazily, so the manager may start later.
pub fn connect(options: &ClientOptions) -> Result<Arc<dyn Transport>, FsError> {
    let ClientOptions { manager: address, identity, .. } = options;
    let manager = Link::open(address, &identity.secret).map_err(|error| {
        FsError::invalid(ErrorKind::InvalidArgument, format!("invalid manager address: {error}"))
    })?;
    let servers = Client::of(identity.clone(), Traffic::Storage);
    let prober = Some(Arc::new(Prober::new(identity.clone(), servers.clone())));
    Ok(Arc::new(Network { servers, manager: Arc::new(manager), prober }))
}

/// The network transport over the caller's own connections.
pub fn over(servers: Client, manager: Arc<dyn Manager>) -> Arc<dyn Transport> {
    Arc::new(Network { servers, manager, prober: None })
}

impl Transport for Network {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        match &self.prober {
            Some(prober) => Box::pin(prober.call(peer, call)),
            None => Box::pin(self.servers.call(peer, call)),
        }
    }

    fn pool(&self) -> &BufPool {
        self.servers.pool()
    }

    fn manager(&self) -> Arc<dyn Manager> {
        self.manager.clone()
    }

    fn prober(&self) -> Option<&Arc<Prober>> {
        self.prober.as_ref()
    }
}

/// The simulator's clock, if set.
static CLOCK: OnceLock<fn() -> Nanos> = OnceLock::new();

/// Makes all clients of this process measure leases with `clock`.
pub fn set_clock(clock: fn() -> Nanos) {
    // All simulation runs of a process pass the same function.
    let _ = CLOCK.set(clock);
}

pub fn clock() -> Option<fn() -> Nanos> {
    CLOCK.get().copied()
}
