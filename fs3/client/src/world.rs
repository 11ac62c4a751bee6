//! How a client reaches the cluster. The simulator brings a world of its own; everything above is the same there.

use crate::{ClientOptions, FsError};
use firefly_control::{Link, Manager};
use firefly_net::{BufPool, Call, CallError, Client, Response, Traffic};
use firefly_types::{ErrorKind, Nanos};
use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};

/// Servers and the manager, as one client reaches them.
pub trait World: Send + Sync + 'static {
    /// Calls the server that answers at `peer`.
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>>;

    /// Memory for payloads.
    fn pool(&self) -> &BufPool;

    /// The manager.
    fn manager(&self) -> Arc<dyn Manager>;
}

struct Network {
    servers: Client,
    manager: Arc<Link>,
}

/// The real world. It connects when something is asked: a manager that starts later is found later.
pub(crate) fn connect(options: &ClientOptions) -> Result<Arc<dyn World>, FsError> {
    let ClientOptions { manager: address, identity, .. } = options;
    let manager = Link::open(address, &identity.secret).map_err(|error| {
        FsError::invalid(ErrorKind::InvalidArgument, format!("invalid manager address: {error}"))
    })?;
    Ok(Arc::new(Network {
        servers: Client::of(identity.clone(), Traffic::Storage),
        manager: Arc::new(manager),
    }))
}

impl World for Network {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        Box::pin(self.servers.call(peer, call))
    }

    fn pool(&self) -> &BufPool {
        self.servers.pool()
    }

    fn manager(&self) -> Arc<dyn Manager> {
        self.manager.clone()
    }
}

/// The clock of simulated worlds.
static CLOCK: OnceLock<fn() -> Nanos> = OnceLock::new();

/// From now on the leases of all clients of this process count the time of `clock`.
pub fn set_clock(clock: fn() -> Nanos) {
    // Every simulated world of a process brings the same.
    let _ = CLOCK.set(clock);
}

pub(crate) fn clock() -> Option<fn() -> Nanos> {
    CLOCK.get().copied()
}
