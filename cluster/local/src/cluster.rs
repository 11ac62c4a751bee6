//! A whole cluster on one machine, every role a process of its own: what `ff up`, `ff quickstart`,
//! the end-to-end tests and the benches start. The processes are detached: `ff down` finds them
//! again by the records in the state folder, each with the pid and the start time of the process,
//! so that a pid that the kernel has given to somebody else is never signalled.

use crate::ports::Ports;
use anyhow::{Context as _, Result, bail};
use firefly_context::process::{ProcessRecord, SUPERVISOR, detached, signal, start_ticks, wait_gone};
use firefly_context::{ClusterDescription, StateDir};
use firefly_group::MemberSettings;
use firefly_node::NodeConfig;
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_mgmtd::MgmtdSettings;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

pub use firefly_node::{DEFAULT_PORT_BASE, META_NODES_APART};

/// How long a role may take to end by itself.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// How long a role may take from its start to its first answer. Generous, because the machine may
/// be busy with a build; only a role that never comes up runs into it.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Node numbers of the roles on one machine.
const META_NODE: u32 = 2;
const FIRST_STORAGE_NODE: u32 = 3;

/// The name of a role of which there are several: the first is called as if it were alone.
pub(crate) fn member_name(role: &str, i: usize) -> String {
    if i == 0 { role.to_owned() } else { format!("{role}-{}", i + 1) }
}

/// Addresses of which one answers, as configurations name them.
pub fn either<'a>(addresses: impl IntoIterator<Item = &'a SocketAddr>) -> String {
    addresses.into_iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
}

/// What to start.
#[derive(Clone, Debug)]
pub struct Shape {
    /// First port; the roles take the ports from here on. 0: any that are free.
    pub port_base: u16,
    /// Storage servers.
    pub storage_servers: u32,
    /// Copies of each chunk.
    pub replication: u32,
    /// Agents, each of which stands for a compute node.
    pub agents: u32,
    /// Managers, meta servers and schedulers, of each of which one answers.
    pub control: u32,
}

impl Default for Shape {
    fn default() -> Self {
        Self { port_base: DEFAULT_PORT_BASE, storage_servers: 3, replication: 2, agents: 2, control: 1 }
    }
}

/// One machine's cluster, running or not.
#[derive(Clone, Debug)]
pub struct LocalCluster(StateDir);

impl Deref for LocalCluster {
    type Target = StateDir;

    fn deref(&self) -> &StateDir {
        &self.0
    }
}

impl LocalCluster {
    /// The cluster in the state directory `state`.
    pub fn at(state: &Path) -> Self {
        Self(StateDir::at(state))
    }

    /// Lays out a new cluster: secret, addresses, one configuration per role. Starts nothing.
    /// Refuses a folder with other content and ports that are taken, before anything is written.
    pub fn create(&self, shape: &Shape) -> Result<()> {
        self.complete(&self.lay_out(shape, &ClusterSecret::generate())?)
    }

    /// The first step of [`LocalCluster::create`]. Nothing can start the cluster until [`LocalCluster::complete`].
    pub fn lay_out(&self, shape: &Shape, secret: &ClusterSecret) -> Result<ClusterDescription> {
        if shape.storage_servers == 0 || shape.replication == 0 || shape.replication > shape.storage_servers {
            bail!(
                "replication {} needs at least as many storage servers, but {} were requested",
                shape.replication,
                shape.storage_servers
            );
        }
        let is_used = || -> std::io::Result<bool> { Ok(fs::read_dir(self.state())?.next().is_some()) };
        if self.state().exists()
            && is_used().with_context(|| format!("cannot read {}", self.state().display()))?
        {
            bail!(
                "cannot create a cluster in {}: it is not empty and holds no cluster; choose another \
                 directory with --state",
                self.state().display()
            );
        }
        // Where there are several, they also talk to each other.
        let control = if shape.control > 1 { 6 * shape.control as u16 } else { 3 };
        let mut ports = Ports::reserve(shape.port_base, control + shape.storage_servers as u16)?;
        fs::create_dir_all(self.state())
            .with_context(|| format!("cannot create {}", self.state().display()))?;
        fs::set_permissions(self.state(), fs::Permissions::from_mode(0o700))?;
        for dir in ["conf", "logs", "run"] {
            let dir = self.state().join(dir);
            fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        write_private(&self.state().join("secret"), &format!("{}\n", secret.to_hex()))?;

        let cluster_id = ClusterId(rand::random()).to_string();
        let first = [(); 3].map(|()| ports.take());
        let storage_nodes: Vec<(u32, SocketAddr)> = (FIRST_STORAGE_NODE..)
            .take(shape.storage_servers as usize)
            .map(|node| (node, ports.take()))
            .collect();
        let mut all = |first| -> Vec<SocketAddr> {
            std::iter::once(first).chain((1..shape.control).map(|_| ports.take())).collect()
        };
        let [managers, schedulers, metas] = first.map(&mut all);
        let mut settings = MgmtdSettings::new(storage_nodes.iter().map(|(node, _)| NodeId(*node)).collect());
        settings.replication = Some(shape.replication);
        // All servers share one machine: refusing writes while one is gone would protect nothing.
        settings.min_write_replicas = Some(1);
        // Relative to the state folder, which can be moved.
        let base = || NodeConfig::new(&cluster_id, Path::new("secret"));
        let (manager, scheduler) = (either(&managers), either(&schedulers));

        let mut configs = Vec::new();
        for (i, listen) in managers.into_iter().enumerate() {
            let name = member_name("manager", i);
            configs.push((name.clone(), base().with_manager(Path::new(&name), listen, settings.clone())));
        }
        for (i, listen) in metas.into_iter().enumerate() {
            let (name, node) = (member_name("meta", i), META_NODE + META_NODES_APART * i as u32);
            configs.push((name.clone(), base().with_meta(Path::new(&name), node, listen, &manager)));
        }
        for (node, listen) in storage_nodes {
            let name = format!("storage-{node}");
            let dir = PathBuf::from(&name);
            configs.push((name, base().with_storage(&dir, node, listen, &manager)));
        }
        for (i, listen) in schedulers.into_iter().enumerate() {
            let name = member_name("scheduler", i);
            configs.push((
                name.clone(),
                base().with_scheduler(Path::new(&name), listen, shape.agents, &manager),
            ));
        }
        for node in 1..=shape.agents {
            let name = format!("agent-{node}");
            let dir = PathBuf::from(&name);
            // Several agents share one machine's cores here, so that cores would say little.
            configs.push((name, base().with_agent(&dir, node, &scheduler, "127.0.0.1", Some(8))));
        }
        if shape.control > 1 {
            for (name, config) in &mut configs {
                let id = name.rsplit_once('-').map_or(1, |(_, number)| number.parse().unwrap_or(1));
                config.make_member(|| MemberSettings { id, listen: ports.take(), advertise: None });
            }
            for store in ["manager", "meta", "scheduler/store"] {
                let dir = self.state().join(store);
                fs::create_dir_all(&dir)
                    .and_then(|()| fs::write(dir.join(firefly_group::BOOTSTRAP_FILE), ""))
                    .with_context(|| format!("cannot create {}", dir.display()))?;
            }
        }
        for (name, config) in &configs {
            fs::write(self.config_path(name), toml::to_string_pretty(config)?)?;
        }
        Ok(ClusterDescription { cluster_id, manager, scheduler, ..Default::default() })
    }

    /// The last step of [`LocalCluster::create`].
    pub fn complete(&self, description: &ClusterDescription) -> Result<()> {
        self.record_location()?;
        // Last: its presence says that the layout is complete.
        fs::write(self.state().join("cluster.toml"), toml::to_string_pretty(description)?)?;
        Ok(())
    }

    /// Lays out one more storage server, which the manager has been told of; returns its name.
    pub fn add_storage(&self, node: u32) -> Result<String> {
        let name = format!("storage-{node}");
        if self.config_path(&name).exists() {
            bail!(
                "cannot add the storage server: {} already exists; choose another node ID",
                self.config_path(&name).display()
            );
        }
        let context = self.context()?;
        let listen = self.next_port()?;
        let config = NodeConfig::new(&context.cluster.cluster_id, Path::new("secret")).with_storage(
            Path::new(&name),
            node,
            listen,
            &context.cluster.manager,
        );
        fs::write(self.config_path(&name), toml::to_string_pretty(&config)?)?;
        Ok(name)
    }

    /// A free address next to those of the other roles. One that the kernel chooses is from the range that it gives to
    /// outgoing connections: at the next start somebody else may have it.
    fn next_port(&self) -> Result<SocketAddr> {
        let mut last = 0;
        for name in self.roles()? {
            last = self.configuration(&name)?.listens().iter().map(SocketAddr::port).fold(last, u16::max);
        }
        let mut near = (1..=100).filter_map(|more| last.checked_add(more));
        let listener = near.find_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
        match listener {
            Some(listener) => Ok(listener.local_addr()?),
            None => Ok(Ports::reserve(0, 1)?.take()),
        }
    }

    /// Stops a storage server that the manager has forgotten, if it was laid out here, and removes its configuration;
    /// returns its name. Its folder goes unless there are targets in it.
    pub fn remove_storage(&self, node: u32) -> Result<Option<String>> {
        let name = format!("storage-{node}");
        let path = self.config_path(&name);
        if !path.exists()
            || self.configuration(&name)?.storage.is_none_or(|storage| storage.node_id != Some(node))
        {
            return Ok(None);
        }
        // First, so that the supervisor does not bring it back.
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        self.end_role(&name, STOP_GRACE)?;
        self.forget_restarts(&name);
        let folder = self.state().join(&name);
        let is_target = |entry: std::io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.path().is_dir());
        if fs::read_dir(&folder).is_ok_and(|mut entries| !entries.any(is_target)) {
            fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))?;
        }
        Ok(Some(name))
    }

    /// A role's configuration. Its paths are relative to the state folder, in which the role runs.
    pub fn configuration(&self, name: &str) -> Result<NodeConfig> {
        NodeConfig::load(&self.config_path(name))
    }

    /// Starts one role's process, if it does not run. `ff` is the binary to run.
    pub(crate) fn spawn_role(&self, ff: &Path, name: &str) -> Result<(ProcessRecord, Option<Child>)> {
        // One at a time: a person may bring back what the supervisor is bringing back.
        let lock = self.records().join("lock");
        let one = fs::File::create(&lock).with_context(|| format!("cannot write {}", lock.display()))?;
        rustix::fs::flock(&one, rustix::fs::FlockOperation::LockExclusive)?;
        if let Some(record) = self.running(name) {
            return Ok((record, None));
        }
        let config_path = self.config_path(name);
        let config = self.configuration(name)?;
        // An empty role refuses a missing backup directory, but one that has never run cannot have a backup.
        if let Some(firefly_store::BackupPlace::Folder(backup)) = &config.backup
            && !self.log_path(name).exists()
        {
            firefly_node::create_backup_directory(&self.state().join(backup))?;
        }
        let ready = self.ready_path(name);
        let _ = fs::remove_file(&ready);
        let _ = fs::remove_file(ready.with_extension("ended"));
        let mut command = detached(ff, &self.log_path(name))?;
        command.args(["serve", "--config"]).arg(&config_path).arg("--ready-file").arg(&ready);
        command.current_dir(self.state());
        let child = command.spawn().with_context(|| format!("cannot start {}", ff.display()))?;
        let pid = child.id() as i32;
        let record = ProcessRecord {
            name: name.to_owned(),
            pid,
            start_ticks: start_ticks(pid).unwrap_or(0),
            address: config.address(),
        };
        self.record(&record)?;
        Ok((record, Some(child)))
    }

    /// Starts one role, if it does not run, and waits until it serves. `ff` is the binary to run.
    pub fn start_role(&self, ff: &Path, name: &str) -> Result<ProcessRecord> {
        let (record, mut child) = self.spawn_role(ff, name)?;
        let (ready, log_path) = (self.ready_path(name), self.log_path(name));
        let started = Instant::now();
        loop {
            if ready.exists() {
                return Ok(record);
            }
            let status = match &mut child {
                Some(child) => child.try_wait()?.map(|status| status.to_string()),
                None => self.running(name).is_none().then(|| "started by the supervisor".to_owned()),
            };
            if let Some(status) = status {
                bail!(
                    "{name} exited during startup ({status}); last lines of {}:\n{}",
                    log_path.display(),
                    last_lines(&log_path, 5)
                );
            }
            if started.elapsed() > READY_WITHIN {
                bail!("{name} is not ready after {} s; see {}", READY_WITHIN.as_secs(), log_path.display());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts every role that does not run, whatever keeps others down; those are named at the end. Calls
    /// `progress` with each role's record as it serves.
    pub fn start(&self, ff: &Path, progress: impl FnMut(&ProcessRecord)) -> Result<()> {
        self.start_those(ff, |_| true, progress)
    }

    pub fn start_those(
        &self,
        ff: &Path,
        wanted: impl Fn(&str) -> bool,
        mut progress: impl FnMut(&ProcessRecord),
    ) -> Result<()> {
        let mut down = Vec::new();
        for name in self.roles()?.into_iter().filter(|name| wanted(name)) {
            match self.start_role(ff, &name) {
                Ok(record) => progress(&record),
                Err(error) => down.push(format!("{name} is not running: {error:#}")),
            }
        }
        if !down.is_empty() {
            bail!("{}", down.join("\n"));
        }
        Ok(())
    }

    /// Ends a role at once, as a crash would. Returns whether it ran.
    pub fn kill_role(&self, name: &str) -> Result<bool> {
        let Some(record) = self.running(name) else { return Ok(false) };
        signal(&record, libc::SIGKILL)?;
        wait_gone(&record, Duration::from_secs(10));
        Ok(true)
    }

    /// Stops every role: politely, and after `grace` by force. The reverse order of their start, but
    /// the manager before the storage servers: nobody is left then to take the servers out of their
    /// chains one by one, so that all of them are complete when they start again, and none has to be
    /// filled. Calls `progress` with each name. Returns how many ran.
    pub fn stop(&self, grace: Duration, mut progress: impl FnMut(&str)) -> Result<usize> {
        // First who would start them again.
        self.end_role(SUPERVISOR, grace)?;
        let mut stopped = 0;
        let mut names: Vec<String> = self.roles()?.into_iter().rev().collect();
        names.sort_by_key(|name| match name.as_str() {
            storage if storage.starts_with("storage") => 2,
            manager if manager.starts_with("manager") => 1,
            _ => 0,
        });
        for name in names {
            if self.end_role(&name, grace)? {
                stopped += 1;
                progress(&name);
            }
            self.forget_restarts(&name);
        }
        Ok(stopped)
    }

    /// Ends a role politely, and after `grace` by force. Returns whether it ran.
    pub fn end_role(&self, name: &str, grace: Duration) -> Result<bool> {
        let record = self.running(name);
        if let Some(record) = &record {
            signal(record, libc::SIGTERM)?;
            if !wait_gone(record, grace) {
                signal(record, libc::SIGKILL)?;
                wait_gone(record, Duration::from_secs(10));
            }
        }
        let _ = fs::remove_file(self.record_path(name));
        let _ = fs::remove_file(self.metrics_of(name));
        Ok(record.is_some())
    }

    /// Roles that run another program than this one: `ff` was replaced since they were started.
    pub fn outdated(&self) -> Vec<String> {
        let program = |link: &str| fs::metadata(link).map(|m| (m.dev(), m.ino())).ok();
        let own = program("/proc/self/exe");
        let roles = self.roles().unwrap_or_default().into_iter();
        let is_old = |name: &String| {
            let record = self.running(name);
            record.is_some_and(|r| program(&format!("/proc/{}/exe", r.pid)).is_some_and(|it| Some(it) != own))
        };
        roles.filter(is_old).collect()
    }
}

pub fn write_private(path: &Path, text: &str) -> Result<()> {
    use std::io::Write;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(())
}

pub(crate) fn last_lines(path: &Path, count: usize) -> String {
    let text = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}
