//! The source of an import: a registry, an archive, an OCI directory or a squashfs file.

use crate::download::{Retries, skopeo, stalled, with_hint};
use crate::scratch::Scratch;
use crate::tools::{Role, output, tool};
use crate::{ImportOptions, enroot};
use anyhow::{Context as _, Result, ensure};
use scheduler_job::store::{Digest, Manifest, reference};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::time::timeout;

const SQUASHFS_MAGIC: [u8; 4] = *b"hsqs";

/// An image outside the cluster.
pub(crate) struct Source {
    pub(crate) digest: Digest,
    default_name: String,
    /// Without the size and the time.
    pub(crate) manifest: Manifest,
    pub(crate) kind: Kind,
}

pub(crate) enum Kind {
    Squashfs(PathBuf),
    /// A reference for skopeo, and the text of the image's configuration.
    Layers(String, Vec<u8>),
}

pub(crate) fn sha256(mut from: impl Read) -> Result<Digest> {
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; 1 << 20]);
    while let length @ 1.. = from.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    let digits = firefly_types::secret::to_hex(&hash.finalize());
    Digest::from_digits(&digits).context("invalid digest")
}

/// The first four bytes of a file, or zeros if it has fewer.
pub(crate) fn magic(path: &Path) -> Result<[u8; 4]> {
    let (mut file, mut magic) = (std::fs::File::open(path)?, [0; 4]);
    Ok(file.read_exact(&mut magic).map_or([0; 4], |()| magic))
}

/// The path and the tag in `PATH[:TAG]`. `None` if the text is a registry's reference.
fn local_path(text: &str) -> Option<(&str, Option<&str>)> {
    let is_path = |text: &str| {
        text.starts_with(['/', '.'])
            || [".tar", ".sqsh", ".squashfs"].iter().any(|end| text.ends_with(end))
            || Path::new(text).is_file()
            // Other directories may happen to be named like an image.
            || Path::new(text).join("oci-layout").is_file()
    };
    let mut tagged = text.match_indices(':').map(|(at, _)| (&text[..at], Some(&text[at + 1..])));
    // A file that happens to be named like an image must not hide the registry's.
    let is_image = |path: &str| path.contains(['/', '.']) && is_path(path) && Path::new(path).exists();
    let tagged = tagged.find(|(path, _)| is_image(path)).filter(|_| !Path::new(text).exists());
    tagged.or_else(|| is_path(text).then_some((text, None)))
}

/// skopeo refuses a tag beside a digest. As with Docker, the digest counts.
fn without_redundant_tag(reference: &str) -> String {
    let Some((name, digest)) = reference.split_once('@') else { return reference.to_owned() };
    let name = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);
    format!("{name}@{digest}")
}

/// skopeo's name for the format of an archive. Many archives have both formats.
async fn archive_transport(path: &Path, tag: Option<&str>) -> Result<&'static str> {
    let listing = output(tool("tar").arg("-tf").arg(path)).await;
    let listing = listing.context("it is neither a squashfs file nor an OCI or Docker archive")?;
    let listing = String::from_utf8_lossy(&listing);
    let has = |file: &str| listing.lines().any(|name| name.trim_start_matches("./") == file);
    // Docker's format selects an image by NAME:TAG, and OCI's by the tag alone.
    let is_oci_tag = has("index.json") && tag.is_some_and(|tag| !tag.contains(':'));
    Ok(if has("manifest.json") && !is_oci_tag { "docker-archive" } else { "oci-archive" })
}

impl Source {
    /// Identifies an image without downloading its layers.
    pub(crate) async fn inspect(options: &ImportOptions, scratch: &Scratch) -> Result<Self> {
        let Some((path, tag)) = local_path(&options.source) else {
            return Self::of_registry(options, scratch).await;
        };
        let path = std::path::absolute(path)?;
        // The tools read the source several times, and opening a FIFO would block.
        let is_special = path.metadata().is_ok_and(|source| !source.is_file() && !source.is_dir());
        ensure!(!is_special, "it is a pipe or a device: save the image to a file first");
        if magic(&path)? == SQUASHFS_MAGIC {
            ensure!(tag.is_none(), "a squashfs file has no tags: give only its path");
            return Self::of_squashfs(path, options, scratch).await;
        }
        // skopeo would take a colon in the path for the start of a tag.
        let link = scratch.own("source");
        std::os::unix::fs::symlink(&path, &link)?;
        let transport = if path.is_dir() { "oci" } else { archive_transport(&link, tag).await? };
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let suffix = tag.map(|tag| format!(":{tag}")).unwrap_or_default();
        let name = match tag {
            Some(name) if name.contains(':') => name.to_owned(),
            _ => format!("{}{suffix}", file_name.split(".tar").next().unwrap_or_default()),
        };
        let reference = format!("{transport}:{}{suffix}", link.display());
        Self::of_layers(reference, name, options, scratch).await.map_err(with_hint)
    }

    async fn of_registry(options: &ImportOptions, scratch: &Scratch) -> Result<Self> {
        let (name, mut retries) = (reference(&options.source), Retries::default());
        loop {
            let reference = format!("docker://{}", without_redundant_tag(&name));
            let inspected =
                timeout(options.timeout, Self::of_layers(reference, name.clone(), options, scratch));
            match inspected.await.map_err(|_| stalled(options))? {
                Ok(source) => return Ok(source),
                Err(error) => retries.wait(error).await?,
            }
        }
    }

    pub(crate) async fn of_layers(
        reference: String,
        default_name: String,
        options: &ImportOptions,
        scratch: &Scratch,
    ) -> Result<Self> {
        let insecure = options.insecure.then_some("--tls-verify=false");
        let text =
            output(skopeo(scratch).args(["inspect", "--raw", "--config"]).args(insecure).arg(&reference))
                .await?;
        let config: Value = serde_json::from_slice(&text).context("its configuration is not valid JSON")?;
        let ours = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let field = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let platform = format!("{}/{}", field(&config["os"]), field(&config["architecture"]));
        ensure!(
            platform == format!("linux/{ours}"),
            "it is built for {platform:?}, but this machine is linux/{ours}"
        );
        let list =
            |key: &str| config["config"][key].as_array().into_iter().flatten().filter_map(Value::as_str);
        let variables = list("Env").filter_map(|variable| variable.split_once('='));
        let manifest = Manifest {
            env: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            workdir: field(&config["config"]["WorkingDir"]),
            // `ENTRYPOINT [""]` removes the entrypoint of the base image.
            entrypoint: Some(
                list("Entrypoint").skip_while(|word| word.is_empty()).map(str::to_owned).collect(),
            ),
            ..Manifest::default()
        };
        Ok(Self { digest: sha256(&text[..])?, default_name, manifest, kind: Kind::Layers(reference, text) })
    }

    async fn of_squashfs(path: PathBuf, options: &ImportOptions, scratch: &Scratch) -> Result<Self> {
        options.check_size(path.metadata()?.len())?;
        let manifest = enroot::manifest(&path, &scratch.of(Role::Reader)).await?;
        let file = std::fs::File::open(&path)?;
        let digest = tokio::task::spawn_blocking(move || sha256(file)).await??;
        Ok(Self { digest, default_name: path.display().to_string(), manifest, kind: Kind::Squashfs(path) })
    }

    /// The image's name in the store.
    pub(crate) fn name(&self, options: &ImportOptions) -> String {
        crate::image_name(options.name.as_ref().unwrap_or(&self.default_name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_replaces_the_tag_but_not_the_port() {
        assert_eq!(without_redundant_tag("host:5000/a:1@sha256:0"), "host:5000/a@sha256:0");
        for reference in ["host:5000/a@sha256:0", "host:5000/a:1"] {
            assert_eq!(without_redundant_tag(reference), reference);
        }
    }

    #[test]
    fn a_relative_directory_is_a_path_if_it_has_an_oci_layout() {
        let dir = tempfile::Builder::new().prefix("img").tempdir_in(".").unwrap();
        let path = format!("{}/oci", dir.path().file_name().unwrap().display());
        std::fs::create_dir(&path).unwrap();
        assert_eq!(local_path(&path), None);
        std::fs::write(format!("{path}/oci-layout"), "").unwrap();
        assert_eq!(local_path(&path), Some((&*path, None)));
        assert_eq!(local_path(&format!("{path}:v2")), Some((&*path, Some("v2"))));
    }

    #[test]
    fn a_tag_follows_only_a_path_that_exists() {
        let dir = tempfile::tempdir().unwrap();
        let (plain, with_colon) = (dir.path().display().to_string(), dir.path().join("a:b"));
        std::fs::write(&with_colon, "").unwrap();
        assert_eq!(local_path(&format!("{plain}:lab/a:1")), Some((&*plain, Some("lab/a:1"))));
        assert_eq!(local_path(with_colon.to_str().unwrap()).unwrap().1, None);
        assert_eq!(local_path("Cargo:1"), None);
        assert_eq!(local_path("missing.tar"), Some(("missing.tar", None)));
    }
}
