//! The files that jobs run from: container images and code snapshots, in `/.firefly` on fs3 or in a shared directory.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod attributes;
mod convert;
mod delegation;
mod dependencies;
mod directory;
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
mod storage;
mod tools;
mod worktree;

pub use delegation::{PreparedImport, request_removal, serve};
pub use dependencies::snapshots as dependency_snapshots;
pub use images::{Image, Images, has_images, image_name, resolve};
pub use options::ImportOptions;
pub use removal::Removal;
pub use snapshot::{COMMIT_VARIABLE, NEW_SNAPSHOT, Snapshot};
pub use worktree::is_in_repository;

use anyhow::{Context as _, Result};
use firefly_context::Context;
use firefly_proto::scheduler::{GetCallerRequest, Job, ListJobsRequest};
use std::io::ErrorKind;

/// `None` if the path does not exist.
fn optional<T>(result: std::io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Whether a command may change the image store itself.
pub fn has_cluster_secret(context: &Context) -> bool {
    !context.has_token && context.secret.grant().is_none()
}

/// The context with the current place of the cluster's files.
async fn discovered(context: &Context) -> Result<Context> {
    let mut context = context.clone();
    context.discover_files().await?;
    Ok(context)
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
