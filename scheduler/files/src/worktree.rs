//! The files of a working directory, as git sees them.

use crate::tools::{output, tool};
use anyhow::{Context as _, Result, ensure};
use firefly_types::ByteSize;
use scheduler_job::snapshot::{Identity, MAX_BYTES, MAX_FILES, identity};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What a snapshot consists of. Paths are relative.
#[derive(Debug, Default)]
pub(crate) struct Worktree {
    pub(crate) files: Vec<PathBuf>,
    /// The identity of each of those files when it was listed.
    pub(crate) identities: BTreeMap<PathBuf, Identity>,
    pub(crate) links: Vec<PathBuf>,
    /// Each directory comes before those inside it.
    pub(crate) dirs: Vec<PathBuf>,
    /// The ignored files, and the top of each directory that is ignored or has only ignored files.
    pub(crate) ignored: BTreeSet<PathBuf>,
    /// Those directories among them that lack nothing but ignored files if they are copied empty.
    pub(crate) emptied: Vec<PathBuf>,
    pub(crate) bytes: u64,
}

/// Whether a directory is inside a git repository.
pub fn is_in_repository(dir: &Path) -> bool {
    dir.ancestors().any(|dir| dir.join(".git").exists())
}

/// The commit that is checked out, with `-dirty` if tracked files differ from it.
pub(crate) async fn commit(dir: &Path) -> Option<String> {
    let arguments = ["--no-optional-locks", "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"];
    let text = output(tool("git").current_dir(dir).args(arguments)).await.ok()?;
    Some(String::from_utf8_lossy(&text).trim().to_owned())
}

impl Worktree {
    /// Lists the files that `.gitignore` does not exclude, also in submodules and outside a repository.
    pub(crate) async fn list(root: &Path) -> Result<Self> {
        // git reads .gitignore files only for a repository.
        let empty = (!is_in_repository(root)).then(tempfile::tempdir).transpose()?;
        if let Some(empty) = &empty {
            output(tool("git").args(["init", "--quiet", "--bare"]).arg(empty.path())).await?;
        }
        let (mut tree, mut repositories) = (Self::default(), vec![PathBuf::new()]);
        while let Some(prefix) = repositories.pop() {
            let list = async |options: [&str; 2]| {
                let mut git = tool("git");
                if let Some(empty) = empty.as_ref().filter(|_| prefix.as_os_str().is_empty()) {
                    git.arg("--git-dir").arg(empty.path()).arg("--work-tree=.");
                }
                git.current_dir(root.join(&prefix)).args([
                    "ls-files",
                    "-z",
                    "--others",
                    "--exclude-standard",
                    // The default output files of earlier jobs would soon exceed the size limit.
                    "--exclude=ff-[0-9]*.out",
                ]);
                let names = output(git.args(options)).await?;
                let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != b"./");
                anyhow::Ok(
                    names.map(|name| prefix.join(OsStr::from_bytes(name)).components().collect()).collect(),
                )
            };
            let paths: Vec<PathBuf> = list(["--cached", "--deduplicate"]).await?;
            for path in paths {
                match root.join(&path).symlink_metadata() {
                    // A tracked file has been deleted.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                    Err(error) => {
                        return Err(error).with_context(|| format!("cannot read {}", path.display()));
                    }
                    Ok(found) if found.is_symlink() => tree.links.push(path),
                    Ok(found) if found.is_file() => {
                        tree.bytes += found.len();
                        tree.identities.insert(path.clone(), identity(&found));
                        tree.files.push(path);
                    }
                    Ok(_) => repositories.extend(root.join(&path).join(".git").exists().then_some(path)),
                }
                tree.check_size()?;
            }
            tree.ignored.extend(list(["--ignored", "--directory"]).await?);
        }
        ensure!(!tree.files.is_empty(), "it has no files that .gitignore allows");
        tree.keep_ignored_tops(root);
        tree.find_dirs(root)?;
        Ok(tree)
    }

    /// Whether a snapshot has a copy of this file or directory.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        path.as_os_str().is_empty() || self.files.iter().chain(&self.dirs).any(|name| name == path)
    }

    fn check_size(&self) -> Result<()> {
        ensure!(
            self.bytes <= MAX_BYTES
                && self.files.len() + self.links.len() <= MAX_FILES
                && self.dirs.len() <= MAX_FILES,
            "it exceeds the limit of {MAX_FILES} files, {MAX_FILES} directories or {}: list data and outputs in \
             .gitignore, or pass --no-snapshot",
            ByteSize(MAX_BYTES)
        );
        Ok(())
    }

    /// git lists a directory that has only ignored files, and then those files.
    fn keep_ignored_tops(&mut self, root: &Path) {
        let mut listed = std::mem::take(&mut self.ignored).into_iter().peekable();
        while let Some(top) = listed.next() {
            let files = std::iter::from_fn(|| listed.next_if(|path| path.starts_with(&top))).count();
            let path = root.join(&top);
            if files > 0 || (!path.is_symlink() && path.read_dir().is_ok_and(|mut dir| dir.next().is_none()))
            {
                self.emptied.push(top.clone());
            }
            self.ignored.insert(top);
        }
    }

    /// git does not list empty directories.
    fn find_dirs(&mut self, root: &Path) -> Result<()> {
        let mut pending = vec![PathBuf::new()];
        while let Some(dir) = pending.pop() {
            // git skips a directory that it cannot read, too.
            for entry in root.join(&dir).read_dir().into_iter().flatten().flatten() {
                let path = dir.join(entry.file_name());
                let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_dir && entry.file_name() != ".git" && !self.ignored.contains(&path) {
                    self.dirs.push(path.clone());
                    self.check_size()?;
                    pending.push(path);
                }
            }
        }
        Ok(())
    }
}
