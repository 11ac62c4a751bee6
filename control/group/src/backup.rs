//! The service that reports the state of a store's backup.

use firefly_control::CheckToken;
use firefly_proto::store::backups_server::{Backups, BackupsServer};
use firefly_proto::store::{Backup, GetBackupReply, GetBackupRequest};
use firefly_store::{BackupStatus, Kv, Store};
use firefly_types::ClusterSecret;
use std::sync::{Arc, Weak};
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

/// Converts a backup's status to its wire form.
pub fn backup_reply(status: Option<BackupStatus>) -> GetBackupReply {
    let backup = |BackupStatus { place, moment, why }| {
        // A moment in the future means that the clock was set back.
        let age = moment.map(|moment| moment.elapsed().unwrap_or_default().as_millis() as u64);
        Backup { place, age_ms: age, why: why.unwrap_or_default() }
    };
    GetBackupReply { backup: status.map(backup) }
}

/// Holds the store weakly, so that a stopping server can close it despite requests in flight.
pub struct Service(Weak<Store>);

#[tonic::async_trait]
impl Backups for Service {
    async fn get_backup(&self, _: Request<GetBackupRequest>) -> Result<Response<GetBackupReply>, Status> {
        let store =
            self.0.upgrade().ok_or_else(|| Status::unavailable("the server is stopping; try again"))?;
        Ok(Response::new(backup_reply(store.backup())))
    }
}

/// The service, for roles that use gRPC.
pub fn backups(
    store: &Arc<Store>,
    secret: &ClusterSecret,
) -> InterceptedService<BackupsServer<Service>, CheckToken> {
    BackupsServer::with_interceptor(Service(Arc::downgrade(store)), CheckToken::new(secret))
}
