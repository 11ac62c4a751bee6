//! Directed tests of locks by name and of mapped pages, while a node is paused or cut off.

use super::caching::{ADMIN, QUIET, Setup, WRITE, get, put, run};
use firefly_types::ErrorKind;
use fs3_client::{ChangedPage, File, Fs3, FsError, Original, ROOT};
use std::time::Duration;
use tokio::time::sleep;

/// Takes a lock with `mkdir` or an exclusive create. The file stays open, so that no close commits it.
async fn take(fs: &Fs3, dir: u64, name: &str, is_file: bool) -> Result<Option<File>, FsError> {
    match is_file {
        true => fs.create(ADMIN, dir, name.as_bytes(), 0o644, true, WRITE).await.map(|(_, file)| Some(file)),
        false => fs.mkdir(ADMIN, dir, name.as_bytes(), 0o755).await.map(|_| None),
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Use {
    Never,
    LongAgo,
    BeforeFailover,
    UnderDelegation,
}

/// Whether a second node gets the name too, after the first has got it in a busy directory and stalled.
fn has_two_holders(other_use: Use, name: &str, is_file: bool) -> bool {
    run(1, None, async |Setup { cluster, a, b }| {
        a.defer_changes();
        let dir = a.mkdir(ADMIN, ROOT, b"busy", 0o755).await.unwrap().inode_id;
        let look = async || assert!(b.lookup(ADMIN, dir, b"anything").await.is_err());
        if matches!(other_use, Use::LongAgo | Use::BeforeFailover) {
            look().await;
        }
        if other_use == Use::BeforeFailover {
            cluster.kill_meta();
            cluster.start_meta().await;
        }
        sleep(10 * QUIET).await;
        for nth in 0..40 {
            put(a, dir, &nth.to_string(), b"").await;
        }
        if other_use == Use::UnderDelegation {
            look().await;
        }
        let _first = take(a, dir, name, is_file).await.unwrap();
        cluster.network.cut(1);
        sleep(QUIET).await;
        let second = take(b, dir, name, is_file).await;
        assert!(second.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::AlreadyExists));
        second.is_ok()
    })
}

#[test]
fn a_name_that_can_be_a_lock_has_one_holder() {
    for is_file in [false, true] {
        for other_use in [Use::LongAgo, Use::BeforeFailover, Use::UnderDelegation] {
            assert!(!has_two_holders(other_use, "leader", is_file), "{other_use:?}");
        }
        assert!(!has_two_holders(Use::Never, "run.lock", is_file));
        // The control: this create is still deferred, as those of an extraction are.
        assert!(has_two_holders(Use::Never, "sample", is_file));
    }
}

/// Two nodes fill alternate bytes of the same pages through failovers and short partitions. Returns the lost bytes.
fn lost_bytes(seed: u64, has_originals: bool) -> usize {
    const PAGE: usize = 4096;
    const PAGES: usize = 8;
    run(seed, None, async |Setup { cluster, a, b }| {
        let id = put(a, ROOT, "array", &[0; PAGES * PAGE]).await;
        let fill = async |fs: &Fs3, parity: usize| {
            let (_, file) = fs.open(ADMIN, id, WRITE).await.unwrap();
            for offset in (0..PAGES * PAGE).step_by(PAGE) {
                let original = match has_originals {
                    true => Original::Known([0; PAGE].into()),
                    false => Original::Stored(file.write_start()),
                };
                let data = (0..PAGE).map(|at| u8::from(at % 2 == parity)).collect();
                file.merge(&[ChangedPage { offset: offset as u64, original, data }]).await;
            }
            file.close().await.unwrap();
        };
        let faults = async {
            sleep(Duration::from_millis(3 * seed)).await;
            cluster.kill_meta();
            cluster.start_meta().await;
            sleep(Duration::from_millis(7 * seed)).await;
            cluster.network.cut(2);
            sleep(Duration::from_secs(1)).await;
            cluster.network.join(2);
        };
        tokio::join!(fill(a, 0), fill(b, 1), faults);
        get(a, ADMIN, "/array").await.unwrap().into_iter().filter(|byte| *byte != 1).count()
    })
}

#[test]
fn merged_pages_keep_the_bytes_of_both_nodes() {
    for seed in 0..10 {
        assert_eq!(lost_bytes(seed, true), 0, "seed {seed}");
    }
    assert!(lost_bytes(0, false) > 0, "whole pages must overwrite each other");
}
