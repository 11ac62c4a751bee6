//! Python's shared-memory ring tests, run on a real mount.

use firefly_tests::{Cluster, project, python, ran};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

#[test]
#[ignore = "slow"]
fn slow_python_reads_through_a_shared_memory_ring() {
    let Some(python) = python() else { return };
    let mut cluster = Cluster::start();
    let directory = cluster.mount().join("pytest");
    let mut tests = Command::new(python);
    tests.current_dir(project()).env("FIREFLY_TEST_MOUNT", "1");
    tests.args(["-m", "pytest", "-q", "-p", "no:cacheprovider", "--basetemp"]).arg(directory);
    tests.args([
        "python/tests/test_ring.py",
        "python/tests/test_hf3fs.py::test_results_come_in_the_order_of_their_requests",
        "python/tests/test_hf3fs.py::test_a_request_for_a_closed_file_does_not_reach_the_next_file_with_its_descriptor",
        "python/tests/test_read_paths.py",
        "python/tests/test_data_records.py::test_any_samples_in_any_order",
    ]);
    ran(tests).ok();
}

#[test]
#[ignore = "starts a cluster and imports torch for one read"]
fn slow_a_signal_interrupts_a_read_of_samples_from_a_paused_mount() {
    const PROGRAM: &str = "
import signal, sys
from firefly.data import Records, write_records
write_records(sys.argv[1], [bytes([number]) * 65536 for number in range(3)])
records = Records(sys.argv[1], cache=False)
samples = list(records.read([0, 2]))
print('ready', flush=True)
sys.stdin.read()
signal.signal(signal.SIGALRM, signal.default_int_handler)
signal.alarm(1)
try:
    while True:
        records.read([0, 2])
except KeyboardInterrupt:
    print('interrupted', flush=True)
assert list(records.read([2, 0])) == samples[::-1]
";
    let Some(python) = python() else { return };
    let mut cluster = Cluster::start();
    let mut command = Command::new(python);
    command.args(["-c", PROGRAM]).arg(cluster.mount().join("packed"));
    let mut reader = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (output, (sender, lines)) =
        (BufReader::new(reader.stdout.take().unwrap()), std::sync::mpsc::channel());
    std::thread::spawn(move || output.lines().try_for_each(|line| sender.send(line.unwrap())));
    assert_eq!(lines.recv().unwrap(), "ready");
    cluster.signal_mount(libc::SIGSTOP);
    drop(reader.stdin.take());
    let line = lines.recv_timeout(Duration::from_secs(20));
    cluster.signal_mount(libc::SIGCONT);
    assert!(reader.wait().unwrap().success());
    assert_eq!(line.as_deref(), Ok("interrupted"));
}
