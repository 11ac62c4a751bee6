//! The image store, accessed without a mount. `scheduler_job::store` describes its layout.

use crate::storage::Storage;
use crate::{discovered, optional, user_of};
use anyhow::{Context as _, Result};
use firefly_context::Context;
use firefly_proto::scheduler::Container;
use scheduler_job::mount_points;
use scheduler_job::store::{
    Digest, IMAGES, Manifest, NAMES, Store, damaged, name_of, name_path, normalise, personal, unknown,
};
use std::collections::BTreeSet;
use std::path::Path;

/// An image in the store.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Image {
    pub digest: Digest,
    pub names: Vec<String>,
    pub manifest: Manifest,
}

/// A connection to the store.
pub struct Images {
    /// The place of new images.
    pub(crate) storage: Storage,
    /// The shared directory with the images from before fs3 was added. A file in `storage` hides its namesake here.
    pub(crate) earlier: Option<Storage>,
}

/// The name under which the store knows an image that a user has named.
pub fn image_name(text: &str) -> String {
    let path = std::path::absolute(text).ok().filter(|_| text.starts_with("./") || text.starts_with("../"));
    path.map_or_else(|| normalise(text), |path| path.display().to_string())
}

fn parse_digest(text: &[u8]) -> Option<Digest> {
    Digest::parse(std::str::from_utf8(text).ok()?)
}

/// The store as this machine has it mounted, unless a connection would see more of it. A job's token gives no access to
/// files, but the job has its node's mounts.
async fn mounted_store(context: &Context) -> Result<Option<Store>> {
    let cluster = discovered(context).await?.cluster;
    let shared_dir = cluster.shared_dir.as_deref();
    if context.cluster.cluster_id.is_empty() {
        let mounts =
            std::env::var(scheduler_job::variables::MOUNT_SOURCE).map(|source| mount_points(&source));
        return Ok(Store::find(mounts.unwrap_or_default(), shared_dir.filter(|dir| dir.exists())));
    }
    Ok(Store::find(mount_points(&cluster.mount_source()), shared_dir).filter(Store::has_mount))
}

/// Whether an image has ever been imported, as far as this machine can see the file system.
pub async fn has_images(context: &Context) -> Result<bool> {
    if let Some(store) = mounted_store(context).await? {
        let shared_dir = discovered(context).await?.cluster.shared_dir;
        return Ok(store.has_mount() || shared_dir.is_some_and(|dir| dir.join(IMAGES).is_dir()));
    }
    if context.cluster.cluster_id.is_empty() {
        return Ok(false);
    }
    let images = Images::open(context).await?;
    let (found, closed) = (images.file_names(IMAGES).await, images.close().await);
    Ok(!closed.and(found)?.is_empty())
}

/// Whether this machine has no way to read the store. A laptop does not mount the shared directory.
async fn is_out_of_reach(context: &Context) -> Result<bool> {
    let cluster = discovered(context).await?.cluster;
    let lacks_mount = !cluster.has_file_system() && cluster.shared_dir.is_some_and(|dir| !dir.exists());
    Ok(context.cluster.cluster_id.is_empty() || lacks_mount)
}

/// Sets a container's digest to the image that its name stands for now, unless it has one.
pub async fn resolve(context: &Context, container: &mut Container) -> Result<()> {
    container.image = image_name(&container.image);
    let wanted = if container.digest.is_empty() { &container.image } else { &container.digest };
    let user = user_of(context).await?;
    let (digest, manifest) = match mounted_store(context).await? {
        Some(store) => store.resolve(wanted, &user).map_err(anyhow::Error::msg)?,
        // The node reports a digest that does not exist.
        None if is_out_of_reach(context).await? => {
            let digest = Digest::parse(wanted).with_context(|| {
                let fix = match &context.cluster.shared_dir {
                    Some(dir) => format!("mount {}", dir.display()),
                    None => format!(
                        "run `ff login`, copy the cluster's cluster.toml to {}",
                        context.state.display()
                    ),
                };
                format!("cannot look up the image {wanted}: {fix}, or give the image's digest")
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
        let (storage, earlier) = Storage::open(&discovered(context).await?, "ff image").await?;
        Ok(Self { storage, earlier })
    }

    /// Connects for changes. Nodes mount what is in the store, so this requires root's rights there.
    pub async fn open_as_root(context: &Context) -> Result<Self> {
        let Self { storage, earlier } = Self::open(context).await?;
        Ok(Self { storage: storage.as_root(), earlier })
    }

    /// Ends the connection, and releases its locks.
    pub async fn close(self) -> Result<()> {
        self.storage.close().await
    }

    pub(crate) fn storages(&self) -> impl DoubleEndedIterator<Item = &Storage> {
        std::iter::once(&self.storage).chain(&self.earlier)
    }

    async fn file_names(&self, dir: &str) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for storage in self.storages() {
            let entries = optional(storage.read_dir(dir).await)?.unwrap_or_default();
            names.extend(entries.into_iter().filter_map(|(name, _)| name.into_string().ok()));
        }
        Ok(names)
    }

    async fn read(&self, path: &Path) -> Result<Option<Vec<u8>>> {
        for storage in self.storages() {
            if let Some(contents) = optional(storage.read(path).await)? {
                return Ok(Some(contents));
            }
        }
        Ok(None)
    }

    async fn digest_of(&self, name: &str) -> Result<Option<Digest>> {
        let text = self.read(&name_path(name).map_err(anyhow::Error::msg)?).await?;
        Ok(text.and_then(|text| parse_digest(&text)))
    }

    pub(crate) async fn manifest(&self, digest: &Digest) -> Result<Option<Manifest>> {
        let text = self.read(&digest.path("json")).await?;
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
                    Ok(path) => self.read(&path).await?,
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
        lock_in(&self.storage, digest, waits).await
    }
}

/// Each image has one byte of the lock file.
pub(crate) async fn lock_in(storage: &Storage, digest: &Digest, waits: bool) -> Result<bool> {
    storage.lock(&format!("{IMAGES}/lock"), u64::from_str_radix(&digest.digits()[..15], 16)?, waits).await
}
