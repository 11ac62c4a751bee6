use super::changes::Scope;
use super::*;
use firefly_proto::meta::{self as wire, Entry, Recall};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

const DIR: u64 = 1;

fn inode(inode_id: u64, kind: InodeKind) -> Inode {
    Inode { inode_id, kind: kind.into(), nlink: 1, lease_ms: 1500, lease_generation: 5, ..Inode::default() }
}

/// A directory whose files are named after their inodes.
fn page(files: &[u64]) -> ReadDirReply {
    let entry = |id: &u64| Entry {
        name: id.to_string().into(),
        inode_id: *id,
        kind: InodeKind::File.into(),
        cursor: id.to_string().into(),
        inode: Some(inode(*id, InodeKind::File)),
    };
    let directory = Some(inode(DIR, InodeKind::Directory));
    ReadDirReply {
        entries: files.iter().map(entry).collect(),
        end: true,
        parent: DIR,
        directory,
        prefetched: Vec::new(),
    }
}

fn poll(cache: &MetaCache, oldest_generation: u64, recalled: &[u64]) {
    let reply = WatchReply {
        presence_ms: 5000,
        renewal: Some(wire::Renewal { lease_ms: 1500, oldest_generation }),
        recalls: recalled.iter().map(|id| Recall { inode_id: *id, ..Recall::default() }).collect(),
        ..WatchReply::default()
    };
    cache.renew(clock::now(), &reply);
}

fn filled() -> MetaCache {
    let cache = MetaCache::default();
    poll(&cache, 5, &[]);
    cache.insert_page((DIR, &[]), &page(&[2, 3]), cache.stamp());
    assert_eq!(cache.entry(DIR, b"4"), Slot::Absent);
    cache
}

/// Ends every lease that is not renewed.
fn expire_direct_leases(cache: &MetaCache) {
    (1..5).for_each(|id| lock(&cache.0).table.update(id, |node| node.until = Nanos::ZERO));
}

#[test]
fn a_poll_renews_only_the_generations_that_it_names() {
    let cache = filled();
    expire_direct_leases(&cache);
    poll(&cache, 5, &[3]);
    assert!(cache.attributes(2).is_some() && cache.attributes(3).is_none());
    poll(&cache, 6, &[]);
    assert!(cache.attributes(2).is_none());
    assert_eq!(cache.entry(DIR, b"4"), Slot::Unknown);
}

#[test]
fn a_new_lease_does_not_revive_the_names_of_a_lapsed_one() {
    let cache = filled();
    expire_direct_leases(&cache);
    poll(&cache, 6, &[]);
    cache.insert(&Inode { lease_generation: 6, ..inode(DIR, InodeKind::Directory) }, cache.stamp());
    assert!(cache.attributes(DIR).is_some());
    assert_eq!(cache.entry(DIR, b"4"), Slot::Unknown);
}

#[test]
fn a_reply_that_crossed_a_recall_or_an_own_change_is_not_cached() {
    let cache = filled();
    let stamp = cache.stamp();
    poll(&cache, 5, &[2]);
    let change = cache.begin_change(Scope::Names(&[(DIR, b"3")])).unwrap();
    let during = cache.stamp();
    cache.insert_page((DIR, &[]), &page(&[3]), during);
    change.committed(Some(&[DIR, 3]));
    cache.insert_page((DIR, &[]), &page(&[3]), during);
    cache.insert_page((DIR, &[]), &page(&[2, 3]), stamp);
    assert!([DIR, 2, 3].iter().all(|id| cache.attributes(*id).is_none()));
    assert_eq!([cache.entry(DIR, b"3"), cache.entry(DIR, b"4")], [Slot::Unknown, Slot::Absent]);
    cache.insert_page((DIR, &[]), &page(&[2]), cache.stamp());
    assert!(cache.attributes(2).is_some() && cache.entry(DIR, b"3") == Slot::Absent);
}

#[test]
fn a_commit_restores_the_attributes_unless_it_crossed_another_event() {
    let length_after = |lease_ms, event: fn(&MetaCache) -> Option<changes::InFlight>| {
        let cache = filled();
        let change = cache.begin_change(Scope::Inodes(&[2])).unwrap();
        let _in_flight = event(&cache);
        change.restore_attributes(&Inode { length: 7, lease_ms, ..inode(2, InodeKind::File) });
        change.committed(Some(&[2]));
        cache.attributes(2).map(|attr| attr.length)
    };
    assert_eq!(length_after(1500, |_| None), Some(7));
    assert_eq!(length_after(0, |_| None), None);
    assert_eq!(length_after(1500, |cache| cache.begin_change(Scope::Inodes(&[2]))), None);
    let recall = |cache: &MetaCache| {
        poll(cache, 5, &[2]);
        None
    };
    assert_eq!(length_after(1500, recall), None);
    let newer_reply = |cache: &MetaCache| {
        cache.insert(&Inode { version: 9, ..inode(2, InodeKind::File) }, cache.stamp());
        None
    };
    assert_eq!(length_after(1500, newer_reply), None);

    let cache = filled();
    let [_earlier, change] = [(); 2].map(|()| cache.begin_change(Scope::Inodes(&[2])).unwrap());
    change.restore_attributes(&inode(2, InodeKind::File));
    assert!(cache.attributes(2).is_none());
}

#[test]
fn the_server_does_not_undo_a_deferred_change_even_after_an_eviction() {
    let cache = filled();
    let mut edit = cache.edit(&Credentials::ROOT, DIR, 0).unwrap();
    edit.set_entry(b"2", Slot::Absent);
    let _uncommitted = edit.finish();
    cache.insert_page((DIR, &[]), &page(&[2, 3]), cache.stamp());
    assert_eq!(cache.entry(DIR, b"2"), Slot::Absent);
    cache.clear();
    cache.insert_page((DIR, &[]), &page(&[2, 3]), cache.stamp());
    assert!(cache.entry(DIR, b"2") == Slot::Unknown && cache.attributes(2).is_none());
}

#[test]
fn memory_stays_below_the_limit_and_used_entries_survive() {
    let (cache, limit) = (filled(), 1 << 20);
    cache.set_limit(limit);
    for id in 2..100_000 {
        poll(&cache, 5, &[]);
        cache.insert(&inode(id, InodeKind::File), cache.stamp());
        assert!(id % 100 != 0 || cache.attributes(2).is_some());
    }
    let bytes = lock(&cache.0).table.bytes();
    assert!((limit / 2..=limit).contains(&bytes), "{bytes}");
}

fn with_long_leases(limit: usize) -> MetaCache {
    let (cache, renewal) =
        (MetaCache::default(), Some(wire::Renewal { lease_ms: u32::MAX, oldest_generation: 5 }));
    cache.set_limit(limit);
    cache.renew(clock::now(), &WatchReply { presence_ms: u32::MAX, renewal, ..WatchReply::default() });
    cache
}

#[test]
fn an_eviction_takes_only_a_small_part_of_a_large_cache() {
    let limit = 128 << 20;
    let cache = with_long_leases(limit);
    for id in 2..50_000 {
        cache.insert(
            &Inode { symlink_target: vec![0; 4000], ..inode(id * 64, InodeKind::Symlink) },
            cache.stamp(),
        );
        if id > 35_000 && id % 1000 == 0 {
            let bytes = lock(&cache.0).table.bytes();
            assert!((limit / 10 * 9..=limit).contains(&bytes), "{bytes}");
        }
    }
}

const FIRST_IMAGE: u64 = 100_000;
const IMAGES: u64 = 20_000;

/// Looks up all files of one directory in a shuffled order. Returns the numbers of requests and of fetched entries.
fn shuffled_epoch(cache: &MetaCache) -> (u64, u64) {
    let ids = Vec::from_iter(FIRST_IMAGE..FIRST_IMAGE + IMAGES);
    let (mut order, mut requests, mut entries) = (ids.clone(), 0, 0);
    order.shuffle(&mut StdRng::seed_from_u64(1));
    for name in order.iter().map(|id| id.to_string().into_bytes()) {
        if matches!(cache.lookup(&Credentials::ROOT, DIR, &name), Lookup::Found(_)) {
            continue;
        }
        let (cursor, limit) = cache.plan_page(DIR, &name).unwrap();
        let rest = &ids[ids.partition_point(|id| id.to_string().into_bytes() <= cursor)..];
        let count = rest.len().min(limit as usize);
        let mut page = ReadDirReply { end: count == rest.len(), ..page(&rest[..count]) };
        for attr in page.entries.iter_mut().filter_map(|entry| entry.inode.as_mut()) {
            attr.layout =
                Some(wire::Layout { chunk_bytes: 1 << 20, chains: vec![attr.inode_id as u32 % 7; 128] });
        }
        cache.insert_page((DIR, &cursor), &page, cache.stamp());
        cache.note_prefetch(DIR, Some(count));
        (requests, entries) = (requests + 1, entries + count as u64);
    }
    (requests, entries)
}

#[test]
fn a_shuffled_epoch_takes_few_requests_and_fetches_little_if_it_does_not_fit() {
    let cache = with_long_leases(IMAGES as usize * 450);
    let (first, _) = shuffled_epoch(&cache);
    assert!(first <= IMAGES / 20, "{first} requests");
    assert!(shuffled_epoch(&cache).0 <= 1);
    assert_eq!(cache.attributes(FIRST_IMAGE).unwrap().layout.unwrap().chains, [FIRST_IMAGE as u32 % 7; 128]);

    cache.set_limit(IMAGES as usize * 45);
    let (_, entries) = shuffled_epoch(&cache);
    assert!(entries <= 5 * IMAGES, "{entries} entries");
}

#[test]
fn inline_data_do_not_displace_attributes() {
    let cache = with_long_leases(1 << 20);
    for id in 2..2000 {
        let small = Some(Small { data: vec![0; 4000], crc32c: 0 });
        cache.insert(&Inode { small, ..inode(id, InodeKind::File) }, cache.stamp());
    }
    assert!((2..2000).all(|id| cache.attributes(id).is_some()) && cache.inline_data(1999, 0).is_some());
    assert!(lock(&cache.0).table.bytes() <= 1 << 20);
}
