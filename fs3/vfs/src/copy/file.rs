//! The copy of one file or symbolic link.

use super::Summary;
use super::partial::{Partial, version};
use super::plan::Job;
use super::side::Side;
use crate::error::{Context as _, optional};
use crate::{Error, FileKind, Metadata, Result};
use rustix::io::Errno;
use std::path::Path;

const MIN_BLOCK_BYTES: u64 = 4 << 10;
const MAX_BLOCK_BYTES: u64 = 1 << 20;

/// An interruption loses at most this much of a file's progress.
const MAX_UNSYNCED_BYTES: u64 = 64 << 20;

const OWNER_WRITE: u32 = 0o200;

pub(super) async fn copy(
    source: &impl Side,
    destination: &impl Side,
    job: &Job,
    advance: &impl Fn(u64),
) -> Result<Summary> {
    let mut partial = Partial::new(&job.to, &job.metadata);
    let copy = async {
        // The rename would ignore the permissions of another user's file. Its owner could change them anyway.
        let is_foreign =
            |old: &Metadata| old.kind == FileKind::File && ![0, old.uid].contains(&destination.uid());
        if job.existing.as_ref().is_some_and(is_foreign) {
            optional(destination.open(&job.to, true).await)?;
        }
        let summary = if job.metadata.kind == FileKind::Symlink {
            destination.symlink(&source.read_link(&job.from).await?, &partial.path(&job.to)).await?;
            advance(job.metadata.size);
            Summary::default()
        } else {
            copy_contents(source, destination, job, &mut partial, advance).await?
        };
        destination.rename(&partial.path(&job.to), &job.to).await?;
        for leftover in &job.partials {
            optional(destination.remove_file(&leftover.path(&job.to)).await)?;
        }
        Ok::<_, Error>(summary)
    };
    let copied = copy.await;
    if copied.is_err() && partial.synced_bytes == 0 {
        // If this fails too, a resumed copy removes the file.
        let _ = destination.remove_file(&partial.path(&job.to)).await;
    }
    copied.context(&format!("copy {} to", job.from.display()), &job.to)
}

async fn copy_contents(
    source: &impl Side,
    destination: &impl Side,
    job: &Job,
    partial: &mut Partial,
    advance: &impl Fn(u64),
) -> Result<Summary> {
    let input = source.open(&job.from, false).await?;
    // The plan may be hours old.
    let before = source.file_metadata(&input).await?;
    partial.version = version(&before);
    let output = match take_over(destination, job, partial).await? {
        Some(output) => output,
        None => {
            let mode = job.mode(source, destination, &before).await?;
            create(destination, job, &partial.path(&job.to), mode).await?
        }
    };
    let (start, mut offset) = (partial.synced_bytes, partial.synced_bytes);
    advance(start);
    loop {
        let len = before.size.saturating_sub(offset).clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES);
        let data = source.read(&input, offset, len as usize).await?;
        let count = data.len() as u64;
        if count == 0 {
            break;
        }
        destination.write(&output, offset, data).await?;
        offset += count;
        advance(count);
        if offset - partial.synced_bytes >= MAX_UNSYNCED_BYTES {
            destination.sync(&output).await?;
            let synced = Partial { synced_bytes: offset, ..*partial };
            destination.rename(&partial.path(&job.to), &synced.path(&job.to)).await?;
            *partial = synced;
        }
    }
    // Not the ctime: it also changes when the source is replaced, which leaves the open file intact.
    let key = |file: &Metadata| (file.size, file.mtime_ns);
    if key(&source.file_metadata(&input).await?) != key(&before) {
        return Err(Error::new(Errno::BUSY, "the source changed during the copy; repeat it with --resume"));
    }
    destination.finish(output, before.mtime_ns).await?;
    Ok(Summary { files: 1, bytes: offset - start, skipped_files: 0, skipped_bytes: start })
}

/// Creates the copy with the source's `mode`, less the rights that the file which it replaces denies to others.
async fn create<S: Side>(destination: &S, job: &Job, path: &Path, mode: u32) -> Result<S::File> {
    // Without the set-ID bits, because the copy has another owner.
    let mode = mode & 0o777;
    let Some(old) = job.existing.as_ref().filter(|old| old.kind == FileKind::File) else {
        return destination.create(path, mode).await;
    };
    // Whoever could read the old file may execute the new one.
    let old_mode = old.mode | (old.mode & 0o044) >> 2;
    let mode = mode & (old_mode | 0o700);
    let file = destination.create(path, mode).await?;
    // The group bits may have been meant for another group, or for the users in an ACL, which can also deny rights.
    let had_acl = optional(destination.has_acl(&job.to).await)?.unwrap_or(false);
    let for_strangers = mode & if had_acl { 0o700 } else { !0o070 | (old_mode & 0o007) << 3 };
    if for_strangers == mode {
        return Ok(file);
    }
    if destination.file_metadata(&file).await?.gid == old.gid && destination.has_acl(path).await? == had_acl {
        return Ok(file);
    }
    // Somebody may have opened the file already, so a change of its mode would not do.
    destination.finish(file, 0).await?;
    destination.remove_file(path).await?;
    destination.create(path, for_strangers).await
}

/// Renames and opens the longest partial file of the same source version, if there is one.
async fn take_over<S: Side>(destination: &S, job: &Job, partial: &mut Partial) -> Result<Option<S::File>> {
    let usable = job.partials.iter().filter(|old| old.version == partial.version && old.synced_bytes > 0);
    let Some(old) = usable.max_by_key(|old| old.synced_bytes) else { return Ok(None) };
    let old_path = old.path(&job.to);
    let found = optional(destination.metadata(&old_path).await)?;
    let is_intact = |found: &Metadata| (old.synced_bytes..=job.metadata.size).contains(&found.size);
    let Some(Metadata { mode, .. }) = found.filter(is_intact) else { return Ok(None) };
    partial.synced_bytes = old.synced_bytes;
    let path = partial.path(&job.to);
    destination.rename(&old_path, &path).await?;
    // The copy of a read-only file is read-only from the start.
    destination.set_mode(&path, mode | OWNER_WRITE).await?;
    let output = destination.open(&path, true).await;
    destination.set_mode(&path, mode).await?;
    output.map(Some)
}
