//! The import of an image into the store: once for each digest, and completely or not at all.

use crate::convert::to_squashfs;
use crate::scratch::{Scratch, interruptible};
use crate::source::Source;
use crate::{Image, Images, ImportOptions, optional};
use anyhow::{Context as _, Result};
use firefly_types::ByteSize;
use fs3_vfs::copy::Progress;
use scheduler_job::store::{Digest, IMAGES, Manifest, NAMES, name_path};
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
            self.add(&source.digest, source.name(options), entrypoint, convert, progress).await
        };
        self.tidy_after(imported).await.with_context(|| format!("cannot import {}", options.source))
    }

    /// Runs an import, and then removes what it and killed ones have left.
    pub(crate) async fn tidy_after(&self, import: impl Future<Output = Result<Image>>) -> Result<Image> {
        let (imported, swept) = (interruptible(import).await, self.remove_incomplete().await);
        imported.and_then(|image| swept.map(|()| image))
    }

    /// Names an image. If the store lacks it, `convert` supplies its file and its manifest first. `entrypoint`
    /// completes a manifest of release 0.3.0.
    pub(crate) async fn add(
        &self,
        digest: &Digest,
        name: String,
        entrypoint: Option<Vec<String>>,
        convert: impl Future<Output = Result<(PathBuf, Manifest)>>,
        progress: Progress<'_>,
    ) -> Result<Image> {
        let name_file = name_path(&name).map_err(anyhow::Error::msg)?;
        self.storage.create_layout(&[IMAGES, NAMES]).await?;
        if !self.lock(digest, false).await? {
            eprintln!("ff: waiting for another import of this image");
            self.lock(digest, true).await?;
        }
        let manifest = match self.stored(digest).await? {
            Some(mut manifest) => {
                eprintln!("ff: the cluster already has this image");
                if manifest.entrypoint.is_none() && entrypoint.is_some() {
                    manifest.entrypoint = entrypoint;
                    self.publish(digest, &digest.path("json"), &serde_json::to_vec(&manifest)?).await?;
                }
                manifest
            }
            None => {
                let (file, manifest) = convert.await?;
                eprintln!("ff: storing {}", ByteSize(manifest.bytes));
                self.upload(digest, &file, &manifest, progress).await?;
                manifest
            }
        };
        self.publish(digest, &name_file, digest.to_string().as_bytes()).await?;
        // A machine that mounts only the shared directory would still find the old image under this name.
        if let Some(earlier) = &self.earlier
            && let Err(error) = optional(earlier.remove_file(&name_file).await)
        {
            eprintln!("ff: warning: {error}; machines without fs3 still find the old image under this name");
        }
        Ok(Image { digest: digest.clone(), names: vec![name], manifest })
    }

    /// The manifest of an image that is complete in the place of new images.
    pub(crate) async fn stored(&self, digest: &Digest) -> Result<Option<Manifest>> {
        let is_complete = self.has(digest, "squashfs").await? && self.has(digest, "json").await?;
        Ok(self.manifest(digest).await?.filter(|_| is_complete))
    }

    async fn has(&self, digest: &Digest, extension: &str) -> Result<bool> {
        Ok(optional(self.storage.attributes(digest.path(extension)).await)?.is_some())
    }

    async fn upload(
        &self,
        digest: &Digest,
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
        self.storage.rename(&uploaded, &digest.path("squashfs")).await?;
        self.publish(digest, &digest.path("json"), &serde_json::to_vec(manifest)?).await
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
                if !self.has(&digest, "json").await? {
                    optional(self.storage.remove_file(digest.path("squashfs")).await)?;
                }
                optional(self.storage.remove_all(digest.path(UPLOAD)).await)?;
            }
        }
        Ok(())
    }
}
