//! A freshly installed machine for `ff cluster`: its own network, host name, processes, `/etc`, `/run`, `/mnt`,
//! `/var/lib` and `/var/log`, and no systemd. Its processes and mounts end with the value.

use crate::netns::Lab;
use crate::{Ran, ff, ran};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// `$1` is the host name, `$2` the system disk and `$3` the data disk. The shell stays as the init process.
const BOOT: &str = r#"
hostname "$1"
for dir in /run /mnt /var/lib /var/log; do mount -t tmpfs -o mode=755 none $dir; done
mount -t sysfs none /sys
mkdir /run/upper /run/work /var/lib/firefly /mnt/disk1
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
mount --bind "$2" /var/lib/firefly
mount --bind "$3" /mnt/disk1
rm -rf /etc/firefly /etc/machine-id /etc/fstab
tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id
echo '# The original line.' > /etc/fstab
echo booted
cat; exit
"#;

/// One running machine.
pub struct Host {
    name: String,
    holder: Child,
    init: u32,
    system_disk: tempfile::TempDir,
}

impl Host {
    /// Boots `gpuN` with an empty system disk in the network of server N. Its data disk, at `/mnt/disk1`, is a directory in
    /// `scratch` that outlasts it.
    pub fn install(lab: &Lab, n: u32, scratch: &Path) -> Self {
        let (name, system_disk) = (format!("gpu{n}"), tempfile::tempdir_in(scratch).unwrap());
        let data_disk = scratch.join(&name);
        fs::create_dir_all(&data_disk).unwrap();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", lab.namespace(n).display()));
        command.args("unshare --mount --uts --pid --fork --kill-child --mount-proc sh -ec".split(' '));
        command.args([BOOT, "boot", &name]).arg(system_disk.path()).arg(data_disk);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(holder.stdout.as_mut().unwrap()).lines().next();
        assert_eq!(line.and_then(Result::ok).as_deref(), Some("booted"));
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", holder.id())).unwrap();
        Self { name, holder, init: children.trim().parse().unwrap(), system_disk }
    }

    /// One of the machine's paths, as the test reaches it.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init).into()
    }

    /// Calls `run` on a thread whose children are in the machine, with a command for `sh -c "exec LINE"`.
    fn enter<T: Send>(&self, line: &str, run: impl FnOnce(Command) -> T + Send) -> T {
        let open = |kind: &str| File::open(format!("/proc/{}/ns/{kind}", self.init)).unwrap();
        let enter = |namespace: &File| {
            // SAFETY: the call takes no pointer, and the descriptor is open.
            if unsafe { libc::setns(namespace.as_raw_fd(), 0) } == 0 {
                Ok(())
            } else {
                Err(std::io::Error::last_os_error())
            }
        };
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).env_clear().envs(environment());
        let namespaces = ["net", "uts", "mnt"].map(open);
        // SAFETY: setns is a bare system call.
        unsafe { command.pre_exec(move || namespaces.iter().try_for_each(enter)) };
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter(&open("pid")).unwrap();
                run(command)
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a command as root.
    pub fn run(&self, line: &str) -> Ran {
        let mut command = Command::new("nsenter");
        command.args([
            "--mount",
            "--uts",
            "--net",
            "--pid",
            "--target",
            &self.init.to_string(),
            "sh",
            "-c",
            line,
        ]);
        command.env_clear().envs(environment());
        ran(command)
    }

    /// Runs a command, and kills it when its main thread enters the `nth` of these system calls, counted from 1. Returns
    /// whether it was killed. Otherwise it has succeeded.
    pub fn run_until_call(&self, line: &str, calls: &[libc::c_long], nth: usize) -> bool {
        let log = self.system_disk.path().join("command.log");
        let output = File::create(&log).unwrap();
        let status = self.enter(line, |mut command| {
            command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
            // SAFETY: ptrace is a bare system call, and this request takes no pointer.
            unsafe { command.pre_exec(|| Ok(_ = libc::ptrace(libc::PTRACE_TRACEME, 0, 0, 0))) };
            #[allow(clippy::zombie_processes, reason = "`trace` waits for it")]
            let pid = command.spawn().unwrap().id();
            trace(pid as i32, calls, nth)
        });
        let is_killed = libc::WIFSIGNALED(status) && libc::WTERMSIG(status) == libc::SIGKILL;
        assert!(is_killed || status == 0, "{line} on {}: {}", self.name, fs::read_to_string(log).unwrap());
        is_killed
    }
}

fn environment() -> [(&'static str, String); 2] {
    let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", ff().parent().unwrap().display());
    [("PATH", path), ("HOME", "/run/root".into())]
}

/// Follows a traced child to its end, and returns its wait status.
fn trace(pid: i32, calls: &[libc::c_long], nth: usize) -> i32 {
    let (mut status, mut seen) = (0, 0);
    // SAFETY: the child is this thread's tracee, and each pointer is to a local value of the size that the call writes.
    unsafe {
        while libc::waitpid(pid, &raw mut status, 0) == pid && libc::WIFSTOPPED(status) {
            libc::ptrace(
                libc::PTRACE_SETOPTIONS,
                pid,
                0,
                libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL,
            );
            let mut info: libc::ptrace_syscall_info = std::mem::zeroed();
            libc::ptrace(libc::PTRACE_GET_SYSCALL_INFO, pid, size_of_val(&info), &raw mut info);
            if info.op == libc::PTRACE_SYSCALL_INFO_ENTRY
                && calls.contains(&(info.u.entry.nr as libc::c_long))
            {
                seen += 1;
                if seen == nth {
                    libc::kill(pid, libc::SIGKILL);
                }
            }
            let signal = Some(libc::WSTOPSIG(status)).filter(|signal| signal & 0x7f != libc::SIGTRAP);
            libc::ptrace(libc::PTRACE_SYSCALL, pid, 0, signal.unwrap_or(0));
        }
    }
    status
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.system_disk.path().join("node.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("log of {}:\n{}", self.name, lines[lines.len().saturating_sub(40)..].join("\n"));
        }
        // This closes the input of the init process, whose end kills all others.
        let _ = self.holder.wait();
    }
}
