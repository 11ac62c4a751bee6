//! The files that jobs run from: container images and code snapshots, in `/.firefly` on fs3.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod convert;
mod delegation;
mod download;
mod enroot;
mod images;
mod import;
mod layers;
mod links;
mod options;
mod removal;
mod scratch;
mod snapshot;
mod source;
mod tools;
mod worktree;

pub use delegation::{PreparedImport, request_removal, serve};
pub use images::{Image, Images, has_images, image_name, resolve};
pub use options::ImportOptions;
pub use removal::Removal;
pub use snapshot::{COMMIT_VARIABLE, NEW_SNAPSHOT, Snapshot};
pub use worktree::is_in_repository;

use anyhow::{Context as _, Result, ensure};
use firefly_context::Context;
use firefly_proto::scheduler::{GetCallerRequest, Job, ListJobsRequest};
use fs3_client::Credentials;
use fs3_vfs::Vfs;
use std::io::ErrorKind;

const SNAPSHOTS: &str = ".firefly/snapshots";

/// `None` if the path does not exist.
fn optional<T>(result: fs3_vfs::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Whether a command may change the image store itself.
pub fn has_cluster_secret(context: &Context) -> bool {
    !context.has_token && context.secret.grant().is_none()
}

fn as_root(fs: &Vfs) -> Vfs {
    Vfs::new(fs.client().clone(), Credentials::ROOT)
}

/// Creates the directory of snapshots, and `more` beside it. This requires the cluster secret.
async fn create_layout(fs: &Vfs, more: &[&str]) -> Result<()> {
    let fs = as_root(fs);
    for (path, mode) in
        [(".firefly", 0o755), (SNAPSHOTS, 0o1777)].into_iter().chain(more.iter().map(|path| (*path, 0o755)))
    {
        fs.create_dir_all(path, mode).await?;
        let found = fs.symlink_metadata(path).await?;
        ensure!(
            found.uid == 0,
            "/{path} on fs3 belongs to uid {}, but must belong to root: remove it",
            found.uid
        );
    }
    Ok(())
}

/// The user to whom this command's jobs belong.
pub async fn user_of(context: &Context) -> Result<String> {
    if has_cluster_secret(context) {
        return Ok(firefly_context::caller());
    }
    let reply = context.scheduler().await?.get_caller(GetCallerRequest {}).await;
    Ok(reply.map_err(|status| firefly_context::sentence(&status))?.into_inner().user)
}

async fn list_jobs(context: &Context, request: ListJobsRequest) -> Result<Vec<Job>> {
    let request = ListJobsRequest { brief: true, ..request };
    let jobs = firefly_context::list_jobs(&mut context.scheduler().await?, request, |_| true).await;
    jobs.map_err(|status| firefly_context::sentence(&status)).context("cannot list the jobs")
}
