//! The loss of a deferred change on a real mount: who gets errors, and for how long.

use super::*;
use std::io::ErrorKind::AlreadyExists;

/// A shell in a session of its own.
struct Shell(Child);

impl Shell {
    fn start(at: &Path) -> Self {
        let mut command = Command::new("setsid");
        Self(
            command.arg("bash").current_dir(at).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap(),
        )
    }

    fn succeeds(&mut self, line: &str) -> bool {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line} && printf y || printf n").unwrap();
        let mut answer = [0];
        std::io::Read::read_exact(self.0.stdout.as_mut().unwrap(), &mut answer).unwrap();
        answer == *b"y"
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

#[test]
fn a_program_whose_lock_file_is_lost_changes_nothing_while_others_continue() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let (other, holder) = (cluster.mount(), cluster.mount());
    let [mut unrelated, mut watcher] = [(); 2].map(|()| Shell::start(&holder));
    // A redirection for each line would close the file, and so commit the earlier changes.
    let mut logger = Command::new("setsid");
    logger.args(["tee", "log"]).current_dir(&holder).stdin(Stdio::piped()).stdout(Stdio::piped());
    let (mut logger, mut logged) = (logger.spawn().unwrap(), 0);
    let mut log = || {
        logger.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        logged += 1;
        eventually("the log has grown", || {
            fs::metadata(holder.join("log")).is_ok_and(|log| log.len() == logged)
        });
    };
    log();
    let mut data = File::create(holder.join("data")).unwrap();
    // The mount commits an open file within a second, so the pause can come too late.
    let (lock, _file) = (0..20)
        .find_map(|attempt| {
            let dir = PathBuf::from(attempt.to_string());
            (0..40).for_each(|nth| fs::create_dir_all(holder.join(&dir).join(nth.to_string())).unwrap());
            // The server decides names that look like those of locks.
            let lock = dir.join("claim");
            let file = File::create_new(holder.join(&lock)).unwrap();
            assert!(watcher.succeeds(&format!("test ! -e {attempt}/absent")));
            log();
            cluster.signal_mount(libc::SIGSTOP);
            let taken = File::create_new(other.join(&lock)).map(drop).map_err(|error| error.kind());
            cluster.signal_mount(libc::SIGCONT);
            assert!(matches!(taken, Ok(()) | Err(AlreadyExists)), "{taken:?}");
            taken.ok().map(|()| (lock, file))
        })
        .expect("the create was never deferred");
    let lost_changes = || fs3_mount::stats(&holder).unwrap().lost_changes;
    eventually("the mount counts the loss", || lost_changes() > 0);
    assert!(unrelated.succeeds("mkdir unrelated") && !watcher.succeeds("mkdir watched"));
    assert!(logger.wait().unwrap().success());
    assert_eq!(fs::read(other.join("log")).unwrap().len() as u64, logged);

    let umount_copy = || {
        let copy = cluster.dir().join("copy");
        fs::create_dir_all(&copy).unwrap();
        run("mount", &["--bind", holder.to_str().unwrap()], &copy);
        let ran = cluster.ff(&["fs", "umount", copy.to_str().unwrap()]);
        assert!(!is_mounted(&copy));
        ran
    };
    let printed = cluster.ff(&["fs", "remount", holder.to_str().unwrap()]).ok();
    assert!(printed.contains("was handed over"), "{printed}");
    umount_copy().fails(1, &format!(" in {:?}: ", holder.join(lock.parent().unwrap())));

    let mut ring = fs3ring::Ring::open(&data, 1, 4096).unwrap();
    ring.write(ring.add(&data).unwrap(), 0, 0, 1, 0).unwrap();
    ring.wait(1, None).unwrap();
    assert_eq!(ring.take().unwrap().result, -i64::from(libc::EIO));
    let errno = |result: std::io::Result<()>| result.unwrap_err().raw_os_error();
    assert_eq!(errno(fs::create_dir(holder.join("done"))), Some(libc::EIO));
    assert_eq!(errno(data.write_all(b"under the lock")), Some(libc::EIO));
    assert_eq!(errno(File::open(&holder).unwrap().sync_all()), Some(libc::EIO));
    assert_eq!(errno(fs::remove_file(holder.join(&lock))), Some(libc::EIO), "it is the other node's lock");
    fs::create_dir(holder.join("after the sync")).unwrap();
    umount_copy().ok();
    assert!(other.join(&lock).exists() && !other.join("done").exists());
    assert_eq!(fs::read(other.join("data")).unwrap(), b"");
}
