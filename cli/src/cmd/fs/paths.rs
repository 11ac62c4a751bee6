//! The resolver for arguments that name paths in fs3. docs/mounting.md has its rules.
//!
//! A relative path, and an absolute one that reaches a mount, mean what they mean in the shell. Any other absolute path
//! starts at the root of fs3. What exists in fs3 never decides between the two.
//! Names on the cluster's mounts are looked up with a client, so that a dead or hung mount does not stop a command.

use super::snapshot::optional;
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
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::OnceCell;

/// As in Linux.
const MAX_LINKS: u32 = 40;

/// A command's use of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The command reads or creates the entry itself, even if that is a symbolic link.
    Entry,
    /// The command reads what the path leads to.
    Read,
    /// The command overwrites the entry itself.
    Replace,
    /// The command changes what the path leads to.
    Change,
    /// The command removes the entry itself.
    Remove,
}

impl Role {
    fn follows_final_link(self) -> bool {
        matches!(self, Self::Read | Self::Change)
    }

    fn is_destructive(self) -> bool {
        matches!(self, Self::Replace | Self::Change | Self::Remove)
    }
}

/// A command's path arguments.
pub(crate) type Arguments<'a, P = String> = Vec<(&'a mut P, Role)>;

pub(crate) fn each<'a, P>(paths: impl IntoIterator<Item = &'a mut P>, role: Role) -> Arguments<'a, P> {
    paths.into_iter().map(|path| (path, role)).collect()
}

const EMPTY_PATH: &str = "the path is empty; check the variable or argument that should hold it";

/// Replaces each argument by its path in fs3.
pub(crate) async fn resolve_paths(arguments: Arguments<'_, PathBuf>, global: &Global) -> Result<()> {
    let table = firefly_mountinfo::read().unwrap_or_default();
    let fstab = fs3_mount::fstab_entries().into_iter().map(|(mountpoint, _)| mountpoint).collect();
    let resolver = Resolver { global, table, fstab, connection: OnceCell::new() };
    let resolved = Box::pin(async {
        for (path, role) in arguments {
            // An unset variable must not select the root.
            ensure!(!path.as_os_str().is_empty(), EMPTY_PATH);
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
            resolve(each([&mut path], Role::Entry), global).await?;
        }
        if path != *pattern
            && let Ok(below) = Path::new(&path).strip_prefix(&dir)
            && !below.is_empty()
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

/// A path in fs3, in the form that does not depend on this machine's mounts.
fn url(path: &Path) -> String {
    format!("fs3:/{}", path.display())
}

struct Resolver<'a> {
    global: &'a Global,
    table: Vec<MountEntry>,
    /// The mount points of fs3 in `/etc/fstab`.
    fstab: Vec<PathBuf>,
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

    /// The path in fs3 of a canonical local path. `None` if that is not on a mount.
    async fn locate(&self, local: &Path) -> Result<Option<PathBuf>> {
        let found = locate_on_mount(&self.table, local);
        let Some((mount, path)) = found.filter(|(mount, _)| mount.source.starts_with(SOURCE_PREFIX)) else {
            ensure!(
                !self.fstab.iter().any(|mountpoint| mountpoint == local),
                "fs3 is not mounted at {}; mount it, or give a path in fs3 as fs3://PATH",
                local.display()
            );
            return Ok(None);
        };
        ensure!(
            self.connection().await?.1.contains(mount),
            "it is on a mount of another cluster; select that with --state, or write fs3://PATH"
        );
        if mount.mountpoint == local && mount.root != Path::new("/") {
            ensure!(
                self.is_current(local, &path).await?,
                "the directory that is mounted at {} is no longer at {}; mount it again",
                local.display(),
                url(&path)
            );
        }
        Ok(Some(path))
    }

    async fn entry(&self, path: &Path) -> Result<Option<Inode>> {
        let (fs, _) = self.connection().await?;
        Ok(optional(Box::pin(fs.client().resolve(fs.credentials(), bytes(path), false)).await)?)
    }

    /// Whether the directory `local` is still at `path`. The kernel does not learn that another node has moved it.
    async fn is_current(&self, local: &Path, path: &Path) -> Result<bool> {
        let id = statx(CWD, local, AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?.stx_ino;
        Ok(self.entry(path).await?.is_some_and(|dir| live_inode(dir.inode_id) == live_inode(id)))
    }

    /// The local directory at which `given` starts.
    async fn start(&self, given: &Path) -> Result<PathBuf> {
        if given.is_absolute() {
            return Ok("/".into());
        }
        let lost = |_| anyhow!("the working directory was deleted or unmounted; change to it again");
        let start = std::env::current_dir().map_err(lost)?;
        if let Some(here) = self.locate(&start).await? {
            let is_current = self.is_current("".as_ref(), &here).await?;
            ensure!(is_current, "the working directory is no longer at {}; change to it again", url(&here));
        }
        Ok(start)
    }

    /// Follows `given` as the kernel would. Its last names need not exist. `None` if it never reaches a mount.
    async fn walk(&self, given: &Path, role: Role) -> Result<Option<PathBuf>> {
        let reversed = |path: &Path| {
            path.iter().rev().filter(|name| *name != ".").map(OsStr::to_owned).collect::<Vec<_>>()
        };
        let wants_directory = bytes(given).ends_with(b"/") || bytes(given).ends_with(b"/.");
        let follows = role.follows_final_link() || (wants_directory && role != Role::Remove);
        let (mut at, mut rest, mut links) = (self.start(given).await?, reversed(given), 0);
        let mut has_reached_mount = self.locate(&at).await?.is_some();
        // `None` if nothing exists at `at`.
        let mut is_directory = Some(true);
        let mut fault = None;
        while let Some(name) = rest.pop() {
            if name == ".." && is_directory == Some(true) {
                at.pop();
                continue;
            } else if name == ".." {
                fault = Some(format!("{} is not a directory", at.display()));
                break;
            }
            at.push(name);
            let target = if let Some(path) = self.locate(&at).await? {
                has_reached_mount = true;
                let inode = self.entry(&path).await?;
                is_directory = inode.as_ref().map(|inode| inode.kind() == InodeKind::Directory);
                let link =
                    inode.filter(|inode| inode.kind() == InodeKind::Symlink && (follows || !rest.is_empty()));
                link.map(|link| PathBuf::from(OsStr::from_bytes(symlink_target(&link))))
            } else {
                is_directory = at.symlink_metadata().ok().map(|found| found.is_dir());
                let target = at.read_link().ok();
                if target.is_some() && rest.is_empty() && role == Role::Remove {
                    fault = Some("it is a local symbolic link; remove it with rm, or name its target".into());
                }
                target
            };
            if let Some(target) = target {
                (links, is_directory) = (links + 1, Some(true));
                if links > MAX_LINKS {
                    fault = Some("it has too many levels of symbolic links".into());
                    break;
                }
                at.pop();
                rest.extend(reversed(&target));
            }
        }
        if !has_reached_mount {
            return Ok(None);
        } else if let Some(fault) = fault {
            bail!(fault);
        }
        let path = self.locate(&at).await?.with_context(|| {
            format!("it leads out of the mount, to {}; give a path in fs3 as fs3://PATH", at.display())
        })?;
        ensure!(
            !wants_directory || is_directory != Some(false),
            "it is not a directory; omit the final slash"
        );
        Ok(Some(if wants_directory { path.join("") } else { path }))
    }

    async fn resolve(&self, given: &Path, role: Role) -> Result<PathBuf> {
        if let Some(path) = bytes(given).strip_prefix(b"fs3://") {
            ensure!(!path.is_empty() || !role.is_destructive(), EMPTY_PATH);
            return Ok(Path::new("/").join(OsStr::from_bytes(path)));
        }
        let last = bytes(given).rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
        // As in rm(1).
        ensure!(
            role != Role::Remove || !matches!(last, Some(b"." | b"..")),
            "it does not name a directory entry"
        );
        let has_mounts =
            !self.fstab.is_empty() || self.table.iter().any(|mount| mount.source.starts_with(SOURCE_PREFIX));
        let on_mount = if has_mounts { Box::pin(self.walk(given, role)).await? } else { None };
        let Some(path) = on_mount else {
            ensure!(
                given.is_absolute(),
                "it is a relative path that does not lead to a mount of fs3; change to a directory on a mount, or \
                 give the path from the root of fs3, such as /PATH or fs3://PATH"
            );
            return Ok(given.into());
        };
        if role.is_destructive() && !self.global.json {
            eprintln!("ff: {} is {} in fs3", given.display(), path.display());
        }
        Ok(path)
    }
}
