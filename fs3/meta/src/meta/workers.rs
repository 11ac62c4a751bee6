//! The background workers of the mechanisms.

use super::Meta;
use crate::capacity::space;
use crate::chunk_store::ChunkRemover;
use crate::data::coding::Coder;
use crate::error::MetaError;
use crate::failures::Failures;
use crate::maintenance::damage::Damage;
use crate::maintenance::{inheritance, quota_scan, trash, trees};
use firefly_control::{Link, Report};
use futures::future::{BoxFuture, FutureExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The inputs of the workers.
pub(crate) struct Workers {
    pub(crate) meta: Arc<Meta>,
    pub(crate) chunks: Arc<dyn ChunkRemover>,
    pub(crate) manager: Link,
    pub(crate) report: Arc<Report>,
    pub(crate) inline_budget: u64,
    pub(crate) coding_delay: Duration,
}

impl Workers {
    /// Runs each worker in its own task, until `stop`.
    pub(crate) fn spawn(self, tasks: &mut JoinSet<()>, stop: &CancellationToken) {
        let workers = Arc::new(self);
        let mut spawn = |run: fn(&Self) -> BoxFuture<'_, ()>| {
            let (workers, stop) = (workers.clone(), stop.clone());
            tasks.spawn(async move { stop.run_until_cancelled(run(&workers)).await.unwrap_or_default() });
        };
        spawn(|w| quota_scan::run(&w.meta.txns, &w.meta.quotas, &w.report).boxed());
        spawn(|w| trash::run(&w.meta.txns, &w.manager, &w.report).boxed());
        spawn(|w| w.meta.retention.run(&w.manager, &w.report).boxed());
        spawn(|w| w.meta.inline_budget.run(w.meta.kv(), w.inline_budget).boxed());
        spawn(|w| space::run(&w.manager, |grantable, free| w.meta.set_free_space(grantable, free)).boxed());
        spawn(|w| trees::run(&w.meta.txns, &w.report).boxed());
        spawn(|w| w.meta.snapshots.run(&w.report).boxed());
        spawn(|w| w.meta.snapshots.run_schedules(&w.report).boxed());
        spawn(|w| w.meta.snapshots.run_space_count(&w.report).boxed());
        spawn(|w| inheritance::run(&w.meta.txns, &w.report).boxed());
        spawn(|w| w.meta.coder.run(&*w.chunks, w.coding_delay, &w.meta.retention, &w.report).boxed());
        spawn(|w| w.meta.coder.run_rebuilds(&*w.chunks, || w.meta.damage.note_finding(), &w.report).boxed());
        spawn(|w| w.meta.damage.run(&w.meta.coder, &*w.chunks, &w.report).boxed());
    }
}

impl Meta {
    pub(crate) fn coder(&self) -> &Coder {
        &self.coder
    }

    pub(crate) fn damage(&self) -> &Damage {
        &self.damage
    }

    /// The file data that only snapshots refer to, at the last count.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.space().total
    }

    /// Ends expired grants and removes what their holders have left. Each pass of the garbage worker begins with this.
    pub(crate) async fn expire_idle_state(&self) -> Result<(), MetaError> {
        self.orphans.drop_idle_census();
        let mut failures = Failures::default();
        failures.note(self.end_brief_sessions().await);
        failures.note(self.expire_staging_slots().await);
        self.reservations.expire();
        failures.note(self.lease_holders.forget(self.kv(), |client| self.recaller.is_absent(client)).await);
        failures.note(self.data.cut_tails().await);
        failures.finish(())
    }

    pub(crate) async fn wait_for_garbage(&self) {
        self.txns.wait_for_garbage().await;
    }
}
