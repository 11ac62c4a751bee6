//! The image store, accessed without a mount. `scheduler_job::store` describes its layout.

use crate::{as_root, optional, user_of};
use anyhow::{Context as _, Result};
use firefly_context::Context;
use firefly_proto::scheduler::Container;
use fs3_client::{FileLock, LockError, LockFamily, LockMode, LockOwner, LockRange};
use fs3_vfs::Vfs;
use scheduler_job::mount_points;
use scheduler_job::store::{
    Digest, IMAGES, Manifest, NAMES, Store, damaged, name_of, name_path, normalise, personal, unknown,
};

/// An image in the store.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Image {
    pub digest: Digest,
    pub names: Vec<String>,
    pub manifest: Manifest,
}

/// A connection to the store.
pub struct Images {
    pub(crate) fs: Vfs,
}

/// The name under which the store knows an image that a user has named.
pub fn image_name(text: &str) -> String {
    let path = std::path::absolute(text).ok().filter(|_| text.starts_with("./") || text.starts_with("../"));
    path.map_or_else(|| normalise(text), |path| path.display().to_string())
}

fn parse_digest(text: &[u8]) -> Option<Digest> {
    Digest::parse(std::str::from_utf8(text).ok()?)
}

/// The store on a mount of this machine. A job's token gives no access to files, but the job has its node's mount.
fn mounted_store(context: &Context) -> Option<Store> {
    let source = match context.cluster.cluster_id.as_str() {
        "" => std::env::var(scheduler_job::variables::MOUNT_SOURCE).ok()?,
        _ => context.cluster.mount_source(),
    };
    Store::find(mount_points(&source))
}

/// Whether an image has ever been imported, as far as this machine can see the file system.
pub async fn has_images(context: &Context) -> Result<bool> {
    if mounted_store(context).is_some() {
        return Ok(true);
    }
    if context.cluster.cluster_id.is_empty() {
        return Ok(false);
    }
    let images = Images::open(context).await?;
    let (found, closed) = (optional(images.fs.metadata(IMAGES).await), images.close().await);
    Ok(closed.and(found)?.is_some())
}

/// Sets a container's digest to the image that its name stands for now, unless it has one.
pub async fn resolve(context: &Context, container: &mut Container) -> Result<()> {
    container.image = image_name(&container.image);
    let wanted = if container.digest.is_empty() { &container.image } else { &container.digest };
    let user = user_of(context).await?;
    let (digest, manifest) = match mounted_store(context) {
        Some(store) => store.resolve(wanted, &user).map_err(anyhow::Error::msg)?,
        // Without a route to fs3, the node reports a digest that does not exist.
        None if context.cluster.cluster_id.is_empty() => {
            let digest = Digest::parse(wanted).with_context(|| {
                format!(
                    "cannot look up the image {wanted}: copy the cluster's cluster.toml to {}, or give the image's \
                     digest",
                    context.state.display()
                )
            })?;
            container.digest = digest.to_string();
            return Ok(());
        }
        None => {
            let images = Images::open(context).await?;
            let (found, closed) = (images.find(wanted, &user).await, images.close().await);
            closed.and(found)?
        }
    };
    if container.entrypoint {
        manifest.entrypoint(&container.image).map_err(anyhow::Error::msg)?;
    }
    container.digest = digest.to_string();
    Ok(())
}

impl Images {
    /// Connects for reading.
    pub async fn open(context: &Context) -> Result<Self> {
        Ok(Self { fs: Vfs::connect(Some(&context.state), "ff image").await? })
    }

    /// Connects for changes. Nodes mount what is in the store, so this requires root's rights on fs3.
    pub async fn open_as_root(context: &Context) -> Result<Self> {
        Ok(Self { fs: as_root(&Self::open(context).await?.fs) })
    }

    /// Ends the connection, and releases its locks.
    pub async fn close(self) -> Result<()> {
        Ok(self.fs.shutdown().await?)
    }

    pub(crate) async fn file_names(&self, dir: &str) -> Result<Vec<String>> {
        let entries = optional(self.fs.read_dir(dir).await)?.unwrap_or_default();
        Ok(entries.into_iter().filter_map(|entry| entry.name.into_string().ok()).collect())
    }

    async fn digest_of(&self, name: &str) -> Result<Option<Digest>> {
        let text = optional(self.fs.read(name_path(name).map_err(anyhow::Error::msg)?).await)?;
        Ok(text.and_then(|text| parse_digest(&text)))
    }

    pub(crate) async fn manifest(&self, digest: &Digest) -> Result<Option<Manifest>> {
        let text = optional(self.fs.read(digest.path("json")).await)?;
        text.map(|text| {
            serde_json::from_slice(&text).with_context(|| format!("the record of {digest} is damaged"))
        })
        .transpose()
    }

    /// The image with this normalised name or digest.
    async fn find(&self, name: &str, user: &str) -> Result<(Digest, Manifest)> {
        let digest = match Digest::parse(name) {
            Some(digest) => Some(digest),
            None => {
                let own = match name_path(&personal(user, name)) {
                    Ok(path) => optional(self.fs.read(path).await)?,
                    Err(_) => None,
                };
                match own {
                    Some(text) => Some(parse_digest(&text).with_context(|| damaged(name))?),
                    None => self.digest_of(name).await?,
                }
            }
        };
        let digest = digest.with_context(|| unknown(name))?;
        let manifest = self.manifest(&digest).await?.with_context(|| unknown(name))?;
        Ok((digest, manifest))
    }

    /// All images, the newest first.
    pub async fn list(&self) -> Result<Vec<Image>> {
        let mut images = Vec::new();
        for file in self.file_names(IMAGES).await? {
            if let Some(digest) = file.strip_suffix(".json").and_then(Digest::from_digits)
                && let Some(manifest) = self.manifest(&digest).await?
            {
                images.push(Image { digest, names: Vec::new(), manifest });
            }
        }
        for name in self
            .file_names(NAMES)
            .await?
            .iter()
            // An interrupted import can leave a temporary file.
            .filter(|file| !file.starts_with('.'))
            .map(|file| name_of(file))
        {
            let digest = self.digest_of(&name).await?;
            if let Some(image) = images.iter_mut().find(|image| Some(&image.digest) == digest.as_ref()) {
                image.names.push(name);
            }
        }
        images.sort_by_key(|image| std::cmp::Reverse(image.manifest.imported_unix_ms));
        Ok(images)
    }

    /// Locks an image until the connection ends. Returns false if it is locked and `waits` is not set.
    pub(crate) async fn lock(&self, digest: &Digest, waits: bool) -> Result<bool> {
        let file = self.fs.open_for_writing(format!("{IMAGES}/lock")).await?;
        let owner = LockOwner { inode: file.metadata().await?.inode, family: LockFamily::Posix, owner: 1 };
        file.close().await?;
        // Otherwise any user could block imports with a lock.
        self.fs.set_mode(format!("{IMAGES}/lock"), 0o600).await?;
        // Each image has one byte of the file.
        let byte = u64::from_str_radix(&digest.digits()[..15], 16)?;
        let lock = FileLock {
            range: LockRange { first: byte, last: byte },
            mode: LockMode::Exclusive,
            pid: std::process::id(),
        };
        match self.fs.client().lock(owner, lock, waits, std::future::pending()).await {
            Err(LockError::Conflict) => Ok(false),
            locked => Ok(locked.map(|_| true)?),
        }
    }
}
