//! The downloaded layers of an image, and the directories from which other tools read them.
//!
//! Archives often declare the wrong compression, and skopeo passes that on. So the manifest is written here, from the
//! layers' content.

use crate::ImportOptions;
use crate::download::download;
use crate::scratch::Scratch;
use crate::source::{magic, sha256};
use crate::tools::{finish, spawn, tool};
use anyhow::{Context as _, Result, bail, ensure};
use scheduler_job::store::Digest;
use serde_json::{Value, json};
use std::fs;
use std::path::{Component, Path, PathBuf};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

const MEDIA_TYPE: &str = "application/vnd.oci.image";
const ZSTD: &str = "layer.v1.tar+zstd";
const UNCOMPRESSED: &str = "layer.v1.tar";
/// Every file counts with at least this size, so that the limit also bounds their number.
const MIN_FILE_BYTES: u64 = 4096;

struct Layer {
    path: PathBuf,
    digest: Digest,
    /// The digest without compression.
    diff_id: Digest,
    kind: &'static str,
}

/// An image on the local disk.
pub(crate) struct Layers<'a> {
    config: &'a [u8],
    layers: Vec<Layer>,
    download: PathBuf,
}

fn parse_digest(value: &Value) -> Result<Digest> {
    value.as_str().and_then(Digest::parse).context("a digest is not SHA-256")
}

fn descriptor(kind: &str, digest: &Digest, size: u64) -> Value {
    json!({ "mediaType": format!("{MEDIA_TYPE}.{kind}"), "digest": digest.to_string(), "size": size })
}

/// Stores a blob, and returns its descriptor.
fn write_blob(dir: &Path, kind: &str, content: &[u8]) -> Result<Value> {
    let digest = sha256(content)?;
    fs::write(dir.join(digest.digits()), content)?;
    Ok(descriptor(kind, &digest, content.len() as u64))
}

impl<'a> Layers<'a> {
    /// Downloads the image that has this configuration.
    pub(crate) async fn download(
        reference: &str,
        config: &'a [u8],
        options: &ImportOptions,
        scratch: &Scratch,
    ) -> Result<Self> {
        let download = download(reference, options, scratch).await?;
        let blob = |digest: &Digest| download.join("blobs/sha256").join(digest.digits());
        let read = |path: PathBuf| anyhow::Ok(serde_json::from_slice::<Value>(&fs::read(path)?)?);
        let follow = |descriptor: &Value| read(blob(&parse_digest(&descriptor["digest"])?));
        let manifest = follow(&read(download.join("index.json"))?["manifests"][0])?;
        let diff_ids = serde_json::from_slice::<Value>(config)?["rootfs"]["diff_ids"].clone();
        let is_same = follow(&manifest["config"])?["rootfs"]["diff_ids"] == diff_ids;
        ensure!(is_same, "the image has changed during the import: try again");
        let [descriptors, diff_ids] =
            [&manifest["layers"], &diff_ids].map(|list| list.as_array().map_or(&[][..], Vec::as_slice));
        // umoci compares each layer with its digest in the configuration, but accepts missing layers.
        ensure!(descriptors.len() == diff_ids.len(), "its layers do not match its configuration");
        let mut layers = Vec::new();
        for (descriptor, diff_id) in descriptors.iter().zip(diff_ids) {
            let digest = parse_digest(&descriptor["digest"])?;
            let kind = match magic(&blob(&digest))? {
                [0x1f, 0x8b, ..] => "layer.v1.tar+gzip",
                [0x28, 0xb5, 0x2f, 0xfd] => ZSTD,
                _ => UNCOMPRESSED,
            };
            layers.push(Layer { path: blob(&digest), digest, diff_id: parse_digest(diff_id)?, kind });
        }
        Ok(Self { config, layers, download })
    }

    /// Links the blobs into a new directory, and returns the manifest.
    fn link_blobs(&self, dir: &Path) -> Result<Vec<u8>> {
        fs::create_dir_all(dir)?;
        let mut layers = Vec::new();
        for Layer { path, digest, kind, .. } in &self.layers {
            let link = dir.join(digest.digits());
            // An image can have the same layer twice.
            if !link.exists() {
                std::os::unix::fs::symlink(path, link)?;
            }
            layers.push(descriptor(kind, digest, path.metadata()?.len()));
        }
        Ok(serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": format!("{MEDIA_TYPE}.manifest.v1+json"),
            "config": write_blob(dir, "config.v1+json", self.config)?,
            "layers": layers,
        }))?)
    }

    /// Creates a directory in skopeo's `dir:` format, which keeps the image's digest. Its layers are symbolic links.
    pub(crate) fn to_dir(&self, dir: &Path) -> Result<()> {
        let manifest = self.link_blobs(dir)?;
        Ok(fs::write(dir.join("manifest.json"), manifest)?)
    }

    /// Creates an OCI directory whose only tag is `image`.
    pub(crate) fn to_oci(&self, dir: &Path) -> Result<()> {
        let blobs = dir.join("blobs/sha256");
        let mut manifest = write_blob(&blobs, "manifest.v1+json", &self.link_blobs(&blobs)?)?;
        manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": "image" });
        fs::write(
            dir.join("index.json"),
            json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string(),
        )?;
        Ok(fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion": "1.0.0"}"#)?)
    }

    /// Decompresses the layers that umoci 0.4 cannot read.
    pub(crate) async fn decompress_zstd(&mut self, options: &ImportOptions, scratch: &Scratch) -> Result<()> {
        let mut bytes = 0;
        fs::create_dir(scratch.own("decompressed"))?;
        for layer in self.layers.iter_mut().filter(|layer| layer.kind == ZSTD) {
            let (mut zstd, path) = (tool("zstd"), scratch.own("decompressed").join(layer.diff_id.digits()));
            let mut child = spawn(zstd.args(["--decompress", "--stdout"]).arg(&layer.path))?;
            let content = child.stdout.take().context("zstd has no output")?;
            let mut content =
                BufReader::with_capacity(1 << 20, content.take(options.max_size.0.saturating_add(1)));
            let mut file = tokio::fs::File::create(&path).await?;
            bytes += tokio::io::copy_buf(&mut content, &mut file).await?;
            file.flush().await?;
            options.check_size(bytes)?;
            finish(&zstd, child).await.context("a layer is damaged")?;
            (layer.path, layer.digest, layer.kind) = (path, layer.diff_id.clone(), UNCOMPRESSED);
        }
        Ok(())
    }

    /// Returns the unpacked size, and refuses paths that leave the image. umoci would move them inside it.
    pub(crate) async fn check(&self, options: &ImportOptions) -> Result<u64> {
        let mut bytes = 0_u64;
        for layer in &self.layers {
            let mut command = tool("tar");
            // Without `--absolute-names`, tar would warn about each such path.
            command.args(["--list", "--verbose", "--numeric-owner", "--absolute-names", "--warning=none"]);
            let mut child = spawn(command.args(["--quoting-style=c", "--file"]).arg(&layer.path))?;
            let mut lines = BufReader::new(child.stdout.take().context("tar has no output")?).lines();
            while let Some(line) = lines.next_line().await? {
                bytes = bytes.saturating_add(entry_size(&line)?.max(MIN_FILE_BYTES));
                options.check_size(bytes)?;
            }
            let ended = child.wait_with_output().await?;
            let errors = String::from_utf8_lossy(&ended.stderr);
            let cause = errors.lines().find(|line| !line.is_empty()).unwrap_or("tar has failed");
            // Some builders omit the padding after the last file. umoci detects a layer that is really truncated.
            let is_unpadded = cause == "tar: Unexpected EOF in archive";
            ensure!(ended.status.success() || is_unpadded, "a layer is damaged: {cause}");
        }
        Ok(bytes)
    }

    /// Frees the disk space.
    pub(crate) fn remove(self, scratch: &Scratch) -> Result<()> {
        scheduler_job::remove_tree(&self.download)?;
        Ok(scheduler_job::remove_tree(&scratch.own("decompressed"))?)
    }
}

/// The size in a line such as `-rw-r--r-- 0/0 12 2026-01-01 00:00 "name"`. Fails if the name leaves the image.
fn entry_size(line: &str) -> Result<u64> {
    let name = line.split_once('"').map_or("", |(_, rest)| rest);
    let name = name.split("\" -> \"").next().unwrap_or_default();
    for path in name.trim_end_matches('"').split("\" link to \"") {
        if Path::new(path).components().any(|part| part == Component::ParentDir) {
            bail!("a layer has a path outside the image's root: \"{path}\"");
        }
    }
    // A device has its numbers there.
    Ok(line.split_whitespace().nth(2).and_then(|size| size.parse().ok()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_symbolic_links_may_contain_a_parent_directory() {
        let size = |rest: &str| entry_size(&format!("-rw-r--r-- 0/0   12 2026-01-01 00:00 {rest}")).ok();
        assert_eq!(size(r#""a/b..c""#), Some(12));
        assert_eq!(size(r#""a/b" -> "../c""#), Some(12));
        assert_eq!(size(r#""a/../../b""#), None);
        assert_eq!(size(r#""a" link to "../../etc/shadow""#), None);
    }
}
