//! The Kubernetes CSI driver. A volume is a directory of the file system, and its ID is the directory's path.
//!
//! - `validation` checks requests, without I/O.
//! - `controller` creates and deletes volumes, as a client of the cluster.
//! - `node` bind-mounts volumes from the node's single fs3 mount, which another process serves. So pods keep their
//!   files when the driver is replaced, and regain them when the mount process is.
//!
//! Kubernetes retries a call until it succeeds, so every call may find its work partly or fully done.

mod bind;
mod controller;
mod group;
mod node;
mod validation;

/// The generated CSI messages and services.
#[allow(missing_docs, unreachable_pub, clippy::doc_markdown, reason = "generated")]
pub mod contract {
    tonic::include_proto!("csi.v1");
}

use anyhow::Result;
use contract::identity_server::{Identity, IdentityServer};
use contract::{Abilities, Ability, Empty, Readiness, ability, readiness};
use firefly_context::Global;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

pub use validation::parse_volumes_dir;

/// The driver's name in Kubernetes objects.
pub const NAME: &str = "fs3.firefly";

/// The number of both the plugin's CONTROLLER_SERVICE and the controller's CREATE_DELETE_VOLUME capability.
const CONTROLLER_CAPABILITY: i32 = 1;

/// The driver's configuration.
#[derive(Debug)]
pub struct Driver {
    /// Where the file system is mounted on this node.
    pub mount: Option<PathBuf>,
    /// The node's name in Kubernetes.
    pub node: String,
    /// The directory in which volumes are created.
    pub dir: String,
    /// The options that select the cluster.
    pub global: Global,
}

impl Driver {
    /// Serves CSI requests on `listener`.
    pub async fn serve(self, listener: UnixListener) -> Result<()> {
        use contract::{controller_server::ControllerServer, node_server::NodeServer};
        let Self { mount, node, dir, global } = self;
        tracing::info!(node, ?mount, dir, "CSI driver started");
        let node = Arc::new(node::Node::new(node, mount.clone()));
        let watcher = node.clone();
        tokio::spawn(async move { watcher.restore_lost_mounts().await });
        tonic::transport::Server::builder()
            .add_service(IdentityServer::new(IdentityService { mount }))
            .add_service(ControllerServer::new(controller::Volumes::new(dir, global)))
            .add_service(NodeServer::from_arc(node))
            .serve_with_incoming(UnixListenerStream::new(listener))
            .await?;
        Ok(())
    }
}

fn capabilities(numbers: &[i32]) -> Result<Response<Abilities>, Status> {
    let ability = |number: &i32| Ability { sort: Some(ability::Sort { number: *number }) };
    Ok(Response::new(Abilities { abilities: numbers.iter().map(ability).collect() }))
}

/// Logs the error of a failed operation.
fn logged<T>(operation: &str, volume: &str, result: Result<T, Status>) -> Result<T, Status> {
    result.inspect_err(|status| tracing::warn!(volume, "cannot {operation} the volume: {}", status.message()))
}

struct IdentityService {
    mount: Option<PathBuf>,
}

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Result<Response<contract::Driver>, Status> {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(contract::Driver { name: NAME.to_owned(), version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Result<Response<Abilities>, Status> {
        capabilities(&[CONTROLLER_CAPABILITY])
    }

    /// Without the node's mount, the driver reports that it is not ready, instead of an error.
    async fn probe(&self, _: Request<Empty>) -> Result<Response<Readiness>, Status> {
        let value = self.mount.as_deref().is_none_or(|mount| node::served_at(mount).is_ok());
        Ok(Response::new(Readiness { ready: Some(readiness::Flag { value }) }))
    }
}
