//! A network of one's own: a namespace with a bridge for the test and one namespace per server, each
//! of which can be cut off without anybody being told. Nothing outside these is touched; all of it
//! goes away with the processes that hold it.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// Address of the test, the manager and the meta server.
pub const HUB: &str = "10.77.0.1";

/// The namespaces.
pub struct Lab {
    servers: Vec<(u32, Child)>,
}

fn ip(args: &str) {
    let done = Command::new("ip").args(args.split(' ')).output().expect("ip runs");
    assert!(done.status.success(), "ip {args}: {}", String::from_utf8_lossy(&done.stderr));
}

/// Moves this thread, and with it what it starts from now on, into a network namespace: that of
/// another process, or a new one.
fn enter(namespace: Option<&Path>) {
    let result = match namespace {
        // SAFETY: the call takes no pointer.
        None => unsafe { libc::unshare(libc::CLONE_NEWNET) },
        Some(path) => {
            let file = File::open(path).expect("the namespace is there");
            // SAFETY: the call takes no pointer; the descriptor is open.
            unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) }
        }
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

impl Lab {
    /// Moves this thread into a new network in which each of `servers` has a namespace of its own.
    /// `None`, said loudly, where that is not allowed.
    pub fn enter(servers: &[u32]) -> Option<Self> {
        let has_ip = Command::new("ip").arg("-V").output().is_ok_and(|o| o.status.success());
        // SAFETY: geteuid cannot fail and takes nothing.
        if unsafe { libc::geteuid() } != 0 || !has_ip {
            firefly_types::testing::skip("network namespaces need root and the `ip` command");
            return None;
        }
        enter(None);
        ip("link set lo up");
        ip("link add hub type bridge");
        ip(&format!("addr add {HUB}/24 dev hub"));
        ip("link set hub up");
        let mut lab = Self { servers: Vec::new() };
        for &server in servers {
            let mut holder = Command::new("sleep");
            holder.arg("infinity");
            // SAFETY: unshare is a bare system call; prctl makes the holder end with this thread.
            unsafe {
                holder.pre_exec(|| {
                    if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0
                        || libc::unshare(libc::CLONE_NEWNET) != 0
                    {
                        return Err(std::io::Error::last_os_error());
                    }
                    Ok(())
                });
            }
            // `spawn` returns once the new program runs, so after the unshare.
            let holder = holder.spawn().expect("a process to hold the namespace");
            let pid = holder.id();
            ip(&format!("link add p{server} type veth peer name s{server}"));
            ip(&format!("link set s{server} netns {pid}"));
            lab.servers.push((server, holder));
            lab.inside(server, "link set lo up");
            lab.inside(server, &format!("addr add {}/24 dev s{server}", Self::address(server)));
            lab.inside(server, &format!("link set s{server} up"));
            ip(&format!("link set p{server} up"));
            lab.join(server);
        }
        Some(lab)
    }

    /// Address of a server.
    pub fn address(server: u32) -> String {
        format!("10.77.0.{server}")
    }

    /// The file of a server's network namespace.
    pub fn namespace(&self, server: u32) -> PathBuf {
        let (_, holder) = self.servers.iter().find(|(s, _)| *s == server).expect("a server of this lab");
        format!("/proc/{}/ns/net", holder.id()).into()
    }

    /// Runs `ip` in the server's namespace.
    fn inside(&self, server: u32, command: &str) {
        let net = format!("--net={}", self.namespace(server).display());
        let done = Command::new("nsenter").arg(net).arg("ip").args(command.split(' ')).output();
        assert!(done.expect("nsenter runs").status.success(), "{command}");
    }

    /// Replaces a server's address, as a DHCP client does.
    pub fn readdress(&self, server: u32, address: &str) {
        self.inside(server, &format!("addr flush dev s{server}"));
        self.inside(server, &format!("addr add {address}/24 dev s{server}"));
    }

    /// From now on two servers do not reach each other, while everybody else reaches both.
    pub fn part(&self, [one, other]: [u32; 2]) {
        self.inside(one, &format!("route add blackhole {}", Self::address(other)));
    }

    /// Takes that back.
    pub fn reunite(&self, [one, other]: [u32; 2]) {
        self.inside(one, &format!("route del blackhole {}", Self::address(other)));
    }

    /// Gives all interfaces jumbo frames. Senders segment their packets, because a bridge forwards a batch of segments
    /// whatever its MTU is.
    pub fn use_jumbo_frames(&self) {
        ip("link set hub mtu 9000");
        for (server, _) in &self.servers {
            self.set_port_mtu(*server, 9000);
            self.inside(*server, &format!("link set s{server} mtu 9000 gso_max_segs 1"));
        }
        ip("link set hub gso_max_segs 1");
    }

    /// Sets the MTU of the server's switch port. Larger packets vanish, and nobody is told.
    pub fn set_port_mtu(&self, server: u32, mtu: u32) {
        ip(&format!("link set p{server} mtu {mtu}"));
    }

    /// Limits the server's link in both directions.
    pub fn throttle(&self, server: u32, mbit: u32) {
        let shape = format!("root tbf rate {mbit}mbit burst 64kb latency 20ms");
        let inside = format!("nsenter --net={}", self.namespace(server).display());
        let script =
            format!("tc qdisc add dev p{server} {shape} && {inside} tc qdisc add dev s{server} {shape}");
        assert!(Command::new("sh").args(["-c", &script]).status().expect("sh runs").success(), "{script}");
    }

    /// Drops what the server sends from this TCP port, or ends that. It still receives there, and connects to others.
    pub fn mute_port(&self, server: u32, port: u16, is_muted: bool) {
        let verb = if is_muted { "add" } else { "del" };
        self.inside(server, &format!("rule {verb} ipproto tcp sport {port} blackhole"));
    }

    /// From now on nothing reaches the server or comes from it, and nobody is told.
    pub fn cut(&self, server: u32) {
        ip(&format!("link set p{server} nomaster"));
    }

    /// Takes the cut back.
    pub fn join(&self, server: u32) {
        ip(&format!("link set p{server} master hub"));
    }

    /// A program that runs `program` in the server's namespace.
    pub fn wrapper(&self, server: u32, program: &Path, dir: &Path) -> PathBuf {
        use std::os::unix::fs::PermissionsExt;
        let path = dir.join(format!("in-{server}"));
        let net = self.namespace(server);
        let text = format!("#!/bin/sh\nexec nsenter --net={} {} \"$@\"\n", net.display(), program.display());
        std::fs::write(&path, text).expect("the wrapper");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("its mode");
        path
    }

    /// Starts a thread in the server's namespace.
    pub fn spawn<T: Send + 'static>(
        &self,
        server: u32,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> std::thread::JoinHandle<T> {
        let namespace = self.namespace(server);
        std::thread::spawn(move || {
            enter(Some(&namespace));
            work()
        })
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for (_, holder) in &mut self.servers {
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}
