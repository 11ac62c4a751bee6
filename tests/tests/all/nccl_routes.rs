//! The delivery of `libffnccl.so` to jobs and commands, and its counts in a job's status.

use crate::containers::script;
use firefly_tests::images::{Tree, is_supported, mounted_cluster};
use firefly_tests::{Cluster, ff, python};

/// The real NCCL rejects the communicator, but the library counts the call.
const CALLER: &str = "import ctypes, nvidia.nccl
ctypes.CDLL(nvidia.nccl.__path__[0] + '/lib/libnccl.so.2')
for _ in range(2): ctypes.CDLL(None).ncclSend(None, ctypes.c_size_t(512), 7, 0, None, None)";

const IS_LOADED: &str = "grep -c -m1 libffnccl.so /proc/self/maps";

#[test]
fn the_log_and_the_status_show_a_jobs_routes() {
    let Some(python) = python() else { return };
    let cluster = Cluster::start();
    let run = |name, command: &[&str]| {
        let ran = cluster.ff(&[&["run", "--name", name, "--nccl-route", "auto", "--"], command].concat());
        let log = format!("{}{}", ran.out, ran.err);
        ran.ok();
        (log, cluster.ff(&["job", "status", name]).ok())
    };
    let (log, status) = run("calls", &[python.to_str().unwrap(), "-c", CALLER]);
    assert!(log.contains("ffnccl: NCCL (other operation): 2 calls, 4096 bytes"), "{log}");
    assert!(status.contains(" 2       4KiB  NCCL (other operation)"), "{status}");
    let (_, status) = run("none", &["true"]);
    assert!(status.contains("no NCCL call has reached libffnccl.so"), "{status}");

    let lines = format!(
        "ff run -- sh -c '{IS_LOADED} || true'
         ff reduce exec --nccl-route verify sh -c '{IS_LOADED}; echo $FIREFLY_NCCL'
         FIREFLY_NCCL=nccl ff srun {IS_LOADED}"
    );
    assert_eq!(script(&cluster, cluster.dir(), &lines).ok(), "0\n1\nverify\n1\n");
}

#[test]
fn a_container_gets_the_library() {
    if !is_supported() {
        return;
    }
    let (cluster, _) = mounted_cluster();
    Tree::new("1", &[ff().with_file_name("libffnccl.so")]).import(&cluster, "train");
    let run = ["run", "--image", "train", "--nccl-route", "auto", "--", "sh", "-c", IS_LOADED];
    assert_eq!(cluster.ff(&run).ok(), "1\n");
}
