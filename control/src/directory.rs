//! The server side of address discovery: the leader lists all servers of its role.

use crate::auth::CheckToken;
use firefly_proto::store::directory_server::{Directory as Service, DirectoryServer};
use firefly_proto::store::{ListServersReply, ListServersRequest, Server};
use firefly_types::ClusterSecret;
use futures::future::BoxFuture;
use std::sync::Arc;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

/// A source of the service addresses of a role's members.
pub trait Directory: Send + Sync + 'static {
    /// All servers, if this one is the leader. An unknown address is empty.
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>>;
}

/// A server that is not replicated.
impl Directory for Server {
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>> {
        Box::pin(std::future::ready(Ok(vec![self.clone()])))
    }
}

/// Handles [`ListServersRequest`].
pub struct DirectoryHandler(Arc<dyn Directory>);

/// The service to run next to the role's own.
pub type DirectoryService = InterceptedService<DirectoryServer<DirectoryHandler>, CheckToken>;

/// Creates the service, for holders of `secret` or of an access key. A revoked key learns only the addresses.
pub fn directory(of: Arc<dyn Directory>, secret: &ClusterSecret) -> DirectoryService {
    DirectoryServer::with_interceptor(DirectoryHandler(of), CheckToken::accepting_keys(secret))
}

#[tonic::async_trait]
impl Service for DirectoryHandler {
    async fn list_servers(
        &self,
        _: Request<ListServersRequest>,
    ) -> Result<Response<ListServersReply>, Status> {
        Ok(Response::new(ListServersReply { servers: self.0.servers().await? }))
    }
}
