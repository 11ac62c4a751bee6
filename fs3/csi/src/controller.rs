//! Makes and removes volumes.

use super::asked::{below_root, bytes, fits, identity, no_parameters, refusal, required};
use super::contract::controller_server::Controller;
use super::contract::create_volume_reply::Volume;
use super::contract::validate_reply::Confirmed;
use super::contract::{
    Abilities, CreateVolumeReply, CreateVolumeRequest, DeleteVolumeRequest, Empty, ValidateReply,
    ValidateRequest,
};
use super::{CONTROLS_VOLUMES, abilities, logged};
use firefly_console::out::with_causes;
use firefly_context::Global;
use firefly_proto::status::to_status;
use firefly_types::{ErrorKind, WireError};
use fs3_client::{Credentials, Fs3, FsError, Inode};
use fs3_mount::connect;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::{Mutex, OnceCell};
use tonic::{Request, Response, Status};

/// Extended attribute by which a folder is known as a volume that was made here.
const MARK: &[u8] = b"user.firefly.volume";

/// Its value, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    name: String,
    bytes: i64,
}

const ROOT: &Credentials = &Credentials::ROOT;

pub(super) struct Volumes {
    folder: String,
    global: Global,
    /// Connected at the first call that needs it: those who only mount volumes hold no secret.
    fs: OnceCell<Arc<Fs3>>,
    /// Two calls for one name must not both find a folder without a mark.
    making: Mutex<()>,
}

impl Volumes {
    pub(super) fn new(folder: String, global: Global) -> Self {
        Self { folder, global, fs: OnceCell::new(), making: Mutex::new(()) }
    }

    async fn fs(&self) -> Result<&Fs3, Status> {
        let connected =
            self.fs.get_or_try_init(async || connect(&self.global, "csi").await.map(|(_, fs)| fs));
        connected.await.map(Arc::as_ref).map_err(|error| Status::unavailable(with_causes(&error)))
    }

    /// The folder of a volume, if it is there.
    async fn find(&self, id: &str) -> Result<Option<Inode>, Status> {
        if below_root(id).is_none() {
            return Ok(None);
        }
        match self.fs().await?.stat_path(ROOT, id, false).await {
            Ok(inode) => Ok(Some(inode)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory) => Ok(None),
            Err(error) => Err(status(&error)),
        }
    }

    async fn mark(&self, folder: &Inode) -> Result<Option<Mark>, Status> {
        match self.fs().await?.getxattr(ROOT, folder.inode_id, MARK).await {
            Ok(value) => Ok(serde_json::from_slice(&value).ok()),
            Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(None),
            Err(error) => Err(status(&error)),
        }
    }

    async fn create(&self, wanted: &CreateVolumeRequest) -> Result<Volume, Status> {
        let id = identity(&self.folder, &wanted.name)?;
        if let Some(why) = refusal(&wanted.uses)? {
            return Err(Status::invalid_argument(why));
        }
        no_parameters(&wanted.parameters)?;
        if wanted.content.is_some() {
            return Err(Status::invalid_argument(
                "cannot create a volume from a content source: volume cloning and snapshots are not supported",
            ));
        }
        let size = wanted.size.unwrap_or_default();
        let new = Mark { name: wanted.name.clone(), bytes: bytes(size)? };

        let _alone = self.making.lock().await;
        let fs = self.fs().await?;
        let folder = fs.mkdir_all(ROOT, &id, 0o755).await.map_err(|error| status(&error))?;
        let taken = |why: &str| Err(Status::already_exists(format!("{id}: {why}")));
        match self.mark(&folder).await? {
            Some(mark) if mark.name != new.name => {
                taken("the directory belongs to a volume with a different name")
            }
            Some(mark) if !fits(mark.bytes, size) => {
                taken(&format!("the volume exists with a different size ({} bytes)", mark.bytes))
            }
            Some(mark) => Ok(Volume { bytes: mark.bytes, id }),
            None => {
                // An empty one may be from a call that was cut short.
                let page =
                    fs.readdir(ROOT, folder.inode_id, b"", 1, false).await.map_err(|error| status(&error))?;
                if !page.entries.is_empty() {
                    return taken("the directory is not empty and is not a volume");
                }
                let value = serde_json::to_vec(&new).map_err(|error| Status::internal(error.to_string()))?;
                let marked = fs.setxattr(ROOT, folder.inode_id, MARK, &value, 0).await;
                marked.map_err(|error| status(&error))?;
                tracing::info!(id, name = new.name, "volume created");
                Ok(Volume { bytes: new.bytes, id })
            }
        }
    }

    async fn delete(&self, id: &str) -> Result<(), Status> {
        let id = required(id, "volume")?;
        let Some(folder) = self.find(id).await? else { return Ok(()) };
        if self.mark(&folder).await?.is_none() {
            return Err(Status::failed_precondition(format!(
                "cannot delete {id}: this driver did not create it; to delete it with all its contents, run \
                 `ff fs rm -r {id}`"
            )));
        }
        match self.fs().await?.remove_path(ROOT, id, true).await {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(status(&error)),
            _ => {
                tracing::info!(id, "volume deleted");
                Ok(())
            }
        }
    }
}

fn status(error: &FsError) -> Status {
    to_status(&WireError::new(error.kind(), error.to_string()))
}

#[tonic::async_trait]
impl Controller for Volumes {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeReply>, Status> {
        let wanted = request.into_inner();
        let volume = logged("create", &wanted.name, self.create(&wanted).await)?;
        Ok(Response::new(CreateVolumeReply { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Result<Response<Empty>, Status> {
        let id = request.into_inner().id;
        logged("delete", &id, self.delete(&id).await)?;
        Ok(Response::new(Empty {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateRequest>,
    ) -> Result<Response<ValidateReply>, Status> {
        let ValidateRequest { id, context, uses, parameters } = request.into_inner();
        let refusal = refusal(&uses)?;
        if self.find(required(&id, "volume")?).await?.is_none() {
            return Err(Status::not_found(format!("volume {id} does not exist")));
        }
        Ok(Response::new(match refusal {
            Some(why) => ValidateReply { confirmed: None, reason: why.to_owned() },
            None => ValidateReply {
                confirmed: Some(Confirmed { context, uses, parameters }),
                reason: String::new(),
            },
        }))
    }

    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Result<Response<Abilities>, Status> {
        abilities(&[CONTROLS_VOLUMES])
    }
}
