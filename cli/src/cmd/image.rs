//! `ff image`: container images.

mod delegation;

use super::job::duration;
use super::progress::progress_bar;
use anyhow::{Context as _, Result};
use delegation::Worker;
use firefly_console::table::table;
use firefly_context::{Context, Global};
use firefly_types::{ByteSize, Span};
use scheduler_client::now_ms;
use scheduler_files::{
    Image, Images, ImportOptions, PreparedImport, Removal, has_cluster_secret, request_removal, user_of,
};
use serde_json::{Value, json};
use std::time::Duration;

/// The digits of a digest that tables show.
const SHORT_DIGITS: usize = 12;

/// Import, list and remove container images
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ImageCommand {
    /// Convert an image into a file on fs3, which nodes mount without unpacking it
    ///
    /// This requires the packages skopeo, umoci and squashfs-tools, and disk space in $TMPDIR for twice the unpacked
    /// image. Layers that are compressed with zstd also require that package. Credentials come from `skopeo login`, `podman login` or `docker login`.
    ///
    /// With a user token, you need only skopeo: a short job converts the image on a node. It is named @USER/NAME, and
    /// your own jobs find it as NAME. Only you can see and run it, unless you pass --share.
    #[command(
        after_help = "Examples:\n  ff image import nvcr.io/nvidia/pytorch:25.01-py3\n  ff image import ./train.tar train:v2\n  ff image import /images/nemo.sqsh"
    )]
    Import {
        /// An image in a registry, an OCI or Docker archive, an OCI directory, or a squashfs file. PATH:TAG selects one of
        /// several images
        source: String,
        /// The image's name in the cluster [default: its name in the registry, an archive's file name, or the path of
        /// a squashfs file]
        name: Option<String>,
        /// Allow a registry without TLS or without a valid certificate
        #[arg(long)]
        insecure: bool,
        /// With a user token: let all users read and run the image, including its variables. An administrator's images
        /// are always shared
        #[arg(long)]
        share: bool,
        /// Refuse an image that is larger when unpacked
        #[arg(long, default_value = "128GiB", value_name = "SIZE")]
        max_size: ByteSize,
        /// Give up if the registry sends nothing for this long
        #[arg(long, default_value = "60s", value_name = "TIME")]
        timeout: Span,
        /// With a user token: the node group in which the image is converted [default: nodes without a group]
        #[arg(short = 'g', long, default_value = "", hide_default_value = true)]
        group: String,
    },
    /// List the shared images and your own
    Ls,
    /// Remove names, and each image with its last name; fails if a pending or running job uses the image
    Rm {
        /// Names, or digests as shown by `ff image ls`
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        /// With a user token: the node group in which a short job removes them [default: nodes without a group]
        #[arg(short = 'g', long, default_value = "", hide_default_value = true)]
        group: String,
    },
    /// Change the image store for a user (internal; started by a shim)
    #[command(hide = true)]
    Serve {
        /// The user
        #[arg(long)]
        user: String,
        /// The user's UID
        #[arg(long)]
        uid: Option<u32>,
        /// The limit on the total size of the user's images
        #[arg(long, value_name = "BYTES", value_parser = ByteSize::parse_or_bytes)]
        quota: ByteSize,
    },
}

fn to_json(image: &Image) -> Value {
    let Image { digest, names, manifest, is_private } = image;
    json!({
        "digest": digest.to_string(), "names": names, "bytes": manifest.bytes, "private": is_private,
        "imported_unix_ms": manifest.imported_unix_ms, "owner": Some(&manifest.owner).filter(|user| !user.is_empty()),
    })
}

/// Runs `ff image …`.
pub async fn run(command: ImageCommand, global: &Global) -> Result<()> {
    match command {
        ImageCommand::Import { source, name, insecure, share, max_size, timeout, group } => {
            let options = ImportOptions { source, name, insecure, share, max_size, timeout: timeout.0 };
            let image = Box::pin(import(&global.open()?, &options, group, global)).await?;
            match global.json {
                true => println!("{}", to_json(&image)),
                false => println!(
                    "{}: {}, {}",
                    image.names.join(", "),
                    image.digest,
                    ByteSize(image.manifest.bytes)
                ),
            }
        }
        ImageCommand::Ls => print(&Box::pin(list(&global.open()?)).await?, global.json),
        ImageCommand::Rm { images, group } => {
            let context = global.open()?;
            for name in images {
                match Box::pin(remove(&context, &name, group.clone())).await?.removes_image {
                    is_gone if global.json => {
                        println!("{}", json!({ "name": name, "image_removed": is_gone }))
                    }
                    true => println!("{name}: removed"),
                    false => println!("{name}: removed the name; the image has others, or another owner"),
                }
            }
        }
        ImageCommand::Serve { user, uid, quota } => {
            Box::pin(scheduler_files::serve(global.open(), &user, uid, quota)).await
        }
    }
    Ok(())
}

async fn import(context: &Context, options: &ImportOptions, group: String, global: &Global) -> Result<Image> {
    if !has_cluster_secret(context) {
        let mut worker = Worker::new(context, group);
        let imported = async { PreparedImport::new(options).await?.run(worker.connect()).await }.await;
        worker.stop().await;
        return imported.with_context(|| format!("cannot import {}", options.source));
    }
    let (images, bar) = (Images::open_as_root(context).await?, progress_bar("upload", global));
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let imported = images.import(options, &progress).await;
    bar.finish_and_clear();
    let closed = images.close().await;
    imported.and_then(|image| closed.map(|()| image))
}

async fn list(context: &Context) -> Result<Vec<Image>> {
    let images = Images::open(context).await?;
    let listed = images.list().await;
    images.close().await.and(listed)
}

async fn remove(context: &Context, name: &str, group: String) -> Result<Removal> {
    if !has_cluster_secret(context) {
        let removal = Removal::plan(&list(context).await?, name, Some(&user_of(context).await?))?;
        removal.check_jobs(context).await?;
        let mut worker = Worker::new(context, group);
        let removed = async { request_removal(worker.connect().await?, name).await }.await;
        worker.stop().await;
        return removed.map(|()| removal);
    }
    let images = Images::open_as_root(context).await?;
    let removed = async {
        let removal = images.begin_removal(name, None).await?;
        removal.check_jobs(context).await?;
        images.remove(&removal).await.map(|()| removal)
    };
    let removed = removed.await;
    images.close().await.and(removed)
}

fn print(images: &[Image], json: bool) {
    if json {
        return println!("{}", Value::from_iter(images.iter().map(to_json)));
    }
    let mut rows = table(&["names", "digest", "size", "owner", "imported", "access"]);
    for Image { digest, names, manifest, is_private } in images {
        let age = duration(Duration::from_millis(now_ms().saturating_sub(manifest.imported_unix_ms)));
        let (digest, size) =
            (digest.digits()[..SHORT_DIGITS].to_owned(), ByteSize(manifest.bytes).to_string());
        let access = if *is_private { "private" } else { "shared" }.to_owned();
        rows.add_row([names.join(", "), digest, size, manifest.owner.clone(), format!("{age} ago"), access]);
    }
    println!("{rows}");
}
