//! gRPC connections from the command line to the cluster's servers.

use crate::context::Context;
use crate::process::SUPERVISOR;
use crate::state::StateDir;
use anyhow::{Context as _, Result};
pub use firefly_control::Authenticated;
use firefly_control::Link;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::manager_client::ManagerClient;
use firefly_proto::mgmtd::operator_client::OperatorClient;
use firefly_proto::mgmtd::{AdministerRequest, GetRoutingRequest, RoutingTable};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{GetCallerRequest, GetFileKeyRequest};
use firefly_types::ClusterSecret;

/// The fs3 manager, for operators.
pub type Operator = OperatorClient<Authenticated>;

impl Context {
    /// Whether a server that does not answer now may do so soon: not where all of them are to run on this machine and no
    /// process of the cluster does.
    fn may_come(&self) -> bool {
        let cluster = StateDir::at(&self.state);
        let roles = cluster.roles().unwrap_or_default();
        let mut processes = roles.iter().map(String::as_str).chain([SUPERVISOR]);
        roles.is_empty() || processes.any(|name| cluster.running(name).is_some())
    }

    /// The one that leads of the servers at `addresses`, which `what` names. One that is being started or is taking over is
    /// waited for.
    async fn link(&self, what: &str, addresses: &str) -> Result<Link> {
        let connected =
            Link::connect(addresses, &self.secret, self.may_come()).await.context("cluster.toml")?;
        match connected {
            Err(refusal) if refusal.is_refusal() && self.has_token => {
                Err(refusal).context("authentication failed")
            }
            other => other.with_context(|| {
                format!("cannot reach the {what}: is the cluster up? Check with `ff status`")
            }),
        }
    }

    /// Asks the scheduler for the file system, if a user with a token knows of none. It may have been added since the
    /// login.
    pub async fn discover_files(&mut self) -> Result<()> {
        if self.has_token && !self.cluster.has_file_system() {
            let reply = self.scheduler().await?.get_caller(GetCallerRequest {}).await;
            if let Some(info) = reply.map_err(|status| sentence(&status))?.into_inner().cluster {
                self.cluster.update(info);
            }
        }
        Ok(())
    }

    /// Fails if the cluster has no fs3.
    pub fn require_file_system(&self) -> Result<()> {
        anyhow::ensure!(self.cluster.has_file_system(), missing("fs3 file system"));
        Ok(())
    }

    /// The context for access to files. A user token is exchanged for an access key of that user.
    pub async fn for_files(mut self) -> Result<Self> {
        self.discover_files().await?;
        if self.cluster.cluster_id.is_empty() {
            anyhow::bail!(
                "cannot locate the file system: copy the cluster's cluster.toml to {}, and unset {}",
                self.state.display(),
                crate::token::SCHEDULER_VARIABLE
            );
        }
        self.require_file_system()?;
        if !self.has_token || self.secret.grant().is_some() {
            return Ok(self);
        }
        // A job's token covers no files, but its owner's Unix account does.
        if !crate::token::has_own_credentials(&self.state)
            && let Some(account) = crate::token::open_as_account(&self.state, self.json)?
            && account.cluster.cluster_id == self.cluster.cluster_id
        {
            (self.secret, self.cluster.net) = (account.secret, account.cluster.net);
        }
        let reply = self.scheduler().await?.get_file_key(GetFileKeyRequest {}).await;
        let key = reply.map_err(|status| sentence(&status)).context("cannot get file access")?;
        let key = ClusterSecret::parse(&key.into_inner().key).filter(|key| key.grant().is_some());
        self.secret = key.context("the scheduler sent an invalid access key")?;
        Ok(self)
    }

    /// The fs3 manager, for any of its services.
    pub async fn manager_link(&self) -> Result<Link> {
        self.require_secret()?;
        anyhow::ensure!(self.cluster.has_manager(), missing("fs3 file system"));
        self.link("fs3 manager", &self.cluster.manager).await
    }

    /// The scheduler, for any of its services.
    pub async fn scheduler_link(&self) -> Result<Link> {
        // An access key covers only files.
        let has_only_key = self.secret.grant().is_some() && !self.has_token;
        let job =
            has_only_key.then(|| crate::token::open_as_job(&self.state, self.json)).transpose()?.flatten();
        let context = job.as_ref().unwrap_or(self);
        anyhow::ensure!(context.cluster.has_scheduler(), missing("scheduler"));
        let link = context.link("scheduler", &context.cluster.scheduler).await?;
        Box::pin(crate::token::warn_of_expiry(context, &link)).await;
        Ok(link)
    }

    /// The fs3 manager.
    pub async fn manager(&self) -> Result<ManagerClient<Authenticated>> {
        Ok(self.manager_link().await?.manager())
    }

    /// What the fs3 manager answers to operators.
    pub async fn operator(&self) -> Result<Operator> {
        Ok(self.manager_link().await?.operator())
    }

    /// Sends an order to the fs3 manager, and returns its message.
    pub async fn administer(&self, order: Order) -> Result<String> {
        let reply = self.operator().await?.administer(AdministerRequest { order: Some(order) }).await;
        Ok(reply.map_err(|status| sentence(&status))?.into_inner().message)
    }

    /// The scheduler.
    pub async fn scheduler(&self) -> Result<SchedulerClient<Authenticated>> {
        Ok(self.scheduler_link().await?.scheduler())
    }
}

/// The error for a command that needs a part which the cluster lacks.
fn missing(part: &str) -> String {
    format!("this cluster has no {part}, according to its cluster.toml: to add one, see docs/adoption.md")
}

/// The sentence of a gRPC error, without the transport's decoration.
pub fn sentence(status: &tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

/// The routing table as it is now.
pub async fn routing(manager: &mut ManagerClient<Authenticated>) -> Result<RoutingTable> {
    let request = GetRoutingRequest { known_version: 0, wait_ms: 0, ..Default::default() };
    Ok(manager.get_routing(request).await.map_err(|s| sentence(&s))?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::{ProcessRecord, start_ticks};

    #[test]
    fn a_server_may_come_unless_nothing_of_the_cluster_runs_where_all_of_it_should() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = StateDir::at(dir.path());
        ["conf", "run"].iter().for_each(|name| std::fs::create_dir(dir.path().join(name)).unwrap());
        let description = "cluster_id = \"0\"\nmanager = \"127.0.0.1:1\"\nscheduler = \"127.0.0.1:2\"\n";
        let secret = firefly_types::ClusterSecret::generate().to_hex();
        for (name, text) in [("cluster.toml", description), ("secret", &secret), ("conf/storage-3.toml", "")]
        {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let context = cluster.context().unwrap();
        assert!(!context.may_come(), "nothing runs");
        let pid = std::process::id() as i32;
        let start_ticks = start_ticks(pid).unwrap();
        let record = ProcessRecord { name: "storage-3".into(), pid, start_ticks, address: String::new() };
        cluster.record(&record).unwrap();
        assert!(context.may_come(), "the cluster is being started or stopped");
        cluster.record(&ProcessRecord { start_ticks: 1, ..record }).unwrap();
        assert!(!context.may_come(), "it has ended");
        std::fs::remove_dir_all(dir.path().join("conf")).unwrap();
        assert!(context.may_come(), "the servers are on other machines");
    }
}
