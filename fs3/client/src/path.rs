//! Operations by path. Programs use them through `fs3-vfs`, which adds the operation and the path to errors.

use crate::{Credentials, Durability, Entry, File, Fs3, FsError, Inode, InodeKind, OpenMode, ROOT, SetAttr};
use firefly_types::ErrorKind;
use fs3_core::acl::{Acl, Subject};
use futures::future::BoxFuture;

/// Symbolic links followed in one path before it counts as a loop, as Linux does.
const MOST_LINKS: u32 = 40;

/// Entries asked for at once.
const PAGE: u32 = 1000;

/// Bytes read or written at once by the copying helpers.
pub const COPY_BYTES: usize = 4 << 20;

/// The extended attribute that holds an inode's ACL.
pub const ACL_XATTR: &[u8] = b"system.posix_acl_access";

/// Joins a directory's path and a name.
pub fn join(dir: &str, name: &str) -> String {
    format!("{}/{name}", dir.trim_end_matches('/'))
}

pub(crate) fn about(path: &str, error: FsError) -> FsError {
    match error.kind() {
        // The server's words name the entry again, and its directory by a number.
        ErrorKind::NotFound => FsError::invalid(error.kind(), format!("{path}: no such file or directory")),
        kind => FsError::invalid(kind, format!("{path}: {error}")),
    }
}

impl Subject for Credentials {
    fn is_user(&self, uid: u32) -> bool {
        self.uid == uid
    }

    fn is_in(&self, gid: u32) -> bool {
        Credentials::is_in(self, gid)
    }
}

fn plain(kind: ErrorKind) -> FsError {
    FsError::invalid(kind, kind.to_string())
}

impl Fs3 {
    /// The inode at `path`. Symbolic links are followed, the last one only if `follow`.
    pub fn resolve<'a>(
        &'a self,
        who: &'a Credentials,
        path: &'a [u8],
        follow: bool,
    ) -> BoxFuture<'a, Result<Inode, FsError>> {
        Box::pin(async move {
            let reversed = |path: &[u8]| -> Vec<Vec<u8>> {
                let names = path.rsplit(|byte| *byte == b'/');
                names.filter(|name| !matches!(*name, b"" | b".")).map(<[u8]>::to_vec).collect()
            };
            let mut rest = reversed(path);
            let mut trail = vec![self.getattr(ROOT).await?];
            let (mut links, mut names) = (0, Vec::new());
            while let Some(part) = rest.pop() {
                if part == b".." {
                    if trail.len() > 1 {
                        trail.pop();
                    }
                    continue;
                }
                let parent = trail.last().map_or(ROOT, |i| i.inode_id);
                if self.pins.get().is_some() {
                    names.truncate(trail.len() - 1);
                    names.push(part.clone());
                    if let Some(pinned) = Box::pin(self.pinned_directory(who, &names, rest.last())).await? {
                        trail.push(pinned);
                        continue;
                    }
                }
                let inode = self.lookup(who, parent, &part).await?;
                if inode.kind() == InodeKind::Symlink && (follow || !rest.is_empty()) {
                    links += 1;
                    if links > MOST_LINKS {
                        return Err(FsError::invalid(ErrorKind::Loop, "too many levels of symbolic links"));
                    }
                    let target = crate::symlink_target(&inode);
                    if target.starts_with(b"/") {
                        trail.truncate(1);
                    }
                    rest.extend(reversed(target));
                    continue;
                }
                if !rest.is_empty() && inode.kind() != InodeKind::Directory {
                    return Err(FsError::invalid(
                        ErrorKind::NotDirectory,
                        format!("{:?} is not a directory", String::from_utf8_lossy(&part)),
                    ));
                }
                trail.push(inode);
            }
            trail.pop().ok_or_else(|| FsError::invalid(ErrorKind::Internal, "the path has no root"))
        })
    }

    /// As [`Fs3::resolve`], for a directory.
    pub async fn resolve_directory(&self, who: &Credentials, path: &[u8]) -> Result<Inode, FsError> {
        let found = self.resolve(who, path, true).await?;
        (found.kind() == InodeKind::Directory).then_some(found).ok_or_else(|| plain(ErrorKind::NotDirectory))
    }

    /// The directory that contains `path`, and the last name.
    pub async fn locate<'a>(&self, who: &Credentials, path: &'a [u8]) -> Result<(Inode, &'a [u8]), FsError> {
        let is_slash = |byte: &u8| *byte == b'/';
        let path = &path[..path.len() - path.iter().rev().take_while(|byte| is_slash(byte)).count()];
        let (directory, name) = path.split_at(path.iter().rposition(is_slash).map_or(0, |slash| slash + 1));
        if matches!(name, b"" | b"." | b"..") {
            return Err(FsError::invalid(ErrorKind::InvalidArgument, "it does not name a directory entry"));
        }
        Ok((self.resolve_directory(who, directory).await?, name))
    }

    /// Fails unless the mode or the ACL grants `rights`, which are the bits of access(2).
    pub async fn check_access(&self, who: &Credentials, inode: &Inode, rights: u8) -> Result<(), FsError> {
        let is_granted = if inode.has_access_list && who.uid != 0 {
            let acl = Acl::parse(&self.getxattr(who, inode.inode_id, ACL_XATTR).await?);
            acl.is_some_and(|acl| acl.grants((inode.uid, inode.gid), who, rights))
        } else {
            who.may(inode, rights.into())
        };
        is_granted.then_some(()).ok_or_else(|| FsError::invalid(ErrorKind::AccessDenied, "permission denied"))
    }

    /// The path of a directory, which is found by its number among the names of the one above it.
    pub async fn path_of(&self, who: &Credentials, id: u64) -> Result<String, FsError> {
        let (mut path, mut at) = (String::new(), id);
        while at != ROOT {
            let parent = self.getattr(at).await?.parent;
            path = format!("/{}{path}", String::from_utf8_lossy(&self.name_in(who, parent, at).await?));
            at = parent;
        }
        Ok(if path.is_empty() { "/".into() } else { path })
    }

    /// Searches a directory for a name of the inode. A directory stores its parent, but not its name.
    pub async fn name_in(&self, who: &Credentials, parent: u64, id: u64) -> Result<Vec<u8>, FsError> {
        let mut cursor = Vec::new();
        loop {
            let mut page = self.readdir(who, parent, &cursor, PAGE, false).await?;
            if let Some(entry) = page.entries.iter().find(|entry| entry.inode_id == id) {
                return Ok(entry.name.clone());
            }
            let gone = || FsError::invalid(ErrorKind::NotFound, format!("inode {id} no longer has a path"));
            cursor = page.entries.pop().filter(|_| !page.end).ok_or_else(gone)?.cursor;
        }
    }

    /// All entries of a directory, with attributes.
    pub async fn list_inode(&self, who: &Credentials, id: u64) -> Result<Vec<Entry>, FsError> {
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let cursor = entries.last().map(|e| e.cursor.clone()).unwrap_or_default();
            let page = self.readdir(who, id, &cursor, PAGE, true).await?;
            entries.extend(page.entries);
            if page.end {
                return Ok(entries);
            }
        }
    }

    /// Creates a directory and its parents, unless they exist.
    pub async fn create_dirs(&self, who: &Credentials, path: &[u8], mode: u32) -> Result<Inode, FsError> {
        let mut found = self.resolve(who, path, true).await;
        if found.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            for end in (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')) {
                found = match self.resolve(who, &path[..end], true).await {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        let (parent, name) = self.locate(who, &path[..end]).await?;
                        match self.mkdir(who, parent.inode_id, name, mode).await {
                            // Another process was faster, or the name is a dangling link.
                            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                                self.resolve(who, &path[..end], false).await
                            }
                            created => Ok(created?),
                        }
                    }
                    existing => Ok(existing?),
                };
            }
        }
        Some(found?)
            .filter(|found| found.kind() == InodeKind::Directory)
            .ok_or(plain(ErrorKind::AlreadyExists))
    }

    /// Creates the missing directories of an absolute path, for a restore that does not know their former permissions.
    /// They may have been all that kept others out, so they get mode 0700. If `who` is root, they belong to `owner`.
    /// Returns the last directory, and the path of the outermost new one.
    pub async fn create_private_dirs<'a>(
        &self,
        who: &Credentials,
        path: &'a [u8],
        (uid, gid): (u32, u32),
    ) -> Result<(Inode, Option<&'a [u8]>), FsError> {
        let mut outermost = None;
        for end in (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')) {
            let found = self.resolve(who, &path[..end], true).await;
            if found.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                let created = self.create_dirs(who, &path[..end], 0o700).await?;
                outermost.get_or_insert(&path[..end]);
                if who.uid == 0 {
                    let change = SetAttr { uid: Some(uid), gid: Some(gid), ..SetAttr::default() };
                    self.setattr(who, created.inode_id, &change).await?;
                }
            }
        }
        Ok((self.resolve_directory(who, path).await?, outermost))
    }

    /// Opens the regular file at `path`.
    pub async fn open_at(&self, who: &Credentials, path: &[u8], mode: OpenMode) -> Result<File, FsError> {
        loop {
            let inode = self.resolve(who, path, true).await?;
            match inode.kind() {
                InodeKind::File => {}
                InodeKind::Directory => return Err(plain(ErrorKind::IsDirectory)),
                _ => return Err(FsError::invalid(ErrorKind::InvalidArgument, "not a regular file")),
            }
            match self.open(who, inode.inode_id, mode).await {
                // A rename has replaced the file since the lookup.
                Err(_) if self.resolve(who, path, true).await?.inode_id != inode.inode_id => {}
                opened => return Ok(opened?.1),
            }
        }
    }

    /// Creates or truncates the file at `path`, and opens it for writing.
    pub async fn create_at(&self, who: &Credentials, path: &[u8], mode: u32) -> Result<File, FsError> {
        let (parent, name) = self.locate(who, path).await?;
        let open = OpenMode { write: true, truncate: true, ..OpenMode::default() };
        Ok(self.create(who, parent.inode_id, name, mode, false, open).await?.1)
    }

    /// Writes the whole file at `path` in place.
    pub async fn write_all(&self, who: &Credentials, path: &[u8], data: &[u8]) -> Result<(), FsError> {
        let file = self.create_at(who, path, 0o644).await?;
        file.write_at(0, data, Durability::Buffered).await?;
        file.close().await
    }

    /// Reads the whole file at `path`.
    pub async fn read_all(&self, who: &Credentials, path: &[u8]) -> Result<Vec<u8>, FsError> {
        let (file, mut contents) = (self.open_at(who, path, OpenMode::default()).await?, Vec::new());
        loop {
            let data = file.read_at(contents.len() as u64, COPY_BYTES, false).await?;
            contents.extend_from_slice(&data);
            if data.len() < COPY_BYTES {
                return file.close().await.map(|()| contents);
            }
        }
    }

    /// Removes a file or a link, and with `recursive` also a directory tree. Returns the number of entries.
    pub async fn remove_at(&self, who: &Credentials, path: &[u8], recursive: bool) -> Result<u64, FsError> {
        let (parent, name) = self.locate(who, path).await?;
        let inode = self.lookup(who, parent.inode_id, name).await?;
        match (inode.kind() == InodeKind::Directory, recursive) {
            (true, true) => self.remove_directory(who, parent.inode_id, name, inode.inode_id).await,
            (true, false) => {
                Err(FsError::invalid(ErrorKind::IsDirectory, "it is a directory; remove it recursively"))
            }
            (false, _) => self.unlink(who, parent.inode_id, name, false).await.map(|()| 1),
        }
    }

    /// As [`Fs3::remove_tree`] for the directory `id`, but name by name if the server cannot do it in one step.
    pub async fn remove_directory(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
        id: u64,
    ) -> Result<u64, FsError> {
        match self.remove_tree(who, parent, name).await {
            // The tree has very many directories.
            Err(error) if error.kind() == ErrorKind::TooLarge => {}
            removed => return removed,
        }
        // Depth first without recursion: a directory is met twice, before and after its content.
        let mut removed = 0;
        let mut stack = vec![(parent, name.to_vec(), id, false)];
        while let Some((parent, name, id, emptied)) = stack.pop() {
            if emptied {
                self.unlink(who, parent, &name, true).await?;
                removed += 1;
                continue;
            }
            stack.push((parent, name, id, true));
            for entry in self.list_inode(who, id).await? {
                if entry.kind() == InodeKind::Directory {
                    stack.push((id, entry.name, entry.inode_id, false));
                } else {
                    self.unlink(who, id, &entry.name, false).await?;
                    removed += 1;
                }
            }
        }
        Ok(removed)
    }
}
