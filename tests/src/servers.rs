//! Third-party servers that tests start on loopback. `deploy/setup.sh servers` installs them.

use crate::{Ran, eventually, project, ran};
use firefly_local::Ports;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The path of an installed program. Skips the test and returns `None` if it is missing.
pub fn program(name: &str) -> Option<PathBuf> {
    let directory = project().join(".cache/servers");
    let program = directory.join("bin").join(name);
    if program.exists() {
        return Some(program);
    }
    assert!(
        std::env::var_os("FIREFLY_REQUIRE_TORCH").is_none() || directory.join("why-not").exists(),
        "{} is missing: run deploy/setup.sh servers",
        program.display()
    );
    firefly_types::testing::skip(&format!("{name} is missing; run `deploy/setup.sh servers`"));
    None
}

/// Loopback ports that are currently free.
pub fn ports<const N: usize>() -> [u16; N] {
    let mut held = Ports::reserve(0, N as u16).expect("free ports");
    [(); N].map(|()| held.take().port())
}

/// An S3 server (SeaweedFS) with a bucket `backups`.
pub struct S3 {
    weed: PathBuf,
    ip: &'static str,
    dir: PathBuf,
    /// Ports of the master, volume server, filer and S3 gateway, each followed by its gRPC port.
    ports: [u16; 8],
    child: Option<Child>,
}

impl S3 {
    /// The access key and its secret key.
    pub const KEYS: (&str, &str) = ("firefly", "correct-horse");

    /// Starts a server with its data in `dir`. `None` if the program is not installed.
    pub fn start(dir: &Path) -> Option<Self> {
        Self::start_on("127.0.0.1", dir)
    }

    /// As [`S3::start`], on another address of this thread's network namespace.
    pub fn start_on(ip: &'static str, dir: &Path) -> Option<Self> {
        let weed = program("weed")?;
        std::fs::create_dir_all(dir.join("data")).expect("its directory");
        let (key, secret) = Self::KEYS;
        let keys = serde_json::json!({ "identities": [{
            "name": "tests", "credentials": [{ "accessKey": key, "secretKey": secret }], "actions": ["Admin"],
        }] });
        std::fs::write(dir.join("keys.json"), keys.to_string()).expect("its keys");
        let mut server = Self { weed, ip, dir: dir.to_owned(), ports: ports(), child: None };
        server.up();
        let [master, master_grpc, ..] = server.ports;
        eventually("the bucket", || {
            let mut shell = Command::new(&server.weed);
            shell.arg("shell").arg(format!("-master={ip}:{master}.{master_grpc}")).current_dir(dir);
            let mut shell =
                shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            shell.stdin.take().unwrap().write_all(b"s3.bucket.create -name backups\n").unwrap();
            String::from_utf8_lossy(&shell.wait_with_output().unwrap().stdout).contains("created bucket")
        });
        Some(server)
    }

    /// The endpoint URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}:{}", self.ip, self.ports[6])
    }

    /// Starts the server, always on the same address.
    pub fn up(&mut self) {
        let [master, master_grpc, volume, volume_grpc, filer, filer_grpc, s3, s3_grpc] = self.ports;
        let mut server = Command::new(&self.weed);
        server.args([
            "-logtostderr=true",
            "server",
            &format!("-ip={}", self.ip),
            &format!("-ip.bind={}", self.ip),
            "-dir=data",
        ]);
        server.args([
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=20",
            "-filer",
            "-s3",
        ]);
        server.args(["-s3.config=keys.json", "-s3.port.iceberg=0", "-filer.localSocket=filer.sock"]);
        for (name, port) in [
            ("master.port", master),
            ("master.port.grpc", master_grpc),
            ("volume.port", volume),
            ("volume.port.grpc", volume_grpc),
            ("filer.port", filer),
            ("filer.port.grpc", filer_grpc),
            ("s3.port", s3),
            ("s3.port.grpc", s3_grpc),
        ] {
            server.arg(format!("-{name}={port}"));
        }
        let log = std::fs::File::create(self.dir.join("log")).expect("its log");
        server.current_dir(&self.dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(server.spawn().expect("the S3 server starts"));
        eventually("the S3 server answers", || TcpStream::connect((self.ip, s3)).is_ok());
    }

    /// Kills the server.
    pub fn down(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.down();
    }
}

/// An etcd cluster.
pub struct Etcd {
    dir: PathBuf,
    /// Each member's client port and peer port.
    ports: Vec<[u16; 2]>,
    /// The backend quota in bytes.
    quota: u64,
    members: Vec<Option<Child>>,
}

impl Etcd {
    /// Starts a cluster with its data in `dir`. `None` if etcd is not installed.
    pub fn start(dir: &Path, members: usize, quota: u64) -> Option<Self> {
        program("etcd")?;
        std::fs::create_dir_all(dir).expect("its directory");
        let ports = (0..members).map(|_| ports()).collect();
        let mut etcd =
            Self { dir: dir.to_owned(), ports, quota, members: (0..members).map(|_| None).collect() };
        (0..members).for_each(|i| etcd.up(i));
        eventually("etcd answers", || etcd.try_ctl(&["get", "nothing"]).code == 0);
        Some(etcd)
    }

    /// The client URLs.
    pub fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|[clients, _]| format!("http://127.0.0.1:{clients}")).collect()
    }

    /// Starts a member, on its address and data.
    pub fn up(&mut self, i: usize) {
        let peer = |[_, peers]: &[u16; 2]| format!("http://127.0.0.1:{peers}");
        let all = self.ports.iter().enumerate().map(|(i, ports)| format!("m{i}={}", peer(ports)));
        let (name, all) = (format!("m{i}"), all.collect::<Vec<_>>().join(","));
        let (clients, peers) = (&self.endpoints()[i], peer(&self.ports[i]));
        let mut member = Command::new(program("etcd").expect("it was there"));
        member.args(["--name", &name, "--data-dir", &name, "--initial-cluster", &all]);
        member.args(["--listen-client-urls", clients, "--advertise-client-urls", clients]);
        member.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
        member.args(["--quota-backend-bytes", &self.quota.to_string()]);
        let log = std::fs::File::create(self.dir.join(format!("log{i}"))).expect("its log");
        member.current_dir(&self.dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.members[i] = Some(member.spawn().expect("etcd starts"));
    }

    /// Kills a member.
    pub fn down(&mut self, i: usize) {
        if let Some(mut member) = self.members[i].take() {
            let _ = member.kill();
            let _ = member.wait();
        }
    }

    /// Removes the data of a member that does not run.
    pub fn lose(&self, i: usize) {
        std::fs::remove_dir_all(self.dir.join(format!("m{i}"))).expect("its data");
    }

    /// Runs `etcdctl`, as an operator does.
    #[track_caller]
    pub fn ctl(&self, args: &[&str]) -> String {
        self.run("--command-timeout=60s", args).ok()
    }

    /// Runs `etcdctl` with a short timeout, for polling.
    pub fn try_ctl(&self, args: &[&str]) -> Ran {
        self.run("--command-timeout=1s", args)
    }

    fn run(&self, timeout: &str, args: &[&str]) -> Ran {
        let mut ctl = Command::new(program("etcdctl").expect("it came with etcd"));
        ctl.env("ETCDCTL_API", "3").arg("--endpoints").arg(self.endpoints().join(","));
        ctl.arg(timeout).args(args);
        ran(ctl)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|i| self.down(i));
    }
}
