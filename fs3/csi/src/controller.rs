//! The CSI controller service: creation and deletion of volumes.

use super::contract::controller_server::Controller;
use super::contract::create_volume_reply::Volume;
use super::contract::validate_reply::Confirmed;
use super::contract::{
    Abilities, CreateVolumeReply, CreateVolumeRequest, DeleteVolumeRequest, Empty, ValidateReply,
    ValidateRequest,
};
use super::validation::{
    bytes, fits, reject_parameters, relative_path, required, unsupported_reason, volume_id,
};
use super::{CONTROLLER_CAPABILITY, capabilities, logged};
use firefly_console::out::with_causes;
use firefly_context::Global;
use firefly_proto::status::to_status;
use firefly_types::{ErrorKind, WireError};
use fs3_client::{Credentials, FsError, Inode};
use fs3_vfs::Vfs;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind::{NotADirectory, NotFound};
use tokio::sync::{Mutex, OnceCell};
use tonic::{Request, Response, Status};

/// The extended attribute that marks a directory as a volume created by this driver.
pub(super) const MARK: &[u8] = b"user.firefly.volume";

/// The marker's value, stored as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    name: String,
    bytes: i64,
}

const ROOT: &Credentials = &Credentials::ROOT;

pub(super) struct Volumes {
    dir: String,
    global: Global,
    /// Connected on first use, because drivers that only mount volumes have no cluster secret.
    fs: OnceCell<Vfs>,
    /// Serialises creation, so that two calls for one name cannot both find an unmarked directory.
    create_lock: Mutex<()>,
}

impl Volumes {
    pub(super) fn new(dir: String, global: Global) -> Self {
        Self { dir, global, fs: OnceCell::new(), create_lock: Mutex::new(()) }
    }

    async fn fs(&self) -> Result<&Vfs, Status> {
        let connect = async || {
            let (_, fs) = Vfs::connect_command(&self.global, "ff fs csi").await?;
            anyhow::Ok(Vfs::new(fs.client().clone(), Credentials::ROOT))
        };
        self.fs.get_or_try_init(connect).await.map_err(|error| Status::unavailable(with_causes(&error)))
    }

    /// The volume's directory, if it exists.
    async fn find(&self, id: &str) -> Result<Option<Inode>, Status> {
        if relative_path(id).is_none() {
            return Ok(None);
        }
        match self.fs().await?.inode(id, false).await {
            Ok(inode) => Ok(Some(inode)),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
            Err(error) => Err(path_status(error)),
        }
    }

    async fn mark(&self, dir: &Inode) -> Result<Option<Mark>, Status> {
        match self.fs().await?.client().getxattr(ROOT, dir.inode_id, MARK).await {
            Ok(value) => Ok(serde_json::from_slice(&value).ok()),
            Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(None),
            Err(error) => Err(status(&error)),
        }
    }

    async fn create(&self, request: &CreateVolumeRequest) -> Result<Volume, Status> {
        let id = volume_id(&self.dir, &request.name)?;
        if let Some(why) = unsupported_reason(&request.uses)? {
            return Err(Status::invalid_argument(why));
        }
        reject_parameters(&request.parameters)?;
        if request.content.is_some() {
            return Err(Status::invalid_argument(
                "cannot create a volume from a content source: volume cloning and snapshots are not supported",
            ));
        }
        let size = request.size.unwrap_or_default();
        let new = Mark { name: request.name.clone(), bytes: bytes(size)? };

        let _guard = self.create_lock.lock().await;
        let fs = self.fs().await?;
        fs.create_dir_all(&id, 0o755).await.map_err(path_status)?;
        let (dir, fs) = (fs.inode(&id, true).await.map_err(path_status)?, fs.client());
        let conflict = |why: &str| Err(Status::already_exists(format!("{id}: {why}")));
        match self.mark(&dir).await? {
            Some(mark) if mark.name != new.name => {
                conflict("the directory belongs to a volume with a different name")
            }
            Some(mark) if !fits(mark.bytes, size) => {
                conflict(&format!("the volume exists with a different size ({} bytes)", mark.bytes))
            }
            Some(mark) => Ok(Volume { bytes: mark.bytes, id }),
            None => {
                // An empty directory may be left from an interrupted call.
                let page =
                    fs.readdir(ROOT, dir.inode_id, b"", 1, false).await.map_err(|error| status(&error))?;
                if !page.entries.is_empty() {
                    return conflict("the directory is not empty and is not a volume");
                }
                let value = serde_json::to_vec(&new).map_err(|error| Status::internal(error.to_string()))?;
                let marked = fs.setxattr(ROOT, dir.inode_id, MARK, &value, 0).await;
                marked.map_err(|error| status(&error))?;
                tracing::info!(id, name = new.name, "volume created");
                Ok(Volume { bytes: new.bytes, id })
            }
        }
    }

    async fn delete(&self, id: &str) -> Result<(), Status> {
        let id = required(id, "volume")?;
        let Some(dir) = self.find(id).await? else { return Ok(()) };
        if self.mark(&dir).await?.is_none() {
            return Err(Status::failed_precondition(format!(
                "cannot delete {id}: this driver did not create it; to delete it with all its contents, run \
                 `ff fs rm -r fs3:/{id}`"
            )));
        }
        match self.fs().await?.remove_all(id).await {
            Err(error) if error.kind() != NotFound => Err(path_status(error)),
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
        let request = request.into_inner();
        let volume = logged("create", &request.name, self.create(&request).await)?;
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
        let unsupported_reason = unsupported_reason(&uses)?;
        if self.find(required(&id, "volume")?).await?.is_none() {
            return Err(Status::not_found(format!("volume {id} does not exist")));
        }
        Ok(Response::new(match unsupported_reason {
            Some(why) => ValidateReply { confirmed: None, reason: why.to_owned() },
            None => ValidateReply {
                confirmed: Some(Confirmed { context, uses, parameters }),
                reason: String::new(),
            },
        }))
    }

    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Result<Response<Abilities>, Status> {
        capabilities(&[CONTROLLER_CAPABILITY])
    }
}

fn path_status(error: fs3_vfs::Error) -> Status {
    to_status(&error.into())
}
