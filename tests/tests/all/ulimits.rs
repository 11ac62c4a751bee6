//! Commands and mounts under the resource limits of a shell.

use firefly_local::Shape;
use firefly_tests::{Cluster, ff, ran};
use std::process::Command;

#[test]
fn clients_work_under_limits_or_name_them() {
    let cluster = Cluster::start_shape(&Shape {
        port_base: 0,
        storage_servers: 1,
        replication: 1,
        agents: 0,
        ..Shape::default()
    });
    let sh = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(cluster.dir());
        command.env("FF", ff()).env("FIREFLY_STATE", cluster.local.state());
        ran(command)
    };
    sh("head -c 3M /dev/urandom > file; ulimit -n 256 -l 64 -v 2000000 -s 2048 -f 8192
        $FF fs put file /put; $FF fs mount mnt; trap '$FF fs umount mnt' EXIT
        cp mnt/put mnt/copy; $FF fs get /copy back; cmp file back")
    .ok();
    sh("ulimit -f 100; $FF fs get /put large").fails(1, "ulimit -f");
    sh("ulimit -c 0 -s 64; $FF fs ls || exit 1").fails(1, "ulimit -s");
    sh("ulimit -n 8; $FF fs ls").fails(1, "ulimit -n");

    // The limit on processes applies to the real user, unless that is root or has its capabilities.
    let user = format!("setpriv --ruid {} --bounding-set -all", 3_000_000 + std::process::id());
    let with_threads =
        |count: u32, words: &str| sh(&format!("ulimit -u {count}; exec {user} $FF fs {words}"));
    with_threads(8, "get /put few").ok();
    with_threads(2, "get /put none").fails(1, "ulimit -u");
    with_threads(8, "warmup file").fails(1, "ulimit -u");
}
