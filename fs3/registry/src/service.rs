//! The registry's gRPC service: who may ask for what.

use crate::layout::Role;
use crate::steps::Cluster;
use firefly_control::{CheckToken, Sender, check_key, unix_seconds};
use firefly_proto::cluster::registry_server::{Registry as RegistryService, RegistryServer};
use firefly_proto::cluster::{
    ActivateRequest, Admission, CreateRequest, EnableRequest, Invitation, InviteReply, InviteRequest,
    JoinRequest, ListReply, ListRequest, Machine, Progress, RemoveMode, RemoveRequest, RevokeRequest,
};
use firefly_proto::mgmtd::manager_server::Manager;
use firefly_proto::mgmtd::operator_server::Operator;
use firefly_proto::status::to_status;
use firefly_store::Store;
use firefly_types::key::KeyGrant;
use firefly_types::{ClusterSecret, NodeId};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Anybody can send `Join`, so requests are small.
const MAX_REQUEST_BYTES: usize = 512 << 10;

/// The registry in the `store` of the leading `manager`.
pub fn service(
    store: &Arc<Store>,
    manager: impl Manager + Operator,
    secret: &ClusterSecret,
) -> RegistryServer<Service> {
    let service = Service {
        cluster: Arc::new(Cluster::new(store, Arc::new(manager), secret)),
        tokens: CheckToken::new(secret),
    };
    RegistryServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES)
}

pub struct Service {
    cluster: Arc<Cluster>,
    tokens: CheckToken,
}

impl Service {
    /// The request's valid access key, or `None` for the cluster secret.
    async fn authenticate<T>(&self, request: &Request<T>) -> Result<Option<KeyGrant>, Status> {
        let Some(key) = self.tokens.key(request.metadata()) else {
            return self.tokens.check(request.metadata()).map(|()| None);
        };
        check_key(&self.cluster.table().await?, &key).map_err(|error| to_status(&error))?;
        Ok(Some(key))
    }

    /// Admits the cluster secret, and the node key of the machine `id` if that is compute-only.
    async fn authorize<T>(&self, request: &Request<T>, id: u32) -> Result<(), Status> {
        let Some(key) = self.authenticate(request).await? else { return Ok(()) };
        let registry = self.cluster.read().await?;
        if key.node == Some(NodeId(id))
            && registry.machine(id).map_err(|error| to_status(&error))?.compute_only
        {
            return Ok(());
        }
        self.tokens.check(request.metadata())
    }

    /// Runs a step to its end, even if the caller is killed.
    async fn progress(
        &self,
        step: impl Future<Output = Result<Progress, Status>> + Send + 'static,
    ) -> Result<Response<Progress>, Status> {
        // After a transfer of leadership the store no longer answers.
        let managers = self.cluster.read().await?.addresses(Role::Manager, 0);
        let progress = tokio::spawn(step).await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(Progress { managers, ..progress }))
    }
}

fn without_hash(invitation: Invitation) -> Invitation {
    Invitation { secret_hash: Vec::new(), ..invitation }
}

#[tonic::async_trait]
impl RegistryService for Service {
    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<Admission>, Status> {
        self.tokens.check(request.metadata())?;
        let CreateRequest { settings, candidate } = request.into_inner();
        let (settings, candidate) = (settings.unwrap_or_default(), candidate.unwrap_or_default());
        self.cluster.decide(false, |registry| registry.create(&settings, &candidate)).await.map(Response::new)
    }

    async fn invite(&self, request: Request<InviteRequest>) -> Result<Response<InviteReply>, Status> {
        self.tokens.check(request.metadata())?;
        self.cluster.survey().await?;
        let invited = self.cluster.decide(false, |registry| {
            let invitation = without_hash(registry.invite(request.get_ref(), unix_seconds())?);
            Ok(InviteReply { invitation: Some(invitation), managers: registry.addresses(Role::Manager, 0) })
        });
        invited.await.map(Response::new)
    }

    async fn revoke(&self, request: Request<RevokeRequest>) -> Result<Response<Invitation>, Status> {
        self.tokens.check(request.metadata())?;
        let revoked = self.cluster.decide(false, |registry| registry.revoke(&request.get_ref().id)).await?;
        Ok(Response::new(without_hash(revoked)))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<Admission>, Status> {
        if !request.extensions().get::<Sender>().is_some_and(|sender| sender.is_encrypted) {
            return Err(Status::permission_denied("joining needs TLS, because the reply holds a credential"));
        }
        let JoinRequest { token_secret, candidate, dry_run } = request.into_inner();
        // Before the survey, which a stranger must not be able to cause.
        self.cluster
            .read()
            .await?
            .authenticate(&token_secret, unix_seconds())
            .map_err(|error| to_status(&error))?;
        let (candidate, (_, survey)) = (candidate.unwrap_or_default(), self.cluster.survey().await?);
        let admitted = self.cluster.decide(dry_run, |registry| {
            let observed = survey.observed(registry);
            registry.join(&token_secret, &candidate, &observed)
        });
        let mut admission = admitted.await?;
        if let Some(machine) = admission.machine.as_ref().filter(|_| !dry_run) {
            let Machine { name, address, invitation_id, compute_only, .. } = machine;
            tracing::info!(address, invitation_id, compute_only, "machine {name} was admitted");
            admission.credential = self.cluster.credential(machine).await?;
        }
        Ok(Response::new(admission))
    }

    async fn enable(&self, request: Request<EnableRequest>) -> Result<Response<Admission>, Status> {
        self.authorize(&request, request.get_ref().id).await?;
        let (request, (_, survey)) = (request.into_inner(), self.cluster.survey().await?);
        let enabled = self.cluster.decide(request.dry_run, |registry| {
            let observed = survey.observed(registry);
            registry.enable(&request, &observed)
        });
        enabled.await.map(Response::new)
    }

    async fn activate(&self, request: Request<ActivateRequest>) -> Result<Response<Progress>, Status> {
        let (ActivateRequest { id, awaits_agent }, cluster) = (*request.get_ref(), self.cluster.clone());
        self.authorize(&request, id).await?;
        self.progress(async move { cluster.activate(id, awaits_agent).await }).await
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<Progress>, Status> {
        let (RemoveRequest { id, dry_run, .. }, mode) = (*request.get_ref(), request.get_ref().mode());
        self.authorize(&request, id).await?;
        if mode == RemoveMode::Unspecified {
            return Err(Status::invalid_argument("the request has no mode"));
        }
        let cluster = self.cluster.clone();
        self.progress(async move { cluster.remove(id, mode, dry_run).await }).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        let has_secret = self.authenticate(&request).await?.is_none();
        let (registry, survey) = self.cluster.survey().await?;
        let observed = survey.observed(&registry);
        let shown = |machine: &Machine| Machine {
            claim_hash: Vec::new(),
            is_up: observed.up.contains(&machine.id),
            gpus: survey.agents().iter().find(|node| node.node_id == machine.id).map_or(0, |node| node.gpus),
            ..machine.clone()
        };
        let invitations = registry.open_invitations(observed.unix_s).filter(|_| has_secret);
        Ok(Response::new(ListReply {
            machines: registry.machines().iter().map(shown).collect(),
            invitations: invitations.cloned().map(without_hash).collect(),
            settings: has_secret.then(|| registry.settings()),
        }))
    }
}
