//! Which collective of a rank does not move, and whom it waits for: read from the status pages that
//! its processes keep ([`firefly_types::rank_status`]).

use crate::status_pages::of_process;
use crate::sys::{self, Process};
use crate::worker::Worker;
use firefly_proto::scheduler as wire;
use firefly_types::RankStatus;
use std::time::Duration;

/// A collective counts as stalled when it has not moved for so long: longer than usual steps differ
/// between ranks, shorter than a person's patience.
const STALLED: Duration = Duration::from_secs(5);

/// The oldest stall of a rank; `known`, the one told before, stays as it is while it lasts.
pub(crate) fn look(
    worker: &Worker,
    process: Process,
    shim: Process,
    known: Option<wire::Stall>,
) -> Option<wire::Stall> {
    let pid = u32::try_from(process.pid).ok()?;
    let mut pages = of_process(worker, pid);
    if pages.is_empty() {
        // A launcher or a shell: the trainer is below it. The shim itself starts steps in containers.
        pages = sys::descendants(shim.pid.cast_unsigned())
            .into_iter()
            .take_while(|_| worker.has_time())
            .flat_map(|p| of_process(worker, p))
            .collect();
    }
    choose(pages, sys::boottime(), sys::unix_ms(), known)
}

fn choose(
    pages: Vec<RankStatus>,
    now: Duration,
    unix_ms: u64,
    known: Option<wire::Stall>,
) -> Option<wire::Stall> {
    let since = |page: &RankStatus| Duration::from_nanos(page.stuck_since);
    let stalled = pages.into_iter().filter(|p| p.stuck_since > 0 && now.saturating_sub(since(p)) >= STALLED);
    let page = stalled.min_by_key(|p| p.stuck_since)?;
    let age = now.saturating_sub(since(&page)).as_millis();
    let stall = wire::Stall {
        group: page.group,
        member: page.rank,
        size: page.size,
        operation: page.operation,
        waiting_for: page.waiting_for,
        waiting_count: page.waiting_count,
        since_unix_ms: unix_ms.saturating_sub(u64::try_from(age).unwrap_or(u64::MAX)),
    };
    // The same one: the time worked out again differs by a hair, which is no news.
    Some(match known {
        Some(known) if (wire::Stall { since_unix_ms: known.since_unix_ms, ..stall.clone() }) == known => {
            known
        }
        _ => stall,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(group: &str, stuck_since_s: u64, waiting_for: &[u32]) -> RankStatus {
        RankStatus {
            rank: 1,
            size: 4,
            stuck_since: stuck_since_s * 1_000_000_000,
            waiting_for: waiting_for.to_vec(),
            waiting_count: waiting_for.len() as u32,
            group: group.into(),
            operation: "barrier".into(),
            ..RankStatus::default()
        }
    }

    #[test]
    fn the_oldest_stall_is_told_once() {
        let now = Duration::from_secs(100);
        assert_eq!(choose(vec![page("a", 0, &[]), page("b", 97, &[2])], now, 1_000_000, None), None);
        let pages = || vec![page("a", 90, &[2, 3]), page("b", 80, &[0])];
        let first = choose(pages(), now, 1_000_000, None).unwrap();
        assert_eq!((first.group.as_str(), first.since_unix_ms), ("b", 980_000));
        // A moment later, by clocks that do not agree to the millisecond.
        let later = choose(pages(), now + Duration::from_secs(2), 1_002_003, Some(first.clone()));
        assert_eq!(later.as_ref(), Some(&first));
        // One of those waited for has come.
        let other = choose(vec![page("a", 90, &[3])], now, 1_000_000, later).unwrap();
        assert_eq!((other.waiting_for.as_slice(), other.since_unix_ms), (&[3][..], 990_000));
    }
}
