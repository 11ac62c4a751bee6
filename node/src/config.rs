//! A node's configuration, and how `ff init` and `ff up` put one together.

use firefly_agent::{CheckSettings, JobLimits};
use firefly_context::{etcd, is_default};
use firefly_endpoint::MetricsSettings;
use firefly_etcd::EtcdSettings;
use firefly_group::MemberSettings;
use firefly_net::NetOptions;
use firefly_store::BackupPlace;
use firefly_types::{ByteSize, ClusterId};
use fs3_meta::MetaSettings;
use fs3_mgmtd::MgmtdSettings;
use scheduler_server::{GroupPolicy, Policy};
use serde::{Deserialize, Serialize, Serializer};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// One node's configuration: identity, and a section for each role that the node plays.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Identity of the cluster, 32 hexadecimal digits; the same on every node.
    pub cluster_id: String,
    /// File with the cluster secret, 64 hexadecimal digits, mode 0600.
    pub secret_file: PathBuf,
    /// How the node reaches its peers. Default: RDMA where both sides have it, else TCP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub net: NetOptions,
    /// Where a copy is kept of what the manager, the meta server and the scheduler here know, about a second old at most: a
    /// folder, best of another machine, or `s3://BUCKET/PREFIX`. `ff store restore` reads it. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPlace>,
    /// File with keys for that bucket, and `region` or `endpoint_url`, written as `~/.aws/credentials` is. Default: what the
    /// environment and `~/.aws` of the servers' user say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_keys: Option<PathBuf>,
    /// Where the process says how it is.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics: MetricsSettings,
    /// A site's etcd, in which manager, meta server and scheduler show that they run. Default: none; nothing needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdSettings>,
    /// Runs the fs3 manager here.
    pub manager: Option<ManagerSection>,
    /// Runs a metadata server here.
    pub meta: Option<MetaSection>,
    /// Runs a storage server here.
    pub storage: Option<StorageSection>,
    /// Runs the scheduler here.
    pub scheduler: Option<SchedulerSection>,
    /// Runs an agent here.
    pub agent: Option<AgentSection>,
}

/// The fs3 manager.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManagerSection {
    /// Folder for the chain tables.
    pub data_dir: PathBuf,
    /// gRPC address.
    pub listen: SocketAddr,
    /// Address that others dial, `host:port`, where it is not `listen`: that of a container, for instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// What the cluster looks like and how quickly it reacts.
    pub settings: MgmtdSettings,
    /// Which of several it is that keep the same state, and of which one answers. Default: there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// A metadata server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaSection {
    /// Folder for the namespace.
    pub data_dir: PathBuf,
    /// The node's number, unique in the fs3 cluster.
    pub node_id: u32,
    /// Address of its net service.
    pub listen: SocketAddr,
    /// gRPC addresses of the managers, `host:port`, with commas between. One is enough: it names the others. Default: those
    /// that `[etcd]` knows.
    #[serde(default = "etcd::any_manager")]
    pub manager: String,
    /// What may be tuned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: MetaSettings,
    /// Which of several it is that keep the same state, and of which one answers. Default: there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// A storage server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorageSection {
    /// Folder that holds the node's targets, one folder each.
    pub data_dir: PathBuf,
    /// The node's number, unique in the fs3 cluster.
    pub node_id: u32,
    /// Address of its net service.
    pub listen: SocketAddr,
    /// Address that others dial, `host:port`, where it is not `listen`: that of a container, for instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// gRPC addresses of the managers, `host:port`, with commas between. One is enough: it names the others. Default: those
    /// that `[etcd]` knows.
    #[serde(default = "etcd::any_manager")]
    pub manager: String,
    /// Most bytes that each target may hold. Default: what the disk takes.
    pub capacity: Option<ByteSize>,
}

/// Writes only what is not as usual: a later release may have better defaults.
fn changes<S: Serializer>(policy: &Policy, serializer: S) -> Result<S::Ok, S::Error> {
    let table = |policy: &Policy| toml::Table::try_from(policy).map_err(serde::ser::Error::custom);
    let usual = table(&Policy::default())?;
    let changed: toml::Table =
        table(policy)?.into_iter().filter(|(key, value)| usual.get(key) != Some(value)).collect();
    changed.serialize(serializer)
}

/// The scheduler.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchedulerSection {
    /// Folder for jobs and logs.
    pub data_dir: PathBuf,
    /// gRPC address.
    pub listen: SocketAddr,
    /// Address that others dial, `host:port`, where it is not `listen`: that of a container, for instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Address of the web page. Default: this machine's loopback address only, with a port 100 above that of `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page: Option<SocketAddr>,
    /// File with the web page's certificate and those of who signed it, in PEM. It may be renewed at any time. Default: the
    /// page makes one for itself, of which browsers warn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page_certificate: Option<PathBuf>,
    /// File with the certificate's private key, in PEM. Default: it stands in the same file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page_key: Option<PathBuf>,
    /// `host:port` of the fs3 manager, several with commas between: the web page shows its file system. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<String>,
    /// Times, limits, quotas, teams and groups; `ff job policy --reload` reads them again.
    #[serde(default, skip_serializing_if = "is_default", serialize_with = "changes")]
    pub policy: Policy,
    /// Most bytes of the event log, for replays; 0: none. Default 1 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_log: Option<ByteSize>,
    /// Output that is kept of each job, the newest of it. Default 64 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_per_job: Option<ByteSize>,
    /// Output that is kept of each user's ended jobs, the newest of them. Default 10 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_per_user: Option<ByteSize>,
    /// Which of several it is that keep the same state, and of which one answers. Default: there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// An agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentSection {
    /// Folder for the ranks' records and logs.
    pub data_dir: PathBuf,
    /// The node's number, unique in the scheduler.
    pub node_id: u32,
    /// gRPC addresses of the schedulers, `host:port`, with commas between. One is enough: it names the others. Default:
    /// those that `[etcd]` knows.
    #[serde(default = "etcd::any_scheduler")]
    pub scheduler: String,
    /// Address at which the node's ranks are reached by other nodes' ranks.
    pub address: String,
    /// Ranks that the node takes. Default: one per core.
    pub slots: Option<u32>,
    /// Pool of nodes of one kind, which jobs ask for by `--group`. Default: the one without a name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The node's place in the network's tree, by which gangs are packed. Unknown levels are empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Group of leaves.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spine: String,
    /// Switch that the node is on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub leaf: String,
    /// How jobs are held to their part of the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: JobLimits,
    /// How the agent looks after the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checks: CheckSettings,
}

impl NodeConfig {
    /// A node without roles.
    pub fn new(cluster_id: &str, secret_file: &Path) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            secret_file: secret_file.to_owned(),
            net: NetOptions::default(),
            backup: None,
            backup_keys: None,
            metrics: MetricsSettings::default(),
            etcd: None,
            manager: None,
            meta: None,
            storage: None,
            scheduler: None,
            agent: None,
        }
    }

    /// Where the backups are. Clusters may share that.
    pub fn all_backups(&self) -> Option<BackupPlace> {
        let place = self.backup.clone()?;
        Some(self.backup_keys.iter().fold(place, |place, keys| place.with_keys(keys)))
    }

    /// Where a role's backup is among them.
    pub fn backup_in(all: &BackupPlace, cluster: ClusterId, role: &str) -> BackupPlace {
        all.join(&cluster.to_string()).join(role)
    }

    /// Adds a manager.
    pub fn with_manager(mut self, dir: &Path, listen: SocketAddr, settings: MgmtdSettings) -> Self {
        self.manager = Some(ManagerSection {
            data_dir: dir.to_owned(),
            listen,
            advertise: None,
            settings,
            member: None,
        });
        self
    }

    /// Adds a metadata server.
    pub fn with_meta(mut self, dir: &Path, node_id: u32, listen: SocketAddr, manager: impl ToString) -> Self {
        self.meta = Some(MetaSection {
            data_dir: dir.to_owned(),
            node_id,
            listen,
            manager: manager.to_string(),
            settings: MetaSettings::default(),
            member: None,
        });
        self
    }

    /// Adds a storage server.
    pub fn with_storage(
        mut self,
        dir: &Path,
        node_id: u32,
        listen: SocketAddr,
        manager: impl ToString,
    ) -> Self {
        self.storage = Some(StorageSection {
            data_dir: dir.to_owned(),
            node_id,
            listen,
            advertise: None,
            manager: manager.to_string(),
            capacity: None,
        });
        self
    }

    /// Adds a scheduler for so many nodes.
    pub fn with_scheduler(mut self, dir: &Path, listen: SocketAddr, nodes: u32, manager: &str) -> Self {
        // So that what no node can ever give is refused from the beginning, and not waited for.
        let all = GroupPolicy { nodes, standbys: 0 };
        self.scheduler = Some(SchedulerSection {
            data_dir: dir.to_owned(),
            listen,
            advertise: None,
            page: None,
            page_certificate: None,
            page_key: None,
            manager: Some(manager.to_owned()),
            policy: Policy { groups: [(String::new(), all)].into(), ..Policy::default() },
            event_log: None,
            log_per_job: None,
            log_per_user: None,
            member: None,
        });
        self
    }

    /// Adds an agent, whose ranks others reach at `address`. `slots`: see [`AgentSection`].
    pub fn with_agent(
        mut self,
        dir: &Path,
        node_id: u32,
        scheduler: impl ToString,
        address: &str,
        slots: Option<u32>,
    ) -> Self {
        self.agent = Some(AgentSection {
            data_dir: dir.to_owned(),
            node_id,
            scheduler: scheduler.to_string(),
            address: address.to_owned(),
            slots,
            group: String::new(),
            zone: String::new(),
            spine: String::new(),
            leaf: String::new(),
            limits: JobLimits::default(),
            checks: CheckSettings::default(),
        });
        self
    }

    /// Makes each role that there can be several of one of several.
    pub fn make_member(&mut self, mut member: impl FnMut() -> MemberSettings) {
        if let Some(manager) = &mut self.manager {
            manager.member = Some(member());
        }
        if let Some(meta) = &mut self.meta {
            meta.member = Some(member());
        }
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.member = Some(member());
        }
    }

    /// The roles here that are one of several.
    pub fn members(&self) -> impl Iterator<Item = &MemberSettings> {
        let manager = self.manager.as_ref().and_then(|s| s.member.as_ref());
        let meta = self.meta.as_ref().and_then(|s| s.member.as_ref());
        manager.into_iter().chain(meta).chain(self.scheduler.as_ref().and_then(|s| s.member.as_ref()))
    }

    /// The folders of the roles.
    pub(crate) fn data_dirs(&self) -> impl Iterator<Item = &Path> {
        let dirs = [
            self.manager.as_ref().map(|s| &s.data_dir),
            self.meta.as_ref().map(|s| &s.data_dir),
            self.storage.as_ref().map(|s| &s.data_dir),
            self.scheduler.as_ref().map(|s| &s.data_dir),
            self.agent.as_ref().map(|s| &s.data_dir),
        ];
        dirs.into_iter().flatten().map(PathBuf::as_path)
    }

    /// The addresses that the node listens on.
    pub fn listens(&self) -> Vec<SocketAddr> {
        let listens = [
            self.manager.as_ref().map(|s| s.listen),
            self.meta.as_ref().map(|s| s.listen),
            self.storage.as_ref().map(|s| s.listen),
            self.scheduler.as_ref().map(|s| s.listen),
        ];
        let page = self.scheduler.as_ref().and_then(|s| s.page);
        listens.into_iter().flatten().chain(self.members().map(|member| member.listen)).chain(page).collect()
    }

    /// Those of managers and schedulers that the roles here dial.
    pub(crate) fn dials(&self) -> impl Iterator<Item = &String> {
        let managers = [
            self.meta.as_ref().map(|s| &s.manager),
            self.storage.as_ref().map(|s| &s.manager),
            self.scheduler.as_ref().and_then(|s| s.manager.as_ref()),
        ];
        managers.into_iter().chain([self.agent.as_ref().map(|s| &s.scheduler)]).flatten()
    }

    /// The first of them, for tables; empty if the node only connects.
    pub fn address(&self) -> String {
        self.listens().first().map(SocketAddr::to_string).unwrap_or_default()
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use firefly_net::Transport;

    #[test]
    fn the_settings_for_kubernetes_are_what_serve_reads() {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubernetes/cluster.yaml");
        let manifest = std::fs::read_to_string(manifest).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut roles = Vec::new();
        for (at, _) in manifest.match_indices(".toml: |\n") {
            let name = manifest[..at].rsplit(' ').next().unwrap();
            let lines = manifest[at..].lines().skip(1);
            let text: Vec<_> = lines.take_while(|l| l.is_empty() || l.starts_with("    ")).collect();
            let path = dir.path().join(name);
            std::fs::write(&path, text.join("\n")).unwrap();
            if name == "cluster" {
                firefly_types::config::load::<firefly_context::ClusterDescription>(&path).unwrap();
                continue;
            }
            let config: NodeConfig = firefly_types::config::load(&path).unwrap();
            roles.push((name, config.storage.map(|storage| storage.node_id)));
        }
        let storage = [("storage-0", Some(3)), ("storage-1", Some(4)), ("storage-2", Some(5))];
        assert_eq!(roles, [&[("control-0", None)], &storage[..]].concat());
    }

    #[test]
    fn the_examples_are_what_serve_reads() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples");
        let load = |path: &Path| firefly_types::config::load::<NodeConfig>(path);
        let mut seen = [0; 5];
        for entry in std::fs::read_dir(examples).unwrap() {
            let path = entry.unwrap().path();
            let config = load(&path).unwrap();
            let roles = [
                config.manager.is_some(),
                config.meta.is_some(),
                config.storage.is_some(),
                config.scheduler.is_some(),
                config.agent.is_some(),
            ];
            seen[roles.iter().position(|plays| *plays).unwrap()] += 1;
            // What an example shows commented out is right too.
            let text = std::fs::read_to_string(&path).unwrap();
            let all: Vec<&str> = text
                .lines()
                .map(|line| {
                    line.strip_prefix("# ")
                        .filter(|l| l.starts_with('[') || l.contains(" = "))
                        .unwrap_or(line)
                })
                .collect();
            let dir = tempfile::tempdir().unwrap();
            let uncommented = dir.path().join("all.toml");
            std::fs::write(&uncommented, all.join("\n")).unwrap();
            let config = load(&uncommented).unwrap();
            if config.storage.is_some() {
                assert_eq!(config.net.devices, ["mlx5_0"]);
                assert_eq!((config.net.storage.service_level, config.net.storage.traffic_class), (3, 104));
            }
        }
        assert_eq!(seen, [1; 5], "one for each role");
    }

    #[test]
    fn net_is_optional_kept_and_checked() {
        let base = "cluster_id = \"x\"\nsecret_file = \"s\"\n";
        let config: NodeConfig = toml::from_str(base).unwrap();
        assert_eq!(config.net, NetOptions::default());
        assert!(!toml::to_string(&config).unwrap().contains("net"), "files stay as small as they were");
        let config: NodeConfig = toml::from_str(&format!("{base}[net]\ntransport = \"rdma\"\n")).unwrap();
        assert_eq!(config.net.transport, Transport::Rdma);
        let again: NodeConfig = toml::from_str(&toml::to_string(&config).unwrap()).unwrap();
        assert_eq!(again.net, config.net);
        for wrong in ["transport = \"udp\"", "device = [\"mlx5_0\"]", "devices = \"mlx5_0\""] {
            let error = toml::from_str::<NodeConfig>(&format!("{base}[net]\n{wrong}\n")).unwrap_err();
            assert!(error.to_string().contains(wrong), "{error}");
        }
    }
}
