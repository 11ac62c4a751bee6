//! The comparison of the source with the destination, before anything is written.

use super::partial::{Partial, name_hash};
use super::side::Side;
use super::{Request, Summary};
use crate::error::{Context as _, optional};
use crate::{Error, FileKind, Metadata, Result};
use futures::stream::{FuturesUnordered, StreamExt};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

const MAX_LISTINGS_IN_FLIGHT: usize = 16;
const SET_GROUP_ID: u32 = 0o2000;

#[derive(Default)]
pub(super) struct Plan {
    /// Each directory is followed by its files, and comes before its subdirectories.
    pub(super) jobs: Vec<Job>,
    pub(super) skipped: Summary,
}

pub(super) struct Job {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
    pub(super) metadata: Metadata,
    /// What interrupted copies of this file have left.
    pub(super) partials: Vec<Partial>,
    pub(super) existing: Option<Metadata>,
    /// The copy's directory passes on its group or an ACL, so the user has chosen to share the copy.
    is_shared: bool,
}

impl Job {
    pub(super) fn is_directory(&self) -> bool {
        self.metadata.kind == FileKind::Directory
    }

    pub(super) fn is_new(&self) -> bool {
        self.existing.is_none()
    }

    /// The source's mode, less the rights that would reach other people, because a copy has neither its group nor its ACL.
    pub(super) async fn mode(
        &self,
        source: &impl Side,
        destination: &impl Side,
        original: &Metadata,
    ) -> Result<u32> {
        let (mode, is_shared) = (original.mode, self.is_shared);
        if mode & 0o077 != 0 && optional(source.has_acl(&self.from).await)?.unwrap_or(true) {
            return Ok(mode & if is_shared { !0o007 } else { !0o077 });
        }
        let for_everybody = mode & mode >> 3 & 0o007;
        let is_same_group = is_shared || original.gid == destination.gid();
        Ok(if is_same_group { mode } else { mode & !0o077 | for_everybody << 3 | for_everybody })
    }
}

/// Whether new files in a directory get its group or its default ACL. A missing one will inherit both.
async fn shares(destination: &impl Side, path: &Path) -> Result<bool> {
    for path in path.ancestors().filter(|path| *path != Path::new("")) {
        if let Some(directory) = optional(destination.metadata(path).await)? {
            return Ok(directory.mode & SET_GROUP_ID != 0 || destination.has_default_acl(path).await?);
        }
    }
    Ok(false)
}

/// The contents of a destination directory.
#[derive(Default)]
struct Listing {
    entries: HashMap<OsString, Metadata>,
    partials: HashMap<u64, Vec<Partial>>,
}

impl Listing {
    async fn read(destination: &impl Side, path: &Path, resume: bool) -> Result<Self> {
        let mut listing = Self::default();
        for entry in optional(destination.read_dir(path).await)?.unwrap_or_default() {
            if let Some(partial) = Partial::parse(&entry.name).filter(|_| resume) {
                listing.partials.entry(partial.name).or_default().push(partial);
            }
            listing.entries.insert(entry.name, entry.metadata);
        }
        Ok(listing)
    }

    fn job(&self, from: PathBuf, to: PathBuf, metadata: Metadata) -> Job {
        let existing = to.file_name().and_then(|name| self.entries.get(name)).cloned();
        let partials = self.partials.get(&name_hash(&to)).cloned().unwrap_or_default();
        Job { from, to, metadata, partials, existing, is_shared: false }
    }
}

pub(super) async fn plan(source: &impl Side, destination: &impl Side, request: &Request) -> Result<Plan> {
    let (mut plan, mut jobs) = (Plan::default(), roots(source, destination, request).await?);
    let (mut unlisted, mut listings) = (Vec::new(), FuturesUnordered::new());
    loop {
        for job in jobs {
            check(&job).context(&format!("copy {} to", job.from.display()), &job.to)?;
            if job.is_directory() {
                unlisted.push(job);
            } else if request.resume && is_complete(&job) {
                plan.skipped.skipped_files += 1;
                plan.skipped.skipped_bytes += job.metadata.size;
                for partial in &job.partials {
                    optional(destination.remove_file(&partial.path(&job.to)).await)?;
                }
            } else {
                plan.jobs.push(job);
            }
        }
        while listings.len() < MAX_LISTINGS_IN_FLIGHT
            && let Some(directory) = unlisted.pop()
        {
            listings.push(children(source, destination, directory, request.resume));
        }
        match listings.next().await {
            Some(listed) => {
                let (directory, children) = listed?;
                plan.jobs.push(directory);
                jobs = children;
            }
            None => return Ok(plan),
        }
    }
}

async fn roots(source: &impl Side, destination: &impl Side, request: &Request) -> Result<Vec<Job>> {
    let (mut jobs, mut parents, mut destinations) = (Vec::new(), HashMap::new(), HashSet::new());
    let mut sharing = HashMap::new();
    for (from, to) in &request.paths {
        let metadata = source.metadata(from).await?;
        let is_file = metadata.kind != FileKind::Directory;
        if !destinations.insert(to) && is_file {
            return Err(Error::new(Errno::INVAL, "another source has the same name")).context("copy", from);
        }
        let parent = to.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        if request.resume && is_file && !parents.contains_key(parent) {
            parents.insert(parent, Listing::read(destination, parent, true).await?);
        }
        let job = parents.get(parent).unwrap_or(&Listing::default()).job(from.clone(), to.clone(), metadata);
        if !sharing.contains_key(parent) {
            sharing.insert(parent, shares(destination, parent).await?);
        }
        let existing = optional(destination.metadata(to).await)?;
        jobs.push(Job { existing, is_shared: sharing[parent], ..job });
    }
    Ok(jobs)
}

async fn children(
    source: &impl Side,
    destination: &impl Side,
    directory: Job,
    resume: bool,
) -> Result<(Job, Vec<Job>)> {
    let Job { from, to, existing, .. } = &directory;
    let (listing, is_shared) = match existing {
        Some(_) => (Listing::read(destination, to, resume).await?, shares(destination, to).await?),
        None => (Listing::default(), directory.is_shared),
    };
    let entries = source.read_dir(from).await?.into_iter();
    let children = entries
        .map(|entry| listing.job(from.join(&entry.name), to.join(&entry.name), entry.metadata))
        .map(|job| Job { is_shared, ..job })
        .collect();
    Ok((directory, children))
}

fn check(job: &Job) -> Result<()> {
    let (errno, cause) = match (job.metadata.kind, job.existing.as_ref().map(|existing| existing.kind)) {
        (FileKind::Other, _) => (Errno::INVAL, "the source is not a regular file, directory or symlink"),
        (FileKind::Directory, None | Some(FileKind::Directory)) => return Ok(()),
        // That includes a symbolic link, which could lead out of the destination.
        (FileKind::Directory, _) => (Errno::NOTDIR, "the destination is not a directory; remove it first"),
        (_, Some(FileKind::Directory)) => (Errno::ISDIR, "the destination is a directory; remove it first"),
        (_, Some(FileKind::Other)) => (Errno::INVAL, "the destination is a device, FIFO or socket"),
        _ => return Ok(()),
    };
    Err(Error::new(errno, cause))
}

fn is_complete(job: &Job) -> bool {
    let key = |file: &Metadata| (file.kind, file.size, file.mtime_ns);
    job.metadata.kind == FileKind::File && job.existing.as_ref().map(key) == Some(key(&job.metadata))
}
