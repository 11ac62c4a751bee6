//! Imports and removals by users, who cannot write to the store. A node does them as root (`ff image serve`).
//!
//! The user downloads the layers with their own credentials, and sends them. The node verifies and converts them, so
//! the kernel never mounts a file that a user has made. The request and each reply are one line of JSON. The node's
//! other lines are messages for the user.

use crate::convert::to_squashfs;
use crate::layers::Layers;
use crate::scratch::{Scratch, interruptible};
use crate::source::{Kind, Source, sha256};
use crate::tools::{Role, UID, finish, spawn, tool};
use crate::{Image, Images, ImportOptions, image_name};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_console::out::with_causes;
use firefly_context::Context;
use firefly_types::ByteSize;
use scheduler_job::steps::session_client::Connection;
use scheduler_job::store::{Digest, IMAGES, Manifest, NAMES, located, name_path, personal};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const MAX_REQUEST_BYTES: u64 = 4096;
/// Each name is a file that belongs to root.
const MAX_NAMES_PER_USER: usize = 1000;
/// An upload that has begun is given up after this time without data.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The tools run with this user id plus the process id. Accounts do not use this range.
const FIRST_TOOL_UID: u32 = 0x7100_0000;

#[derive(Serialize, Deserialize)]
enum Request {
    /// An import for all users.
    Import(Import),
    /// A node of release 0.5.0 refuses this variant, whereas it would ignore a flag and share the image.
    ImportPrivately(Import),
    Remove(String),
}

#[derive(Serialize, Deserialize)]
struct Import {
    name: String,
    digest: Digest,
    max_bytes: u64,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    /// The store lacks the image. The user sends a tar archive of skopeo's `dir:` format, and ends the input.
    SendLayers,
    Imported(Image),
    Removed,
    Failed(String),
}

async fn send(stream: &mut impl Connection, request: &Request) -> Result<()> {
    Ok(stream.write_all((serde_json::to_string(request)? + "\n").as_bytes()).await?)
}

/// The next reply. Messages before it are printed.
async fn receive(stream: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> Result<Reply> {
    let mut lines = stream.lines();
    while let Some(line) = lines.next_line().await? {
        match serde_json::from_str(&line) {
            Ok(Reply::Failed(cause)) if cause.contains("unknown variant `ImportPrivately`") => {
                bail!("the node runs release 0.5.0, which has no private images: upgrade it, or pass --share")
            }
            Ok(Reply::Failed(cause)) => bail!(cause),
            Ok(reply) => return Ok(reply),
            Err(_) => eprintln!("{line}"),
        }
    }
    bail!("the node has closed the connection")
}

/// Asks a node to remove a name or an image of the user.
pub async fn request_removal(mut node: impl Connection, wanted: &str) -> Result<()> {
    send(&mut node, &Request::Remove(wanted.into())).await?;
    receive(&mut BufReader::new(node)).await.map(drop)
}

/// A user's import whose source has been inspected.
pub struct PreparedImport<'a> {
    options: &'a ImportOptions,
    source: Source,
    scratch: Scratch,
}

impl<'a> PreparedImport<'a> {
    pub async fn new(options: &'a ImportOptions) -> Result<Self> {
        let scratch = Scratch::create()?;
        let source = interruptible(Source::inspect(options, &scratch)).await?;
        ensure!(
            matches!(source.kind, Kind::Layers(..)),
            "permission denied: nodes would mount a squashfs file as it is, so an administrator must import it"
        );
        Ok(Self { options, source, scratch })
    }

    /// Runs the import on the node that `connect` reaches.
    pub async fn run<C: Connection>(self, connect: impl Future<Output = Result<C>>) -> Result<Image> {
        let Self { options, source, scratch } = &self;
        let import = Import {
            name: source.name(options),
            digest: source.digest.clone(),
            max_bytes: options.max_size.0,
        };
        let request = if options.share { Request::Import(import) } else { Request::ImportPrivately(import) };
        interruptible(async {
            let mut node = connect.await?;
            send(&mut node, &request).await?;
            let (from_node, mut to_node) = tokio::io::split(node);
            let (mut from_node, layers) = (BufReader::new(from_node), scratch.own("layers"));
            let mut reply = receive(&mut from_node).await?;
            if let (Reply::SendLayers, Kind::Layers(reference, config)) = (&reply, &source.kind) {
                Layers::download(reference, config, options, scratch).await?.to_dir(&layers)?;
                eprintln!("ff: sending the layers");
                let mut tar = spawn(tool("tar").arg("-C").arg(&layers).args(["-chf", "-", "."]))?;
                let mut archive = tar.stdout.take().context("tar has no output")?;
                // If the node stops reading, its reply has the cause.
                let sending = async {
                    let _ = tokio::io::copy(&mut archive, &mut to_node).await;
                    let _ = to_node.shutdown().await;
                    std::future::pending().await
                };
                reply = tokio::select! {
                    reply = receive(&mut from_node) => reply?,
                    reply = sending => reply,
                };
            }
            match reply {
                Reply::Imported(image) => Ok(image),
                _ => bail!("the node has sent an unexpected reply"),
            }
        })
        .await
    }
}

fn reply(reply: &Reply) {
    println!("{}", serde_json::to_string(reply).unwrap_or_default());
}

/// Serves one request of `user` on standard input and output. `quota` limits the total size of the user's images.
pub async fn serve(context: Result<Context>, user: &str, uid: Option<u32>, quota: ByteSize) {
    let served = async {
        ensure!(!user.is_empty() && !user.contains('/'), "the user name {user:?} cannot own images");
        let mut line = String::new();
        std::io::stdin().lock().take(MAX_REQUEST_BYTES).read_line(&mut line)?;
        let request = serde_json::from_str(&line).context("invalid request")?;
        let images = Images::open_as_root(&context.context("the node has no access to the images")?).await?;
        let done = match request {
            Request::Import(wanted) => import(&images, user, None, wanted, quota).await.map(Reply::Imported),
            Request::ImportPrivately(wanted) => match uid {
                Some(_) => import(&images, user, uid, wanted, quota).await.map(Reply::Imported),
                None => Err(anyhow::anyhow!(
                    "the node's agent has no private images: restart it, or pass --share"
                )),
            },
            Request::Remove(wanted) => {
                async {
                    images
                        .remove(&images.begin_removal(&wanted, Some(user)).await?)
                        .await
                        .map(|()| Reply::Removed)
                }
                .await
            }
        };
        images.close().await.and(done)
    };
    reply(&served.await.unwrap_or_else(|error| Reply::Failed(with_causes(&error))));
}

/// Fails if the user's images would exceed their limits with `more` bytes and one more name.
async fn check_quota(images: &Images, user: &str, more: u64, quota: ByteSize) -> Result<()> {
    let all = images.list().await?;
    let used: u64 =
        all.iter().filter(|image| image.manifest.owner == user).map(|image| image.manifest.bytes).sum();
    let names =
        all.iter().flat_map(|image| &image.names).filter(|name| personal(user, name) == **name).count();
    ensure!(
        used.saturating_add(more) <= quota.0 && names < MAX_NAMES_PER_USER,
        "your images would exceed the limit of {quota} or {MAX_NAMES_PER_USER} names: remove some with `ff image rm`"
    );
    Ok(())
}

/// Imports an image for all users, or for only the one with the UID `reader`.
async fn import(
    images: &Images,
    user: &str,
    reader: Option<u32>,
    wanted: Import,
    quota: ByteSize,
) -> Result<Image> {
    check_quota(images, user, 0, quota).await?;
    let name = personal(user, &image_name(&wanted.name));
    let name_file = name_path(&name).map_err(anyhow::Error::msg)?;
    images.storage.create_layout(&[IMAGES, NAMES]).await?;
    if let Some(uid) = reader {
        images.create_private_directory(user, uid).await?;
    }
    let image = store(images, user, reader.map(|_| user), Import { name, ..wanted }, quota).await?;
    // The name moves between the shared and the private directory, and a shared image replaces its private copy.
    let mut replaced = vec![located(reader.is_none().then_some(user), name_file)];
    if !image.is_private {
        replaced
            .extend(["squashfs", "json"].map(|extension| located(Some(user), image.digest.path(extension))));
    }
    images.remove_files(&replaced).await?;
    if reader.is_some() && !image.is_private && image.manifest.owner == user {
        eprintln!(
            "ff: warning: you have shared this image before; to make it private, remove its digest and import it again"
        );
    }
    Ok(image)
}

async fn store(
    images: &Images,
    user: &str,
    private_to: Option<&str>,
    wanted: Import,
    quota: ByteSize,
) -> Result<Image> {
    let (name, digest, max_bytes) = (wanted.name, &wanted.digest, wanted.max_bytes);
    if images.stored(digest, private_to).await?.is_some_and(|(manifest, _)| manifest.entrypoint.is_some()) {
        let convert = async { bail!("the image has just been removed: try again") };
        return images.tidy_after(images.add(digest, name, private_to, None, convert, &|_, _| {})).await;
    }
    // The tools parse the user's data. Their user id owns nothing else, and the job cannot touch their files.
    UID.get_or_init(|| FIRST_TOOL_UID + std::process::id());
    let scratch = Scratch::create()?;
    let max_size = ByteSize(max_bytes.min(quota.0));
    let options = ImportOptions {
        source: name.clone(),
        name: None,
        insecure: false,
        share: false,
        max_size,
        timeout: Duration::MAX,
    };
    let imported = async {
        // No lock is held yet, so a client that stalls delays nobody.
        reply(&Reply::SendLayers);
        let layers = receive_layers(&scratch.of(Role::Reader), max_size).await?;
        let source =
            Source::of_layers(format!("dir:{}", layers.display()), String::new(), &options, &scratch).await?;
        ensure!(source.digest == *digest, "its digest is {}, not {digest}", source.digest);
        // Concurrent imports of one user would all pass the quota check.
        let user_lock = sha256(personal(user, "").as_bytes())?;
        if !images.lock(&user_lock, false).await? {
            eprintln!("ff: waiting for another import of yours");
            images.lock(&user_lock, true).await?;
        }
        let convert = async {
            let (file, manifest) = to_squashfs(&source, &options, &scratch).await?;
            check_quota(images, user, manifest.bytes, quota).await?;
            Ok((file, Manifest { owner: user.into(), ..manifest }))
        };
        images.add(digest, name, private_to, source.manifest.entrypoint.clone(), convert, &|_, _| {}).await
    };
    images.tidy_after(imported).await
}

async fn receive_layers(dir: &Path, max_size: ByteSize) -> Result<PathBuf> {
    let (mut tar, (archive, mut sink)) = (tool("tar"), std::io::pipe()?);
    tar.arg("-C").arg(dir).args(["--one-top-level=layers", "-xf", "-"]).stdin(archive);
    let child = spawn(&mut tar)?;
    // Otherwise the pipe would stay open after tar has failed.
    tar.stdin(Stdio::null());
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    // A blocking read cannot be cancelled, so it runs on a detached thread.
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        // The client sends nothing while it downloads the layers, and no disk space is in use here until then.
        input.fill_buf()?;
        socket.set_read_timeout(Some(UPLOAD_IDLE_TIMEOUT))?;
        std::io::copy(&mut input.take(max_size.0), &mut sink)
    });
    finish(&tar, child).await.with_context(|| {
        format!("the layers are incomplete, have stalled for {UPLOAD_IDLE_TIMEOUT:?}, or exceed {max_size}")
    })?;
    Ok(dir.join("layers"))
}
