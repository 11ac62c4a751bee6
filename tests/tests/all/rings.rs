//! Python's shared-memory ring tests, run on a real mount.

use firefly_tests::{Cluster, project, python, ran};
use std::process::Command;

#[test]
fn python_reads_through_a_shared_memory_ring() {
    let Some(python) = python() else { return };
    let mut cluster = Cluster::start();
    let directory = cluster.mount().join("pytest");
    let mut tests = Command::new(python);
    tests.current_dir(project()).env("FIREFLY_TEST_MOUNT", "1");
    tests.args(["-m", "pytest", "-q", "-p", "no:cacheprovider", "--basetemp"]).arg(directory);
    tests.args([
        "python/tests/test_ring.py",
        "python/tests/test_read_paths.py",
        "python/tests/test_data_records.py::test_any_samples_in_any_order",
    ]);
    ran(tests).ok();
}
