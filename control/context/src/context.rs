//! What every command needs: where the cluster is, whom to prove membership to, how to print.

use crate::etcd;
use anyhow::{Context as _, Result, bail};
use firefly_endpoint::MetricsSettings;
use firefly_etcd::EtcdSettings;
use firefly_net::{Fabric, NetOptions};
use firefly_proto::scheduler::ClusterInfo;
use firefly_types::{ClusterId, ClusterSecret};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

/// What a mount calls itself in the table of mounts, before the cluster's identity.
pub const SOURCE_PREFIX: &str = "fs3:";

/// Options that every command takes.
#[derive(clap::Args, Clone, Debug)]
pub struct Global {
    /// State directory, with the cluster's address file, secret, data and logs [env: FIREFLY_STATE]
    #[arg(long, global = true, value_name = "DIR")]
    pub state: Option<PathBuf>,

    /// Print machine-readable JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// How to reach a cluster; `ff up` writes it as `cluster.toml` into the state folder.
#[derive(Clone, Debug, Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub struct ClusterDescription {
    /// Cluster ID: 32 hexadecimal digits.
    pub cluster_id: String,
    /// Comma-separated gRPC addresses ("host:port") of the managers; "" if the cluster has none. Default:
    /// discovered through `[etcd]` if that is set, otherwise none.
    #[serde(default = "etcd::any_manager")]
    pub manager: String,
    /// Comma-separated gRPC addresses of the schedulers; "" if the cluster has none. Default: discovered
    /// through `[etcd]` if that is set, otherwise none.
    #[serde(default = "etcd::any_scheduler")]
    pub scheduler: String,
    /// The cluster has a manager, but no metadata or storage servers. Default: false.
    #[serde(default, skip_serializing_if = "is_default")]
    pub without_fs3: bool,
    /// The directory for images and code snapshots in a cluster without fs3, as in the nodes' configuration.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_dir: Option<PathBuf>,
    /// An etcd cluster in which to discover servers whose addresses are not set. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdSettings>,
    /// Network settings for commands and mounts on this machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub net: NetOptions,
    /// Metrics endpoint settings for mounts on this machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics: MetricsSettings,
    /// Set by `ff up --as-copy`. Distinguishes the mounts of a copied cluster from those of the original,
    /// which has the same cluster ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub copy: String,
    /// Take a code snapshot for each `ff run` and `ff job submit` in a git repository, unless `--no-snapshot` is
    /// given. Default: false.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshot_code: bool,
    /// Set by a recovery: the lost cluster's scheduling policy and metadata settings, as TOML. `ff cluster join` copies
    /// them into the configuration of each new machine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role_settings: String,
}

impl ClusterDescription {
    fn names(&self, addresses: &str, placeholder: &str) -> bool {
        !addresses.is_empty() && (addresses != placeholder || self.etcd.is_some())
    }

    /// Whether the cluster has a scheduler.
    pub fn has_scheduler(&self) -> bool {
        self.names(&self.scheduler, firefly_control::SCHEDULER)
    }

    /// Whether the cluster has a manager. That may run without a file system.
    pub fn has_manager(&self) -> bool {
        self.names(&self.manager, firefly_control::MANAGER)
    }

    /// Whether the cluster has fs3.
    pub fn has_file_system(&self) -> bool {
        self.has_manager() && !self.without_fs3
    }

    /// Takes over what the scheduler reports about its cluster.
    pub fn update(&mut self, info: ClusterInfo) {
        (self.cluster_id, self.manager) = (info.cluster_id, info.managers.join(","));
        self.without_fs3 = info.without_fs3;
        self.shared_dir = Some(info.shared_dir).filter(|dir| !dir.is_empty()).map(PathBuf::from);
        self.net.tls |= info.tls;
    }

    /// What mounts of this cluster call themselves in the table of mounts.
    pub fn mount_source(&self) -> String {
        let mark = if self.copy.is_empty() { "" } else { "-" };
        format!("{SOURCE_PREFIX}{}{mark}{}", self.cluster_id, self.copy)
    }
}

/// The cluster that a command talks to.
#[derive(Clone, Debug)]
pub struct Context {
    /// The state folder.
    pub state: PathBuf,
    /// Print JSON.
    pub json: bool,
    /// Addresses.
    pub cluster: ClusterDescription,
    /// The cluster secret or an access key. With a token, a random value that grants no access.
    pub secret: ClusterSecret,
    /// Whether commands authenticate with a token or a Unix account instead of the secret.
    pub has_token: bool,
}

/// Names the state folder, for commands and for those that a job runs.
pub const STATE_VARIABLE: &str = firefly_types::STATE;

/// Where a machine's administrator puts `cluster.toml` and `secret`, for commands without a folder of their own.
pub const MACHINE_STATE: &str = "/etc/firefly";

/// Where the roles of such a machine have their data.
pub const MACHINE_DATA: &str = "/var/lib/firefly";

impl Global {
    /// Takes the state folder from the environment where none was given. The parser would name it in every usage line.
    pub fn or_from_environment(mut self) -> Self {
        let named = || std::env::var_os(STATE_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from);
        self.state = self.state.or_else(named);
        self
    }

    /// The state folder: given, or `$XDG_STATE_HOME/firefly`, or `~/.local/state/firefly`.
    pub fn state_dir(&self) -> Result<PathBuf> {
        if let Some(dir) = &self.state {
            return Ok(std::path::absolute(dir)?);
        }
        if let Some(dir) = std::env::var_os("XDG_STATE_HOME").filter(|d| !d.is_empty()) {
            return Ok(PathBuf::from(dir).join("firefly"));
        }
        let home = std::env::var_os("HOME")
            .filter(|d| !d.is_empty())
            .context("cannot locate the state directory: HOME is not set; pass --state DIR")?;
        Ok(PathBuf::from(home).join(".local/state/firefly"))
    }

    /// Opens the cluster described in the state folder or, if none was named and there is no cluster in the user's
    /// own, the one that this machine belongs to.
    pub fn open(&self) -> Result<Context> {
        let own = self.state_dir()?;
        let machines = Path::new(MACHINE_STATE);
        let has_own_cluster = own.join("cluster.toml").exists() || !machines.join("cluster.toml").exists();
        let has_own_token = own.join("token").exists();
        let state = if self.state.is_some() || has_own_cluster || has_own_token { &own } else { machines };
        // Where addresses are learnt by the machine's servers, who may not write there still reads them.
        firefly_control::set_address_cache(if state == machines || (has_own_token && !has_own_cluster) {
            MACHINE_DATA.into()
        } else {
            state.to_owned()
        });
        let opened = Context::open(state, self.json);
        // A directory that the user has named must not be replaced by the job's cluster.
        let is_default = self
            .state
            .as_ref()
            .is_none_or(|dir| std::env::var_os(STATE_VARIABLE).is_some_and(|own| own == *dir));
        match opened {
            Err(error) if !crate::token::has_own_credentials(state) => {
                if is_default && let Some(job) = crate::token::open_as_job(state, self.json)? {
                    return Ok(job);
                }
                crate::token::open_as_account(state, self.json)?.ok_or(error)
            }
            opened => opened,
        }
    }
}

/// The next step for a user who cannot read the cluster's files.
pub(crate) const ACCESS_HINT: &str =
    "ask the cluster's administrator for access or a token (see docs/security.md)";

/// What to say to who can change it, if every user of this machine can read a secret.
pub fn open_to_all(secret: &Path) -> Option<String> {
    let others = |path: &Path, bits: u32| std::fs::metadata(path).is_ok_and(|m| m.mode() & bits != 0);
    let is_mine = std::fs::metadata(secret).is_ok_and(|m| m.uid() == rustix::process::geteuid().as_raw());
    let is_open = others(secret, 0o004) && secret.parent().is_none_or(|folder| others(folder, 0o001));
    (is_mine && is_open).then(|| {
        format!(
            "every user of this machine can read {0} and gain its access to the cluster: run \
             `chmod 600 {0}`, or use mode 640 with a trusted group",
            secret.display()
        )
    })
}

impl Context {
    /// Opens the cluster described in `state`.
    pub fn open(state: &Path, json: bool) -> Result<Context> {
        if let Some(context) = crate::token::open(state, json)? {
            return Ok(context);
        }
        let description = state.join("cluster.toml");
        match description.try_exists() {
            Ok(true) => {}
            Ok(false) => {
                bail!(
                    "no cluster in {}: start one with `ff up` or `ff cluster create`, or point --state at one; for a remote \
                     cluster, run `ff login`",
                    state.display()
                )
            }
            Err(error) => bail!("cannot read {}: {error}; {ACCESS_HINT}", description.display()),
        }
        let cluster: ClusterDescription = firefly_types::config::load(&description)?;
        if !cluster.has_manager() && !cluster.has_scheduler() {
            bail!(
                "{} names no `manager`, no `scheduler` and no [etcd]: copy the cluster's cluster.toml there",
                description.display()
            );
        }
        let site = etcd::open(cluster.etcd.as_ref(), &cluster.cluster_id, []);
        if site.with_context(|| description.display().to_string())?.is_some() {
            // Servers that are not named must be known while etcd is away.
            firefly_control::set_address_cache(state.to_owned());
        }
        let path = state.join("secret");
        if let Err(error) = std::fs::File::open(&path)
            && error.kind() == ErrorKind::PermissionDenied
        {
            bail!(
                "cannot read {}: {error}, and no running Firefly service on this machine can authenticate you; \
                 {ACCESS_HINT}, and run `ff login`",
                path.display()
            );
        }
        let secret = ClusterSecret::load(&path)?;
        static ONCE: Once = Once::new();
        ONCE.call_once(|| {
            if let Some(warning) = open_to_all(&path) {
                eprintln!("ff: {warning}");
            }
        });
        firefly_control::set_acting_user(&caller());
        Ok(Context { state: state.to_owned(), json, cluster, secret, has_token: false })
    }

    /// Fails if the user has only a token that was not exchanged for an access key.
    pub fn require_secret(&self) -> Result<()> {
        if self.has_token && self.secret.grant().is_none() {
            bail!(
                "permission denied: this command requires the cluster secret, and a user's access covers only \
                 jobs, nodes and files; run it as root on a machine of the cluster, or ask an administrator"
            );
        }
        Ok(())
    }

    /// Opens this process's network as the cluster's description wants it: before the data path is
    /// used for the first time.
    pub fn open_network(&self) -> Result<Fabric> {
        Fabric::install(self.cluster.net.clone()).map_err(anyhow::Error::msg)?;
        Ok(Fabric::shared())
    }

    /// Who we are on the data path.
    pub fn identity(&self, name: &str) -> Result<firefly_net::Identity> {
        self.require_secret()?;
        let cluster: ClusterId = self.cluster.cluster_id.parse().context("cluster.toml: cluster_id")?;
        Ok(firefly_net::Identity { cluster, secret: self.secret.clone(), name: name.to_owned() })
    }
}

/// Keeps `[net]` and the policy out of files that say nothing about them.
pub fn is_default<T: Default + PartialEq>(options: &T) -> bool {
    *options == T::default()
}

/// Who calls: the process's real user, whatever its environment says.
pub fn caller() -> String {
    let uid = rustix::process::getuid().as_raw();
    firefly_types::account::user_name(uid).unwrap_or_else(|| format!("uid{uid}"))
}

/// A mistake in how a command was called, found after parsing: exit code 2.
#[derive(Debug)]
pub struct Usage(pub String);

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Usage {}
