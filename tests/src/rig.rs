//! A cluster with one network namespace per storage server ([`Lab`]), and disks that lose unflushed data when
//! their process exits.

use crate::netns::{HUB, Lab};
use crate::{ff, observe, tell_logs};
use firefly_context::process::ProcessRecord;
use firefly_context::routing;
use firefly_control::ChainHealth;
use firefly_local::{LocalCluster, Shape};
use firefly_node::NodeConfig;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Node ids of the storage servers.
pub const SERVERS: [u32; 3] = [3, 4, 5];
/// The servers whose disks lose unflushed data. The remaining one uses the production io_uring path.
pub const LOSSY: [u32; 2] = [4, 5];

/// The cluster.
pub struct Rig {
    /// The network namespaces.
    pub lab: Lab,
    /// The server processes.
    pub local: LocalCluster,
    /// A runtime whose threads are in the lab.
    pub runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

/// The default environment of a storage server.
pub fn lossy(server: u32) -> String {
    if LOSSY.contains(&server) { "FIREFLY_LOSSY_DISK=9".to_owned() } else { String::new() }
}

impl Rig {
    /// Configures the cluster without starting it. `others` are additional namespaces to create.
    /// `environment` gives the `env` arguments of each storage server. Skips the test and returns `None` if
    /// namespaces are unavailable.
    pub fn laid_out(others: &[u32], environment: impl Fn(u32) -> String) -> Option<Self> {
        let lab = Lab::enter(&[&SERVERS, others].concat())?;
        let dir = tempfile::tempdir().expect("a scratch directory");
        let local = LocalCluster::at(&dir.path().join("state"));
        local.create(&Shape { port_base: 0, agents: 0, ..Shape::default() }).expect("the layout");
        let conf = local.state().join("conf");
        std::fs::remove_file(conf.join("scheduler.toml")).expect("the scheduler is laid out");
        set_addresses(&conf.join("manager.toml"), HUB);
        set_addresses(&conf.join("meta.toml"), HUB);
        set_addresses(&local.state().join("cluster.toml"), HUB);
        for server in SERVERS {
            set_addresses(&conf.join(format!("storage-{server}.toml")), &Lab::address(server));
            write_program(&dir.path().join(format!("ff-{server}")), &environment(server));
        }
        // Killing the manager or the metadata server acts as a power cut on its store.
        write_program(&dir.path().join("ff-lossy"), "FIREFLY_LOSSY_DISK=0");
        // Created after this thread entered the namespace, so that the runtime's threads inherit it.
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        Some(Self { lab, local, runtime, dir })
    }

    /// Changes the configuration of a role, for its next start.
    pub fn configure(&self, role: &str, change: impl FnOnce(&mut NodeConfig)) {
        crate::rewrite(&self.local.state().join(format!("conf/{role}.toml")), change);
    }

    /// Starts everything and waits until every chain serves.
    pub fn start(&self) {
        ["manager", "meta"].into_iter().for_each(|role| drop(self.start_role(role)));
        SERVERS.into_iter().for_each(|server| drop(self.start_server(server)));
        crate::eventually("every chain serves", || self.is_whole());
    }

    /// The scratch directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts the manager or the metadata server.
    pub fn start_role(&self, role: &str) -> ProcessRecord {
        self.local.start_role(&self.dir().join("ff-lossy"), role).expect("it starts")
    }

    /// Starts a storage server.
    pub fn start_server(&self, server: u32) -> ProcessRecord {
        let program = self.lab.wrapper(server, &self.dir().join(format!("ff-{server}")), self.dir());
        self.local.start_role(&program, &format!("storage-{server}")).expect("it starts")
    }

    /// Whether every replica serves and every server has a recent heartbeat. A server whose partition has
    /// just healed may still be declared dead, which would overlap with the next fault.
    pub fn is_whole(&self) -> bool {
        self.runtime.block_on(async {
            let Ok(mut manager) = self.local.context().expect("a layout").manager().await else {
                return false;
            };
            let Ok(table) = routing(&mut manager).await else { return false };
            let has_heartbeats = table.nodes.iter().all(|n| n.alive && n.silent_ms < 1000);
            has_heartbeats && observe(ChainHealth::of(&table)).is_whole()
        })
    }

    /// Sends a signal to a storage server that runs.
    pub fn signal(&self, server: u32, signal: i32) {
        let record = self.local.running(&format!("storage-{server}")).expect("it runs");
        // SAFETY: kill takes no pointers; the process was just seen to be the one that we started.
        assert_eq!(unsafe { libc::kill(record.pid, signal) }, 0);
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for server in SERVERS {
            if self.local.running(&format!("storage-{server}")).is_some() {
                self.signal(server, libc::SIGCONT);
            }
        }
        if std::thread::panicking() {
            tell_logs(&self.local);
        }
        let _ = self.local.stop(Duration::from_secs(5), |_| ());
    }
}

/// Rewrites a configuration to use the lab's addresses, and to listen on `listen`.
fn set_addresses(path: &PathBuf, listen: &str) {
    let text = std::fs::read_to_string(path).expect("a configuration");
    let text = text.replace("listen = \"127.0.0.1", &format!("listen = \"{listen}"));
    std::fs::write(path, text.replace("127.0.0.1", HUB)).expect("writing it");
}

/// Writes a script that runs `ff` with these `env` arguments.
fn write_program(path: &Path, environment: &str) {
    let text = format!("#!/bin/sh\nexec env {environment} {} \"$@\"\n", ff().display());
    std::fs::write(path, text).expect("a program");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("its mode");
}
