//! The garbage worker: removes the chunks of data that nothing refers to.

use crate::failures::Failures;
use crate::maintenance::collector::{MAX_GROUP_FILES, MAX_INLINE_PER_PASS};
use crate::meta::Meta;
use crate::worker::WorkerStatus;
use firefly_control::{Activity, Report, Status};
use firefly_types::Backoff;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

pub use crate::chunk_store::{ChunkRemover, ClusterChunks, Garbage, Removed};
pub use crate::maintenance::collector::Pass;

fn status(Pass { young, failed, .. }: Pass) -> Status {
    let (activity, detail) = match (failed, young) {
        (0, 0) => return Status::idle("no deleted file has data left"),
        (0, _) => (Activity::Working, format!("{young} deleted files are waiting for the deletion delay")),
        _ => (
            Activity::Blocked,
            format!("the data of {failed} deleted files stays until their storage servers respond"),
        ),
    };
    Status { activity, done: 0, total: failed + young, detail }
}

/// Goes through the queue whenever something is put into it, and now and then, until `stop`.
pub async fn run(
    meta: Arc<Meta>,
    chunks: Arc<dyn ChunkRemover>,
    min_age: Duration,
    interval: Duration,
    report: Arc<Report>,
    stop: CancellationToken,
) {
    let throttle = format!("{MAX_GROUP_FILES} files at a time, 50% duty cycle");
    let worker = WorkerStatus::register(&report, "garbage", throttle, status(Pass::default()));
    let [files, removed] = ["removed files without data", "chunks removed"].map(|name| report.counter(name));
    let (mut failures, mut failing_since) = (0, Instant::now());
    loop {
        let mut has_more = false;
        let work = async {
            let mut failures = Failures::default();
            failures.note(meta.expire_idle_state().await);
            failures.note(meta.remove_dropped(chunks.as_ref(), min_age).await);
            let pass =
                failures.note(meta.collect_garbage(chunks.as_ref(), min_age).await).unwrap_or_default();
            let small = failures.note(meta.collect_small().await).unwrap_or(0);
            has_more = small >= MAX_INLINE_PER_PASS;
            failures.finish(Pass { removed: pass.removed + small, ..pass })
        };
        let pass = tokio::select! {
            pass = work => pass,
            () = stop.cancelled() => return,
        };
        let failed = match pass {
            Ok(pass) => {
                files.add(pass.removed);
                removed.add(pass.chunks);
                worker.set(status(pass));
                pass.failed > 0
            }
            Err(error) => {
                worker.fail("cannot delete the data of a deleted file", &error);
                true
            }
        };
        if failed {
            if failures == 0 {
                failing_since = Instant::now();
            }
            failures += 1;
            let policy =
                Backoff { first: Duration::from_millis(200), most: 4 * interval, total: Duration::MAX };
            let delay = policy.delay(failures, failing_since.elapsed(), 1.0).unwrap_or(4 * interval);
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.cancelled() => return,
            }
            continue;
        }
        failures = 0;
        if has_more {
            continue;
        }
        tokio::select! {
            () = meta.wait_for_garbage(), if min_age.is_zero() => {}
            () = tokio::time::sleep(interval) => {}
            () = stop.cancelled() => return,
        }
    }
}
