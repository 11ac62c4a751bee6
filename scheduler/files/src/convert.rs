//! The conversion of an image into a squashfs file. umoci applies its layers, and mksquashfs compresses the result.

use crate::ImportOptions;
use crate::layers::Layers;
use crate::scratch::Scratch;
use crate::source::{Kind, Source};
use crate::tools::{Role, identity, output, tool, tool_as, with_progress};
use anyhow::{Result, ensure};
use firefly_types::ByteSize;
use scheduler_job::program::is_at_least;
use scheduler_job::store::Manifest;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Older releases let a layer write outside the image (CVE-2021-29136).
const MIN_UMOCI_VERSION: &str = "0.4.7";

/// Returns the path of the squashfs file, and its manifest.
pub(crate) async fn to_squashfs(
    source: &Source,
    options: &ImportOptions,
    scratch: &Scratch,
) -> Result<(PathBuf, Manifest)> {
    let file = match &source.kind {
        Kind::Squashfs(path) => path.clone(),
        Kind::Layers(reference, config) => {
            let version = String::from_utf8(output(tool("umoci").arg("--version")).await?)?;
            ensure!(
                is_at_least(&version, MIN_UMOCI_VERSION),
                "{} is not safe for unpacking images: install umoci {MIN_UMOCI_VERSION} or newer",
                version.trim()
            );
            let layers = Layers::download(reference, config, options, scratch).await?;
            compress(&unpack(layers, options, scratch).await?, scratch).await?
        }
    };
    let (bytes, imported_unix_ms) = (file.metadata()?.len(), firefly_types::clock::unix_ms());
    Ok((file, Manifest { bytes, imported_unix_ms, ..source.manifest.clone() }))
}

async fn unpack(mut layers: Layers<'_>, options: &ImportOptions, scratch: &Scratch) -> Result<PathBuf> {
    let (layout, tree) = (scratch.own("layout"), scratch.of(Role::Reader).join("tree"));
    layers.decompress_zstd(options, scratch).await?;
    eprintln!("ff: unpacking {}", ByteSize(layers.check(options).await?));
    layers.to_oci(&layout)?;
    // Rootless, so that no device file or file of another user appears on this machine.
    let image = format!("{}:image", layout.display());
    output(tool("umoci").args(["raw", "unpack", "--rootless", "--image", &image]).arg(&tree)).await?;
    layers.remove(scratch)?;
    output(tool("chmod").args(["-R", "u+rwX,a+rX,ug-s"]).arg(&tree)).await?;
    Ok(tree)
}

async fn compress(tree: &Path, scratch: &Scratch) -> Result<PathBuf> {
    eprintln!("ff: compressing");
    let file = scratch.of(Role::Builder).join("image.squashfs");
    let mut command = tool_as(Role::Builder, "mksquashfs");
    command.args([tree, &file]).args(["-noappend", "-all-root", "-no-xattrs", "-exit-on-error", "-quiet"]);
    command.args(["-mem", "512M", "-comp", "zstd", "-Xcompression-level", "3"]);
    output(with_progress(&mut command)).await?;
    // Root reads this path, and kernels mount its content.
    let made = file.symlink_metadata()?;
    let is_genuine = made.is_file() && identity(Role::Builder).is_none_or(|(uid, _)| made.uid() == uid);
    ensure!(is_genuine, "mksquashfs has not created the image's file: check its installation");
    Ok(file)
}
