//! Servers that no configuration names, because the site has another place that knows them.

use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};

/// In place of addresses: the managers that the [`Finder`] knows.
pub const MANAGER: &str = "manager";
/// In place of addresses: the schedulers that the [`Finder`] knows.
pub const SCHEDULER: &str = "scheduler";

/// Knows where servers run.
pub trait Finder: Send + Sync + 'static {
    /// The addresses of all servers of a role that run, or why there are none.
    fn find<'a>(&'a self, role: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>>;
}

static FINDER: OnceLock<Arc<dyn Finder>> = OnceLock::new();

/// From now on, this process asks `finder` for servers that are not named. They are remembered for when it is away.
pub fn find_by(finder: impl Finder) {
    // The first call counts: a process belongs to one cluster.
    let _ = FINDER.set(Arc::new(finder));
}

/// Servers of a role, wherever they run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Anywhere(&'static str);

impl Anywhere {
    /// If that is what a configuration says.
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
