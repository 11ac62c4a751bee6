//! A cluster whose servers each have a network of their own ([`Lab`]), with disks that lose what was not
//! flushed when their process ends.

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

/// Numbers of the storage servers.
pub const SERVERS: [u32; 3] = [3, 4, 5];
/// Those on disks that lose what was not flushed. The other writes to its disk as servers do, with io_uring.
pub const LOSSY: [u32; 2] = [4, 5];

/// The cluster.
pub struct Rig {
    /// Its networks.
    pub lab: Lab,
    /// Its processes.
    pub local: LocalCluster,
    /// A runtime whose threads are in the lab.
    pub runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

/// What the environment of a storage server is by default.
pub fn lossy(server: u32) -> String {
    if LOSSY.contains(&server) { "FIREFLY_LOSSY_DISK=9".to_owned() } else { String::new() }
}

impl Rig {
    /// Lays the cluster out and starts nothing. `others`: who else gets a network. `environment`: with what
    /// before it a server's program is run. `None`, said loudly, where networks are not allowed.
    pub fn laid_out(others: &[u32], environment: impl Fn(u32) -> String) -> Option<Self> {
        let lab = Lab::enter(&[&SERVERS, others].concat())?;
        let dir = tempfile::tempdir().expect("a scratch directory");
        let local = LocalCluster::at(&dir.path().join("state"));
        local.create(&Shape { port_base: 0, agents: 0, ..Shape::default() }).expect("the layout");
        let conf = local.state().join("conf");
        std::fs::remove_file(conf.join("scheduler.toml")).expect("the scheduler is laid out");
        move_to(&conf.join("manager.toml"), HUB);
        move_to(&conf.join("meta.toml"), HUB);
        move_to(&local.state().join("cluster.toml"), HUB);
        for server in SERVERS {
            move_to(&conf.join(format!("storage-{server}.toml")), &Lab::address(server));
            write_program(&dir.path().join(format!("ff-{server}")), &environment(server));
        }
        // The end of the manager and of the meta server is a power cut to their stores.
        write_program(&dir.path().join("ff-lossy"), "FIREFLY_LOSSY_DISK=0");
        // Made after the thread has moved: what it starts is in the lab.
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

    /// The scratch folder.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts the manager or the meta server.
    pub fn start_role(&self, role: &str) -> ProcessRecord {
        self.local.start_role(&self.dir().join("ff-lossy"), role).expect("it starts")
    }

    /// Starts a storage server.
    pub fn start_server(&self, server: u32) -> ProcessRecord {
        let program = self.lab.wrapper(server, &self.dir().join(format!("ff-{server}")), self.dir());
        self.local.start_role(&program, &format!("storage-{server}")).expect("it starts")
    }

    /// Every copy serves, and every server has been heard a moment ago: one whose cut has just been
    /// taken back may still be about to be given up, and the next fault would be a second one at once.
    pub fn is_whole(&self) -> bool {
        self.runtime.block_on(async {
            let Ok(mut manager) = self.local.context().expect("a layout").manager().await else {
                return false;
            };
            let Ok(table) = routing(&mut manager).await else { return false };
            let is_heard = table.nodes.iter().all(|n| n.alive && n.silent_ms < 1000);
            is_heard && observe(ChainHealth::of(&table)).is_whole()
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

/// Gives a configuration the lab's addresses; its own is `listen`.
fn move_to(path: &PathBuf, listen: &str) {
    let text = std::fs::read_to_string(path).expect("a configuration");
    let text = text.replace("listen = \"127.0.0.1", &format!("listen = \"{listen}"));
    std::fs::write(path, text.replace("127.0.0.1", HUB)).expect("writing it");
}

/// A program that runs `ff` with this before it.
fn write_program(path: &Path, environment: &str) {
    let text = format!("#!/bin/sh\nexec env {environment} {} \"$@\"\n", ff().display());
    std::fs::write(path, text).expect("a program");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("its mode");
}
