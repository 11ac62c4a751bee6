//! Code snapshots. A job runs in a copy of its working directory, so that restarts do not see later edits.
//!
//! ```text
//! /.firefly/snapshots/ID/        the copy, and whatever the job writes to relative paths
//! /.firefly/snapshots/ID.json    its `Record`
//! ```

use crate::attributes::Attributes;
use crate::links::{self, Target};
use crate::storage::Storage;
use crate::worktree::{Worktree, commit};
use crate::{dependencies, discovered, has_cluster_secret, list_jobs, optional};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_context::Context;
use firefly_proto::scheduler::{GetJobRequest, JobSpec, ListJobsRequest};
use firefly_proto::status::from_status;
use firefly_types::{ByteSize, ErrorKind, JobId};
use fs3_vfs::Vfs;
use futures::{StreamExt, TryStreamExt, stream};
use scheduler_job::mount_points;
use scheduler_job::shared_dir::is_shared;
use scheduler_job::snapshot::{self, BYTECODE, DEPENDENCIES_FILE, Identity, Origin, PIXI, Record};
use scheduler_job::store::SNAPSHOTS;
use scheduler_job::variables::{UV_ENVIRONMENT, UV_ROOT_ENVIRONMENT};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The value of `JobSpec.snapshot` that asks the submission to take one.
pub const NEW_SNAPSHOT: &str = "new";

/// The variable with the commit of the job's snapshot, which has no `.git`.
pub const COMMIT_VARIABLE: &str = "FIREFLY_GIT_COMMIT";

const MAX_CLONES_IN_FLIGHT: usize = 32;

fn identity(file: &Attributes) -> Identity {
    (file.inode, file.size, file.mtime_ns)
}

fn new_path() -> PathBuf {
    Path::new(SNAPSHOTS).join(format!("{:016x}", rand::random::<u64>()))
}

fn summary(files: usize, bytes: u64) -> String {
    format!("files: {files}, size: {}", ByteSize(bytes))
}

/// A snapshot whose job is being submitted.
pub struct Snapshot {
    storage: Storage,
    /// The shared directory with the snapshots from before fs3 was added.
    earlier: Option<Storage>,
    path: PathBuf,
    record: Record,
    summary: String,
}

impl Snapshot {
    /// Copies the job's working directory, and makes the job run in the copy. A rerun keeps the dependencies of the
    /// snapshot that it has `replaced`.
    pub async fn take(context: &Context, spec: &mut JobSpec, replaced: &str) -> Result<Self> {
        // A rerun may have none, because job files had no default directory before 0.6.0.
        if spec.working_directory.is_empty() {
            spec.working_directory = std::env::current_dir()?.display().to_string();
        }
        let source = PathBuf::from(&spec.working_directory);
        let failed = || format!("cannot take a code snapshot of {}", source.display());
        ensure!(
            !context.cluster.cluster_id.is_empty(),
            "{}: that needs cluster.toml and a user token, which a job's token cannot replace; pass --no-snapshot",
            failed()
        );
        // This comes first, because the copy must have the output of a dependency that has just finished.
        let record =
            Record { dependencies: dependencies::snapshots(context, spec).await?, ..Record::default() };
        let tree = Worktree::list(&source).await.with_context(failed)?;
        let context = &discovered(context).await.with_context(failed)?;
        let (storage, earlier) = Storage::open(context, "ff run").await.with_context(failed)?;
        let (path, summary) = (new_path(), summary(tree.files.len(), tree.bytes));
        let mut snapshot = Self { storage, earlier, path, record, summary };
        match snapshot.fill(context, &source, &tree, replaced).await {
            Ok(links_ignored) => {
                spec.for_each_role(|role| mark_shared_environment(role, &source, &tree, links_ignored))
            }
            Err(error) => {
                snapshot.discard().await;
                return Err(error.context(failed()));
            }
        }
        spec.snapshot = snapshot.path.display().to_string();
        let commit = commit(&source).await;
        spec.for_each_role(|role| {
            role.env.remove(COMMIT_VARIABLE);
            role.env.extend(commit.clone().map(|commit| (COMMIT_VARIABLE.to_owned(), commit)));
            role.labels.extend(commit.clone().map(|commit| ("git_commit".to_owned(), commit)));
            make_relative(role, &source, &tree);
        });
        Ok(snapshot)
    }

    /// Returns whether the copy has links to the ignored files.
    async fn fill(
        &mut self,
        context: &Context,
        source: &Path,
        tree: &Worktree,
        replaced: &str,
    ) -> Result<bool> {
        let (fs, path) = (&self.storage, &self.path);
        // The record of another user's job is not readable, and neither is the output of its dependencies.
        if self.record.dependencies.is_empty()
            && !replaced.is_empty()
            && let Ok(record) = fs.read(Path::new(replaced).with_extension("json")).await
        {
            self.record.dependencies = serde_json::from_slice::<Record>(&record)?.dependencies;
        }
        match optional(fs.attributes(SNAPSHOTS).await)? {
            Some(_) => {}
            None if has_cluster_secret(context) => fs.create_layout(&[]).await.with_context(|| {
                format!("cannot create {} (docs/code-snapshots.md)", fs.describe(SNAPSHOTS))
            })?,
            None => bail!(
                "{} does not exist: ask an administrator to create it (docs/code-snapshots.md)",
                fs.describe(SNAPSHOTS)
            ),
        }
        let source = &source.canonicalize()?;
        let (mut mount, mut original) = (None, None);
        if let Storage::Fs3(fs) = fs {
            (mount, original) = locate_on_fs3(fs, context, source).await.unzip();
            fs.client().defer_changes();
        }
        let shared_dir = context.cluster.shared_dir.as_deref();
        let is_on_nodes = |path: &Path| shared_dir.is_some_and(|dir| is_shared(path, dir));
        let links_ignored = mount.is_some() || is_on_nodes(source);
        let links = self.links(source, mount.as_deref(), links_ignored, &is_on_nodes, tree)?;
        fs.create_dir(path, 0o700).await?;
        let emptied = tree.emptied.iter().filter(|name| !links_ignored && !name.ends_with(BYTECODE));
        let names = tree.files.iter().chain(links.iter().map(|(name, _)| *name));
        let dirs = tree.dirs.iter().chain(emptied).map(PathBuf::as_path);
        for dir in dirs.chain(names.filter_map(|name| name.parent())).collect::<BTreeSet<_>>() {
            fs.create_dir_all(path.join(dir), 0o755).await?;
        }
        for (name, target) in links {
            fs.symlink(&target, &path.join(name)).await?;
        }
        if let Some(original) = &original {
            self.copy_files(original, &tree.files).await?;
        } else {
            let paths = tree.files.iter().map(|name| (source.join(name), path.join(name))).collect();
            fs.put(paths, &|_, _| {}).await?;
        }
        self.complete(&tree.identities).await.map(|()| links_ignored)
    }

    /// Makes a rerun use a new copy of the code in its snapshot, without the files that the earlier job has written.
    pub async fn renew(context: &Context, spec: &mut JobSpec) -> Result<Self> {
        let original = PathBuf::from(&spec.snapshot);
        let failed = || format!("cannot copy the code snapshot /{} for the rerun", original.display());
        ensure!(
            !context.cluster.cluster_id.is_empty(),
            "{}: that needs cluster.toml and a user token, which a job's token cannot replace",
            failed()
        );
        let record =
            Record { dependencies: dependencies::snapshots(context, spec).await?, ..Record::default() };
        let context = &discovered(context).await.with_context(failed)?;
        let (storage, earlier) = Storage::open(context, "ff job rerun").await.with_context(failed)?;
        let path = new_path();
        let mut snapshot = Self { storage, earlier, path, record, summary: String::new() };
        if let Err(error) = snapshot.fill_from(&original, spec.working_directory.as_ref()).await {
            snapshot.discard().await;
            return Err(error.context(failed()));
        }
        spec.snapshot = snapshot.path.display().to_string();
        Ok(snapshot)
    }

    /// A file that the earlier job has changed comes from the working directory, `source`, if it is unchanged there.
    async fn fill_from(&mut self, original: &Path, source: &Path) -> Result<()> {
        const ADVICE: &str = "pass --snapshot to run the current code instead";
        let (fs, path) = (&self.storage, &self.path);
        let record = optional(fs.read(original.with_extension("json")).await)?;
        let record: Record = serde_json::from_slice(&record.context(format!("it is missing; {ADVICE}"))?)?;
        fs.create_dir(path, 0o700).await?;
        ensure!(
            fs.attributes(path).await?.uid == fs.attributes(original).await?.uid,
            "it belongs to another user; ask its owner to rerun the job"
        );
        let mut missing: BTreeSet<u64> = record.files.iter().map(|(inode, ..)| *inode).collect();
        let (mut files, mut bytes) = (Vec::new(), 0);
        for (from, file) in walk(fs, original).await? {
            let name = from.strip_prefix(original)?;
            // A directory's identity changes with its entries.
            if file.is_dir && missing.remove(&file.inode) {
                fs.create_dir_all(path.join(name), 0o755).await?;
            } else if record.files.contains(&identity(&file)) && missing.remove(&file.inode) {
                if file.is_link {
                    fs.symlink(&fs.read_link(&from).await?, &path.join(name)).await?;
                } else {
                    bytes += file.size;
                    files.push(name.to_owned());
                }
            }
        }
        let (mut restored, mut missing) = (Vec::new(), Vec::from_iter(missing));
        // A directory must precede its entries.
        missing.sort_by_key(|inode| record.origins.get(inode).map(|origin| &origin.name));
        for inode in missing {
            // Records of 0.5.0 have no names.
            let Some(Origin { name, is_dir, identity, link }) = record.origins.get(&inode) else {
                bail!("some of its files have been changed or removed; {ADVICE}");
            };
            if *is_dir {
                fs.create_dir_all(path.join(name), 0o755).await?;
                continue;
            }
            if let Some(link) = link {
                fs.symlink(link.as_ref(), &path.join(name)).await?;
                continue;
            }
            let current = source.join(name).symlink_metadata().ok().map(|file| snapshot::identity(&file));
            let Some((_, size, _)) = current.filter(|_| current == *identity) else {
                bail!(
                    "the job has changed or removed {name:?}, and {} no longer has the submitted version; {ADVICE}",
                    source.display()
                );
            };
            bytes += size;
            restored.push(name);
        }
        self.summary = summary(files.len() + restored.len(), bytes);
        self.copy_files(original, &files).await?;
        if !restored.is_empty() {
            fs.put(restored.iter().map(|name| (source.join(name), path.join(name))).collect(), &|_, _| {})
                .await?;
        }
        if self.record.dependencies.is_empty() {
            self.record.dependencies = record.dependencies;
        }
        let origins =
            record.origins.into_values().filter_map(|origin| Some((origin.name.into(), origin.identity?)));
        self.complete(&origins.collect()).await
    }

    async fn copy_files(&self, original: &Path, names: &[PathBuf]) -> std::io::Result<()> {
        let copies = stream::iter(names)
            .map(async |name| self.storage.copy_file(&original.join(name), &self.path.join(name)).await);
        copies.buffer_unordered(MAX_CLONES_IN_FLIGHT).try_collect().await
    }

    /// Records the copied files with the `identities` of their originals, and lists the dependencies for the agent.
    async fn complete(&mut self, identities: &BTreeMap<PathBuf, Identity>) -> Result<()> {
        self.storage.sync().await?;
        for (path, file) in walk(&self.storage, &self.path).await? {
            let name = path.strip_prefix(&self.path)?;
            self.record.files.insert(identity(&file));
            let identity = identities.get(name).copied();
            let link = match file.is_link {
                true => self.storage.read_link(&path).await?.into_os_string().into_string().ok(),
                false => None,
            };
            let origin =
                name.to_str().map(|name| Origin { name: name.into(), is_dir: file.is_dir, identity, link });
            self.record.origins.extend(origin.map(|origin| (file.inode, origin)));
        }
        if !self.record.dependencies.is_empty() {
            self.storage.write(self.path.join(DEPENDENCIES_FILE), &serde_json::to_vec(&self.record)?).await?;
            self.storage.sync().await?;
        }
        Ok(())
    }

    /// The name and the text of each link. `mount` is the mount of fs3 that has the working directory. With
    /// `links_ignored`, the nodes can reach the ignored files. `is_on_nodes` says which other paths they have.
    fn links<'a>(
        &self,
        source: &Path,
        mount: Option<&Path>,
        links_ignored: bool,
        is_on_nodes: &dyn Fn(&Path) -> bool,
        tree: &'a Worktree,
    ) -> Result<Vec<(&'a PathBuf, PathBuf)>> {
        // Nodes may mount fs3 elsewhere than this machine does.
        let to_original =
            |name: &Path, path: PathBuf| match mount.and_then(|mount| path.strip_prefix(mount).ok()) {
                Some(path) => links::relative(&self.path.join(name), path),
                None => path,
            };
        let is_private = |name: &Path| name.ends_with(BYTECODE) || name.iter().any(|part| part == PIXI);
        let ignored = tree.ignored.iter().filter(|name| !is_private(name));
        let mut found = Vec::new();
        let mut copied: Vec<&PathBuf> = tree.links.iter().collect();
        match links_ignored {
            true => found.extend(ignored.map(|name| (name, to_original(name, source.join(name))))),
            false => copied.extend(ignored.filter(|name| source.join(name).is_symlink())),
        }
        let mut local = Vec::new();
        for name in copied {
            let target = Target::of(source, name, tree);
            let text = match target.with_context(|| format!("cannot read the link {}", name.display()))? {
                Target::Unchanged(text) => text,
                Target::Copy(path) => links::relative(name, &path),
                Target::Outside(path) => {
                    let text = to_original(name, path);
                    local.extend((text.is_absolute() && !is_on_nodes(&text)).then(|| (name, text.clone())));
                    text
                }
            };
            found.push((name, text));
        }
        if let Some((name, path)) = local.first() {
            eprintln!(
                "ff: warning: the link {name:?} leads out of the code snapshot to {path:?}, which the job's nodes must \
                 have (such links: {})",
                local.len()
            );
        }
        Ok(found)
    }

    /// Removes the snapshot of a job that was not submitted.
    pub async fn discard(self) {
        // The submission's error matters more.
        let _ = self.storage.remove_all(&self.path).await;
        let _ = self.storage.close().await;
    }

    /// Keeps the snapshot of a job that may exist.
    pub async fn leave(self) {
        eprintln!(
            "ff: if the job does not exist, remove its code snapshot {}",
            self.storage.describe(&self.path)
        );
        // The submission's error matters more.
        let _ = self.storage.close().await;
    }

    /// Records the snapshot's job, and removes the user's snapshots whose jobs are no longer kept.
    pub async fn keep(self, context: &Context, job: JobId, user: &str) {
        let Self { storage: fs, earlier, path, record, summary } = self;
        let mounts = mount_points(&context.cluster.mount_source());
        let place = match mounts.iter().map(|mount| mount.join(&path)).find(|path| path.is_dir()) {
            Some(mounted) => mounted.display().to_string(),
            None => fs.describe(&path),
        };
        eprintln!(
            "ff: {job} runs in a code snapshot ({summary}); files that it writes to relative paths go to {place}"
        );
        let tidy = async {
            fs.write(path.with_extension("json"), &serde_json::to_vec(&Record { job: job.0, ..record })?)
                .await?;
            let uid = fs.attributes(&path).await?.uid;
            for storage in std::iter::once(&fs).chain(&earlier) {
                remove_expired(storage, context, user, uid).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = tidy.await.and(fs.close().await) {
            eprintln!("ff: cannot remove old code snapshots: {error:#}");
        }
    }
}

/// The mount point and the path on fs3 of a canonical local directory, if it is on a mount of the root.
async fn locate_on_fs3(fs: &Vfs, context: &Context, dir: &Path) -> Option<(PathBuf, PathBuf)> {
    let mount =
        mount_points(&context.cluster.mount_source()).into_iter().find(|mount| dir.starts_with(mount))?;
    let path = Path::new("/").join(dir.strip_prefix(&mount).ok()?);
    (fs.metadata(&path).await.ok()?.inode == dir.metadata().ok()?.ino()).then_some((mount, path))
}

/// Tells the nodes if uv would reach a virtual environment of the original directory from the copy.
fn mark_shared_environment(spec: &mut JobSpec, source: &Path, tree: &Worktree, links_ignored: bool) {
    let own = PathBuf::from(spec.env.get("UV_PROJECT_ENVIRONMENT").map_or(".venv", String::as_str));
    let is_shared = |path: &Path| {
        let is_reached = links_ignored || path.is_absolute() || source.join(path).is_symlink();
        is_reached && source.join(path).join("pyvenv.cfg").exists()
    };
    let has_root = is_shared(&own) && tree.contains("pyproject.toml".as_ref());
    let has_nested = tree.ignored.iter().any(|path| *path != own && path.ends_with(&own) && is_shared(path));
    spec.env.remove(UV_ENVIRONMENT);
    // A container has other paths, and usually an environment of its own.
    if (has_root || has_nested) && spec.container.is_none() {
        let kind = if has_nested { "nested" } else { UV_ROOT_ENVIRONMENT };
        spec.env.insert(UV_ENVIRONMENT.into(), kind.into());
    }
}

/// Makes the command and `PYTHONPATH` refer to the snapshot where they name copied code by its absolute path.
fn make_relative(spec: &mut JobSpec, source: &Path, tree: &Worktree) {
    let relative = |text: &str, is_copied: &dyn Fn(&Path) -> bool| {
        let path = Path::new(text).strip_prefix(source).ok().filter(|path| is_copied(path));
        path.map_or_else(|| text.to_owned(), |path| format!("./{}", path.display()))
    };
    let is_program = |path: &Path| {
        path.extension().is_none_or(|extension| extension == "py" || extension == "sh")
            && tree.files.iter().any(|file| file == path)
    };
    spec.command.iter_mut().for_each(|word| *word = relative(word, &is_program));
    if let Some(list) = spec.env.get_mut("PYTHONPATH") {
        let has_files = |dir: &Path| tree.files.iter().any(|file| file.starts_with(dir));
        *list = list.split(':').map(|dir| relative(dir, &has_files)).collect::<Vec<_>>().join(":");
    }
}

/// Everything below a directory, each directory before its contents.
async fn walk(fs: &Storage, root: &Path) -> Result<Vec<(PathBuf, Attributes)>> {
    let (mut found, mut dirs) = (Vec::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for (name, attributes) in fs.read_dir(&dir).await? {
            let path = dir.join(name);
            dirs.extend(attributes.is_dir.then(|| path.clone()));
            found.push((path, attributes));
        }
    }
    Ok(found)
}

async fn remove_expired(fs: &Storage, context: &Context, user: &str, uid: u32) -> Result<()> {
    // Listed before the jobs, so that the job of each record has been submitted by then.
    let Some(entries) = optional(fs.read_dir(SNAPSHOTS).await)? else { return Ok(()) };
    let request =
        ListJobsRequest { all: true, own: true, arrays: true, user: user.into(), ..Default::default() };
    let jobs = list_jobs(context, request).await?;
    // A job file may name the snapshot of another job.
    let used: BTreeSet<PathBuf> =
        jobs.into_iter().filter_map(|job| Some(job.spec?.snapshot.into())).collect();
    let mut scheduler = context.scheduler().await?;
    for (name, _) in entries.into_iter().filter(|(_, entry)| entry.uid == uid) {
        let path = Path::new(SNAPSHOTS).join(name);
        let dir = path.with_extension("");
        if path.extension().is_none_or(|extension| extension != "json") || used.contains(&dir) {
            continue;
        }
        let Some(record) = optional(fs.read(&path).await)? else { continue };
        let record: Record = serde_json::from_slice(&record)?;
        // Another user name may have the same uid.
        let job = scheduler.get_job(GetJobRequest { job: JobId(record.job).to_string() }).await;
        if job.is_err_and(|status| from_status(&status).kind == ErrorKind::NotFound) {
            remove_copies(fs, &dir, &record.files).await?;
            optional(fs.remove_file(&path).await)?;
        }
    }
    Ok(())
}

/// Removes the copied files of a snapshot. Files that the job has written or changed stay.
async fn remove_copies(fs: &Storage, dir: &Path, copied: &BTreeSet<Identity>) -> Result<()> {
    let Some(root) = optional(fs.attributes(dir).await)? else { return Ok(()) };
    for (path, file) in walk(fs, dir).await?.into_iter().rev().chain([(dir.to_owned(), root)]) {
        if file.is_dir {
            // This fails for a directory with results.
            let _ = fs.remove_dir(&path).await;
        } else if copied.contains(&identity(&file))
            || path.ends_with(DEPENDENCIES_FILE)
            || path.parent().is_some_and(|dir| dir.ends_with(BYTECODE))
        {
            optional(fs.remove_file(&path).await)?;
        }
    }
    Ok(())
}
