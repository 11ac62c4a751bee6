//! The conversion of an image into a squashfs file. skopeo downloads it and verifies its digests, umoci applies its
//! layers, and mksquashfs compresses the result.

use crate::ImportOptions;
use crate::tools::{finish, output, spawn, tool};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_types::ByteSize;
use scheduler_job::store::{Digest, Manifest};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::io::{IsTerminal, Read};
use std::path::{Component, Path, PathBuf};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{Duration, Instant, sleep, timeout};

const SQUASHFS_MAGIC: [u8; 4] = *b"hsqs";
/// Every file counts with at least this size, so that the limit also bounds their number.
const MIN_FILE_BYTES: u64 = 4096;
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An image outside the cluster.
pub(crate) struct Source {
    pub(crate) digest: Digest,
    default_name: String,
    /// Without the size and the time.
    manifest: Manifest,
    kind: Kind,
}

enum Kind {
    Squashfs(PathBuf),
    /// A reference for skopeo, and the digests of the unpacked layers.
    Layers(String, Value),
}

fn sha256(mut from: impl Read) -> Result<Digest> {
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; 1 << 20]);
    while let length @ 1.. = from.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    let digits: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    Digest::from_digits(&digits).context("invalid digest")
}

fn variables<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
    let pairs = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn skopeo(scratch: &Path) -> Command {
    let mut command = tool("skopeo");
    command.arg("--tmpdir").arg(scratch);
    command
}

impl Source {
    /// Identifies an image without downloading its layers.
    pub(crate) async fn inspect(options: &ImportOptions, scratch: &Path) -> Result<Self> {
        let (text, path) = (&options.source, Path::new(&options.source));
        let is_path = text.starts_with(['/', '.'])
            || [".tar", ".sqsh", ".squashfs"].iter().any(|end| text.ends_with(end));
        if !is_path && !path.is_file() {
            let reference = text.strip_prefix("docker://").unwrap_or(text).replacen('#', "/", 1);
            let inspected = Self::of_layers(format!("docker://{reference}"), reference, options, scratch);
            let inspected = timeout(options.timeout, inspected).await;
            return inspected.map_err(|_| stalled(options))?.map_err(with_hint);
        }
        let (mut file, mut magic) = (std::fs::File::open(path)?, [0; 4]);
        if file.read_exact(&mut magic).is_ok() && magic == SQUASHFS_MAGIC {
            return Self::of_squashfs(std::path::absolute(path)?, options).await;
        }
        // skopeo would take a colon in the path for the start of a tag.
        let link = scratch.join("source");
        std::os::unix::fs::symlink(std::path::absolute(path)?, &link)?;
        let transport = if path.is_dir() {
            "oci"
        } else {
            let listing = output(tool("tar").arg("-tf").arg(&link)).await;
            let listing = listing.context("it is neither a squashfs file nor an OCI or Docker archive")?;
            let is_docker = listing.split(|byte| *byte == b'\n').any(|name| name == b"manifest.json");
            if is_docker { "docker-archive" } else { "oci-archive" }
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = name.split(".tar").next().unwrap_or_default().to_owned();
        Self::of_layers(format!("{transport}:{}", link.display()), name, options, scratch).await
    }

    pub(crate) async fn of_layers(
        reference: String,
        default_name: String,
        options: &ImportOptions,
        scratch: &Path,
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
        let env =
            variables(config["config"]["Env"].as_array().into_iter().flatten().filter_map(Value::as_str));
        let manifest =
            Manifest { env, workdir: field(&config["config"]["WorkingDir"]), ..Manifest::default() };
        let kind = Kind::Layers(reference, config["rootfs"]["diff_ids"].clone());
        Ok(Self { digest: sha256(&text[..])?, default_name, manifest, kind })
    }

    async fn of_squashfs(path: PathBuf, options: &ImportOptions) -> Result<Self> {
        check_size(path.metadata()?.len(), options)?;
        let listing = output(tool("unsquashfs").args(["-l", "-max-depth", "1"]).arg(&path)).await;
        listing.context("the squashfs file is damaged")?;
        // enroot keeps the image's ENV and WORKDIR in these two files.
        let read = async |file| {
            let text = output(tool("unsquashfs").arg("-cat").arg(&path).arg(file)).await;
            String::from_utf8_lossy(&text.unwrap_or_default()).into_owned()
        };
        let mut env = variables(read("etc/environment").await.lines());
        for value in env.values_mut() {
            *value =
                value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value).to_owned();
        }
        let script = read("etc/rc").await;
        let workdir = script.lines().find_map(|line| line.strip_prefix("cd \"")?.split('"').next());
        let manifest =
            Manifest { env, workdir: workdir.unwrap_or_default().to_owned(), ..Manifest::default() };
        let file = std::fs::File::open(&path)?;
        let digest = tokio::task::spawn_blocking(move || sha256(file)).await??;
        Ok(Self { digest, default_name: path.display().to_string(), manifest, kind: Kind::Squashfs(path) })
    }

    /// The image's name in the store.
    pub(crate) fn name(&self, options: &ImportOptions) -> String {
        crate::image_name(options.name.as_ref().unwrap_or(&self.default_name))
    }

    /// Whether it is a file system that the kernel would parse as it is.
    pub(crate) fn is_squashfs(&self) -> bool {
        matches!(self.kind, Kind::Squashfs(_))
    }

    /// Downloads the image into a new directory, in a format that keeps its digest.
    pub(crate) async fn save(&self, dir: &Path, options: &ImportOptions, scratch: &Path) -> Result<()> {
        let Kind::Layers(reference, _) = &self.kind else { bail!("a squashfs file has no layers") };
        download(reference, format!("dir:{}", dir.display()), dir, options, scratch).await
    }

    /// Returns the path of the squashfs file, and its manifest.
    pub(crate) async fn to_squashfs(
        &self,
        options: &ImportOptions,
        scratch: &Path,
    ) -> Result<(PathBuf, Manifest)> {
        let file = self.build(options, scratch).await?;
        let (bytes, imported_unix_ms) = (file.metadata()?.len(), firefly_types::clock::unix_ms());
        Ok((file, Manifest { bytes, imported_unix_ms, ..self.manifest.clone() }))
    }

    async fn build(&self, options: &ImportOptions, scratch: &Path) -> Result<PathBuf> {
        let (reference, diff_ids) = match &self.kind {
            Kind::Squashfs(path) => return Ok(path.clone()),
            Kind::Layers(reference, diff_ids) => (reference, diff_ids),
        };
        let (layout, tree, file) =
            (scratch.join("layout"), scratch.join("tree"), scratch.join("image.squashfs"));
        download(reference, format!("oci:{}:image", layout.display()), &layout, options, scratch).await?;
        let blob = |descriptor: &Value| {
            let digest =
                descriptor["digest"].as_str().and_then(Digest::parse).context("a digest is not SHA-256")?;
            anyhow::Ok(layout.join("blobs/sha256").join(digest.digits()))
        };
        let json = |path: PathBuf| anyhow::Ok(serde_json::from_slice::<Value>(&std::fs::read(path)?)?);
        let manifest = json(blob(&json(layout.join("index.json"))?["manifests"][0])?)?;
        let is_same = json(blob(&manifest["config"])?)?["rootfs"]["diff_ids"] == *diff_ids;
        ensure!(is_same, "the image has changed during the import: try again");
        // umoci compares each layer with its digest in the configuration, but accepts missing layers.
        let count = |list: &Value| list.as_array().map(Vec::len);
        ensure!(count(&manifest["layers"]) == count(diff_ids), "its layers do not match its configuration");
        let mut bytes = 0;
        for layer in manifest["layers"].as_array().into_iter().flatten() {
            check_layer(&blob(layer)?, &mut bytes, options).await?;
        }
        eprintln!("ff: unpacking {}", ByteSize(bytes));
        // Rootless, so that no device file or file of another user appears on this machine.
        let image = format!("{}:image", layout.display());
        output(tool("umoci").args(["raw", "unpack", "--rootless", "--image", &image]).arg(&tree)).await?;
        scheduler_job::remove_tree(&layout)?;
        output(tool("chmod").args(["-R", "u+rwX,a+rX,ug-s"]).arg(&tree)).await?;
        eprintln!("ff: compressing");
        let mut command = tool("mksquashfs");
        command.args([&tree, &file]).args([
            "-all-root",
            "-no-xattrs",
            "-exit-on-error",
            "-quiet",
            "-mem",
            "512M",
        ]);
        output(with_progress(command.args(["-comp", "zstd", "-Xcompression-level", "3"]))).await?;
        Ok(file)
    }
}

/// Shows a tool's own progress bars on a terminal.
fn with_progress(command: &mut Command) -> &mut Command {
    if std::io::stderr().is_terminal() { command.stdout(std::io::stderr()) } else { command }
}

fn stalled(options: &ImportOptions) -> anyhow::Error {
    anyhow::anyhow!("the registry has sent nothing for {:?}: try again, or raise --timeout", options.timeout)
}

fn with_hint(error: anyhow::Error) -> anyhow::Error {
    let text = error.to_string();
    let hints = [
        ("unauthorized", "log in with `skopeo login` or `docker login`"),
        ("authentication required", "log in with `skopeo login` or `docker login`"),
        ("manifest unknown", "check the image's name and tag"),
        ("HTTP response to HTTPS", "pass --insecure for a registry without TLS"),
    ];
    hints
        .iter()
        .find(|(cause, _)| text.contains(cause))
        .map_or(error, |(_, hint)| anyhow::anyhow!("{text}; {hint}"))
}

fn check_size(bytes: u64, options: &ImportOptions) -> Result<()> {
    ensure!(bytes <= options.max_size.0, "it exceeds the limit of {}: raise --max-size", options.max_size);
    Ok(())
}

fn bytes_below(path: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    std::fs::read_dir(path).into_iter().flatten().flatten().map(size).sum()
}

/// Copies an image to a destination for skopeo, whose files are in `layout`.
async fn download(
    reference: &str,
    destination: String,
    layout: &Path,
    options: &ImportOptions,
    scratch: &Path,
) -> Result<()> {
    let mut command = skopeo(scratch);
    command.arg("copy").args(options.insecure.then_some("--src-tls-verify=false"));
    // Otherwise, the layers of an archive would be compressed only to be unpacked.
    command.args(["--dest-oci-accept-uncompressed-layers", "--remove-signatures", reference]);
    command.arg(destination);
    if !reference.starts_with("dir:") {
        eprintln!("ff: downloading the layers");
    }
    let watch = async {
        let (mut bytes, mut since) = (0, Instant::now());
        while !reference.starts_with("docker://") || since.elapsed() < options.timeout {
            sleep(DOWNLOAD_POLL_INTERVAL).await;
            if std::mem::replace(&mut bytes, bytes_below(layout)) != bytes {
                since = Instant::now();
            }
            check_size(bytes, options)?;
        }
        Err(stalled(options))
    };
    tokio::select! {
        copied = output(with_progress(&mut command)) => copied.map(drop).map_err(with_hint),
        failed = watch => failed,
    }
}

/// Adds a layer's unpacked size to `bytes`, and refuses paths that leave the image. umoci would move them inside it.
async fn check_layer(blob: &Path, bytes: &mut u64, options: &ImportOptions) -> Result<()> {
    let mut command = tool("tar");
    // Without `--absolute-names`, tar would warn about each such path.
    command.args(["--list", "--verbose", "--numeric-owner", "--absolute-names", "--warning=none"]);
    let mut child = spawn(command.args(["--quoting-style=c", "--file"]).arg(blob))?;
    let mut lines = BufReader::new(child.stdout.take().context("tar has no output")?).lines();
    while let Some(line) = lines.next_line().await? {
        *bytes = bytes.saturating_add(entry_size(&line)?.max(MIN_FILE_BYTES));
        check_size(*bytes, options)?;
    }
    finish(&command, child).await.map(drop).context("a layer is damaged")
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
