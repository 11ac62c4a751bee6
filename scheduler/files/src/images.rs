//! The image store, accessed without a mount. `scheduler_job::store` describes its layout.

use crate::storage::Storage;
use crate::{discovered, optional, user_of};
use anyhow::{Context as _, Result};
use firefly_context::Context;
use firefly_proto::scheduler::Container;
use scheduler_job::mount_points;
use scheduler_job::store::{
    Digest, IMAGES, Manifest, NAMES, Store, candidates, damaged, located, name_of, name_path, normalise,
    personal, unknown,
};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// An image in the store.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Image {
    pub digest: Digest,
    pub names: Vec<String>,
    pub manifest: Manifest,
    /// Whether only its owner may use it. A node of release 0.5.0 does not send this.
    #[serde(default)]
    pub is_private: bool,
}

impl Image {
    /// The user whose private directory has it.
    pub(crate) fn private_to(&self) -> Option<&str> {
        self.is_private.then_some(&self.manifest.owner)
    }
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
    let can_connect = !context.cluster.cluster_id.is_empty();
    let mounted = mounted_store(context).await?.filter(|store| !(can_connect && store.denies(&user)));
    let (digest, manifest) = match mounted {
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

    async fn file_names(&self, dir: impl AsRef<Path>) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for storage in self.storages() {
            let entries = optional(storage.read_dir(dir.as_ref()).await)?.unwrap_or_default();
            names.extend(entries.into_iter().filter_map(|(name, _)| name.into_string().ok()));
        }
        Ok(names)
    }

    /// The first of these files that exists.
    async fn read(&self, paths: &[PathBuf]) -> Result<Option<Vec<u8>>> {
        for storage in self.storages() {
            for path in paths {
                if let Some(contents) = optional(storage.read(path).await)? {
                    return Ok(Some(contents));
                }
            }
        }
        Ok(None)
    }

    async fn digest_of(&self, name: &str, private_to: Option<&str>) -> Result<Option<Digest>> {
        let text = self.read(&[located(private_to, name_path(name).map_err(anyhow::Error::msg)?)]).await?;
        Ok(text.and_then(|text| parse_digest(&text)))
    }

    pub(crate) async fn manifest(&self, paths: &[PathBuf]) -> Result<Option<Manifest>> {
        let damaged = || format!("the record {} is damaged", paths[0].display());
        self.read(paths).await?.map(|text| serde_json::from_slice(&text).with_context(damaged)).transpose()
    }

    /// The image with this normalised name or digest.
    async fn find(&self, name: &str, user: &str) -> Result<(Digest, Manifest)> {
        let digest = match Digest::parse(name) {
            Some(digest) => Some(digest),
            None => {
                let own = match name_path(&personal(user, name)) {
                    Ok(path) => self.read(&candidates(user, path)).await?,
                    Err(_) => None,
                };
                match own {
                    Some(text) => Some(parse_digest(&text).with_context(|| damaged(name))?),
                    None => self.digest_of(name, None).await?,
                }
            }
        };
        let digest = digest.with_context(|| unknown(name))?;
        let manifest = self.manifest(&candidates(user, digest.path("json"))).await?;
        Ok((digest, manifest.with_context(|| unknown(name))?))
    }

    /// `None` for the shared images, and then each user who has a private directory.
    pub(crate) async fn directories(&self) -> Result<Vec<Option<String>>> {
        let files = self.file_names(IMAGES).await?;
        let users = files.iter().filter_map(|file| file.strip_prefix('@')).map(|file| Some(name_of(file)));
        Ok([None].into_iter().chain(users).collect())
    }

    /// All images that the caller may read, the newest first.
    pub async fn list(&self) -> Result<Vec<Image>> {
        let is_denied = |error: &anyhow::Error| {
            error
                .downcast_ref::<std::io::Error>()
                .is_some_and(|error| error.kind() == ErrorKind::PermissionDenied)
        };
        let mut images: Vec<Image> = Vec::new();
        for user in self.directories().await? {
            let user = user.as_deref();
            let files = match self.file_names(located(user, IMAGES)).await {
                Err(error) if user.is_some() && is_denied(&error) => continue,
                files => files?,
            };
            for file in files {
                if let Some(digest) = file.strip_suffix(".json").and_then(Digest::from_digits)
                    && let Some(manifest) = self.manifest(&[located(user, digest.path("json"))]).await?
                {
                    images.push(Image { digest, names: Vec::new(), manifest, is_private: user.is_some() });
                }
            }
            // An interrupted import can leave a temporary file.
            for file in
                self.file_names(located(user, NAMES)).await?.iter().filter(|file| !file.starts_with('.'))
            {
                let name = name_of(file);
                let digest = self.digest_of(&name, user).await?;
                // A private name may stand for a shared image.
                let is_meant = |image: &&mut Image| {
                    Some(&image.digest) == digest.as_ref() && [None, user].contains(&image.private_to())
                };
                if let Some(image) = images.iter_mut().rfind(is_meant) {
                    image.names.push(name);
                }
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
