//! Snapshot schedules: their worker, retention, failures and permissions.

use crate::clones::{Fixture, start};
use crate::common::{Client, ROOT, call, count, kind};
use crate::door::Short;
use firefly_control::Activity;
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::ErrorKind;
use fs3_meta::{Meta, MetaError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// Sets an hourly schedule, or removes the schedule if `keep` is 0.
async fn set(meta: &Arc<Meta>, client: &mut Client, inode_id: u64, keep: u32) -> Result<(), MetaError> {
    let rule = SnapshotRule { name: "hourly".into(), interval_s: HOUR, keep };
    let rules = (keep > 0).then_some(rule).into_iter().collect();
    let schedule =
        Some(SnapshotSchedule { inode_id, rules, exclude: vec!["tmp".into()], ..Default::default() });
    let request = SetSnapshotScheduleRequest { caller: client.next(), schedule };
    call::<_, SetSnapshotScheduleReply>(meta, method::SET_SNAPSHOT_SCHEDULE, &request).await.map(drop)
}

impl Fixture {
    async fn schedules(&self) -> Vec<SnapshotSchedule> {
        let request = ListSnapshotSchedulesRequest { caller: self.client.same(), after: 0 };
        let reply =
            call::<_, ListSnapshotSchedulesReply>(&self.meta, method::LIST_SNAPSHOT_SCHEDULES, &request);
        reply.await.unwrap().schedules
    }

    /// Runs the worker twice at this time. Returns the day and hour of each snapshot.
    async fn apply_at(&self, seconds: u64) -> String {
        self.clock.set(seconds * 1_000_000_000);
        for _ in 0..2 {
            self.meta.apply_snapshot_schedules().await.unwrap();
        }
        let snapshots = self.snapshots_with_space().await.into_iter().filter(|snapshot| !snapshot.is_deleted);
        snapshots.map(|snapshot| snapshot.name[8..13].to_owned()).collect::<Vec<_>>().join(" ")
    }

    async fn update(&mut self, request: UpdateSnapshotRequest) {
        let request = UpdateSnapshotRequest { caller: self.client.next(), ..request };
        call::<_, SnapshotReply>(&self.meta, method::UPDATE_SNAPSHOT, &request).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn retention_spares_protected_held_and_manual_snapshots() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    fixture.client.mkdir(&meta, ROOT, b"tmp").await.unwrap();
    set(&meta, &mut fixture.client, ROOT, 2).await.unwrap();
    assert_eq!(fixture.apply_at(HOUR).await, "01T01");
    assert_eq!(fixture.apply_at(2 * HOUR - 1).await, "01T01");
    assert_eq!(fixture.apply_at(2 * HOUR).await, "01T01 01T02");
    let [first, second] = &fixture.snapshots_with_space().await[..] else { panic!("two snapshots") };
    assert_eq!((&first.name[..], &first.rule[..]), ("1970-01-01T010000Z-hourly", "hourly"));
    assert_eq!(kind(fixture.client.lookup(&meta, first.root, b"tmp").await), ErrorKind::NotFound);

    let hold = Some(SnapshotHold { name: "job".into(), ..Default::default() });
    fixture
        .update(UpdateSnapshotRequest { id: first.id, is_protected: Some(true), ..Default::default() })
        .await;
    fixture.update(UpdateSnapshotRequest { id: second.id, hold, ..Default::default() }).await;
    fixture.snapshot(ROOT, "1970-01-01Tby-hourly", &[]).await.unwrap();
    for hour in 3..6 {
        fixture.apply_at(hour * HOUR).await;
    }
    fixture.restart().await;
    assert_eq!(fixture.apply_at(5 * HOUR + 9).await, "01T01 01T02 01Tby 01T04 01T05", "after a failover");
    fixture
        .update(UpdateSnapshotRequest { id: second.id, release: "job".into(), ..Default::default() })
        .await;
    assert_eq!(fixture.apply_at(9 * DAY).await, "01T01 01Tby 01T05 10T00", "after downtime");

    set(&fixture.meta, &mut fixture.client, ROOT, 0).await.unwrap();
    assert_eq!(fixture.apply_at(10 * DAY).await, "01T01 01Tby 01T05 10T00", "without the schedule");
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_reported_and_expires_nothing_and_deletion_needs_no_space() {
    let mut fixture = Fixture::new().await;
    let kv = Arc::new(Short(MemKv::new(), AtomicBool::new(false)));
    fixture.meta = start(&kv, &fixture.clock, &fixture.chains).await;
    let meta = fixture.meta.clone();
    fixture.make("file", b"data").await;
    set(&meta, &mut fixture.client, ROOT, 1).await.unwrap();
    assert_eq!(fixture.apply_at(HOUR).await, "01T01");

    kv.1.store(true, Relaxed);
    assert_eq!(fixture.apply_at(DAY).await, "01T01");
    assert!(fixture.schedules().await[0].error.contains("nearly full"));
    let status = meta.apply_snapshot_schedules().await.unwrap();
    assert!(status.activity == Activity::Blocked && status.detail.contains("of \"/\""), "{status:?}");

    fixture.remove("file").await;
    fixture.delete_snapshot(fixture.snapshots_with_space().await[0].id).await.unwrap();
    meta.remove_deleted_snapshots().await.unwrap();
    fixture.work().await;
    assert_eq!((count(&*kv, b'h'), fixture.chains.chunks.lock().unwrap().len()), (0, 0));

    kv.1.store(false, Relaxed);
    assert_eq!(fixture.apply_at(DAY + 60).await, "02T00");
    assert_eq!(fixture.schedules().await[0].error, "");
    assert_eq!(meta.apply_snapshot_schedules().await.unwrap().activity, Activity::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_schedule_follows_its_directory_pauses_in_the_trash_and_ends_with_it() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    fixture.client.setxattr(&meta, ROOT, b"fs3.trash", b"1d", 0).await.unwrap();
    let outer = fixture.client.mkdir(&meta, ROOT, b"outer").await.unwrap();
    for dir in [outer, fixture.client.mkdir(&meta, outer, b"inner").await.unwrap()] {
        set(&meta, &mut fixture.client, dir, 1).await.unwrap();
    }
    fixture.client.rename(&meta, (ROOT, b"outer"), (ROOT, b"moved"), 0).await.unwrap();
    assert_eq!(fixture.apply_at(HOUR).await, "01T01 01T01");
    assert_eq!(fixture.schedules().await[1].path, b"/moved/inner");

    let request = RemoveTreeRequest { caller: fixture.client.next(), parent: ROOT, name: b"moved".into() };
    call::<_, RemoveTreeReply>(&meta, method::REMOVE_TREE, &request).await.unwrap();
    assert_eq!(fixture.apply_at(2 * HOUR).await, "01T01 01T01");
    let paused = fixture.schedules().await.into_iter().filter(|schedule| schedule.error.contains("paused"));
    assert_eq!(paused.count(), 2);
    assert_eq!(meta.apply_snapshot_schedules().await.unwrap().activity, Activity::Idle);

    fixture.apply_at(2 * DAY).await;
    meta.expire_trash().await.unwrap();
    fixture.work().await;
    assert_eq!((fixture.apply_at(3 * DAY).await, fixture.schedules().await), ("01T01 01T01".into(), vec![]));
}

#[tokio::test(start_paused = true)]
async fn users_schedule_their_own_directories_and_never_expire_snapshots_of_root() {
    let mut fixture = Fixture::new().await;
    let (meta, mut owner, mut other) =
        (fixture.meta.clone(), Client::new(8, 0, 1000), Client::new(9, 0, 1001));
    let dir = owner.mkdir(&meta, ROOT, b"dir").await.unwrap();
    assert_eq!(kind(set(&meta, &mut owner, dir, 5000).await), ErrorKind::InvalidArgument);
    set(&meta, &mut fixture.client, dir, 1).await.unwrap();
    assert_eq!(fixture.apply_at(HOUR).await, "01T01");
    assert_eq!(kind(set(&meta, &mut owner, dir, 0).await), ErrorKind::PermissionDenied);

    set(&meta, &mut fixture.client, dir, 0).await.unwrap();
    set(&meta, &mut owner, dir, 1).await.unwrap();
    for keep in [0, 1] {
        assert_eq!(kind(set(&meta, &mut other, dir, keep).await), ErrorKind::PermissionDenied);
    }
    fixture.apply_at(2 * HOUR).await;
    assert_eq!(fixture.apply_at(3 * HOUR).await, "01T01 01T03");
    assert_eq!(fixture.snapshots_with_space().await.last().unwrap().uid, 1000);
}
