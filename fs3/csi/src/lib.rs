//! Volumes for Kubernetes. A volume is a folder of the file system; its identity is the folder's path.
//!
//! ```text
//! asked       what a call wants, judged before anything is done: pure
//! controller  makes and removes volumes, as a client of the cluster
//! node        mounts them in pods: each is a part of the node's one mount, which another process serves. So pods keep their
//!             files when the driver is replaced, and get them back when that process is
//! ```
//!
//! Kubernetes repeats a call until it succeeds. Each may therefore find its work done, or half done.

mod asked;
mod controller;
mod node;

/// The contract.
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

pub use asked::volumes_folder;

/// Name by which Kubernetes' objects refer to the driver.
pub const NAME: &str = "fs3.firefly";

/// Volumes can be made and removed: of the driver and, below it, of its controller.
const CONTROLS_VOLUMES: i32 = 1;

/// A driver that has yet to serve.
#[derive(Debug)]
pub struct Driver {
    /// Where the file system is mounted on this node.
    pub mount: Option<PathBuf>,
    pub node: String,
    /// In which volumes are made.
    pub folder: String,
    /// Which cluster.
    pub global: Global,
}

impl Driver {
    pub async fn serve(self, listener: UnixListener) -> Result<()> {
        use contract::{controller_server::ControllerServer, node_server::NodeServer};
        let Self { mount, node, folder, global } = self;
        tracing::info!(node, ?mount, folder, "CSI driver started");
        let node = Arc::new(node::Node::new(node, mount.clone()));
        let mender = node.clone();
        tokio::spawn(async move { mender.mend().await });
        tonic::transport::Server::builder()
            .add_service(IdentityServer::new(Who { mount }))
            .add_service(ControllerServer::new(controller::Volumes::new(folder, global)))
            .add_service(NodeServer::from_arc(node))
            .serve_with_incoming(UnixListenerStream::new(listener))
            .await?;
        Ok(())
    }
}

fn abilities(numbers: &[i32]) -> Result<Response<Abilities>, Status> {
    let ability = |number: &i32| Ability { sort: Some(ability::Sort { number: *number }) };
    Ok(Response::new(Abilities { abilities: numbers.iter().map(ability).collect() }))
}

/// Logs why something was not done.
fn logged<T>(operation: &str, volume: &str, result: Result<T, Status>) -> Result<T, Status> {
    result.inspect_err(|status| tracing::warn!(volume, "cannot {operation} the volume: {}", status.message()))
}

struct Who {
    mount: Option<PathBuf>,
}

#[tonic::async_trait]
impl Identity for Who {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Result<Response<contract::Driver>, Status> {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(contract::Driver { name: NAME.to_owned(), version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Result<Response<Abilities>, Status> {
        abilities(&[CONTROLS_VOLUMES])
    }

    /// A driver whose node has no mount yet is not ready, and not broken either.
    async fn probe(&self, _: Request<Empty>) -> Result<Response<Readiness>, Status> {
        let value = self.mount.as_deref().is_none_or(|mount| node::served_at(mount).is_ok());
        Ok(Response::new(Readiness { ready: Some(readiness::Flag { value }) }))
    }
}
