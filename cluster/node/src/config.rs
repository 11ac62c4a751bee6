//! A node's configuration, and the builder that `ff init` and `ff up` use.

mod hosts;
#[cfg(test)]
mod migration_tests;

use crate::role::Role;
use firefly_agent::{CheckSettings, JobLimits, Simulation};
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
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// One node's configuration: the cluster's identity, and a section for each of its roles.
#[derive(Clone, Debug, Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Cluster ID: 32 hexadecimal digits, the same on every node.
    pub cluster_id: String,
    /// File that contains the cluster secret (64 hexadecimal digits), or a node key if only an agent runs.
    /// Its mode should be 0600.
    pub secret_file: PathBuf,
    /// Network settings of the node. Default: RDMA if both peers support it, otherwise TCP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub net: NetOptions,
    /// Location of the continuous backup of this node's manager, metadata server and scheduler: a directory, preferably
    /// on another machine, or `s3://BUCKET/PREFIX`. The backup lags by about a second at most. `ff store restore` reads
    /// it. Default: no backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPlace>,
    /// Credentials file for an S3 `backup`, in the format of `~/.aws/credentials`. It may also set `region` or
    /// `endpoint_url`. Default: the environment and `~/.aws` of the user that runs the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_credentials_file: Option<PathBuf>,
    /// An existing directory that all nodes mount at this path, for example from NFS. It holds images and code snapshots
    /// in a cluster without fs3. Keep it after adding fs3, so that they stay usable. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_dir: Option<PathBuf>,
    /// Settings of the endpoint for metrics and health checks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics: MetricsSettings,
    /// Settings of an optional etcd cluster, in which the manager, metadata server and scheduler register. Default:
    /// etcd is not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdSettings>,
    /// Host names or IP addresses of other machines of the cluster. If this machine's name resolves to a loopback address,
    /// its roles use the network that leads to them. Default: only the managers and schedulers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// Runs the fs3 manager on this node.
    pub manager: Option<ManagerSection>,
    /// Runs a metadata server on this node.
    pub meta: Option<MetaSection>,
    /// Runs a storage server on this node.
    pub storage: Option<StorageSection>,
    /// Runs the scheduler on this node.
    pub scheduler: Option<SchedulerSection>,
    /// Runs an agent on this node, which makes it a compute node.
    pub agent: Option<AgentSection>,
    /// The host name in each listen address that has one, by port.
    #[serde(skip)]
    pub(crate) listen_names: BTreeMap<u16, String>,
}

/// The fs3 manager.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManagerSection {
    /// Directory in which the manager stores the chain tables.
    pub data_dir: PathBuf,
    /// Address (`host:port`) on which the server accepts gRPC connections.
    pub listen: SocketAddr,
    /// Address (`host:port`) that other nodes connect to, if it differs from `listen`, for example in a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Replication, data layout and failover timing of the file system.
    pub settings: MgmtdSettings,
    /// This server's membership in a replicated group, for high availability. Default: the role is not replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// A metadata server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaSection {
    /// Directory in which the server stores the file system's metadata.
    pub data_dir: PathBuf,
    /// Node ID of the server, unique among all metadata and storage servers.
    pub node_id: u32,
    /// Address (`host:port`) on which the server accepts requests from clients and other servers.
    pub listen: SocketAddr,
    /// Comma-separated gRPC addresses (`host:port`) of the managers. One is enough, because it reports the others.
    /// Default: discover them through `[etcd]`.
    #[serde(default = "etcd::any_manager")]
    pub manager: String,
    /// Tuning options of the metadata server.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: MetaSettings,
    /// This server's membership in a replicated group, for high availability. Default: the role is not replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// A storage server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorageSection {
    /// For a server with one disk: the directory in which it stores file data, with one subdirectory per target.
    pub data_dir: Option<PathBuf>,
    /// Node ID of that disk, unique among all disks and metadata servers.
    pub node_id: Option<u32>,
    /// Address (`host:port`) on which the server accepts requests from clients and other servers.
    pub listen: SocketAddr,
    /// Address (`host:port`) that other nodes connect to, if it differs from `listen`, for example in a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Comma-separated gRPC addresses (`host:port`) of the managers. One is enough, because it reports the others.
    /// Default: discover them through `[etcd]`.
    #[serde(default = "etcd::any_manager")]
    pub manager: String,
    /// Maximum size of each target. Default: limited only by the disk.
    pub capacity: Option<ByteSize>,
    /// Memory for the block maps of all targets of the server. 1 GiB covers about 750 GiB of data. Default: 1/16
    /// of the memory; beside an agent 1/128, up to 4 GiB. The default is at least 64 MiB. 0 turns the cache off: nearly
    /// every read then also fetches its part of the map from the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_cache: Option<ByteSize>,
    /// Name of the machine. Replicas never share a host if the cluster has enough hosts. Default: the environment
    /// variable `FIREFLY_HOST`, else the host in `advertise`, else the machine's first address towards the manager.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// Rack of the machine. Replicas share a rack only if they must. Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rack: String,
    /// Zone of the machine: a group of racks that can fail together. Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The disks of the server, in addition to the one in `data_dir`. Disks that are added or removed here are opened
    /// or closed within seconds, without a restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskSection>,
}

/// One disk of a storage server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSection {
    /// Node ID of the disk, unique among all disks and metadata servers.
    pub node_id: u32,
    /// Mount point of the disk, or a directory on it.
    pub data_dir: PathBuf,
}

/// Writes only values that differ from the defaults, so that a later release can improve them.
pub(crate) fn serialize_changed_values<S: Serializer>(
    policy: &Policy,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let table = |policy: &Policy| toml::Table::try_from(policy).map_err(serde::ser::Error::custom);
    let defaults = table(&Policy::default())?;
    let changed: toml::Table =
        table(policy)?.into_iter().filter(|(key, value)| defaults.get(key) != Some(value)).collect();
    changed.serialize(serializer)
}

/// The scheduler.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchedulerSection {
    /// Directory in which the scheduler stores jobs and their logs.
    pub data_dir: PathBuf,
    /// Address (`host:port`) on which the server accepts gRPC connections.
    pub listen: SocketAddr,
    /// Address (`host:port`) that other nodes connect to, if it differs from `listen`, for example in a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Address on which the web UI listens. Default: loopback only, on the port of `listen` plus 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_listen: Option<SocketAddr>,
    /// PEM file with the web UI's TLS certificate chain. It can be replaced without a restart. Default: a self-signed
    /// certificate, which browsers warn about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_cert_file: Option<PathBuf>,
    /// PEM file with the private key of the web UI's certificate. Default: the key is in `web_cert_file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_key_file: Option<PathBuf>,
    /// Comma-separated addresses (`host:port`) of the fs3 managers. The scheduler needs them for node keys, for file
    /// access with user tokens, and to show the file system in the web UI. Default: none of these work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<String>,
    /// Scheduling policy: timeouts, limits, quotas, teams and node groups. `ff job policy --reload` applies changes
    /// without a restart.
    #[serde(default, skip_serializing_if = "is_default", serialize_with = "serialize_changed_values")]
    pub policy: Policy,
    /// Maximum size of the event log, which is used for replays. 0 disables it. Default: 1 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_log: Option<ByteSize>,
    /// Maximum size of one job's stored output. The oldest output is deleted first. Default: 64 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_per_job: Option<ByteSize>,
    /// Maximum size of the stored output of one user's jobs. That of finished jobs is deleted first, oldest
    /// first. Then the largest logs of running jobs lose their start. Default: 10 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_per_user: Option<ByteSize>,
    /// This server's membership in a replicated group, for high availability. Default: the role is not replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberSettings>,
}

/// An agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentSection {
    /// Directory in which the agent stores the state and logs of ranks.
    pub data_dir: PathBuf,
    /// Node ID of the agent, unique among all compute nodes.
    pub node_id: u32,
    /// Comma-separated gRPC addresses (`host:port`) of the schedulers. One is enough, because it reports the others.
    /// Default: discover them through `[etcd]`.
    #[serde(default = "etcd::any_scheduler")]
    pub scheduler: String,
    /// IP address or host name at which ranks on other nodes reach this node's ranks.
    pub address: String,
    /// Maximum number of ranks on the node. Default: one per core.
    pub slots: Option<u32>,
    /// Node group (like a Slurm partition), which jobs select with `--group`. Default: the unnamed group.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Features of the node, such as `["ib", "nvme"]`, which jobs require with `--constraint`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// Network zone of the node, the top level of the topology. The scheduler places a job's nodes close together by
    /// zone, spine and leaf. Default: unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Spine of the node: the group of leaf switches that its switch belongs to. Default: unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spine: String,
    /// Leaf switch that the node is connected to. Default: unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub leaf: String,
    /// Resource limits for jobs on the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: JobLimits,
    /// Health checks of the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checks: CheckSettings,
    /// Simulated name and GPUs, which `ff up --node` sets. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub simulation: Option<Simulation>,
}

impl NodeConfig {
    /// A node without roles.
    pub fn new(cluster_id: &str, secret_file: &Path) -> Self {
        Self { cluster_id: cluster_id.to_owned(), secret_file: secret_file.to_owned(), ..Self::default() }
    }

    /// The root of all backups. Several clusters may share it.
    pub fn all_backups(&self) -> Option<BackupPlace> {
        let place = self.backup.clone()?;
        Some(self.backup_credentials_file.iter().fold(place, |place, keys| place.with_keys(keys)))
    }

    /// The location of one role's backup under that root.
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
            data_dir: Some(dir.to_owned()),
            node_id: Some(node_id),
            listen,
            advertise: None,
            manager: manager.to_string(),
            capacity: None,
            map_cache: None,
            host: String::new(),
            rack: String::new(),
            zone: String::new(),
            disks: Vec::new(),
        });
        self
    }

    /// Adds a scheduler for a cluster of `nodes` compute nodes. With 0, the cluster has as many as have joined. An
    /// empty `manager` means none.
    pub fn with_scheduler(mut self, dir: &Path, listen: SocketAddr, nodes: u32, manager: &str) -> Self {
        // With a known size, the scheduler rejects jobs that can never fit instead of queueing them.
        let all = GroupPolicy { nodes, standbys: 0 };
        self.scheduler = Some(SchedulerSection {
            data_dir: dir.to_owned(),
            listen,
            advertise: None,
            web_listen: None,
            web_cert_file: None,
            web_key_file: None,
            manager: Some(manager.to_owned()).filter(|manager| !manager.is_empty()),
            policy: Policy { groups: [(String::new(), all)].into(), ..Policy::default() },
            event_log: None,
            log_per_job: None,
            log_per_user: None,
            member: None,
        });
        self
    }

    /// Adds an agent whose ranks are reachable at `address`. For `slots`, see the key of that name.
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
            labels: Vec::new(),
            zone: String::new(),
            spine: String::new(),
            leaf: String::new(),
            limits: JobLimits::default(),
            checks: CheckSettings::default(),
            simulation: None,
        });
        self
    }

    /// Makes each control plane role of the node a member of a replicated group.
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

    /// The membership settings of the node's replicated roles.
    pub fn members(&self) -> impl Iterator<Item = &MemberSettings> {
        let manager = self.manager.as_ref().and_then(|s| s.member.as_ref());
        let meta = self.meta.as_ref().and_then(|s| s.member.as_ref());
        manager.into_iter().chain(meta).chain(self.scheduler.as_ref().and_then(|s| s.member.as_ref()))
    }

    /// Each control plane role, with its store's directory and, if it is replicated, its member ID.
    pub fn stores(&self) -> impl Iterator<Item = (Role, PathBuf, Option<u64>)> + use<> {
        let id = |member: &Option<MemberSettings>| member.as_ref().map(|member| member.id);
        let manager = self.manager.as_ref().map(|s| (Role::Manager, s.data_dir.clone(), id(&s.member)));
        let meta = self.meta.as_ref().map(|s| (Role::Meta, s.data_dir.clone(), id(&s.member)));
        let scheduler =
            self.scheduler.as_ref().map(|s| (Role::Scheduler, s.data_dir.join("store"), id(&s.member)));
        [manager, meta, scheduler].into_iter().flatten()
    }

    /// The data directories of the roles.
    pub(crate) fn data_dirs(&self) -> impl Iterator<Item = &Path> {
        let dirs = [
            self.manager.as_ref().map(|s| &s.data_dir),
            self.meta.as_ref().map(|s| &s.data_dir),
            self.storage
                .as_ref()
                .and_then(|s| s.data_dir.as_ref().or(s.disks.first().map(|disk| &disk.data_dir))),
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
        let page = self.scheduler.as_ref().and_then(|s| s.web_listen);
        listens.into_iter().flatten().chain(self.members().map(|member| member.listen)).chain(page).collect()
    }

    /// The manager and scheduler addresses that the node's roles connect to.
    pub(crate) fn upstream_addresses(&self) -> impl Iterator<Item = &String> {
        let managers = [
            self.meta.as_ref().map(|s| &s.manager),
            self.storage.as_ref().map(|s| &s.manager),
            self.scheduler.as_ref().and_then(|s| s.manager.as_ref()),
        ];
        managers.into_iter().chain([self.agent.as_ref().map(|s| &s.scheduler)]).flatten()
    }

    /// The first listen address, for display. Empty if the node has none.
    pub fn address(&self) -> String {
        self.listens().first().map(SocketAddr::to_string).unwrap_or_default()
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use firefly_net::Transport;

    #[test]
    fn the_kubernetes_configurations_parse() {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/kubernetes/cluster.yaml");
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
            roles.push((name, config.storage.and_then(|storage| storage.node_id)));
        }
        let storage = [("storage-0", Some(3)), ("storage-1", Some(4)), ("storage-2", Some(5))];
        assert_eq!(roles, [&[("control-0", None)], &storage[..]].concat());
    }

    #[test]
    fn the_example_configurations_parse() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/examples");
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
            // The commented-out settings must be valid too.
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
        assert!(!toml::to_string(&config).unwrap().contains("net"), "default settings are not written");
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
