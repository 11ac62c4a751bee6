//! A job that has succeeded has its output in fs3, and waits for nobody else's.

use super::jobs::{Paused, await_text};
use super::{SERIAL, cluster, program};
use firefly_tests::{Cluster, eventually, images};
use fs3_mount::How;
use std::fs;
use std::path::Path;
use std::sync::PoisonError;

const WAITING: &str = "waiting until fs3 has its writes";

/// `checkpoint(name)` tells the test where the first attempt is, and waits for its answer.
const PRELUDE: &str = r#"
import glob, mmap, os, signal, sys, threading, time
top, at = sys.argv[1:]
is_first = os.environ["FIREFLY_EPOCH"] == "1"
def checkpoint(name):
    open(f"{top}/at-{name}", "w").close()
    while is_first and not os.path.exists(f"{top}/after-{name}"):
        time.sleep(0.01)
def rename_in_an_outage(meta):
    os.mkdir(f"{at}/attempt{os.environ['FIREFLY_EPOCH']}")
    os.chdir(f"{at}/attempt{os.environ['FIREFLY_EPOCH']}")
    # Until the mount has the delegation, a rename waits for the server.
    while True:
        for number in range(60):
            open("new", "w").close()
            os.rename("new", "result")
        os.rename("result", "new")
        os.fsync(os.open(".", os.O_RDONLY))
        if not is_first:
            return os.rename("new", "result")
        os.kill(meta, signal.SIGSTOP)
        while any(") T " not in open(stat).read() for stat in glob.glob(f"/proc/{meta}/task/*/stat")):
            time.sleep(0.001)
        rename = threading.Thread(target=os.rename, args=("new", "result"))
        rename.start()
        rename.join(0.5)
        if not rename.is_alive():
            return
        os.kill(meta, signal.SIGCONT)
        rename.join()
"#;

fn submit(cluster: &Cluster, options: &[&str], at: &Path, script: &str) {
    let script = format!("{PRELUDE}{script}");
    let command = ["--", "python3", "-c", &script, cluster.dir().to_str().unwrap(), at.to_str().unwrap()];
    cluster.ff(&[&["job", "submit"], options, &command].concat()).ok();
}

fn reach(cluster: &Cluster, checkpoint: &str) {
    eventually(checkpoint, || cluster.dir().join(format!("at-{checkpoint}")).exists());
}

fn pass(cluster: &Cluster, checkpoint: &str) {
    fs::write(cluster.dir().join(format!("after-{checkpoint}")), "").unwrap();
}

fn pid_of(cluster: &Cluster, role: &str) -> i32 {
    cluster.local.running(role).unwrap().pid
}

fn pause_storage(cluster: &Cluster) -> [Paused; 2] {
    ["storage-3", "storage-4"].map(|role| Paused::new(pid_of(cluster, role)))
}

/// The log of a job that succeeds.
fn log_of_success(cluster: &Cluster, job: &str) -> String {
    cluster.ff(&["job", "wait", job]).ok();
    let log = cluster.ff(&["job", "logs", job]);
    log.out + &log.err
}

/// The job pauses the server itself, so that its delegation is still valid at the rename.
fn rename_in_an_outage(cluster: &Cluster) -> String {
    format!("rename_in_an_outage({})\n", pid_of(cluster, "meta"))
}

#[test]
fn a_job_waits_for_its_deferred_rename_and_a_job_without_changes_does_not() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    submit(&cluster, &[], &at, &rename_in_an_outage(&cluster));
    await_text(&cluster, &["job", "logs", "j1"], WAITING);
    let meta = Paused::new(pid_of(&cluster, "meta"));
    cluster.ff(&["run", "--", "true"]).ok();
    assert!(!cluster.ff(&["job", "status", "j1"]).ok().contains("succeeded"));
    drop(meta);
    assert!(!log_of_success(&cluster, "j1").contains("attempt 2"));
    assert!(cluster.ff(&["fs", "ls", "fs3://attempt1"]).ok().contains("result"));
}

#[test]
fn a_job_whose_rename_was_lost_before_its_exit_runs_again() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    submit(&cluster, &[], &at, &(rename_in_an_outage(&cluster) + "checkpoint('renamed')"));
    reach(&cluster, "renamed");
    cluster.signal_mount(libc::SIGSTOP);
    // The restart discards the request, and the other client makes the server go on without it.
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.local.start_role(&firefly_tests::ff(), "meta").unwrap();
    let other = cluster.mount();
    assert!(
        fs::read_dir(other.join("attempt1")).unwrap().all(|entry| entry.unwrap().file_name() != "result")
    );
    cluster.unmount();
    cluster.signal_mount(libc::SIGCONT);
    eventually("the loss is reported", || fs::File::open(&at).and_then(|root| root.sync_all()).is_err());
    pass(&cluster, "renamed");
    assert!(log_of_success(&cluster, "j1").contains("fs3 has lost some of its changes"));
    assert!(at.join("attempt2/result").exists());
}

#[test]
fn a_job_waits_for_its_closed_open_and_mapped_files_and_for_its_output_file() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount_as(How { relaxed_close: true, ..How::default() });
    let open = |name| format!("file = os.open(at + '/{name}', os.O_CREAT | os.O_RDWR)\n");
    let jobs = [
        ("closed", open("closed"), "os.write(file, data); os.close(file)"),
        ("child", open("child"), "os.write(file, data); os.fork() or time.sleep(600)"),
        (
            "mapped",
            open("mapped") + "os.truncate(file, len(data)); map = mmap.mmap(file, 0); map[:]\n",
            "map[:] = data",
        ),
        ("output", String::new(), "sys.stdout.buffer.write(data)"),
    ];
    for (job, (name, before, after)) in (1..).zip(jobs) {
        let output = format!("--output={}", at.join(name).display());
        let options = if name == "output" { &[output.as_str()][..] } else { &[] };
        submit(
            &cluster,
            options,
            &at,
            &format!("data = b'x' * 200_000\n{before}checkpoint('{name}')\n{after}"),
        );
        reach(&cluster, name);
        let (job, storage) = (format!("j{job}"), pause_storage(&cluster));
        pass(&cluster, name);
        // The kernel itself may keep a process until its mapping is written.
        let text = if name == "mapped" { ("status", "waiting for storage") } else { ("logs", WAITING) };
        await_text(&cluster, &["job", text.0, &job], text.1);
        drop(storage);
        assert!(!log_of_success(&cluster, &job).contains("attempt 2"), "{name}");
        assert!(fs::read(at.join(name)).unwrap() == [b'x'; 200_000], "{name}");
    }
}

#[test]
fn a_writer_runs_again_after_its_mount_has_crashed_and_a_reader_does_not() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    let script =
        "file = os.open(at + '/open', os.O_CREAT | os.O_WRONLY); os.write(file, b'x'); checkpoint('writer')";
    submit(&cluster, &[], &at, script);
    submit(&cluster, &[], &at, "os.listdir(at); checkpoint('reader')");
    reach(&cluster, "writer");
    reach(&cluster, "reader");
    cluster.kill_mount();
    cluster.mount();
    pass(&cluster, "writer");
    pass(&cluster, "reader");
    assert!(log_of_success(&cluster, "j1").contains("its mount ended before its writes were sent"));
    assert!(!log_of_success(&cluster, "j2").contains("attempt 2"));
}

#[test]
fn a_job_without_open_files_runs_again_if_it_has_written_or_works_in_a_crashed_mount() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    let script =
        "os.makedirs(at + '/d', exist_ok=True); os.fsync(os.open(at, 0)); time.sleep(1); checkpoint('idle')";
    submit(&cluster, &[], &at, script);
    submit(&cluster, &["-w", at.to_str().unwrap()], &at, "checkpoint('inside')");
    reach(&cluster, "idle");
    reach(&cluster, "inside");
    cluster.kill_mount();
    cluster.mount();
    pass(&cluster, "idle");
    pass(&cluster, "inside");
    assert!(log_of_success(&cluster, "j1").contains("attempt 2"));
    assert!(log_of_success(&cluster, "j2").contains("crashed while it ran"));
}

#[test]
fn a_job_runs_again_after_an_unmount_but_not_after_a_replacement() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let _unmounts = super::handover::UnmountOnDrop(&cluster);
    let at = cluster.dir().join("mnt");
    let change = |words: &[&str]| cluster.ff(&[&["fs"], words, &[at.to_str().unwrap()]].concat()).ok();
    change(&["mount"]);
    let script = |name| {
        format!(
            "os.listdir(at); checkpoint('{name}'); open(at + '/{name}', 'w').close(); checkpoint('{name}2')"
        )
    };
    submit(&cluster, &[], &at, &script("replaced"));
    reach(&cluster, "replaced");
    change(&["remount", "--no-handover"]);
    pass(&cluster, "replaced");
    pass(&cluster, "replaced2");
    assert!(!log_of_success(&cluster, "j1").contains("attempt 2"));

    submit(&cluster, &[], &at, &script("unmounted"));
    reach(&cluster, "unmounted");
    change(&["umount"]);
    pass(&cluster, "unmounted");
    reach(&cluster, "unmounted2");
    fs::remove_file(at.join("unmounted")).expect("the file is on the local disk");
    change(&["mount"]);
    pass(&cluster, "unmounted2");
    assert!(log_of_success(&cluster, "j2").contains("was unmounted while it ran"));
    assert!(at.join("unmounted").exists());
}

#[test]
fn a_handover_keeps_the_record_of_a_jobs_open_file() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let _unmounts = super::handover::UnmountOnDrop(&cluster);
    let at = cluster.dir().join("mnt");
    cluster.ff(&["fs", "mount", "--relaxed-close", at.to_str().unwrap()]).ok();
    let script = "file = os.open(at + '/f', os.O_CREAT | os.O_WRONLY); checkpoint('open'); os.write(file, bytes(200_000))";
    submit(&cluster, &[], &at, script);
    reach(&cluster, "open");
    cluster.ff(&["fs", "remount", at.to_str().unwrap()]).ok();
    let storage = pause_storage(&cluster);
    pass(&cluster, "open");
    await_text(&cluster, &["job", "logs", "j1"], WAITING);
    drop(storage);
    assert!(!log_of_success(&cluster, "j1").contains("attempt 2"));
}

#[test]
fn an_orderly_unmount_excuses_only_the_failure_of_a_job_that_has_used_the_mount() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    submit(&cluster, &[], &at, "os.listdir(at); checkpoint('user'); sys.exit(is_first)");
    submit(&cluster, &[], &at, "checkpoint('other'); sys.exit(is_first)");
    reach(&cluster, "user");
    reach(&cluster, "other");
    cluster.unmount();
    cluster.mount();
    pass(&cluster, "user");
    pass(&cluster, "other");
    assert!(log_of_success(&cluster, "j1").contains("was restarted or unmounted"));
    await_text(&cluster, &["job", "why", "j2"], "j2 failed");
}

#[test]
fn a_blocked_fence_delays_no_other_job() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount_as(How { relaxed_close: true, ..How::default() });
    let crashing = cluster.mount();
    let script = "file = os.open(at + '/f', os.O_CREAT | os.O_WRONLY); checkpoint('blocked')\n\
                  os.write(file, bytes(200_000)); sys.exit(is_first)";
    submit(&cluster, &["--max-restarts", "1"], &at, script);
    let script = "file = is_first and os.open(at + '/g', os.O_CREAT | os.O_WRONLY); checkpoint('crash')";
    submit(&cluster, &[], &crashing, script);
    reach(&cluster, "blocked");
    reach(&cluster, "crash");
    let storage = pause_storage(&cluster);
    pass(&cluster, "blocked");
    await_text(&cluster, &["job", "why", "j1"], "until fs3 has fenced attempt 1");

    cluster.ff(&["run", "--max-restarts", "1", "--", "sh", "-c", "[ $FIREFLY_EPOCH = 2 ]"]).ok();
    cluster.kill_mount();
    pass(&cluster, "crash");
    await_text(&cluster, &["job", "logs", "j2"], "fs3 has fenced attempt 1");
    cluster.ff(&["job", "wait", "j2"]).ok();
    assert!(cluster.ff(&["job", "why", "j1"]).ok().contains("until fs3 has fenced attempt 1"));
    drop(storage);
    cluster.ff(&["job", "wait", "j1"]).ok();
}

#[test]
fn the_status_of_a_killed_job_names_the_process_whose_lock_it_waits_for() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    let script = "file = os.open(at + '/log', os.O_CREAT | os.O_WRONLY | os.O_APPEND); checkpoint('open')\n\
                  open(top + '/at-write', 'w').close(); os.write(file, b'x')";
    submit(&cluster, &["--grace", "0"], &at, script);
    reach(&cluster, "open");
    let storage = pause_storage(&cluster);
    let mut holder =
        program(&at, "exec dd if=/dev/zero of=log bs=1M count=1 oflag=append,dsync conv=notrunc");
    let call = || fs::read_to_string(format!("/proc/{}/syscall", holder.id())).unwrap();
    eventually("the holder writes", || call().starts_with(&format!("{} 0x1 ", libc::SYS_write)));
    pass(&cluster, "open");
    reach(&cluster, "write");
    cluster.ff(&["job", "stop", "j1"]).ok();
    for command in ["status", "why"] {
        await_text(&cluster, &["job", command, "j1"], &format!("process {} (dd, in write)", holder.id()));
    }
    drop(storage);
    assert!(holder.wait().unwrap().success());
    await_text(&cluster, &["job", "why", "j1"], "stopped");
}

#[test]
fn the_deleted_files_of_a_crashed_mount_leave_the_quota() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let (at, crashing, data) = (cluster.mount(), cluster.mount(), vec![1; 6 << 20]);
    fs::create_dir(at.join("team")).unwrap();
    cluster.ff(&["fs", "quota", "set", "fs3://team", "--size", "10MiB"]).ok();
    fs::write(at.join("team/old"), &data).unwrap();
    let open = fs::File::options().write(true).open(crashing.join("team/old")).unwrap();
    fs::remove_file(at.join("team/old")).unwrap();
    let write = |name: &str| fs::write(at.join("team").join(name), &data).map_err(|error| error.kind());
    assert_eq!(write("new"), Err(std::io::ErrorKind::QuotaExceeded), "the file is in use");

    cluster.signal_mount(libc::SIGSTOP);
    assert_eq!(write("new"), Ok(()));
    cluster.signal_mount(libc::SIGCONT);
    open.sync_all().unwrap();
    eventually("the file counts again", || write("new").is_err());

    cluster.kill_mount();
    assert_eq!((write("new"), write("more")), (Ok(()), Err(std::io::ErrorKind::QuotaExceeded)));
}

#[test]
fn a_batch_job_waits_for_the_files_of_a_step_in_a_container() {
    if !images::is_supported() {
        return;
    }
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount_as(How { relaxed_close: true, ..How::default() });
    images::Tree::new("1", &[]).import(&cluster, "train");
    let (top, data) = (cluster.dir().display(), at.display());
    // The image is in fs3, so the step must load `sleep` before the storage servers are paused.
    let step = "sleep 0.1; printf %200000s > /top/at-step; until [ -e /top/after-step ]; do sleep 0.1; done; \
                printf %200000s > /data/f";
    let script =
        format!("srun --container-image=train --container-mounts={top}:/top,{data}:/data bash -c \"{step}\"");
    let mut sbatch = std::process::Command::new(firefly_tests::ff());
    sbatch
        .args(["sbatch", "--wrap", &script])
        .env("FIREFLY_STATE", cluster.local.state())
        .current_dir(cluster.dir());
    firefly_tests::ran(sbatch).ok();
    reach(&cluster, "step");
    let storage = pause_storage(&cluster);
    pass(&cluster, "step");
    await_text(&cluster, &["job", "logs", "j1"], WAITING);
    drop(storage);
    assert!(!log_of_success(&cluster, "j1").contains("attempt 2"));
    assert_eq!(fs::read(at.join("f")).unwrap().len(), 200_000);
}
