//! Groups of several members: they elect, replicate, catch up, and answer only while they lead.

use firefly_store::lossy::LossyDisk;
use firefly_store::{Disk, DiskFile, Kv, MemberStatus, Membership, Peers, Store, StoreError, StoreOptions};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use redb::Database;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Carries what is said between stores of this process, unless a member is cut off.
#[derive(Default)]
struct Wires {
    stores: Mutex<BTreeMap<String, Arc<Store>>>,
    cut: Mutex<BTreeSet<String>>,
    /// Pieces of snapshots that were delivered, and whether the delivery pauses after the first.
    pieces: AtomicUsize,
    pauses_snapshots: AtomicBool,
}

/// One member's end of it.
struct End {
    wires: Arc<Wires>,
    own: String,
    runtime: tokio::runtime::Handle,
}

impl End {
    fn other(&self, address: &str) -> Option<Arc<Store>> {
        let cut = self.wires.cut.lock().unwrap();
        let is_cut = cut.contains(address) || cut.contains(&self.own);
        (!is_cut).then(|| self.wires.stores.lock().unwrap().get(address).cloned()).flatten()
    }
}

impl Peers for End {
    fn send(&self, address: &str, bytes: Vec<u8>) {
        if let Some(store) = self.other(address) {
            self.runtime.spawn(async move { _ = store.receive(&bytes).await });
        }
    }

    fn deliver(&self, address: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        let store = self.other(address).ok_or(StoreError::Closed)?;
        self.runtime.block_on(store.receive(&bytes))?;
        self.wires.pieces.fetch_add(1, Ordering::SeqCst);
        while self.wires.pauses_snapshots.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

/// A disk that can get stuck.
struct SlowDisk {
    disk: LossyDisk,
    stuck: Arc<AtomicBool>,
}

struct SlowFile(Box<dyn DiskFile>, Arc<AtomicBool>);

impl DiskFile for SlowFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        while self.1.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.0.sync()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.0.finish()
    }
}

impl Disk for SlowDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.disk.read(name)
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SlowFile(self.disk.create(name)?, self.stuck.clone())))
    }
    fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        self.disk.truncate(name, len)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }
    fn database(&self, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        self.disk.database(cache_bytes)
    }
    fn describe(&self) -> String {
        "a disk that can get stuck".into()
    }
}

struct Group {
    wires: Arc<Wires>,
    disks: BTreeMap<u64, LossyDisk>,
    stuck: BTreeMap<u64, Arc<AtomicBool>>,
}

fn address(id: u64) -> String {
    format!("member {id}")
}

impl Group {
    async fn new(members: u64) -> Self {
        let mut group = Self { wires: Arc::default(), disks: BTreeMap::new(), stuck: BTreeMap::new() };
        group.start(1);
        for id in 2..=members {
            group.start(id);
            group.store(1).add(id, &address(id)).await.unwrap();
        }
        group
    }

    fn start(&mut self, id: u64) {
        let disk = self.disks.entry(id).or_default().clone();
        let disk = SlowDisk { disk, stuck: self.stuck.entry(id).or_default().clone() };
        let end =
            End { wires: self.wires.clone(), own: address(id), runtime: tokio::runtime::Handle::current() };
        let membership = Membership { id, address: address(id), peers: Arc::new(end) };
        // Small, so that checkpoints happen and members that lag need a snapshot.
        let options =
            StoreOptions { checkpoint_bytes: 4 << 10, cache_bytes: 1 << 20, ..StoreOptions::default() };
        let store = Store::open_member_on(Arc::new(disk), options, membership).unwrap();
        self.wires.stores.lock().unwrap().insert(address(id), store);
    }

    /// Ends a member as a power cut does.
    fn kill(&mut self, id: u64, rng: &mut ChaCha8Rng) {
        let disk = self.disks[&id].after_power_cut(rng);
        let store = self.wires.stores.lock().unwrap().remove(&address(id));
        drop(store);
        self.disks.insert(id, disk);
    }

    fn store(&self, id: u64) -> Arc<Store> {
        self.wires.stores.lock().unwrap()[&address(id)].clone()
    }

    fn cut(&self, id: u64) {
        self.wires.cut.lock().unwrap().insert(address(id));
    }

    fn join(&self, id: u64) {
        self.wires.cut.lock().unwrap().remove(&address(id));
    }

    /// The one that leads, as soon as one does.
    async fn leader(&self) -> (u64, Arc<Store>) {
        for _ in 0..2_000 {
            let stores = self.wires.stores.lock().unwrap().clone();
            for (address, store) in stores {
                if store.leads() {
                    return (address.trim_start_matches("member ").parse().unwrap(), store);
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("nobody leads after 20 s");
    }

    /// Retries a write until the leader accepts it.
    async fn put(&self, key: &str, value: &[u8]) {
        loop {
            let (_, store) = self.leader().await;
            let mut txn = store.begin();
            txn.put(key.as_bytes(), value);
            match txn.commit().await {
                Ok(_) => return,
                Err(StoreError::NotLeading | StoreError::Failed(_) | StoreError::Closed) => {}
                Err(error) => panic!("{key}: {error}"),
            }
        }
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        loop {
            let (_, store) = self.leader().await;
            if let Ok(value) = read(&store, key).await {
                return value;
            }
        }
    }
}

async fn read(store: &Store, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
    let mut txn = store.begin();
    let value = txn.get(key.as_bytes())?;
    txn.commit().await?;
    Ok(value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_store_grows_while_it_works_and_outlives_any_member() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut group = Group::new(1).await;
    for i in 0..200 {
        group.put(&format!("before {i}"), &[i as u8; 200]).await;
    }
    for id in [2, 3] {
        group.start(id);
        group.store(1).add(id, &address(id)).await.unwrap();
    }
    let members = group.store(1).members().await.unwrap();
    assert!(
        members.iter().all(|m| m.votes && m.address == address(m.id)) && members.len() == 3,
        "{members:?}"
    );
    for round in 0..6 {
        let (leader, _) = group.leader().await;
        group.put(&format!("round {round}"), b"acknowledged").await;
        let died = Instant::now();
        group.kill(leader, &mut rng);
        group.put(&format!("after {round}"), b"acknowledged").await;
        println!("round {round}: member {leader} led; the next answers after {:?}", died.elapsed());
        group.start(leader);
        for i in 0..=round {
            assert_eq!(
                group.get(&format!("round {i}")).await.as_deref(),
                Some(&b"acknowledged"[..]),
                "round {i}"
            );
            assert_eq!(group.get(&format!("after {i}")).await.as_deref(), Some(&b"acknowledged"[..]));
        }
    }
    assert_eq!(group.get("before 199").await, Some(vec![199; 200]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_is_cut_off_answers_nothing_when_another_can_lead() {
    let group = Group::new(3).await;
    group.put("k", b"old").await;
    let (cut, old) = group.leader().await;
    let deposed = old.deposed();
    group.cut(cut);
    // As long as it answers, nobody else has written.
    let written = AtomicBool::new(false);
    let write = async {
        group.put("k", b"new").await;
        written.store(true, Ordering::SeqCst);
    };
    let look = async {
        loop {
            let is_written = written.load(Ordering::SeqCst);
            match read(&old, "k").await {
                Ok(value) => assert!(!is_written, "it answered {value:?} after another had written"),
                Err(StoreError::NotLeading) if is_written => return,
                Err(StoreError::NotLeading) => {}
                Err(error) => panic!("{error}"),
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(write, look);
    tokio::time::timeout(Duration::from_secs(10), deposed).await.expect("it notices");
    assert!(old.assured().await.is_err() && !old.leads());
    group.join(cut);
    assert_eq!(group.get("k").await.as_deref(), Some(&b"new"[..]));
    let mut txn = old.begin();
    txn.put(b"k", b"late");
    assert!(txn.commit().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_that_lags_far_behind_gets_a_snapshot() {
    let group = Group::new(3).await;
    let (leader, store) = group.leader().await;
    let away = if leader == 3 { 2 } else { 3 };
    group.cut(away);
    for i in 0..400 {
        group.put(&format!("key {i}"), &[i as u8; 300]).await;
    }
    group.join(away);
    let lacks = |members: &[MemberStatus]| members.iter().find(|m| m.id == away).and_then(|m| m.lacks);
    for _ in 0..1_000 {
        if lacks(&store.members().await.unwrap()) == Some(0) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(lacks(&store.members().await.unwrap()), Some(0));
    // It can lead with all of it.
    store.give_way(away).await.unwrap();
    for _ in 0..1_000 {
        if group.store(away).leads() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut txn = group.store(away).begin();
    assert_eq!(txn.range(b"key ", b"key z", usize::MAX).unwrap().len(), 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_snapshot_suffices_although_writes_continue_during_its_transfer_and_installation() {
    // The header, the data, and raft's message.
    const PIECES: usize = 3;
    let mut group = Group::new(1).await;
    let write_past_the_kept_log = async |group: &Group| {
        for i in 0..200 {
            group.put(&format!("key {i}"), &[i as u8; 300]).await;
        }
    };
    let delivered = async |group: &Group, pieces| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while group.wires.pieces.load(Ordering::SeqCst) < pieces {
            assert!(Instant::now() < deadline, "piece {pieces} of the snapshot is not delivered");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    write_past_the_kept_log(&group).await;
    group.start(2);
    group.wires.pauses_snapshots.store(true, Ordering::SeqCst);
    let leader = group.store(1);
    let added = tokio::spawn(async move { leader.add(2, &address(2)).await });
    delivered(&group, 1).await;
    write_past_the_kept_log(&group).await;
    group.stuck[&2].store(true, Ordering::SeqCst);
    group.wires.pauses_snapshots.store(false, Ordering::SeqCst);
    delivered(&group, PIECES).await;
    write_past_the_kept_log(&group).await;
    group.stuck[&2].store(false, Ordering::SeqCst);
    added.await.unwrap().unwrap();
    // This commit needs the new member.
    group.put("last", b"1").await;
    assert_eq!(group.wires.pieces.load(Ordering::SeqCst), PIECES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn who_is_not_the_member_that_is_added_is_refused() {
    let mut group = Group::new(1).await;
    group.start(2);
    let (one, two) = (group.store(1), address(2));
    // The address has no listener, another service, or a store of another group.
    let other = Group::new(1).await.store(1);
    group.wires.stores.lock().unwrap().insert("other".into(), other);
    for (id, address) in [(3, "nowhere"), (3, two.as_str()), (4, "other")] {
        let refused = one.add(id, address).await;
        assert!(matches!(&refused, Err(StoreError::Member(why)) if why.contains(address)), "{refused:?}");
        assert_eq!(one.members().await.unwrap().len(), 1);
    }
    one.add(2, &two).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_whose_disk_is_stuck_has_another_lead() {
    let group = Group::new(3).await;
    group.put("k", b"1").await;
    let (stuck, _) = group.leader().await;
    group.stuck[&stuck].store(true, Ordering::SeqCst);
    let written = tokio::time::timeout(Duration::from_secs(20), group.put("k", b"2")).await;
    let (leader, _) = group.leader().await;
    group.stuck[&stuck].store(false, Ordering::SeqCst);
    assert!(written.is_ok() && leader != stuck);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_late_observer_learns_that_another_member_has_led_meanwhile() {
    let group = Group::new(2).await;
    let (first, store) = group.leader().await;
    let deposed = store.deposed();
    for next in [3 - first, first] {
        while group.leader().await.0 != next {
            group.leader().await.1.give_way(next).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    tokio::time::timeout(Duration::from_secs(5), deposed).await.expect("its state is stale");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_is_closed_hands_over() {
    // Without a handover no group can answer this soon, so one quick group proves it. A busy machine may slow others.
    const BEFORE_ELECTION_TIMEOUT: Duration = Duration::from_millis(450);
    let mut waits = Vec::new();
    while waits.last().is_none_or(|wait| *wait >= BEFORE_ELECTION_TIMEOUT) {
        assert!(waits.len() < 10, "every group waited for an election timeout: {waits:?}");
        let group = Group::new(3).await;
        let (leader, store) = group.leader().await;
        group.wires.stores.lock().unwrap().remove(&address(leader));
        let began = Instant::now();
        let closed = tokio::task::spawn_blocking(move || drop(store));
        group.put("k", b"1").await;
        waits.push(began.elapsed());
        closed.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn nobody_waits_for_a_leader_whose_disk_has_failed() {
    let group = Group::new(3).await;
    let (leader, store) = group.leader().await;
    group.disks[&leader].cut_power_at(1);
    let mut txn = store.begin();
    txn.put(b"k", b"1");
    assert!(txn.commit().await.is_err());
    // Its lease ends some time after that.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let answer = tokio::time::timeout(Duration::from_secs(5), store.assured()).await;
    assert!(matches!(answer, Ok(Err(StoreError::Failed(_)))), "{answer:?}");
}
