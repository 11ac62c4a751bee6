//! Directed tests of buffered reads whose attribute reply the kernel discards.

use super::bugs::Bug;
use super::caching::{ADMIN, Setup, WRITE, put, run};
use super::program::Flags;
use super::start_node;
use crate::posix::{Call, OpenFlags, Reply};
use fs3_client::{Durability, ROOT};
use futures::future::join_all;

/// Counts the reads that miss another node's last write, while other threads call `fstat`.
fn stale_reads(seed: u64, bug: Option<Bug>, stride: u64) -> usize {
    run(seed, bug, async |Setup { cluster, a, .. }| {
        let mount = start_node(cluster, 3, 1).await.system;
        let call =
            async |call| mount.call(&call, Flags { only_reads: true, ..Flags::default() }).await.unwrap();
        let id = put(a, ROOT, "log", &[0]).await;
        call(Call::Open { path: "log".into(), fd: 1, how: OpenFlags::default() }).await;
        let (_, writer) = a.open(ADMIN, id, WRITE).await.unwrap();
        let poll = async |_| loop {
            call(Call::StatOpen { fd: 1 }).await;
        };
        let follow = async {
            let mut stale = 0;
            for round in 1..30 {
                let at = u64::from(round) * stride;
                writer.write_at(at, &[round], Durability::Buffered).await.unwrap();
                stale +=
                    usize::from(call(Call::Read { fd: 1, at, want: 1 }).await != Reply::Bytes(vec![round]));
            }
            stale
        };
        tokio::select! {
            biased;
            stale = follow => stale,
            _ = join_all((0..3).map(poll)) => unreachable!(),
        }
    })
}

#[test]
fn a_read_sees_the_last_write_while_other_threads_ask_for_attributes() {
    for (stride, bug) in [(0, Bug::StalePages), (1, Bug::StaleSize)] {
        assert!((0..5).all(|seed| stale_reads(seed, None, stride) == 0), "stride {stride}");
        assert!((0..5).any(|seed| stale_reads(seed, Some(bug), stride) > 0), "{bug:?} was not detected");
    }
}
