//! The download of an image with skopeo, which verifies its digests.

use crate::ImportOptions;
use crate::scratch::Scratch;
use crate::tools::{Role, output, tool, with_progress};
use anyhow::{Error, Result, anyhow};
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tokio::time::{Duration, Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRIES: u32 = 4;
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Parts of the errors that another try can avoid. skopeo's own `--retry-times` omits a connection that ends early.
const TRANSIENT_ERRORS: [&str; 11] = [
    "EOF",
    "connection reset",
    "broken pipe",
    "timeout",
    "stream error",
    "GOAWAY",
    "has sent nothing",
    "too many requests",
    "Bad Gateway",
    "Service Unavailable",
    "Gateway Timeout",
];

pub(crate) fn skopeo(scratch: &Scratch) -> Command {
    let mut command = tool("skopeo");
    command.arg("--tmpdir").arg(scratch.of(Role::Reader));
    command
}

pub(crate) fn stalled(options: &ImportOptions) -> Error {
    anyhow!("the registry has sent nothing for {:?}: try again, or raise --timeout", options.timeout)
}

/// Adds the next step to an error of skopeo.
pub(crate) fn with_hint(error: Error) -> Error {
    let text = error.to_string();
    let hints = [
        ("unauthorized", "log in with `skopeo login` or `docker login`"),
        ("authentication required", "log in with `skopeo login` or `docker login`"),
        ("manifest unknown", "check the image's name and tag"),
        ("HTTP response to HTTPS", "pass --insecure for a registry without TLS"),
        ("more than one image", "select one with PATH:TAG"),
        ("expected 1 item", "select one image with PATH:NAME:TAG"),
    ];
    hints.iter().find(|(cause, _)| text.contains(cause)).map_or(error, |(_, hint)| anyhow!("{text}; {hint}"))
}

/// The number of consecutive failures of requests to a registry.
#[derive(Default)]
pub(crate) struct Retries(u32);

impl Retries {
    /// Waits before the next try, or returns the error if there is none.
    pub(crate) async fn wait(&mut self, error: Error) -> Result<()> {
        let text = error.to_string();
        // At first, a refused connection is more likely a wrong address than a registry that restarts.
        let is_transient = TRANSIENT_ERRORS.iter().any(|part| text.contains(part))
            || (self.0 > 0 && text.contains("connection refused"));
        if !is_transient || self.0 == MAX_RETRIES {
            return Err(with_hint(error));
        }
        let delay = FIRST_RETRY_DELAY * (1 << self.0);
        eprintln!("ff: retrying in {delay:?} after this error: {text}");
        self.0 += 1;
        sleep(delay).await;
        Ok(())
    }
}

/// The sizes of the files in a directory.
fn sizes(dir: &Path) -> impl Iterator<Item = u64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.metadata().map_or(0, |metadata| metadata.len()))
}

/// Copies an image into an OCI directory, and returns that. A retry keeps the layers that are complete.
pub(crate) async fn download(reference: &str, options: &ImportOptions, scratch: &Scratch) -> Result<PathBuf> {
    let layout = scratch.of(Role::Reader).join("download");
    if !reference.starts_with("dir:") {
        eprintln!("ff: downloading the layers");
    }
    let (mut retries, mut complete) = (Retries::default(), 0);
    while let Err(error) = copy(reference, &layout, options, scratch).await {
        if !reference.starts_with("docker://") {
            return Err(with_hint(error));
        }
        let count = sizes(&layout.join("blobs/sha256")).count();
        if std::mem::replace(&mut complete, count) < count {
            retries = Retries::default();
        }
        retries.wait(error).await?;
    }
    Ok(layout)
}

async fn copy(reference: &str, layout: &Path, options: &ImportOptions, scratch: &Scratch) -> Result<()> {
    let mut command = skopeo(scratch);
    command.arg("copy").args(options.insecure.then_some("--src-tls-verify=false"));
    // Otherwise, the layers of an archive would be compressed only to be unpacked.
    command.args(["--dest-oci-accept-uncompressed-layers", "--remove-signatures", reference]);
    command.arg(format!("oci:{}:image", layout.display()));
    let watch = async {
        let (mut bytes, mut since) = (0, Instant::now());
        while !reference.starts_with("docker://") || since.elapsed() < options.timeout {
            sleep(POLL_INTERVAL).await;
            // Incomplete layers are at the top.
            let total = sizes(layout).chain(sizes(&layout.join("blobs/sha256"))).sum();
            if std::mem::replace(&mut bytes, total) != total {
                since = Instant::now();
            }
            options.check_size(bytes)?;
        }
        Err(stalled(options))
    };
    tokio::select! {
        copied = output(with_progress(&mut command)) => copied.map(drop),
        failed = watch => failed,
    }
}
