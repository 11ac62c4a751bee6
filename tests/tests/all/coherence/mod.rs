//! Cache coherence between two mounts of one cluster. Every call on one mount sees the changes that completed
//! earlier on the other, and no acknowledged write is lost. No test waits for a cache to expire.

mod attributes;
mod content;
mod lengths;
mod mappings;
mod names;
mod page_cache;
mod programs;
mod writers;

use firefly_tests::{Cluster, Ran, ran};
use fs3_mount::How;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// The cluster that the tests of one process share.
struct Nodes {
    cluster: Cluster,
    mounts: [PathBuf; 2],
    directories: u32,
}

static NODES: Mutex<Option<Nodes>> = Mutex::new(None);

impl Nodes {
    fn start() -> Self {
        let mut cluster = Cluster::start();
        // Unprivileged users must be able to reach the mounts.
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        // One mount has the defaults. The other has a relaxed close. Tests run in both directions.
        let mounts = [cluster.mount(), cluster.mount_as(How { relaxed_close: true, ..How::default() })];
        // SAFETY: the handler takes nothing and does not unwind.
        assert_eq!(unsafe { libc::atexit(end) }, 0);
        Self { cluster, mounts, directories: 0 }
    }

    /// Creates a directory, and returns its path on each mount.
    fn directory(&mut self) -> [PathBuf; 2] {
        self.directories += 1;
        let both = self.mounts.each_ref().map(|mount| mount.join(format!("test-{}", self.directories)));
        fs::create_dir(&both[0]).unwrap();
        both
    }
}

/// Statics are not dropped, and the processes of a cluster outlive the one that started them.
extern "C" fn end() {
    let nodes = NODES.lock().unwrap_or_else(PoisonError::into_inner).take();
    let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(nodes)));
}

/// Gives a test exclusive use of the cluster.
fn with_nodes<T>(test: impl FnOnce(&mut Nodes) -> T) -> T {
    // A failed test leaves only files behind, so the cluster is still usable.
    let mut nodes = NODES.lock().unwrap_or_else(PoisonError::into_inner);
    test(nodes.get_or_insert_with(Nodes::start))
}

/// Runs a test in both directions, each time with the two paths of a new directory.
fn on_two_nodes(test: impl Fn(&Path, &Path)) {
    with_nodes(|nodes| {
        let [one, other] = nodes.directory();
        test(&one, &other);
        let [one, other] = nodes.directory();
        test(&other, &one);
    });
}

/// Runs one of the programs in `users.py`.
fn program<A: AsRef<OsStr>>(name: &str, arguments: &[A]) -> Ran {
    script("users.py", name, arguments)
}

fn script<A: AsRef<OsStr>>(file: &str, name: &str, arguments: &[A]) -> Ran {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/all/coherence").join(file);
    let mut command = Command::new("python3");
    command.arg(file).arg(name).args(arguments);
    ran(command)
}

/// Asserts a file's contents, and reports the first difference.
#[track_caller]
fn assert_holds(path: &Path, expected: &[u8]) {
    let found = fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_same(&found, expected, &path.display().to_string());
}

/// The same for bytes that were read before.
#[track_caller]
fn assert_same(found: &[u8], expected: &[u8], what: &str) {
    if let Some(at) = found.iter().zip(expected).position(|(found, expected)| found != expected) {
        let some = |bytes: &[u8]| String::from_utf8_lossy(&bytes[at..bytes.len().min(at + 24)]).into_owned();
        panic!(
            "{what}: byte {at} of {} begins {:?} and not {:?}",
            expected.len(),
            some(found),
            some(expected)
        );
    }
    assert_eq!(found.len(), expected.len(), "length of {what}");
}

/// A pattern in which each byte differs from its neighbours, and from the same offset of another `kind`.
fn bytes(kind: u8, length: usize) -> Vec<u8> {
    (0..length).map(|i| ((i + i / 251) as u8).wrapping_mul(7).wrapping_add(kind) | 1).collect()
}
