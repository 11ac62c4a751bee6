//! Two mounts of one cluster, as two nodes have them: what a call has changed on one, every later call on
//! the other sees, and nothing that was acknowledged is lost. No test waits for a cache to age.

mod attributes;
mod content;
mod lengths;
mod names;
mod programs;
mod writers;

use firefly_tests::{Cluster, Ran, ran};
use fs3_fuse::testing::IoUringOffered;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

#[used]
#[unsafe(link_section = ".init_array")]
static ISOLATE: extern "C" fn() = firefly_tests::isolation::enter_mount_namespace;

/// The cluster that the tests of one process share.
pub struct Nodes {
    pub cluster: Cluster,
    mounts: [PathBuf; 2],
    folders: u32,
}

static NODES: Mutex<Option<Nodes>> = Mutex::new(None);

impl Nodes {
    fn start() -> Self {
        let mut cluster = Cluster::start();
        // Users who are not root go through it to the mounts.
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        // Tests run in both directions, so each meets both ways from the kernel.
        let first = cluster.mount();
        let offered = IoUringOffered::now();
        let mounts = [first, cluster.mount()];
        assert_eq!(fs3_mount::stats(&mounts[1]).unwrap().io_uring, offered.is_some());
        // SAFETY: the handler takes nothing and does not unwind.
        assert_eq!(unsafe { libc::atexit(end) }, 0);
        Self { cluster, mounts, folders: 0 }
    }

    /// A new folder, as both nodes name it.
    pub fn folder(&mut self) -> [PathBuf; 2] {
        self.folders += 1;
        let both = self.mounts.each_ref().map(|mount| mount.join(format!("test-{}", self.folders)));
        fs::create_dir(&both[0]).unwrap();
        both
    }
}

/// Statics are not dropped, and the processes of a cluster outlive the one that started them.
extern "C" fn end() {
    let nodes = NODES.lock().unwrap_or_else(PoisonError::into_inner).take();
    let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(nodes)));
}

/// Gives a test the cluster for itself.
pub fn with_nodes<T>(test: impl FnOnce(&mut Nodes) -> T) -> T {
    // A test that failed has left files behind, no more.
    let mut nodes = NODES.lock().unwrap_or_else(PoisonError::into_inner);
    test(nodes.get_or_insert_with(Nodes::start))
}

/// Runs a test in both directions. It gets a new folder as two nodes name it.
pub fn on_two_nodes(test: impl Fn(&Path, &Path)) {
    with_nodes(|nodes| {
        let [one, other] = nodes.folder();
        test(&one, &other);
        let [one, other] = nodes.folder();
        test(&other, &one);
    });
}

/// Runs one of the programs in `users.py`.
pub fn program<A: AsRef<OsStr>>(name: &str, arguments: &[A]) -> Ran {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/coherence/users.py");
    let mut command = Command::new("python3");
    command.arg(file).arg(name).args(arguments);
    ran(command)
}

/// Asserts that a file holds this; says where it first does not.
#[track_caller]
pub fn assert_holds(path: &Path, expected: &[u8]) {
    let found = fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert_same(&found, expected, &path.display().to_string());
}

/// The same for bytes that were read before.
#[track_caller]
pub fn assert_same(found: &[u8], expected: &[u8], what: &str) {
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

/// Bytes in which every place differs from its neighbours, and from the same place of another `kind`.
pub fn bytes(kind: u8, length: usize) -> Vec<u8> {
    (0..length).map(|i| ((i + i / 251) as u8).wrapping_mul(7).wrapping_add(kind) | 1).collect()
}
