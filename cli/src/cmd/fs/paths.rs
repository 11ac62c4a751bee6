//! The resolver for arguments that name paths in fs3. docs/mounting.md has its rules.
//!
//! An argument has two readings: the shell's, through this machine's mounts, and the literal one, from the root of fs3.
//! Names on the cluster's mounts are looked up with a client, so that a dead or hung mount does not stop a command.

use super::confirm;
use super::snapshot::{is_denied, is_in_snapshot, optional};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use firefly_context::{Global, SOURCE_PREFIX};
use firefly_mountinfo::MountEntry;
use fs3_backup::Client;
use fs3_client::snapshot::live_inode;
use fs3_client::{Inode, InodeKind, symlink_target};
use fs3_vfs::Vfs;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use scheduler_job::{locate_on_mount, trusted_mounts};
use std::ffi::OsStr;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::OnceCell;

/// As in Linux.
const MAX_LINKS: u32 = 40;

/// A command's use of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Role {
    /// A symbolic link at its end is followed.
    follows: bool,
    /// It may exist only in the trash or in a snapshot.
    may_be_deleted: bool,
    is_new: bool,
    is_destructive: bool,
}

impl Role {
    pub(crate) const ENTRY: Self =
        Self { follows: false, may_be_deleted: false, is_new: false, is_destructive: false };
    pub(crate) const NEW: Self = Self { is_new: true, ..Self::ENTRY };
    pub(crate) const READ: Self = Self { follows: true, ..Self::ENTRY };
    pub(crate) const CHANGE: Self = Self::READ.destructive(true);
    pub(crate) const REMOVE: Self = Self::ENTRY.destructive(true);

    pub(crate) const fn or_deleted(self) -> Self {
        Self { may_be_deleted: true, ..self }
    }

    pub(crate) const fn destructive(self, is_destructive: bool) -> Self {
        Self { is_destructive, ..self }
    }
}

/// A command's path arguments.
pub(crate) type Arguments<'a, P = String> = Vec<(&'a mut P, Role)>;

pub(crate) fn each<'a, P>(paths: impl IntoIterator<Item = &'a mut P>, role: Role) -> Arguments<'a, P> {
    paths.into_iter().map(|path| (path, role)).collect()
}

/// Replaces each argument by its path in fs3.
pub(crate) async fn resolve_paths(arguments: Arguments<'_, PathBuf>, global: &Global) -> Result<()> {
    let table = firefly_mountinfo::read().unwrap_or_default();
    let resolver = Resolver { global, table, connection: OnceCell::new() };
    let resolved = Box::pin(async {
        for (path, role) in arguments {
            *path = resolver
                .resolve(path, role)
                .await
                .with_context(|| format!("cannot use {}", path.display()))?;
        }
        Ok(())
    });
    let resolved = resolved.await;
    if let Some((fs, _)) = resolver.connection.get() {
        // It has only read.
        let _ = fs.shutdown().await;
    }
    resolved
}

/// As [`resolve_paths`], for text.
pub(crate) async fn resolve(arguments: Arguments<'_>, global: &Global) -> Result<()> {
    let mut paths: Vec<_> =
        arguments.iter().map(|(text, role)| (PathBuf::from(text.as_str()), *role)).collect();
    resolve_paths(paths.iter_mut().map(|(path, role)| (path, *role)).collect(), global).await?;
    for ((text, _), (path, _)) in arguments.into_iter().zip(paths) {
        *text = path.to_str().with_context(|| format!("cannot use {text}: {path:?} is not UTF-8"))?.into();
    }
    Ok(())
}

/// Rewrites the excluded paths on a mount as paths below `dir`. A missing one is no error, because it may be created later.
pub(crate) async fn resolve_exclusions(
    Client { fs, who }: &Client,
    dir: &str,
    patterns: &mut [String],
    global: &Global,
) -> Result<()> {
    let dir = Path::new("/").join(dir);
    for pattern in patterns.iter_mut().filter(|pattern| pattern.contains('/') && !pattern.contains('*')) {
        let mut path = pattern.clone();
        if path.starts_with('/') || path.starts_with("fs3://") {
            resolve(each([&mut path], Role::ENTRY), global).await?;
        }
        if path != *pattern
            && let Ok(below) = Path::new(&path).strip_prefix(&dir)
            && below != ""
        {
            // Without a slash, it would match at any depth.
            *pattern = format!("{}/", below.display());
        }
        let path = dir.join(pattern.trim_matches('/'));
        if matches!(optional(fs.resolve_directory(who, bytes(&path)).await), Ok(None)) {
            eprintln!(
                "ff: warning: --exclude {pattern} matches nothing now, because fs3 has no directory {}",
                path.display()
            );
        }
    }
    Ok(())
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// A path in fs3, in the form that has only one reading.
fn url(path: &Path) -> String {
    format!("fs3:/{}", path.display())
}

/// The file system of a local path.
enum Location {
    /// This cluster, with the path in it.
    Cluster(PathBuf),
    OtherCluster,
    Local,
}

impl Location {
    fn into_path(self) -> Result<PathBuf> {
        match self {
            Self::Cluster(path) => Ok(path),
            Self::OtherCluster => {
                bail!("it is on a mount of another cluster; select that with --state, or write fs3://PATH")
            }
            Self::Local => {
                bail!("it does not lead to a file on this cluster's mounts; give a path in fs3 as fs3://PATH")
            }
        }
    }
}

struct Resolver<'a> {
    global: &'a Global,
    table: Vec<MountEntry>,
    connection: OnceCell<(Vfs, Vec<MountEntry>)>,
}

impl Resolver<'_> {
    /// A client, and the cluster's mounts. Only paths on a mount need them.
    async fn connection(&self) -> Result<&(Vfs, Vec<MountEntry>)> {
        let connect = || {
            Box::pin(async {
                let (context, fs) = Vfs::connect_command(self.global, "ff").await?;
                Ok((fs, trusted_mounts(&context.cluster.mount_source())))
            })
        };
        self.connection.get_or_try_init(connect).await
    }

    async fn locate(&self, local: &Path) -> Result<Location> {
        Ok(
            match locate_on_mount(&self.table, local)
                .filter(|(mount, _)| mount.source.starts_with(SOURCE_PREFIX))
            {
                Some((mount, path)) if self.connection().await?.1.contains(mount) => Location::Cluster(path),
                Some(_) => Location::OtherCluster,
                None => Location::Local,
            },
        )
    }

    async fn entry(&self, path: &Path) -> Result<Option<Inode>> {
        let (fs, _) = self.connection().await?;
        Ok(optional(Box::pin(fs.client().resolve(fs.credentials(), bytes(path), false)).await)?)
    }

    /// A path that the user cannot reach does not count.
    async fn exists(&self, path: &Path, role: Role) -> Result<bool> {
        let (fs, _) = self.connection().await?;
        let is_deleted = async || {
            if let Ok((dir, name)) = fs.locate(path).await
                && fs
                    .client()
                    .list_trash(fs.credentials(), dir, name)
                    .await
                    .is_ok_and(|trash| !trash.names.is_empty())
            {
                return true;
            }
            is_in_snapshot(fs, &path.to_string_lossy()).await
        };
        match self.entry(path).await {
            Err(error) if error.downcast_ref().is_some_and(is_denied) => Ok(false),
            entry => Ok(entry?.is_some() || (role.may_be_deleted && Box::pin(is_deleted()).await)),
        }
    }

    /// Follows `path` from the local directory `at`, as the kernel would. Its last names need not exist.
    async fn walk(&self, mut at: PathBuf, path: &Path, follows: bool) -> Result<Location> {
        let reversed = |path: &Path| {
            path.iter().rev().filter(|name| *name != ".").map(OsStr::to_owned).collect::<Vec<_>>()
        };
        let (mut rest, mut links, mut is_directory) = (reversed(path), 0, true);
        while let Some(name) = rest.pop() {
            if links > MAX_LINKS || (name == ".." && !is_directory) {
                return Ok(Location::Local);
            } else if name == ".." {
                at.pop();
                continue;
            }
            at.push(name);
            let target;
            (is_directory, target) = match self.locate(&at).await? {
                Location::Cluster(path) => {
                    let inode = self.entry(&path).await?.unwrap_or_default();
                    let target = || OsStr::from_bytes(symlink_target(&inode)).into();
                    (inode.kind() == InodeKind::Directory, (inode.kind() == InodeKind::Symlink).then(target))
                }
                Location::OtherCluster => return Ok(Location::OtherCluster),
                Location::Local => {
                    (at.symlink_metadata().is_ok_and(|found| found.is_dir()), at.read_link().ok())
                }
            };
            if let Some(target) = target.filter(|_| follows || !rest.is_empty()) {
                at.pop();
                rest.extend(reversed(&target));
                (links, is_directory) = (links + 1, true);
            }
        }
        self.locate(&at).await
    }

    /// The shell's reading of a path that starts outside the mounts. `None`: the literal one applies.
    async fn read_from_outside(&self, start: &Path, given: &Path, role: Role) -> Result<Option<PathBuf>> {
        let mut prefix = PathBuf::new();
        for name in given {
            prefix.push(name);
            let follows = prefix != given || role != Role::REMOVE;
            if matches!(self.walk(start.into(), &prefix, follows).await?, Location::Local) {
                continue;
            }
            let shell = self.walk(start.into(), given, role.follows || (follows && prefix == given)).await;
            let (shell, literal) = (shell.and_then(Location::into_path), Path::new("/").join(given));
            // The prefix decides, so that a repeated deletion does not move on to the other reading.
            if !self.exists(&prefix, role).await? {
                return shell.map(Some);
            }
            if let Ok(shell) = shell
                && shell != literal
                && self.exists(&shell, role).await?
            {
                if !role.is_destructive && !role.is_new && !self.exists(&literal, role).await? {
                    return Ok(Some(shell));
                }
                warn_of_literal(given, &format!("on the mount, it is {}", url(&shell)), role).await?;
            }
            break;
        }
        Ok(None)
    }

    /// The shell's reading of a relative path in a mount. `None`: the literal one applies.
    async fn read_from_inside(&self, start: &Path, given: &Path, role: Role) -> Result<Option<PathBuf>> {
        let here = self.locate(start).await?.into_path().ok();
        if let Some(here) = &here {
            // The kernel's path is out of date if another node has moved the directory.
            let id = statx(CWD, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?.stx_ino;
            let is_current =
                self.entry(here).await?.is_some_and(|dir| live_inode(dir.inode_id) == live_inode(id));
            ensure!(is_current, "the working directory is no longer at {}; change to it again", url(here));
        }
        let (shell, literal) =
            (self.walk(start.into(), given, role.follows).await?.into_path(), Path::new("/").join(given));
        if given.iter().any(|name| name == "." || name == "..") {
            return shell.map(Some);
        }
        let entry = self.walk(start.into(), given, false).await?.into_path().ok();
        if here.is_some_and(|here| here == Path::new("/")) && entry.is_some() {
            return Ok(shell.ok().filter(|shell| *shell != literal));
        }
        let parent = |path: &Path| path.parent().unwrap_or(path).to_owned();
        let (is_here, has_parent_here) = match &entry {
            Some(entry) => (self.exists(entry, role).await?, self.exists(&parent(entry), role).await?),
            None => (given.symlink_metadata().is_ok(), parent(&start.join(given)).exists()),
        };
        let is_at_root = !role.is_new && self.exists(&literal, role).await?;
        if is_here
            && is_at_root
            && let Ok(shell) = &shell
            && *shell != literal
        {
            let (given, shell, literal) = (given.display(), shell.display(), literal.display());
            bail!(
                "it is ambiguous, because fs3 has both {shell} and {literal}; write ./{given} or {literal}"
            );
        }
        if !is_here && (is_at_root || (!has_parent_here && self.exists(&parent(&literal), role).await?)) {
            return warn_of_literal(given, "it is not in the working directory", role).await.map(|()| None);
        }
        shell.map(Some)
    }

    async fn resolve(&self, given: &Path, role: Role) -> Result<PathBuf> {
        if let Some(path) = bytes(given).strip_prefix(b"fs3://") {
            return Ok(Path::new("/").join(OsStr::from_bytes(path)));
        }
        let last = bytes(given).rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
        // Like rm(1), the removal itself refuses these.
        if last.is_none() || (role == Role::REMOVE && matches!(last, Some(b"." | b".."))) {
            return Ok(given.into());
        }
        let lost = |_| anyhow!("the working directory was deleted or unmounted; change to it again");
        let start = if given.is_absolute() { "/".into() } else { std::env::current_dir().map_err(lost)? };
        let shell = if !self.table.iter().any(|mount| mount.source.starts_with(SOURCE_PREFIX)) {
            None
        } else if given.is_absolute() || matches!(self.locate(&start).await?, Location::Local) {
            Box::pin(self.read_from_outside(&start, given, role)).await?
        } else {
            Box::pin(self.read_from_inside(&start, given, role)).await?
        };
        let full: PathBuf = Path::new("/").join(shell.as_deref().unwrap_or(given)).components().collect();
        if role.is_destructive && full != given && !self.global.json {
            eprintln!("ff: {} is {} in fs3", given.display(), full.display());
        }
        // A final slash asks for a directory.
        Ok(shell.map_or(given.into(), |path| if bytes(given).ends_with(b"/") { path.join("") } else { path }))
    }
}

/// Reports that the literal reading applies where the user may expect the shell's.
async fn warn_of_literal(given: &Path, remark: &str, role: Role) -> Result<()> {
    let (literal, given) = (Path::new("/").join(given), given.display());
    eprintln!("ff: warning: {given} stands for {} from the root of fs3; {remark}", literal.display());
    if role.is_destructive && std::io::stdin().is_terminal() {
        ensure!(confirm("Continue?").await?, "not confirmed; to avoid the question, write {}", url(&literal));
    }
    Ok(())
}
