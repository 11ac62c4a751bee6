//! The one harness for tests that cross rooms: real `ff` processes in a scratch folder, on ports
//! that the kernel chooses, all ended and unmounted when the value goes out of scope.
//!
//! The tests run the binary that lies beside them in the target folder, so build it first:
//! `make test` does, and by hand `make build`.

pub mod history;
pub mod host;
pub mod images;
pub mod isolation;
pub mod load;
pub mod machine;
pub mod member;
pub mod netns;
pub mod programs;
pub mod rig;
pub mod servers;
pub mod space;
mod storage_reader;
mod wait;

pub use wait::{WAIT_TIMEOUT, advances, eventually, eventually_within, observe};

use firefly_context::{ClusterDescription, routing};
use firefly_control::ChainHealth;
use firefly_local::{LocalCluster, Shape, await_agents};
use firefly_node::NodeConfig;
use firefly_types::testing::skip;
use fs3_mount::MountProcess;
use isolation::PortBlock;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The time limit for one command. It detects hangs, and is no measure of speed.
pub const HANG: Duration = Duration::from_secs(600);

/// The `ff` binary under test.
pub fn ff() -> PathBuf {
    let test = std::env::current_exe().expect("the test's own file");
    let ff = test.ancestors().map(|directory| directory.join("ff")).find(|ff| ff.is_file());
    ff.unwrap_or_else(|| panic!("there is no ff above {}: run `make build`", test.display()))
}

/// The project's folder.
pub fn project() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("tests/ lies in the project").to_owned()
}

/// The project's Python, if `deploy/setup.sh torch` made one. `make test` requires it.
pub fn python() -> Option<PathBuf> {
    let python = project().join(".venv/bin/python");
    if python.exists() {
        return Some(python);
    }
    assert!(
        std::env::var_os("FIREFLY_REQUIRE_TORCH").is_none(),
        "{} is missing: run deploy/setup.sh torch",
        python.display()
    );
    skip("there is no .venv with torch; run `deploy/setup.sh torch`");
    None
}

/// The digits of the native quickstart. `make test` fetches them.
pub fn digits() -> Option<PathBuf> {
    let file = project().join(".cache/digits.csv.gz");
    if file.exists() {
        return Some(file);
    }
    assert!(
        std::env::var_os("FIREFLY_REQUIRE_TORCH").is_none(),
        "{} is missing: run deploy/digits/fetch.sh .cache",
        file.display()
    );
    skip("the digits data set is missing; run `make digits`");
    None
}

/// A scratch folder with a cluster in it.
pub struct Cluster {
    /// The cluster.
    pub local: LocalCluster,
    dir: tempfile::TempDir,
    mounts: Vec<MountProcess>,
    _ports: PortBlock,
}

impl Cluster {
    /// Starts a cluster of the usual shape.
    pub fn start() -> Self {
        Self::start_shape(&Shape { port_base: 0, ..Shape::default() })
    }

    /// Starts a cluster of the given shape.
    pub fn start_shape(shape: &Shape) -> Self {
        let cluster = Self::laid_out(shape);
        cluster.up();
        // A server answers a moment before the manager lets its targets serve.
        eventually("every chain serves", || cluster.is_whole());
        cluster
    }

    /// Lays a cluster out and starts nothing, so that its configuration can be changed first.
    pub fn laid_out(shape: &Shape) -> Self {
        let dir = tempfile::tempdir().expect("a scratch directory");
        let local = LocalCluster::at(&dir.path().join("state"));
        let ports = PortBlock::claim();
        let port_base = if shape.port_base == 0 { ports.base() } else { shape.port_base };
        local.create(&Shape { port_base, ..*shape }).expect("the layout");
        Self { local, dir, mounts: Vec::new(), _ports: ports }
    }

    /// Unpacks a stored cluster (`tests/data`) and starts nothing.
    pub fn unpacked(archive: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a scratch directory");
        let state = dir.path().join("state");
        std::fs::create_dir(&state).expect("the state directory");
        let mut tar = Command::new("tar");
        tar.arg("-xJf").arg(archive).arg("-C").arg(&state);
        ran(tar).ok();
        let mut files = vec![state.join("cluster.toml")];
        files.extend(
            std::fs::read_dir(state.join("conf")).expect("conf").map(|e| e.expect("an entry").path()),
        );
        let mut texts: Vec<String> =
            files.iter().map(|file| std::fs::read_to_string(file).expect("a configuration")).collect();
        let ports = PortBlock::claim();
        let mut port = ports.base();
        while let Some(at) =
            texts.iter().find_map(|text| Some(text[text.find("@ADDRESS")?..][..11].to_owned()))
        {
            let address = format!("127.0.0.1:{port}");
            texts.iter_mut().for_each(|text| *text = text.replace(&at, &address));
            port += 1;
        }
        for (file, text) in files.iter().zip(texts) {
            let text = text.replace("@STATE@", state.to_str().expect("a readable path"));
            std::fs::write(file, text).expect("writing it");
        }
        Self { local: LocalCluster::at(&state), dir, mounts: Vec::new(), _ports: ports }
    }

    /// Changes the configuration of a role, for its next start.
    pub fn configure(&self, role: &str, change: impl FnOnce(&mut NodeConfig)) {
        rewrite(&self.local.state().join(format!("conf/{role}.toml")), change);
    }

    /// Changes how commands reach the cluster.
    pub fn configure_commands(&self, change: impl FnOnce(&mut ClusterDescription)) {
        rewrite(&self.local.state().join("cluster.toml"), change);
    }

    /// Starts every role that does not run, and waits for the compute nodes as `ff up` does.
    pub fn up(&self) {
        self.local.start(&ff(), |_| ()).expect("every role starts");
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        eventually("every agent has registered", || runtime.block_on(await_agents(&self.local)).is_empty());
    }

    /// The scratch folder.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Whether every chain has all its copies.
    pub fn is_whole(&self) -> bool {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let fetch = async || routing(&mut self.local.context().unwrap().manager().await.ok()?).await.ok();
        let mut table = None;
        // On a busy machine, a manager that has just started can miss the timeout of a connection.
        eventually("the manager answers", || {
            table = runtime.block_on(fetch());
            table.is_some()
        });
        observe(ChainHealth::of(&table.expect("an answer"))).is_whole()
    }

    /// What `ff status` says, for programs.
    #[track_caller]
    pub fn status(&self) -> serde_json::Value {
        serde_json::from_str(&self.ff(&["--json", "status"]).ok()).expect("JSON")
    }

    /// Waits until the backup of each of `roles` has everything that was committed before this call.
    #[track_caller]
    pub fn await_backup(&self, roles: &[&str]) {
        let called = Instant::now();
        eventually("the backup is current", || {
            let elapsed = called.elapsed().as_millis() as u64;
            // The exit code also reflects faults that do not concern the backup.
            let status: serde_json::Value =
                serde_json::from_str(&self.ff(&["--json", "status"]).out).unwrap_or_default();
            roles.iter().all(|role| {
                status["backups"].as_array().into_iter().flatten().any(|backup| {
                    backup["role"] == *role && backup["age_ms"].as_u64().is_some_and(|age| age < elapsed)
                })
            })
        });
    }

    /// Mounts the file system; returns where.
    pub fn mount(&mut self) -> PathBuf {
        self.mount_as(fs3_mount::How::default())
    }

    /// As [`Cluster::mount`], with options.
    pub fn mount_as(&mut self, how: fs3_mount::How) -> PathBuf {
        let at = self.dir().join(format!("mnt{}", self.mounts.len()));
        let mount = MountProcess::start_as(&ff(), self.local.state(), &at, how).expect("the mount");
        self.mounts.push(mount);
        at
    }

    /// Connects a library client.
    pub async fn client(&self) -> std::sync::Arc<fs3_client::Fs3> {
        let context = self.local.context().expect("a layout");
        let identity = context.identity("test").expect("an identity");
        let options = fs3_client::ClientOptions::new(&context.cluster.manager, identity);
        fs3_client::Fs3::connect(options).await.expect("the manager runs")
    }

    /// Takes down the latest mount.
    pub fn unmount(&mut self) {
        self.mounts.pop().expect("a mount").unmount().expect("unmounting");
    }

    /// Sends a signal to the process that serves the latest mount.
    pub fn signal_mount(&self, signal: i32) {
        self.mounts.last().expect("a mount").signal(signal).expect("its process runs");
    }

    /// Ends the process of the latest mount at once, as a crash would.
    pub fn kill_mount(&mut self) {
        self.mounts.pop().expect("a mount").kill().expect("taking the dead mount away");
    }

    /// Runs `ff` with this cluster's state folder.
    pub fn ff(&self, args: &[&str]) -> Ran {
        let mut command = Command::new(ff());
        command.arg("--state").arg(self.local.state()).args(args);
        ran(command)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tell_logs(&self.local);
        }
        self.mounts.clear();
        let _ = self.local.stop(Duration::from_secs(5), |_| ());
    }
}

/// The number of requests that the mount at this mount point has sent to the metadata server.
pub fn metadata_requests(mount: &Path) -> u64 {
    let mut bytes = vec![0; 1 << 16];
    let length = rustix::fs::getxattr(mount, "user.firefly.stats", &mut bytes[..]).unwrap();
    serde_json::from_slice::<serde_json::Value>(&bytes[..length]).unwrap()["meta_calls"].as_u64().unwrap()
}

/// What the roles said last, before the scratch folder goes.
pub fn tell_logs(cluster: &LocalCluster) {
    for entry in std::fs::read_dir(cluster.logs()).into_iter().flatten().flatten() {
        let text = std::fs::read(entry.path()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().collect();
        eprintln!("--- {}", entry.path().display());
        eprintln!("{}", lines[lines.len().saturating_sub(15)..].join("\n"));
    }
}

/// Changes a configuration file.
pub fn rewrite<T: serde::de::DeserializeOwned + serde::Serialize>(path: &Path, change: impl FnOnce(&mut T)) {
    let mut value: T = firefly_types::config::load(path).expect("a configuration");
    change(&mut value);
    let text = toml::to_string_pretty(&value).expect("it can be written");
    std::fs::write(path, text).expect("writing it");
}

/// What a command did.
#[derive(Debug)]
pub struct Ran {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Ran {
    /// Asserts success; returns the output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, 0, "out: {}\nerr: {}", self.out, self.err);
        self.out
    }

    /// Asserts the exit code and that the error names `what`, in a line or two without a panic.
    #[track_caller]
    pub fn fails(self, code: i32, what: &str) {
        assert_eq!(self.code, code, "out: {}\nerr: {}", self.out, self.err);
        assert!(self.err.contains(what), "{what:?} is not in: {}", self.err);
        assert!(!self.err.contains("panicked"), "{}", self.err);
    }
}

/// Runs a command to its end; one that hangs is a failure.
pub fn ran(mut command: Command) -> Ran {
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command starts");
    let pid = child.id() as i32;
    let (done, expired) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        if expired.recv_timeout(HANG) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            // SAFETY: kill takes no pointers; the child is not reaped before `done` is dropped.
            unsafe { libc::kill(pid, libc::SIGKILL) };
        }
    });
    let Output { status, stdout, stderr } = child.wait_with_output().expect("the command ends");
    drop(done);
    watchdog.join().expect("the watchdog");
    observe(Ran {
        code: status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&stdout).into_owned(),
        err: String::from_utf8_lossy(&stderr).into_owned(),
    })
}
