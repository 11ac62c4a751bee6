//! Checks of arguments that name paths in fs3, which are easily confused with paths on a mount.

use anyhow::{Result, bail};
use firefly_context::Context;
use firefly_types::ErrorKind;
use fs3_backup::Client;
use fs3_vfs::Vfs;
use scheduler_job::{locate_on_mount, trusted_mounts};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub(super) fn client_of(fs: &Vfs) -> Client {
    Client { fs: fs.client().clone(), who: fs.credentials().clone() }
}

async fn lacks_directory(Client { fs, who }: &Client, path: &Path) -> bool {
    let found = fs.resolve_directory(who, path.as_os_str().as_bytes()).await;
    found.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory))
}

/// Fails if a path is on a mount of the cluster, unless fs3 itself has a directory with the mount point's path.
pub(super) async fn refuse_mount_paths(
    context: &Context,
    client: &Client,
    paths: &[impl AsRef<Path>],
) -> Result<()> {
    let mounts = trusted_mounts(&context.cluster.mount_source());
    for mount in &mounts {
        let Some(path) = paths.iter().map(AsRef::as_ref).find(|path| path.starts_with(&mount.mountpoint))
        else {
            continue;
        };
        if let Some(inside) = locate_on_mount(&mounts, path)
            && lacks_directory(client, &mount.mountpoint).await
        {
            bail!(
                "cannot use {}: it is a path on the mount {}, and this command takes paths in fs3; use {}",
                path.display(),
                mount.mountpoint.display(),
                inside.display()
            );
        }
    }
    Ok(())
}

/// Warns about each excluded path below `dir` that is not a directory. It is no error, because it may be created later.
pub(super) async fn warn_about_exclusions(client: &Client, dir: &str, patterns: &[String]) {
    for pattern in patterns.iter().filter(|pattern| pattern.contains('/') && !pattern.contains('*')) {
        let path = Path::new("/").join(dir).join(pattern.trim_matches('/'));
        if lacks_directory(client, &path).await {
            eprintln!(
                "ff: warning: --exclude {pattern} matches nothing now, because fs3 has no directory {}",
                path.display()
            );
        }
    }
}
