//! Real programs on mounts whose metadata server is away.

use super::*;
use fs3_mount::How;

fn signal(child: &Child, signal: i32) {
    // SAFETY: kill takes no pointers, and the child has not been reaped.
    assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
}

/// Starts a Python statement on the path `p`, and returns when it waits for the mount.
fn blocked(statement: &str, path: &Path) -> Child {
    let script = format!(
        "import os, signal, sys; p = sys.argv[1]; signal.signal(signal.SIGINT, lambda *_: sys.exit(7)); \
         signal.signal(signal.SIGUSR1, lambda *_: None); print(flush=True); {statement}"
    );
    let mut child =
        Command::new("python3").args(["-c", &script]).arg(path).stdout(Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    eventually("the program sleeps", || {
        fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap().contains(") S ")
    });
    child
}

fn exit_code(mut child: Child) -> Option<i32> {
    eventually("the program ends", || child.try_wait().unwrap().is_some());
    child.wait().unwrap().code()
}

#[test]
fn calls_wait_for_the_cluster_unless_they_are_killed_interrupted_or_have_a_timeout() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let hard = cluster.mount();
    let soft = cluster.mount_as(How { timeout: Some(2.try_into().unwrap()), ..How::default() });
    assert!(cluster.local.kill_role("meta").unwrap());
    eventually("the mount has expired", || {
        fs3_mount::stats(&hard).unwrap().waiting.is_some_and(|wait| wait.seconds > 5)
    });
    let [waiting, killed, interrupted] =
        ["waiting", "killed", "interrupted"].map(|name| blocked("os.mkdir(p)", &hard.join(name)));
    signal(&waiting, libc::SIGUSR1);
    signal(&killed, libc::SIGKILL);
    signal(&interrupted, libc::SIGINT);
    assert_eq!(fs::create_dir(soft.join("timed out")).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!([killed, interrupted].map(exit_code), [None, Some(7)]);
    let stats = cluster.ff(&["fs", "stats", hard.to_str().unwrap()]).ok();
    assert!(stats.contains("s for the cluster: "), "{stats}");
    let log = fs::read_to_string(cluster.local.state().join("logs/mount.log")).unwrap();
    assert!(log.contains("waiting for the cluster: "), "{log}");

    cluster.local.start_role(&firefly_tests::ff(), "meta").unwrap();
    assert_eq!(exit_code(waiting), Some(0));
    assert_eq!(
        Vec::from_iter(fs::read_dir(&hard).unwrap().map(|entry| entry.unwrap().file_name())),
        ["waiting"]
    );
    eventually("no call waits", || fs3_mount::stats(&hard).unwrap().waiting.is_none());
}

#[test]
#[ignore = "waits for two timeouts of 30 s; make test-slow runs it"]
fn slow_an_exit_and_an_unmount_end_during_an_outage_and_the_loss_is_reported() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let mount = cluster.mount();
    let meta = cluster.local.running("meta").unwrap().pid;
    // The writes are buffered under the leases that the first ones have brought.
    let script = format!(
        "import os; files = [os.open(str(n), os.O_CREAT | os.O_WRONLY) for n in range(10)]; \
         write = lambda: [os.write(file, b'data') for file in files]; write(); os.kill({meta}, 9); write()"
    );
    let writer = Command::new("python3").args(["-c", &script]).current_dir(&mount).spawn().unwrap();
    eventually("the mount waits", || fs3_mount::stats(&mount).unwrap().waiting.is_some());
    cluster.ff(&["fs", "umount", mount.to_str().unwrap()]).fails(1, "not all its changes are durable");
    assert_eq!(exit_code(writer), Some(0));
    eventually("the mount's process ends", || mount_processes(&cluster).is_empty());
}
