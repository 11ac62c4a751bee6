//! `ff fs put` and `get`.

use super::paths::{Role, each, resolve_paths};
use super::{print, with_fs};
use crate::cmd::progress::progress_bar;
use anyhow::{Result, bail};
use firefly_console::plural;
use firefly_context::{Global, Usage};
use firefly_types::ByteSize;
use fs3_vfs::copy::{self, Request, Summary};
use fs3_vfs::{FileKind, Vfs};
use serde_json::json;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The options of `ff fs put` and `get`.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct TransferOptions {
    /// Copy directories recursively
    #[arg(short = 'r', long)]
    recursive: bool,
    /// Continue an interrupted copy: skip files with the same size and modification time, and continue partial files
    #[arg(long)]
    resume: bool,
    /// Treat the destination as the copy itself, even if it is an existing directory
    #[arg(short = 'T', long)]
    no_target_directory: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Put,
    Get,
}

pub(super) async fn run(
    direction: Direction,
    paths: &[PathBuf],
    options: TransferOptions,
    global: &Global,
) -> Result<()> {
    let verb = if direction == Direction::Put { "put" } else { "get" };
    let mut resolved = paths.to_vec();
    let (sources, to) = resolved.split_at_mut(paths.len().saturating_sub(1));
    let (local, in_fs3) = match direction {
        Direction::Put => (sources, each(to, Role::Change)),
        Direction::Get => (to, each(sources, Role::Read)),
    };
    local.iter().try_for_each(|path| firefly_context::input::refuse_url(path))?;
    resolve_paths(in_fs3, global).await?;
    let (start, bar) = (Instant::now(), progress_bar(verb, global));
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let copied = with_fs(global, verb, async |fs| {
        let request = request(fs, direction, paths, &resolved, options).await?;
        anyhow::Ok(match direction {
            Direction::Put => copy::put(&fs.for_process(true)?, &request, &progress).await?,
            Direction::Get => copy::get(fs, &request, &progress).await?,
        })
    });
    let copied = copied.await;
    bar.finish_and_clear();
    report(copied?, start.elapsed().as_secs_f64(), global)
}

/// False if the path does not exist.
async fn is_directory(fs: &Vfs, path: &Path, is_local: bool) -> Result<bool> {
    if is_local {
        return Ok(path.is_dir());
    }
    match fs.metadata(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found?.kind == FileKind::Directory),
    }
}

/// Chooses each source's destination as `cp` does. The copy of a link's target gets the name in `given`.
async fn request(
    fs: &Vfs,
    direction: Direction,
    given: &[PathBuf],
    paths: &[PathBuf],
    options: TransferOptions,
) -> Result<Request> {
    let Some((to, sources @ [_, ..])) = paths.split_last() else {
        bail!(Usage("expected at least one source and a destination".into()));
    };
    let is_put = direction == Direction::Put;
    if options.no_target_directory && sources.len() > 1 {
        bail!(Usage("-T takes exactly one source".into()));
    }
    let into = !options.no_target_directory && is_directory(fs, to, !is_put).await?;
    if sources.len() > 1 && !into {
        bail!("cannot copy several sources to {}: it is not a directory", to.display());
    }
    let has_slash = to.as_os_str().as_bytes().ends_with(b"/");
    let mut request = Request { paths: Vec::new(), resume: options.resume };
    for (source, given) in sources.iter().zip(given) {
        let is_tree = is_directory(fs, source, is_put).await?;
        if is_tree && !options.recursive {
            bail!("{} is a directory: use -r to copy it recursively", source.display());
        }
        if has_slash && !into && !is_tree {
            bail!(
                "cannot copy a file to {}: it is not a directory; create it, or omit the slash",
                to.display()
            );
        }
        // A path that ends in `.` or `..` stands for the directory's contents. `Path` would skip a final dot.
        let last = given.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
        let name =
            source.file_name().and(given.file_name()).filter(|_| last != Some(b".")).unwrap_or_default();
        // The interrupted run may have created the destination, which changes the meaning of the same arguments.
        if options.resume && is_tree && into && sources.len() == 1 && !name.is_empty() {
            let inner = to.join(name);
            if !has_slash || !is_directory(fs, &inner, !is_put).await? {
                bail!(Usage(format!(
                    "cannot resume: the copy may be {} or {}; pass -T and name it as the destination",
                    to.display(),
                    inner.display()
                )));
            }
        }
        request.paths.push((source.clone(), if into { to.join(name) } else { to.clone() }));
    }
    Ok(request)
}

fn report(summary: Summary, seconds: f64, global: &Global) -> Result<()> {
    let Summary { files, bytes, skipped_files, skipped_bytes } = summary;
    if global.json {
        return print(&json!({
            "files": files, "bytes": bytes, "seconds": seconds,
            "skipped_files": skipped_files, "skipped_bytes": skipped_bytes,
        }));
    }
    let rate = ByteSize((bytes as f64 / seconds.max(1e-9)) as u64);
    println!("{}, {} in {seconds:.2} s ({rate}/s)", plural(files, "file"), ByteSize(bytes));
    if skipped_files > 0 || skipped_bytes > 0 {
        println!("already copied: {}, {}", plural(skipped_files, "complete file"), ByteSize(skipped_bytes));
    }
    Ok(())
}
