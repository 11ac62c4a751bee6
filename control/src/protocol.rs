//! The exchange of the protocol version over gRPC, and the recognition of peers that send none.
//!
//! Every request has the client's version in a header, and the first reply on a link has the server's. Release 0.5.0
//! sends neither, like its predecessors. This module tells them apart wherever their messages differ. Commands, mounts
//! and managers of 0.4.0 send the same as those of 0.5.0, so only their `net` connections and heartbeats reveal them.

use crate::auth::AddToken;
use firefly_proto::mgmtd::{HeartbeatReply, HeartbeatRequest};
use firefly_proto::scheduler::UserAccessRequest;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::store::ListServersReply;
use firefly_types::protocol::{CURRENT, OLDEST, refusal};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Status};

const HEADER: &str = "firefly-protocol";

/// Adds this build's version to a request.
pub(crate) fn announce(headers: &mut MetadataMap) {
    headers.insert(HEADER, CURRENT.into());
}

fn announced(headers: &MetadataMap) -> Option<u16> {
    headers.get(HEADER)?.to_str().ok()?.parse().ok()
}

/// Refuses a client that is too old. One without a version is 0.5.0, or a user's own program. A newer client decides
/// by itself whether it can use this server.
pub(crate) fn check_client(headers: &MetadataMap) -> Result<(), Status> {
    match announced(headers) {
        Some(..OLDEST) => Err(Status::unimplemented(refusal("the client"))),
        _ => Ok(()),
    }
}

/// Whether the manager or scheduler that has sent `reply` on `channel` is too old.
pub(crate) async fn is_old_server(reply: &ListServersReply, channel: Channel, token: AddToken) -> bool {
    if reply.protocol_version != 0 {
        return reply.protocol_version < OLDEST.into();
    }
    // Servers before 0.4.0 send no founding.
    let Some(founding) = &reply.founding else { return true };
    if founding.role != "scheduler" {
        return false;
    }
    // 0.5.0 added this call, which changes nothing. For a user, 0.4.0 treats an unknown call as one that only members may
    // make, whereas 0.5.0 asks for the admin role.
    let mut scheduler = SchedulerClient::with_interceptor(channel, token);
    scheduler.user_access(UserAccessRequest::default()).await.is_err_and(|status| {
        status.code() == Code::Unimplemented || status.message().contains("this requires the cluster secret")
    })
}

/// Whether a heartbeat comes from a storage server before 0.5.0, which does not number its target reports.
pub fn is_old_heartbeat(headers: &MetadataMap, request: &HeartbeatRequest) -> bool {
    announced(headers).is_none() && !request.targets.is_empty() && request.targets_version == 0
}

/// Whether the reply to a heartbeat with `targets_version` comes from a manager before 0.5.0, which does not confirm it.
pub(crate) fn is_old_manager(targets_version: u64, reply: &HeartbeatReply) -> bool {
    targets_version != 0 && reply.targets_version == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::accept_connections;
    use crate::{CheckToken, Link};
    use firefly_proto::mgmtd::TargetReport;
    use firefly_proto::store::directory_client::DirectoryClient;
    use firefly_proto::store::directory_server::{Directory, DirectoryServer};
    use firefly_proto::store::{Founding, ListServersRequest, ReportFoundingReply};
    use firefly_types::ClusterSecret;
    use tonic::service::Interceptor;
    use tonic::{Request, Response};

    struct Leader(ListServersReply);

    #[tonic::async_trait]
    impl Directory for Leader {
        async fn list_servers(
            &self,
            _: Request<ListServersRequest>,
        ) -> Result<Response<ListServersReply>, Status> {
            Ok(Response::new(self.0.clone()))
        }

        async fn report_founding(
            &self,
            _: Request<Founding>,
        ) -> Result<Response<ReportFoundingReply>, Status> {
            unreachable!()
        }
    }

    /// Whether a command may use a server that answers every call of the scheduler's service with `status`.
    async fn is_accepted(protocol_version: u32, role: Option<&str>, status: Status) -> bool {
        let secret = ClusterSecret::from_bytes([1; 32]);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let founding = role.map(|role| Founding { role: role.into(), ..Founding::default() });
        let leader = Leader(ListServersReply { protocol_version, founding, ..Default::default() });
        let answer =
            tower::util::MapResponseLayer::new(move |response: tonic::codegen::http::Response<_>| {
                // The router has no such service.
                if response.headers().contains_key("grpc-status") {
                    status.clone().into_http()
                } else {
                    response
                }
            });
        let server =
            tonic::transport::Server::builder().layer(answer).add_service(DirectoryServer::new(leader));
        tokio::spawn(server.serve_with_incoming(accept_connections(listener, &secret)));
        let link = Link::connect(&address, &secret, false).await.unwrap().unwrap();
        let reply = DirectoryClient::new(link.authenticated()).list_servers(ListServersRequest {}).await;
        let expected = (Code::Unimplemented, refusal(format_args!("the server at {address}")));
        reply.inspect_err(|status| assert_eq!((status.code(), status.message().to_owned()), expected)).is_ok()
    }

    #[tokio::test]
    async fn a_command_accepts_servers_of_0_5_0_and_refuses_older_ones() {
        let unknown = || Status::unimplemented("");
        let denied =
            |needed| Status::permission_denied(format!("permission denied: this requires {needed}, but"));
        assert!(is_accepted(CURRENT.into(), Some("scheduler"), unknown()).await);
        assert!(is_accepted(u32::from(CURRENT) + 1, None, unknown()).await);
        assert!(is_accepted(0, Some("manager"), unknown()).await);
        assert!(is_accepted(0, Some("scheduler"), denied("the admin role")).await);
        assert!(!is_accepted(0, Some("scheduler"), denied("the cluster secret")).await);
        assert!(!is_accepted(0, Some("scheduler"), unknown()).await);
        assert!(!is_accepted(0, None, unknown()).await);
        assert!(!is_accepted(u32::from(OLDEST) - 1, Some("manager"), unknown()).await);
    }

    #[test]
    fn a_server_refuses_only_clients_that_announce_an_old_version() {
        let secret = ClusterSecret::from_bytes([1; 32]);
        for (version, is_accepted) in [(None, true), (Some(CURRENT + 1), true), (Some(OLDEST - 1), false)] {
            let mut request = AddToken::new(&secret).call(Request::new(())).unwrap();
            assert_eq!(announced(request.metadata()), Some(CURRENT));
            request.metadata_mut().remove(HEADER);
            if let Some(version) = version {
                request.metadata_mut().insert(HEADER, version.into());
            }
            assert_eq!(CheckToken::new(&secret).call(request).is_ok(), is_accepted);
        }
    }

    #[test]
    fn heartbeats_reveal_servers_of_0_4_0() {
        let (headers, targets) = (MetadataMap::new(), vec![TargetReport::default()]);
        let old = HeartbeatRequest { targets, ..Default::default() };
        assert!(is_old_heartbeat(&headers, &old));
        assert!(!is_old_heartbeat(&headers, &HeartbeatRequest { targets_version: 1, ..old }));
        assert!(!is_old_heartbeat(&headers, &HeartbeatRequest::default()));
        assert!(is_old_manager(1, &HeartbeatReply::default()));
        assert!(!is_old_manager(0, &HeartbeatReply::default()));
        assert!(!is_old_manager(1, &HeartbeatReply { targets_version: 1, ..Default::default() }));
    }
}
