//! Snapshots of the file system as users see them: on two mounts, through the library and with `ff fs snapshot`.

mod backup_programs;
mod commands;
mod mount;

use firefly_local::Shape;
use firefly_tests::member::shell_as;
use firefly_tests::{Cluster, Ran};
use std::path::Path;

const ANN: u32 = 1000;

fn small_cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() })
}

/// Runs a script in a directory. It ends at the first failing command, and its trace is in the error output.
fn try_shell(user: u32, dir: &Path, script: &str) -> Ran {
    shell_as(user, &format!("set -ex; export LC_ALL=C; cd \"$0\"; {script}"), dir)
}

fn shell(dir: &Path, script: &str) -> String {
    try_shell(0, dir, script).ok()
}

/// Runs `ff fs snapshot` with arguments that contain no spaces.
fn snapshot(cluster: &Cluster, arguments: &str) -> Ran {
    cluster.ff(&[vec!["fs", "snapshot"], arguments.split(' ').collect()].concat())
}

/// A handover starts a process that the cluster does not know.
struct UnmountOnDrop<'a>(&'a Cluster);

impl Drop for UnmountOnDrop<'_> {
    fn drop(&mut self) {
        let _ = fs3_mount::unmount_all(&self.0.local);
    }
}

#[test]
fn users_browse_compare_and_restore_snapshots() {
    let mut cluster = small_cluster();
    let (here, there) = (cluster.mount(), cluster.mount());
    let _unmounts = UnmountOnDrop(&cluster);
    mount::populate(&cluster, &here, &there);
    let (p_here, p_there) = (here.join("p"), there.join("p"));
    mount::programs_tell_versions_apart(&cluster, &p_there);
    mount::changes_are_refused(&p_there);
    mount::every_kind_of_read_works(&p_here, &p_there);
    mount::paths_are_cached(&cluster, &here, &there);
    mount::each_path_keeps_its_place(&cluster, &there);
    mount::a_real_entry_wins(&p_here, &p_there);
    commands::the_library_follows_the_same_rules(&cluster, &p_there);
    commands::users_and_keys_see_no_more_than_before(&cluster, &p_there);
    commands::diff_versions_and_restore(&cluster, &here);
    mount::a_deleted_snapshot_is_never_read_again(&cluster, &p_here, &p_there);
}
