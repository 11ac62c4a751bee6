//! The server side of address discovery: the leader lists all servers of its role.

use crate::auth::CheckToken;
use firefly_proto::store::directory_server::{Directory as Service, DirectoryServer};
use firefly_proto::store::{Founding, ListServersReply, ListServersRequest, ReportFoundingReply, Server};
use firefly_types::key::KeyGrant;
use firefly_types::{ClusterSecret, protocol};
use futures::future::BoxFuture;
use std::sync::Arc;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

/// A source of the service addresses of a role's members.
pub trait Directory: Send + Sync + 'static {
    /// All servers, if this one is the leader. An unknown address is empty.
    fn servers(&self) -> BoxFuture<'_, Result<Vec<Server>, Status>>;

    /// The founding of the role's store.
    fn founding(&self) -> Option<Founding> {
        None
    }

    /// Takes in that a holder of the cluster secret knows another founding.
    fn report_founding(&self, _known: Founding) {}

    /// The address of this server's group service; empty if the role is not replicated.
    fn member_address(&self) -> String {
        String::new()
    }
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
        let (founding, member_address) = (self.0.founding(), self.0.member_address());
        let (servers, protocol_version) = (self.0.servers().await?, protocol::CURRENT.into());
        Ok(Response::new(ListServersReply { servers, founding, member_address, protocol_version }))
    }

    async fn report_founding(
        &self,
        request: Request<Founding>,
    ) -> Result<Response<ReportFoundingReply>, Status> {
        if request.extensions().get::<KeyGrant>().is_some() {
            return Err(Status::permission_denied("reporting a founding requires the cluster's secret"));
        }
        self.0.report_founding(request.into_inner());
        Ok(Response::new(ReportFoundingReply {}))
    }
}
