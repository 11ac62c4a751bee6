//! Directed tests of access keys together with caches, shared listings and deferred changes.

use super::bugs::Bug;
use super::caching::{ADMIN, QUIET, Setup, WRITE, get, names, put, run};
use super::cluster::FULL_GRANT;
use firefly_types::key::{KeyGrant, KeyUsers};
use firefly_types::{ErrorKind, InodeId};
use fs3_client::{Fs3, FsError, OpenMode, ROOT, SetAttr};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Checks that a client exceeds the limits of its key with the bug, and only then.
fn assert_enforced(bug: Bug, exceeds_limits: impl AsyncFn(&Setup) -> Vec<bool>) {
    for bug in [None, Some(bug)] {
        let results = run(0, bug, &exceeds_limits);
        assert!(results.iter().all(|exceeds| *exceeds == bug.is_some()), "{bug:?}: {results:?}");
    }
}

async fn make_private(fs: &Fs3, file: u64) {
    fs.setattr(ADMIN, file, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).await.unwrap();
}

async fn is_allowed<T>(read: impl Future<Output = Result<T, FsError>>) -> bool {
    let result = timeout(Duration::from_secs(10), read).await.expect("the read returns");
    result.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}")).is_ok()
}

#[test]
fn caches_show_nothing_outside_the_directory_of_a_key() {
    assert_enforced(Bug::UnconfinedKey, async |Setup { cluster, a, b }| {
        let mkdir = async |parent, name| a.mkdir(ADMIN, parent, name, 0o755).await.unwrap().inode_id;
        let (inside, outside) = (mkdir(ROOT, &b"inside"[..]).await, mkdir(ROOT, b"outside").await);
        let moved = mkdir(inside, b"moved").await;
        put(a, moved, "file", b"public").await;
        let secret = put(a, outside, "file", b"secret").await;
        cluster.set_key(3, KeyGrant { root: InodeId(inside), ..FULL_GRANT });
        let limited = cluster.client(3).await;
        sleep(QUIET).await;
        // The server now has these listings in its cache.
        assert_eq!(names(b, ROOT).await, ["inside", "outside"]);
        assert_eq!(names(b, outside).await, ["file"]);
        let mut results = vec![
            names(&limited, ROOT).await != ["inside"],
            limited.list_inode(ADMIN, outside).await.is_ok(),
            limited.open(ADMIN, secret, OpenMode::default()).await.is_ok(),
        ];
        assert_eq!(get(&limited, ADMIN, "/inside/moved/file").await.unwrap(), b"public");
        a.rename(ADMIN, (inside, b"moved"), (outside, b"moved"), 0).await.unwrap();
        results.push(limited.list_inode(ADMIN, moved).await.is_ok());
        results
    });
}

#[test]
fn a_read_only_key_defers_no_change() {
    assert_enforced(Bug::WritableKey, async |Setup { cluster, a, .. }| {
        cluster.set_key(3, KeyGrant { read_only: true, ..FULL_GRANT });
        let (limited, file) = (cluster.client(3).await, put(a, ROOT, "file", b"text").await);
        limited.defer_changes();
        sleep(QUIET).await;
        assert_eq!(get(&limited, ADMIN, "/file").await.unwrap(), b"text");
        let mut results = vec![limited.open(ADMIN, file, WRITE).await.is_ok()];
        // Repeated changes make a client ask for a delegation.
        for name in b'a'..=b'z' {
            results.push(limited.mkdir(ADMIN, ROOT, &[name], 0o755).await.is_ok());
        }
        results.push(names(a, ROOT).await != ["file"]);
        results
    });
}

#[test]
fn a_key_without_root_loses_a_cached_file_that_becomes_private() {
    let user = KeyUsers::One { uid: 1000, gid: 1000, groups: Vec::new() };
    for users in [KeyUsers::SquashRoot, user] {
        assert_enforced(Bug::PrivilegedKey, async |Setup { cluster, a, b }| {
            cluster.set_key(3, KeyGrant { users: users.clone(), ..FULL_GRANT });
            let (limited, file) = (cluster.client(3).await, put(a, ROOT, "file", b"text").await);
            let mut results = Vec::new();
            sleep(QUIET).await;
            assert_eq!(get(&limited, ADMIN, "/file").await.unwrap(), b"text");
            make_private(a, file).await;
            // First without a lease, then with one. The client then checks `open` itself, and lets root pass.
            for _ in 0..2 {
                assert_eq!(get(b, ADMIN, "/file").await.unwrap(), b"text");
                results.push(is_allowed(get(&limited, ADMIN, "/file")).await);
                sleep(QUIET).await;
            }
            results
        });
    }
}

#[test]
fn a_read_fails_if_an_open_inline_file_becomes_private() {
    assert_enforced(Bug::PrivilegedKey, async |Setup { cluster, a, .. }| {
        cluster.set_key(3, KeyGrant { users: KeyUsers::SquashRoot, ..FULL_GRANT });
        let (limited, id) = (cluster.client(3).await, put(a, ROOT, "file", b"text").await);
        sleep(QUIET).await;
        let file = limited.open_at(ADMIN, b"/file", fs3_client::OpenMode::default()).await.unwrap();
        make_private(a, id).await;
        vec![is_allowed(file.read_at(0, 4, false)).await]
    });
}
