//! The check of the file system from which the metadata leader makes its list of damaged files.

use firefly_proto::meta::{DamageKind, DamagePlace, DamagedFile};
use fs3_client::fsck::{FileName, Report};
use fs3_client::{ClientOptions, Credentials, Fs3};
use fs3_meta::{Inspection, Inspector, MetaConfig};
use futures::future::BoxFuture;
use tokio::sync::oneshot;

/// Runs fsck with a client of its own, so that an idle leader holds no session.
pub(crate) struct Fsck(ClientOptions);

impl Fsck {
    pub(crate) fn new(config: &MetaConfig) -> Self {
        Self(ClientOptions::new(config.manager.clone(), config.identity.clone()))
    }
}

impl Inspector for Fsck {
    fn inspect(&self) -> BoxFuture<'_, Result<Inspection, String>> {
        let (options, (mut sender, result)) = (self.0.clone(), oneshot::channel());
        // The check sorts and writes a temporary file, which must not delay the roles' heartbeats.
        let run = move || {
            let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
                return;
            };
            let inspection = runtime.block_on(async {
                tokio::select! {
                    inspection = check(options) => Some(inspection),
                    () = sender.closed() => None,
                }
            });
            if let Some(inspection) = inspection {
                let _ = sender.send(inspection);
            }
        };
        Box::pin(async {
            let thread = std::thread::Builder::new().name("damage check".into()).spawn(run);
            thread.map_err(|error| format!("cannot start a thread: {error}"))?;
            result.await.map_err(|_| "its thread has ended without a result".to_owned())?
        })
    }
}

async fn check(options: ClientOptions) -> Result<Inspection, String> {
    let fs = Fs3::connect(options).await.map_err(|error| error.to_string())?;
    let report = fs.find_damage(&Credentials::ROOT).await;
    // It has written nothing, so it has nothing to lose.
    let _ = fs.shutdown().await;
    report.map(inspection).map_err(|error| error.to_string())
}

fn entry(name: FileName, kind: DamageKind) -> DamagedFile {
    let place = if name.is_in_trash || name.path.is_none() {
        DamagePlace::Deleted
    } else if name.is_in_snapshot() {
        DamagePlace::Snapshot
    } else {
        DamagePlace::Live
    };
    let path = name.path.unwrap_or_default();
    DamagedFile { inode_id: name.inode_id, path, kind: kind.into(), place: place.into() }
}

fn inspection(report: Report) -> Inspection {
    let damaged = report.damaged_files.into_iter().map(|file| {
        let kind = if file.findings.has_loss() { DamageKind::Lost } else { DamageKind::Degraded };
        (entry(file.name, kind), file.findings.incomplete)
    });
    // Bytes past the end of a file are harmless.
    let damaged = damaged.filter(|(file, runs)| file.kind() == DamageKind::Lost || !runs.is_empty());
    let differing = report.mismatches.into_iter().flat_map(|mismatch| mismatch.files);
    let differing = differing.map(|name| (entry(name, DamageKind::Differing), Vec::new()));
    Inspection { files: damaged.chain(differing).collect(), is_partial: !report.unchecked_chains.is_empty() }
}
