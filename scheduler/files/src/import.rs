//! The import of an image into the store: once for each digest, and completely or not at all.

use crate::convert::to_squashfs;
use crate::scratch::{Scratch, interruptible};
use crate::source::Source;
use crate::{Image, Images, ImportOptions, optional};
use anyhow::{Context as _, Result};
use firefly_types::ByteSize;
use fs3_vfs::copy::Progress;
use scheduler_job::store::{Digest, IMAGES, Manifest, NAMES, located, name_path};
use std::path::{Path, PathBuf};

/// The extension of the directory that an upload goes to.
const UPLOAD: &str = "upload";

impl Images {
    /// Imports an image, unless the store has it, and gives it its name. `progress` reports the upload.
    pub async fn import(&self, options: &ImportOptions, progress: Progress<'_>) -> Result<Image> {
        let scratch = Scratch::create()?;
        let inspected = interruptible(Source::inspect(options, &scratch)).await;
        let imported = async {
            let source = inspected?;
            let convert = to_squashfs(&source, options, &scratch);
            let entrypoint = source.manifest.entrypoint.clone();
            self.add(&source.digest, source.name(options), None, entrypoint, convert, progress).await
        };
        self.tidy_after(imported).await.with_context(|| format!("cannot import {}", options.source))
    }

    /// Runs an import, and then removes what it and killed ones have left.
    pub(crate) async fn tidy_after(&self, import: impl Future<Output = Result<Image>>) -> Result<Image> {
        let (imported, swept) = (interruptible(import).await, self.remove_incomplete().await);
        imported.and_then(|image| swept.map(|()| image))
    }

    /// Creates the directory for a user's private images. It belongs to root, because nodes mount what is in it.
    pub(crate) async fn create_private_directory(&self, user: &str, uid: u32) -> Result<()> {
        let dir = located(Some(user), IMAGES);
        self.storage.create_dir_all(&dir, 0o700).await?;
        if let Err(error) = self.storage.admit_only(&dir, uid).await {
            // The user could not read an empty directory that stays, and so could not look up any name.
            let _ = self.storage.remove_dir(&dir).await;
            return Err(error)
                .context("a private image needs POSIX ACLs; to let all users read it, pass --share");
        }
        Ok(self.storage.create_dir_all(located(Some(user), NAMES), 0o755).await?)
    }

    /// Names an image. If the store lacks it, `convert` supplies its file and its manifest first. What is new goes into
    /// the directory of `private_to`, if that is given. `entrypoint` completes a manifest that lacks it.
    pub(crate) async fn add(
        &self,
        digest: &Digest,
        name: String,
        private_to: Option<&str>,
        entrypoint: Option<Vec<String>>,
        convert: impl Future<Output = Result<(PathBuf, Manifest)>>,
        progress: Progress<'_>,
    ) -> Result<Image> {
        let name_file = located(private_to, name_path(&name).map_err(anyhow::Error::msg)?);
        self.storage.create_layout(&[IMAGES, NAMES]).await?;
        if !self.lock(digest, false).await? {
            eprintln!("ff: waiting for another import of this image");
            self.lock(digest, true).await?;
        }
        let (manifest, is_private) = match self.stored(digest, private_to).await? {
            Some((mut manifest, is_private)) => {
                eprintln!("ff: the cluster already has this image");
                if !is_private && manifest.entrypoint.is_none() && entrypoint.is_some() {
                    manifest.entrypoint = entrypoint;
                    self.publish(digest, &digest.path("json"), &serde_json::to_vec(&manifest)?).await?;
                }
                (manifest, is_private)
            }
            None => {
                let (file, manifest) = convert.await?;
                eprintln!("ff: storing {}", ByteSize(manifest.bytes));
                self.upload(digest, private_to, &file, &manifest, progress).await?;
                (manifest, private_to.is_some())
            }
        };
        self.publish(digest, &name_file, digest.to_string().as_bytes()).await?;
        // A machine that mounts only the shared directory would still find the old image under this name.
        if let Some(earlier) = &self.earlier
            && let Err(error) = optional(earlier.remove_file(&name_file).await)
        {
            eprintln!("ff: warning: {error}; machines without fs3 still find the old image under this name");
        }
        Ok(Image { digest: digest.clone(), names: vec![name], manifest, is_private })
    }

    /// The manifest of an image that is complete in the place of new images, and whether it is private. Only the shared
    /// images and those of `private_to` count, because knowing a digest gives no right to an image.
    pub(crate) async fn stored(
        &self,
        digest: &Digest,
        private_to: Option<&str>,
    ) -> Result<Option<(Manifest, bool)>> {
        for user in [None].into_iter().chain(private_to.map(Some)) {
            if self.has(digest, user, "squashfs").await? && self.has(digest, user, "json").await? {
                let manifest = self.manifest(&[located(user, digest.path("json"))]).await?;
                return Ok(manifest.map(|manifest| (manifest, user.is_some())));
            }
        }
        Ok(None)
    }

    async fn has(&self, digest: &Digest, private_to: Option<&str>, extension: &str) -> Result<bool> {
        Ok(optional(self.storage.attributes(located(private_to, digest.path(extension))).await)?.is_some())
    }

    async fn upload(
        &self,
        digest: &Digest,
        private_to: Option<&str>,
        file: &Path,
        manifest: &Manifest,
        progress: Progress<'_>,
    ) -> Result<()> {
        let uploaded = digest.path(UPLOAD).join("image");
        self.storage.create_dir_all(digest.path(UPLOAD), 0o700).await?;
        // A killed import may have left a part of the file.
        optional(self.storage.remove_file(&uploaded).await)?;
        self.storage.put(vec![(file.into(), uploaded.clone())], progress).await?;
        // Nodes with a key that squashes root must be able to read it.
        self.storage.set_mode(&uploaded, 0o444).await?;
        let [image, record] =
            ["squashfs", "json"].map(|extension| located(private_to, digest.path(extension)));
        self.storage.rename(&uploaded, &image).await?;
        self.publish(digest, &record, &serde_json::to_vec(manifest)?).await
    }

    /// Creates or replaces a small file, which is never writable by others.
    async fn publish(&self, digest: &Digest, path: &Path, contents: &[u8]) -> Result<()> {
        let staged = digest.path(UPLOAD).join("record");
        self.storage.create_dir_all(digest.path(UPLOAD), 0o700).await?;
        // An interrupted import may have left a read-only file.
        optional(self.storage.remove_file(&staged).await)?;
        self.storage.write(&staged, contents).await?;
        self.storage.set_mode(&staged, 0o444).await?;
        Ok(self.storage.rename(&staged, path).await?)
    }

    async fn remove_incomplete(&self) -> Result<()> {
        for (file, _) in optional(self.storage.read_dir(IMAGES).await)?.unwrap_or_default() {
            if let Some((digits, UPLOAD)) = file.to_string_lossy().split_once('.')
                && let Some(digest) = Digest::from_digits(digits)
                && self.lock(&digest, false).await?
            {
                for user in self.directories().await? {
                    if !self.has(&digest, user.as_deref(), "json").await? {
                        optional(
                            self.storage.remove_file(located(user.as_deref(), digest.path("squashfs"))).await,
                        )?;
                    }
                }
                optional(self.storage.remove_all(digest.path(UPLOAD)).await)?;
            }
        }
        Ok(())
    }
}
