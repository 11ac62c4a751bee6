//! The restart of a mount whose process has died.

use super::handover::{UnmountOnDrop, pid};
use super::{SERIAL, cluster, is_mounted, mount_processes, processes_with, run};
use firefly_tests::{Cluster, eventually};
use std::fs;
use std::path::Path;
use std::sync::PoisonError;

/// Kills the cluster's only process with this argument.
fn kill(cluster: &Cluster, argument: &str) {
    eventually("one such process runs", || processes_with(cluster, argument).len() == 1);
    let process = processes_with(cluster, argument).remove(0);
    // SAFETY: kill takes no pointers; the process was just found.
    assert_eq!(unsafe { libc::kill(pid(&process), libc::SIGKILL) }, 0);
    eventually("it has died", || !processes_with(cluster, argument).contains(&process));
}

fn await_restart(cluster: &Cluster, at: &Path) {
    eventually("the mount is back", || {
        fs3_mount::stats(at).is_ok() && fs3_mount::is_mounted(&cluster.local, at).unwrap()
    });
    assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "text");
    let there: Vec<_> =
        fs3_mount::mounts().unwrap().into_iter().filter(|mount| mount.mountpoint == at).collect();
    assert!(there.len() == 1 && there[0].options.contains("noexec"), "{there:?}");
}

fn await_end(cluster: &Cluster, at: &Path) {
    eventually("no process is left", || {
        processes_with(cluster, "watchdog").is_empty() && mount_processes(cluster).is_empty()
    });
    assert!(!is_mounted(at));
}

#[test]
#[ignore = "slow"]
fn slow_a_killed_mount_comes_back_until_it_is_unmounted() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let _unmounts = UnmountOnDrop(&cluster);
    let at = cluster.dir().join("mnt");
    let mount = || cluster.ff(&["fs", "mount", "--no-exec", at.to_str().unwrap()]).ok();
    mount();
    fs::write(at.join("file"), "text").unwrap();
    let open = fs::File::open(at.join("file")).unwrap();
    open.sync_all().unwrap();
    kill(&cluster, "--foreground");
    await_restart(&cluster, &at);
    drop(open);

    assert!(cluster.ff(&["fs", "remount"]).ok().contains("handed over"));
    kill(&cluster, "watchdog");
    eventually("a new watchdog runs", || processes_with(&cluster, "watchdog").len() == 1);
    assert!(cluster.local.kill_role("manager").unwrap());
    kill(&cluster, "--foreground");
    let log = cluster.local.logs().join("mount.log");
    eventually("a restart has failed", || fs::read_to_string(&log).unwrap().contains("\nff: "));
    cluster.up();
    await_restart(&cluster, &at);
    eventually("the old watchdog has exited", || processes_with(&cluster, "watchdog").len() == 1);
    run("umount", &[], &at);
    await_end(&cluster, &at);

    mount();
    assert!(cluster.local.kill_role("manager").unwrap());
    kill(&cluster, "--foreground");
    cluster.ff(&["down"]).ok();
    await_end(&cluster, &at);
}
