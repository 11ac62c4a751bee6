//! The import of an image into the store: once for each digest, and completely or not at all.

use crate::convert::Source;
use crate::scratch::{Scratch, interruptible};
use crate::{Image, Images, create_layout, optional};
use anyhow::{Context as _, Result};
use firefly_types::ByteSize;
use fs3_vfs::Replace;
use fs3_vfs::copy::{self, Progress, Request};
use scheduler_job::store::{Digest, IMAGES, Manifest, NAMES, name_path};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The extension of the directory on fs3 that an upload goes to.
const UPLOAD: &str = "upload";

/// How to import an image.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// A registry's reference, or the path of a file or directory.
    pub source: String,
    /// By default, it follows from the source.
    pub name: Option<String>,
    /// Allows a registry without a valid certificate.
    pub insecure: bool,
    /// The limit on the unpacked size.
    pub max_size: ByteSize,
    /// The time after which a registry that sends nothing is given up.
    pub timeout: Duration,
}

impl Images {
    /// Imports an image, unless the store has it, and gives it its name. `progress` reports the upload.
    pub async fn import(&self, options: &ImportOptions, progress: Progress<'_>) -> Result<Image> {
        let scratch = Scratch::create()?;
        let inspected = interruptible(Source::inspect(options, scratch.path())).await;
        let imported = async {
            let source = inspected?;
            let convert = source.to_squashfs(options, scratch.path());
            self.add(&source.digest, source.name(options), convert, progress).await
        };
        self.tidy_after(imported).await.with_context(|| format!("cannot import {}", options.source))
    }

    /// Runs an import, and then removes what it and killed ones have left on fs3.
    pub(crate) async fn tidy_after(&self, import: impl Future<Output = Result<Image>>) -> Result<Image> {
        let (imported, swept) = (interruptible(import).await, self.remove_incomplete().await);
        imported.and_then(|image| swept.map(|()| image))
    }

    /// Names an image. If the store lacks it, `convert` supplies its file and its manifest first.
    pub(crate) async fn add(
        &self,
        digest: &Digest,
        name: String,
        convert: impl Future<Output = Result<(PathBuf, Manifest)>>,
        progress: Progress<'_>,
    ) -> Result<Image> {
        let name_file = name_path(&name).map_err(anyhow::Error::msg)?;
        create_layout(&self.fs, &[IMAGES, NAMES]).await?;
        if !self.lock(digest, false).await? {
            eprintln!("ff: waiting for another import of this image");
            self.lock(digest, true).await?;
        }
        let has_file = optional(self.fs.metadata(digest.path("squashfs")).await)?.is_some();
        let manifest = match self.manifest(digest).await?.filter(|_| has_file) {
            Some(manifest) => {
                eprintln!("ff: the cluster already has this image");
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
        Ok(Image { digest: digest.clone(), names: vec![name], manifest })
    }

    async fn upload(
        &self,
        digest: &Digest,
        file: &Path,
        manifest: &Manifest,
        progress: Progress<'_>,
    ) -> Result<()> {
        let uploaded = digest.path(UPLOAD).join("image");
        self.fs.create_dir_all(digest.path(UPLOAD), 0o700).await?;
        copy::put(
            &self.fs,
            &Request { paths: vec![(file.into(), uploaded.clone())], resume: false },
            progress,
        )
        .await?;
        // Nodes with a key that squashes root must be able to read it.
        self.fs.set_mode(&uploaded, 0o444).await?;
        self.fs.rename(&uploaded, digest.path("squashfs"), Replace::Yes).await?;
        self.publish(digest, &digest.path("json"), &serde_json::to_vec(manifest)?).await
    }

    /// Creates or replaces a small file, which is never writable by others.
    async fn publish(&self, digest: &Digest, path: &Path, contents: &[u8]) -> Result<()> {
        let staged = digest.path(UPLOAD).join("record");
        self.fs.create_dir_all(digest.path(UPLOAD), 0o700).await?;
        // An interrupted import may have left a read-only file.
        optional(self.fs.remove_file(&staged).await)?;
        self.fs.write(&staged, contents).await?;
        self.fs.set_mode(&staged, 0o444).await?;
        self.fs.rename(&staged, path, Replace::Yes).await?;
        Ok(self.fs.client().sync_directories().await?)
    }

    async fn remove_incomplete(&self) -> Result<()> {
        for file in self.file_names(IMAGES).await? {
            if let Some((digits, UPLOAD)) = file.split_once('.')
                && let Some(digest) = Digest::from_digits(digits)
                && self.lock(&digest, false).await?
            {
                if self.manifest(&digest).await?.is_none() {
                    optional(self.fs.remove_file(digest.path("squashfs")).await)?;
                }
                optional(self.fs.remove_all(digest.path(UPLOAD)).await)?;
            }
        }
        Ok(())
    }
}
