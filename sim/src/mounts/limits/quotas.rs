//! Quotas are exact, although clients buffer writes and defer creates.

use super::*;
use fs3_client::{Quota, SetAttr};
use futures::future::join_all;

const SEEDS: std::ops::Range<u64> = 0..10;

impl Setup {
    async fn limit(&self, quota: Quota) {
        self.b.set_quota(ADMIN, quota, false).await.unwrap();
        self.cluster.running_meta().count_for_quotas().await.unwrap();
    }

    async fn limit_bytes(&self, bytes: u64) {
        self.limit(Quota { inode_id: self.dir, bytes, ..Quota::default() }).await;
    }

    /// Writes files of 100 bytes until `open` or `write` fails. Returns how many are complete, and how many were deferred.
    async fn create_until_refused(&self, who: &Credentials, prefix: &str) -> (u64, u64) {
        let mut deferred = 0;
        for count in 0..300 {
            let written = async {
                let (file, is_deferred) = self.create_as(&self.a, who, &format!("{prefix}{count}")).await?;
                deferred += u64::from(is_deferred);
                let written = write(&file, &[1; 100]).await;
                file.close().await.expect("close has no error left to report");
                written
            };
            if let Some(kind) = kind(written.await) {
                assert_eq!(kind, ErrorKind::QuotaExceeded);
                return (count, deferred);
            }
            sleep(Duration::from_millis(30)).await;
        }
        (300, deferred)
    }

    async fn complete_files(&self) -> u64 {
        let page = self.b.readdir(ADMIN, self.dir, b"", 1000, true).await.unwrap();
        page.entries.iter().filter(|entry| entry.inode.as_ref().unwrap().length == 100).count() as u64
    }
}

/// Appends 1000 bytes at a time until EDQUOT. Returns the bytes written.
async fn fill(file: &File) -> u64 {
    for written in (0..1_000_000).step_by(1000) {
        if let Some(kind) = kind(write(file, &[1; 1000]).await) {
            assert_eq!(kind, ErrorKind::QuotaExceeded);
            return written;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("the quota never stopped the writer");
}

#[test]
fn deferred_creates_stop_exactly_at_each_kind_of_limit() {
    let ann = Credentials::user(1000, 1000);
    let outcome = |seed, without, (is_user, bytes, inodes)| {
        run(seed, without, async |setup| {
            let (inode_id, uid) = if is_user { (0, ann.uid) } else { (setup.dir, 0) };
            setup.limit(Quota { inode_id, uid, bytes, inodes, ..Quota::default() }).await;
            let (created, deferred) = setup.create_until_refused(&ann, "").await;
            assert_eq!(setup.complete_files().await, created, "an acknowledged file is missing");
            (created, deferred)
        })
    };
    // A directory counts as one file of its own quota.
    for limit in [(false, 0, 201), (true, 0, 200), (false, 20_000, 0), (true, 20_000, 0)] {
        for seed in 0..3 {
            let (created, deferred) = outcome(seed, None, limit);
            assert_eq!(created, 200, "{limit:?}");
            assert!(deferred > 50, "only {deferred} creates were deferred under {limit:?}");
        }
        assert!(outcome(0, Some(Without::CreateReservations), limit).0 > 200, "{limit:?}");
    }
}

#[test]
fn a_new_quota_stops_a_client_that_already_defers_creates() {
    for (seed, is_user) in SEEDS.zip([false, true].into_iter().cycle()) {
        run(seed, None, async |setup| {
            let ann = Credentials::user(1000, 1000);
            // With a quota elsewhere, the client learns that these creates are unlimited.
            setup.limit(Quota { uid: 7, inodes: 1, ..Quota::default() }).await;
            assert_eq!(setup.create_until_refused(&ann, "old").await.0, 300);
            let (inode_id, uid, inodes) = if is_user { (0, ann.uid, 340) } else { (setup.dir, 0, 341) };
            setup.limit(Quota { inode_id, uid, inodes, ..Quota::default() }).await;
            assert_eq!(setup.create_until_refused(&ann, "new").await.0, 40);
        });
    }
}

#[test]
fn writers_on_two_nodes_use_the_whole_quota_and_no_more() {
    for seed in SEEDS {
        run(seed, None, async |setup| {
            setup.limit_bytes(300_000).await;
            let files = [
                setup.create(&setup.a, "1").await,
                setup.create(&setup.a, "2").await,
                setup.create(&setup.b, "3").await,
            ];
            let written: u64 = join_all(files.iter().map(fill)).await.into_iter().sum();
            // A write that is in flight during a recall can count twice for the request that caused the recall.
            assert!(written >= 298_000, "EDQUOT after {written} bytes");
            assert_eq!(written + fill(&files[0]).await, 300_000);
            for file in files {
                file.close().await.unwrap();
            }
            assert_eq!(setup.a.quotas(ADMIN).await.unwrap()[0].used_bytes, 300_000);
        });
    }
}

#[test]
fn unused_reservations_are_recalled_before_edquot() {
    let written = |without| {
        run(1, without, async |setup| {
            setup.limit_bytes(100_000).await;
            let idle = setup.create(&setup.a, "idle").await;
            write(&idle, &[1; 1000]).await.unwrap();
            let file = setup.create(&setup.b, "large").await;
            let at_once = kind(write(&file, &[1; 99_000]).await);
            file.close().await.unwrap();
            let resize = async |length| {
                let change = SetAttr { length: Some(length), ..SetAttr::default() };
                kind(setup.b.setattr(ADMIN, file.inode_id(), &change).await)
            };
            assert_eq!(resize(0).await, None);
            write(&idle, &[1; 1000]).await.unwrap();
            assert_eq!(resize(98_001).await, Some(ErrorKind::QuotaExceeded));
            [at_once, resize(98_000).await]
        })
    };
    assert_eq!(written(None), [None; 2]);
    assert_eq!(written(Some(Without::QuotaRecalls)), [Some(ErrorKind::QuotaExceeded); 2]);
}

#[test]
fn freed_quota_is_usable_at_once_on_another_node() {
    for seed in SEEDS {
        run(seed, None, async |setup| {
            let (a, b, data) = (&setup.a, &setup.b, [1; 60_000]);
            setup.limit_bytes(100_000).await;
            setup.put(a, "read", &data).await.unwrap();
            assert_eq!(setup.get(a, "read").await.unwrap(), data);
            a.unlink(ADMIN, setup.dir, b"read", false).await.unwrap();
            setup.put(b, "truncated", &data).await.expect("the unlinked file counts no more");

            let truncated = setup.open(a, "truncated", OpenMode { truncate: true, ..WRITE }).await.unwrap();
            setup.put(b, "open", &data).await.expect("the truncated data count no more");
            truncated.close().await.unwrap();

            // Negative control: an unlinked file counts while a program has it open.
            let open = setup.open(a, "open", WRITE).await.unwrap();
            b.unlink(ADMIN, setup.dir, b"open", false).await.unwrap();
            let last = setup.create(b, "last").await;
            assert_eq!(kind(write(&last, &data).await), Some(ErrorKind::QuotaExceeded));
            open.close().await.unwrap();
            assert_eq!(fill(&last).await, 100_000);

            // The first file is removed for good by now, which must not free its bytes a second time.
            sleep(Duration::from_secs(15)).await;
            assert_eq!(fill(&last).await, 0);
            assert_eq!(a.statfs(ROOT).await.unwrap().logical_bytes, 100_000);
        });
    }
}

#[test]
fn a_write_within_what_another_node_wrote_needs_no_quota() {
    run(1, None, async |setup| {
        setup.limit_bytes(100_000).await;
        let here = setup.create(&setup.a, "shared").await;
        let there = setup.open(&setup.b, "shared", WRITE).await.unwrap();
        here.write_at(0, &[1], Durability::Buffered).await.unwrap();
        there.write_at(99_000, &[2; 1000], Durability::Buffered).await.unwrap();
        here.write_at(90_000, &[1; 1000], Durability::Buffered).await.unwrap();
        assert_eq!(
            kind(here.write_at(100_000, &[1], Durability::Buffered).await),
            Some(ErrorKind::QuotaExceeded)
        );
    });
}

#[test]
fn reservations_survive_a_restart_of_the_server_and_end_with_a_dead_client() {
    for seed in SEEDS {
        run(seed, None, async |setup| {
            setup.limit_bytes(100_000).await;
            let (here, there) = (setup.create(&setup.a, "a").await, setup.create(&setup.b, "b").await);
            write(&here, &[1; 30_000]).await.unwrap();
            setup.cluster.kill_meta();
            setup.cluster.start_meta().await;
            sleep(Duration::from_secs(3)).await;
            write(&here, &[1; 10_000]).await.unwrap();
            here.fsync().await.unwrap();
            setup.cluster.network.cut(1);
            assert_eq!(fill(&there).await, 60_000);
        });
    }
}

#[test]
fn a_large_quota_costs_one_request_per_resource_and_no_quota_costs_none() {
    let requests = |is_limited| {
        run(1, None, async |setup| {
            if is_limited {
                setup
                    .limit(Quota { inode_id: setup.dir, bytes: 1 << 40, inodes: 1 << 20, ..Quota::default() })
                    .await;
            }
            let (created, deferred) = setup.create_until_refused(ADMIN, "").await;
            assert!(created == 300 && deferred > 200, "{deferred} of {created} were deferred");
            setup.switches.reserve_requests.load(Relaxed)
        })
    };
    assert_eq!([requests(false), requests(true)], [0, 2]);
}
