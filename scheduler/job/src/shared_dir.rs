//! The conditions under which an existing shared directory, such as one on NFS, may hold images and code snapshots.
//!
//! Nodes mount images as root, and jobs run the code in snapshots. So no user may be able to replace either.

use firefly_mountinfo::MountEntry;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The image store, from the root of fs3 or the shared directory.
pub const IMAGES: &str = ".firefly/images";
/// The directory of the images' names.
pub const NAMES: &str = ".firefly/images/names";
/// The directory of code snapshots.
pub const SNAPSHOTS: &str = ".firefly/snapshots";

const STICKY: u32 = 0o1000;
/// An ACL that lets somebody write shows in the group's bits.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// Fails if the directory is missing, or if anybody but root could replace the files that Firefly keeps in it.
pub fn check_shared_dir(dir: &Path) -> Result<(), String> {
    check(dir).map_err(|cause| format!("cannot use the shared directory {}: {cause}", dir.display()))
}

fn check(dir: &Path) -> Result<(), String> {
    if !dir.is_absolute() {
        return Err("its path is relative; set `shared_dir` to an absolute path".into());
    }
    let real = dir.canonicalize().map_err(|error| format!("{error}; mount it on this machine"))?;
    if real != dir {
        return Err(format!("its path has a symbolic link; set `shared_dir` to {}", real.display()));
    }
    // In a sticky directory, users can add entries, but cannot replace those of others.
    let own = [(".firefly", false), (SNAPSHOTS, true), (IMAGES, false), (NAMES, false)];
    let own = own.map(|(name, may_be_sticky)| (dir.join(name), may_be_sticky));
    for (path, may_be_sticky) in dir.ancestors().map(|path| (path.to_owned(), true)).chain(own) {
        match path.symlink_metadata() {
            Ok(found) => check_entry(&path.display().to_string(), &found, may_be_sticky)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{}: {error}; let every user enter it", path.display())),
        }
    }
    Ok(())
}

fn check_entry(path: &str, found: &Metadata, may_be_sticky: bool) -> Result<(), String> {
    let is_protected =
        found.mode() & WRITABLE_BY_OTHERS == 0 || (may_be_sticky && found.mode() & STICKY != 0);
    let (cause, fix) = if !found.is_dir() {
        ("is not a directory".to_owned(), "remove it".to_owned())
    } else if found.uid() != 0 {
        let fix = "choose a path that belongs to root, or change the owner on the file server";
        (
            format!("belongs to uid {}, who could replace other users' images and code", found.uid()),
            fix.into(),
        )
    } else if !is_protected {
        let fix =
            format!("run `chmod {} {path}` on the file server", if may_be_sticky { "+t" } else { "go-w" });
        ("is writable by users, who could replace other users' images and code".to_owned(), fix)
    } else {
        return Ok(());
    };
    Err(format!("{path} {cause}; {fix}"))
}

/// The mount that a canonical path is on.
fn mount_of(table: Vec<MountEntry>, path: &Path) -> Option<MountEntry> {
    let above = table.into_iter().filter(|entry| path.starts_with(&entry.mountpoint));
    above.max_by_key(|entry| entry.mountpoint.components().count())
}

/// The mount option that keeps other machines from seeing this machine's locks in the directory.
pub fn local_lock_option(dir: &Path) -> Option<String> {
    local_lock_option_in(firefly_mountinfo::read().ok()?, dir)
}

fn local_lock_option_in(table: Vec<MountEntry>, dir: &Path) -> Option<String> {
    let is_local = |option: &&str| ["nolock", "local_lock=all", "local_lock=posix", "nobrl"].contains(option);
    mount_of(table, dir)?.fs_options.split(',').find(is_local).map(str::to_owned)
}

/// Whether the nodes can be expected to have a canonical path: it is on the file system of `shared_dir`, or on NFS.
pub fn is_shared(path: &Path, shared_dir: &Path) -> bool {
    let table = firefly_mountinfo::read().unwrap_or_default();
    // A machine that lacks the directory would otherwise compare with its root file system.
    let shared = mount_of(table.clone(), shared_dir).filter(|_| shared_dir.is_dir());
    mount_of(table, path).is_some_and(|mount| {
        mount.fs_type.starts_with("nfs") || shared.is_some_and(|shared| shared.device == mount.device)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{Permissions, create_dir_all, set_permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    #[test]
    fn only_a_directory_that_users_cannot_tamper_with_is_accepted() {
        if !rustix::process::geteuid().is_root() {
            return firefly_types::testing::skip("only root can create root's directories");
        }
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let (parent, dir) = (top.path().join("export"), top.path().join("export/firefly"));
        assert!(check(&dir).unwrap_err().contains("mount it"));
        [NAMES, SNAPSHOTS].iter().for_each(|name| create_dir_all(dir.join(name)).unwrap());
        let chmod = |path: &Path, mode| set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let own = [".firefly", IMAGES, NAMES].map(|name| (dir.join(name), false));
        let all = [parent, dir.clone(), dir.join(SNAPSHOTS)].map(|path| (path, true)).into_iter().chain(own);
        all.clone().for_each(|(path, _)| chmod(&path, 0o755));
        for (path, may_be_sticky) in all {
            for (mode, is_safe) in [(0o775, false), (0o757, false), (0o1777, may_be_sticky), (0o755, true)] {
                chmod(&path, mode);
                assert_eq!(check(&dir).is_ok(), is_safe, "{} {mode:o}", path.display());
            }
            chown(&path, Some(1000), None).unwrap();
            assert!(check(&dir).unwrap_err().contains("belongs to uid 1000"));
            chown(&path, Some(0), None).unwrap();
        }
        symlink(&dir, top.path().join("link")).unwrap();
        assert!(check(&top.path().join("link")).unwrap_err().contains("symbolic link"));
        assert!(check("firefly".as_ref()).unwrap_err().contains("relative"));
    }

    #[test]
    fn mounts_whose_locks_are_local_are_recognised() {
        let table = b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      2 1 0:2 / /a rw - nfs s:/a rw,vers=3,nolock,local_lock=all\n\
                      3 2 0:3 / /a/b rw - nfs4 s:/b rw,vers=4.2,local_lock=none\n";
        let option = |dir: &str| local_lock_option_in(firefly_mountinfo::parse(table), dir.as_ref());
        assert_eq!(["/a/x", "/a/b/x", "/ab"].map(option), [Some("nolock".into()), None, None]);
    }
}
