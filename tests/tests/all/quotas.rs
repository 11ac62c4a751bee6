//! Directory and user quotas, as seen by programs on two nodes and by `ff`.

use firefly_local::Shape;
use firefly_tests::Cluster;
use firefly_tests::member::{Members, shell_as};
use firefly_tests::space::{MIB, df};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, chown};
use std::path::Path;

const ANN: u32 = 1000;

#[track_caller]
fn refused<T: std::fmt::Debug>(result: io::Result<T>, errno: i32) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(errno));
}

/// Writes until an error. Returns the bytes written and the errno.
fn fill(path: &Path, piece: usize) -> (u64, i32) {
    let (mut file, mut written) = (File::create(path).unwrap(), 0);
    loop {
        match file.write(&vec![1; piece]) {
            Ok(more) => written += more as u64,
            Err(error) => return (written, error.raw_os_error().unwrap()),
        }
        assert!(written < 64 * MIB, "the quota is not enforced");
    }
}

#[test]
fn writers_on_every_node_stop_at_the_quota() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    let quota = |args: &[&str]| cluster.ff(&[&["fs", "quota"], args].concat());
    for dir in ["team/inner", "free"] {
        fs::create_dir_all(here.join(dir)).unwrap();
    }
    fs::write(here.join("team/inner/old"), vec![1; 2 << 20]).unwrap();
    quota(&["set", "/team", "--size", "10MiB", "--files", "20", "--wait"]).ok();
    for (args, code, what) in [
        (&["set", "/team"][..], 2, "--size"),
        (&["set", "--size", "1MiB"], 2, "required"),
        (&["set", "/team", "--size", "10 parsecs"], 2, "is not a size"),
        (&["set", "/team", "--size", "99999999999T"], 2, "is not a size"),
        (&["set", "/team", "--size", "0"], 2, "quota rm"),
        (&["set", "/team/inner/old", "--size", "1B"], 1, "not a directory"),
        (&["set", "/absent", "--size", "1B"], 1, "/absent"),
        (&["set", "--user", "nobody-of-that-name", "--size", "1B"], 1, "unknown user"),
        (&["set", "--user", "0", "--size", "1B"], 1, "cannot set a quota for root"),
        (&["rm", "/free"], 1, "has no quota"),
    ] {
        quota(args).fails(code, what);
    }

    // Buffered writes on either node stop at the limit.
    let (used, free) = df(&there.join("team/inner"));
    assert_eq!((used, free), (2 * MIB, 8 * MIB));
    assert!(df(&there).1 > 100 * MIB, "elsewhere there is no limit");
    let (written, errno) = fill(&here.join("team/big"), 300_000);
    assert_eq!(errno, libc::EDQUOT);
    assert!(written > 7 * MIB && written <= 8 * MIB, "{written}");
    fs::write(there.join("team/rest"), vec![1; 512 << 10]).unwrap_err();
    fs::write(there.join("free/much"), vec![1; 12 << 20]).unwrap();
    // Existing data can be overwritten and truncated.
    let big = File::options().write(true).open(there.join("team/big")).unwrap();
    big.write_all_at(&[2; 100_000], 0).unwrap();
    refused(big.set_len(20 << 20), libc::EDQUOT);
    let allocated = {
        use std::os::fd::AsRawFd;
        // SAFETY: fallocate takes no pointers.
        unsafe { libc::fallocate(big.as_raw_fd(), 0, 0, 20 << 20) }
    };
    assert!(allocated < 0, "fallocate exceeded the quota");
    big.set_len(MIB).unwrap();
    big.sync_all().unwrap();
    fs::remove_file(there.join("team/rest")).unwrap();
    let (written, errno) = fill(&there.join("team/more"), 100_000);
    assert!(errno == libc::EDQUOT && written > 6 * MIB, "{written}");

    // A moved file counts at its destination. Renaming a directory across the boundary gives EXDEV, so `mv`
    // copies it.
    refused(fs::rename(here.join("free/much"), here.join("team/much")), libc::EDQUOT);
    refused(fs::hard_link(here.join("team/big"), here.join("free/link")), libc::EXDEV);
    refused(fs::rename(here.join("team/inner"), here.join("free/inner")), libc::EXDEV);
    shell_as(0, "mv \"$0\"/team/inner \"$0\"/free/ && mv \"$0\"/team/more \"$0\"/free/", &here).ok();
    assert_eq!(fs::metadata(there.join("free/inner/old")).unwrap().len(), 2 * MIB);

    // Usage survives a restart, and the file count is limited too.
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.up();
    assert_eq!(df(&there.join("team")).0, MIB);
    let made = (0..).find(|n| File::create(there.join(format!("team/{n}"))).is_err()).unwrap();
    // The directory itself and `big` are two of them.
    assert_eq!(made, 18);
    let listed: serde_json::Value = serde_json::from_str(&quota(&["ls"]).ok()).unwrap_or_default();
    assert!(listed.is_null());
    let reported = cluster.ff(&["--json", "fs", "quota", "ls"]).ok();
    let reported: serde_json::Value = serde_json::from_str(&reported).unwrap();
    assert_eq!(
        (&reported[0]["path"], &reported[0]["used_files"]),
        (&"/team".into(), &20.into()),
        "{reported}"
    );

    // A user quota applies in every directory.
    fs::create_dir(here.join("ann")).unwrap();
    chown(here.join("ann"), Some(ANN), Some(ANN)).unwrap();
    quota(&["set", "--user", "1000", "--size", "3MiB", "--wait"]).ok();
    let write = |count: u32| {
        shell_as(
            ANN,
            &format!("dd if=/dev/zero of=\"$0\"/f{count} bs=1M count={count} status=none"),
            &there.join("ann"),
        )
    };
    write(2).ok();
    assert!(write(3).err.contains("quota exceeded"));
    let members = Members::of(&cluster);
    assert!(members.ff(ANN, &["fs", "quota", "ls"]).ok().contains("user 1000"));
    members.ff(ANN, &["fs", "quota", "rm", "--user", "1000"]).fails(1, "may not set quotas");
    quota(&["rm", "--user", "1000"]).ok();
    write(5).ok();
    quota(&["rm", "/team"]).ok();
    fs::write(here.join("team/after"), vec![1; 12 << 20]).unwrap();
}

#[test]
fn every_file_that_a_shell_wrote_without_an_error_exists() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    fs::create_dir(here.join("team")).unwrap();
    cluster.ff(&["fs", "quota", "set", "/team", "--files", "301", "--wait"]).ok();
    // The pauses give the mount time to get a delegation. A shell ignores errors of close.
    let script = "for i in $(seq 320); do echo text > \"$0/$i\" && echo written; sleep 0.008; done; true";
    assert_eq!(shell_as(0, script, &here.join("team")).ok().lines().count(), 300);
    let files = fs::read_dir(there.join("team")).unwrap();
    assert_eq!(
        files.filter(|file| fs::read(file.as_ref().unwrap().path()).unwrap() == b"text\n").count(),
        300
    );
}
