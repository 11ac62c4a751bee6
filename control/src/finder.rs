//! Service discovery for servers whose addresses are not configured.

use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};

/// Configured instead of addresses, this selects the managers that the [`Finder`] returns.
pub const MANAGER: &str = "manager";
/// Configured instead of addresses, this selects the schedulers that the [`Finder`] returns.
pub const SCHEDULER: &str = "scheduler";

/// A service discovery backend.
pub trait Finder: Send + Sync + 'static {
    /// The addresses of all running servers of a role, or the reason why there are none.
    fn find<'a>(&'a self, role: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>>;
}

static FINDER: OnceLock<Arc<dyn Finder>> = OnceLock::new();

/// Sets this process's service discovery backend. Its results are remembered for when it is unavailable.
pub fn set_finder(finder: impl Finder) {
    // The first call wins: a process belongs to one cluster.
    let _ = FINDER.set(Arc::new(finder));
}

/// The servers of a role, to be located by service discovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Discovery(&'static str);

impl Discovery {
    /// `Some` if the configured value names a role and a backend is set.
    pub(crate) fn named(configured: &str) -> Option<Self> {
        FINDER.get()?;
        [MANAGER, SCHEDULER].into_iter().find(|role| *role == configured).map(Self)
    }

    pub(crate) async fn find(self) -> Result<Vec<String>, String> {
        match FINDER.get() {
            Some(finder) => finder.find(self.0).await,
            None => Err(format!("cannot find a {}: service discovery is not configured", self.0)),
        }
    }
}
