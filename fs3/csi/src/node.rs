//! Mounts volumes in pods, as parts of the node's mount.

use super::asked::{Limits, below_root, required};
use super::contract::node_server;
use super::contract::usage_reply::{Unit, Usage};
use super::contract::{Abilities, Empty, NodeInfo, PublishRequest, PublishedVolume, UsageReply};
use super::{abilities, logged};
use firefly_types::lock;
use fs3_mount::{MountEntry, mounts, place, unmount};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstatvfs, openat, openat2, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use std::collections::HashSet;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The node tells how full its volumes are.
const TELLS_USAGE: i32 = 2;

/// How often it is seen whether the node's mount is another one.
const LOOKS: Duration = Duration::from_secs(2);

/// How long a call waits for the file system, whose servers may be away. Kubernetes waits for two minutes.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Node {
    name: String,
    mount: Option<PathBuf>,
    /// Places in pods that a call works on.
    busy: Arc<Mutex<HashSet<PathBuf>>>,
}

/// Keeps other calls from a place.
struct Alone {
    place: PathBuf,
    busy: Arc<Mutex<HashSet<PathBuf>>>,
}

impl Drop for Alone {
    fn drop(&mut self) {
        lock(&self.busy).remove(&self.place);
    }
}

impl Node {
    pub(super) fn new(name: String, mount: Option<PathBuf>) -> Self {
        Self { name, mount, busy: Arc::default() }
    }

    /// Does `work` on a place in a pod, on a thread that may have to wait for the file system. A call that gives up leaves it
    /// to itself, and the place stays busy until it has ended.
    async fn work<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Path) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let place = PathBuf::from(required(path, "path")?);
        if !place.is_absolute() {
            return Err(Status::invalid_argument(format!("{path:?} is not an absolute path")));
        }
        if !lock(&self.busy).insert(place.clone()) {
            return Err(Status::aborted(format!("another operation is in progress on {path}")));
        }
        let alone = Alone { place, busy: self.busy.clone() };
        let done = tokio::task::spawn_blocking(move || work(&alone.place));
        match tokio::time::timeout(PATIENCE, done).await {
            Ok(done) => done.unwrap_or_else(|error| Err(Status::internal(error.to_string()))),
            Err(_) => {
                Err(Status::deadline_exceeded("timed out waiting for the file system; check `ff status`"))
            }
        }
    }

    /// Once the node has another mount, because the process of the one before has ended, mounts the volumes anew that were parts
    /// of that. Programs whose mounts follow the node's find their files again.
    pub(super) async fn mend(&self) {
        let Some(mount) = &self.mount else { return };
        let mut before = HashSet::new();
        let mut looks = tokio::time::interval(LOOKS);
        loop {
            looks.tick().await;
            let (Ok(served), Ok(mounts)) = (served_at(mount), mounts()) else { continue };
            for entry in &mounts {
                if entry.device != served.device && before.contains(&entry.device) {
                    let mended = self.mend_one(mount, entry).await;
                    mended.unwrap_or_else(|status| {
                        tracing::debug!(at = ?entry.mountpoint, "cannot remount the volume: {}", status.message());
                    });
                }
            }
            // A number whose last mount is gone may be given to another.
            before.retain(|device| mounts.iter().any(|entry| entry.device == *device));
            before.insert(served.device);
        }
    }

    async fn mend_one(&self, mount: &Path, lost: &MountEntry) -> Result<(), Status> {
        let (mount, lost) = (mount.to_owned(), lost.clone());
        let place = lost.mountpoint.to_string_lossy().into_owned();
        self.work(&place, move |target| match mounted_at(target)? {
            Some(found) if found == lost => {
                publish(&mount, &lost.root.to_string_lossy(), target, Limits::of(&lost.options))
            }
            // Kubernetes was faster.
            _ => Ok(()),
        })
        .await
    }

    async fn publish(&self, wanted: PublishRequest) -> Result<(), Status> {
        let id = required(&wanted.id, "volume")?.to_owned();
        let wanted_use =
            wanted.r#use.ok_or_else(|| Status::invalid_argument("the request has no volume capability"))?;
        let limits = Limits::asked(&wanted_use, wanted.read_only)?;
        let mount = self.mount.clone();
        self.work(&wanted.target, move |target| {
            let mount = mount.ok_or_else(|| {
                Status::failed_precondition("cannot mount volumes: the driver was started without --mount")
            })?;
            publish(&mount, &id, target, limits)
        })
        .await
    }
}

fn failed(what: &str, path: &Path, error: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot {what} {}: {error}", path.display()))
}

/// What is mounted there, last of all.
fn mounted_at(path: &Path) -> Result<Option<MountEntry>, Status> {
    let mounts = mounts().map_err(|error| Status::internal(format!("{error:#}")))?;
    Ok(mounts.into_iter().rfind(|entry| entry.mountpoint == path))
}

/// The node's mount, if there is one.
pub(super) fn served_at(mount: &Path) -> Result<MountEntry, Status> {
    let real = place(mount).map_err(|error| Status::unavailable(format!("{error:#}")))?;
    mounted_at(&real)?
        .ok_or_else(|| Status::unavailable(format!("the file system is not mounted on {}", mount.display())))
}

/// The folder of a volume. Links are not followed: they would lead a pod into the node's own files.
fn open_folder(mount: &Path, id: &str) -> Result<OwnedFd, Status> {
    let none = || Status::not_found(format!("volume {id} does not exist"));
    let path = match below_root(id).ok_or_else(none)? {
        "" => ".",
        path => path,
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let opened = openat(CWD, mount, flags, Mode::empty())
        // The kernel believes names for a second, also those of a dead mount. For this it always asks.
        .and_then(|root| fstatvfs(&root).map(|_| root))
        .and_then(|root| openat2(root, path, flags, Mode::empty(), inside));
    opened.map_err(|error| match error {
        Errno::NOENT | Errno::NOTDIR | Errno::LOOP => none(),
        Errno::NOTCONN | Errno::CONNABORTED => {
            Status::unavailable(format!("the mount process of {} has exited", mount.display()))
        }
        error => failed("open", &mount.join(path), error),
    })
}

fn publish(mount: &Path, id: &str, target: &Path, limits: Limits) -> Result<(), Status> {
    let served = served_at(mount)?;
    let folder = open_folder(mount, id)?;
    let limits = Limits { read_only: limits.read_only || Limits::of(&served.options).read_only, ..limits };
    let at = place(target).map_err(|error| Status::internal(format!("{error:#}")))?;
    if let Some(found) = mounted_at(&at)? {
        if found.device == served.device {
            let is_wanted = found.root == Path::new(id) && Limits::of(&found.options) == limits;
            return if is_wanted {
                Ok(())
            } else {
                Err(Status::already_exists(format!(
                    "{} is already mounted with a different volume or options",
                    target.display()
                )))
            };
        }
        // Of a process that has ended, and of no use any more.
        unmount(&at).map_err(|error| failed("unmount", &at, error))?;
    }
    std::fs::create_dir_all(&at).map_err(|error| failed("create", &at, error))?;
    let folder = format!("/proc/self/fd/{}", folder.as_raw_fd());
    mount_bind(folder, &at).map_err(|error| failed("mount the volume on", &at, error))?;
    if limits != Limits::default() {
        let mut flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
        flags.set(MountFlags::RDONLY, limits.read_only);
        flags.set(MountFlags::NOEXEC, limits.no_programs);
        if let Err(error) = mount_remount(&at, flags, c"") {
            let _ = unmount(&at);
            return Err(failed("set the mount options of", &at, error));
        }
    }
    tracing::info!(id, at = %at.display(), ?limits, "mounted");
    Ok(())
}

fn unpublish(target: &Path) -> Result<(), Status> {
    let at = place(target).map_err(|error| Status::internal(format!("{error:#}")))?;
    while mounted_at(&at)?.is_some() {
        unmount(&at).map_err(|error| failed("unmount", &at, error))?;
        tracing::info!(at = %at.display(), "unmounted");
    }
    // Only an empty one goes: whatever else is there is not the volume's.
    match std::fs::remove_dir(&at) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed("remove", &at, error)),
        _ => Ok(()),
    }
}

fn usage(path: &Path) -> Result<UsageReply, Status> {
    let at = place(path).map_err(|error| Status::internal(format!("{error:#}")))?;
    if mounted_at(&at)?.is_none() {
        return Err(Status::not_found(format!("no volume is mounted on {}", path.display())));
    }
    let found = statvfs(&at).map_err(|error| failed("read the usage of", &at, error))?;
    let usage = |unit: Unit, each: u64, total: u64, free: u64| {
        let whole = |count: u64| i64::try_from(count.saturating_mul(each)).unwrap_or(i64::MAX);
        Usage {
            available: whole(free),
            total: whole(total),
            used: whole(total.saturating_sub(free)),
            unit: unit.into(),
        }
    };
    let bytes = usage(Unit::Bytes, found.f_frsize, found.f_blocks, found.f_bavail);
    Ok(UsageReply { usage: vec![bytes, usage(Unit::Inodes, 1, found.f_files, found.f_favail)] })
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Result<Response<Empty>, Status> {
        let wanted = request.into_inner();
        let id = wanted.id.clone();
        logged("mount", &id, self.publish(wanted).await)?;
        Ok(Response::new(Empty {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<PublishedVolume>,
    ) -> Result<Response<Empty>, Status> {
        let PublishedVolume { id, path } = request.into_inner();
        required(&id, "volume")?;
        logged("unmount", &id, self.work(&path, unpublish).await)?;
        Ok(Response::new(Empty {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<PublishedVolume>,
    ) -> Result<Response<UsageReply>, Status> {
        let PublishedVolume { id, path } = request.into_inner();
        required(&id, "volume")?;
        self.work(&path, usage).await.map(Response::new)
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Result<Response<Abilities>, Status> {
        abilities(&[TELLS_USAGE])
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Result<Response<NodeInfo>, Status> {
        Ok(Response::new(NodeInfo { name: self.name.clone() }))
    }
}
