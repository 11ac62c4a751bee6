//! The CSI node service: bind mounts of volumes from the node's fs3 mount into pods.

use super::contract::node_server;
use super::contract::usage_reply::{Unit, Usage};
use super::contract::{Abilities, Empty, NodeInfo, PublishRequest, PublishedVolume, UsageReply};
use super::validation::{Restrictions, relative_path, required};
use super::{bind, capabilities, group, logged};
use firefly_types::lock;
use fs3_mount::{MountEntry, mounts, place, unmount};
use rustix::fs::{CWD, Gid, Mode, OFlags, ResolveFlags, fstatvfs, openat, openat2, statvfs};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The number of the GET_VOLUME_STATS capability.
const STATS_CAPABILITY: i32 = 2;

/// The number of the VOLUME_MOUNT_GROUP capability. With it, the kubelet leaves `fsGroup` to the driver.
const GROUP_CAPABILITY: i32 = 6;

/// How often to check whether the node's mount has been replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long a call waits for the file system, whose servers may be down. Kubernetes waits for two minutes.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Node {
    name: String,
    mount: Option<PathBuf>,
    /// Target paths with an operation in progress.
    busy: Arc<Mutex<HashSet<PathBuf>>>,
}

/// Excludes other calls from a target path.
struct TargetGuard {
    target_path: PathBuf,
    busy: Arc<Mutex<HashSet<PathBuf>>>,
}

impl Drop for TargetGuard {
    fn drop(&mut self) {
        lock(&self.busy).remove(&self.target_path);
    }
}

/// The treatment of a volume's bind mount after the node's mount has been replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StaleMount {
    /// Mount on top of it. A running container follows its own copy of the stale mount, so only this reaches it.
    Cover,
    /// Unmount it first. This is for a mount that may be a peer of other volumes, as all are before Linux 5.12: a
    /// mount on top would reach their containers too.
    Unmount,
}

impl Node {
    pub(super) fn new(name: String, mount: Option<PathBuf>) -> Self {
        Self { name, mount, busy: Arc::default() }
    }

    /// Runs `work` for a target path on a blocking thread. After a timeout the work continues, and the path stays busy
    /// until it finishes.
    async fn work<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Path) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let target_path = PathBuf::from(required(path, "path")?);
        if !target_path.is_absolute() {
            return Err(Status::invalid_argument(format!("{path:?} is not an absolute path")));
        }
        if !lock(&self.busy).insert(target_path.clone()) {
            return Err(Status::aborted(format!("another operation is in progress on {path}")));
        }
        let guard = TargetGuard { target_path, busy: self.busy.clone() };
        let done = tokio::task::spawn_blocking(move || work(&guard.target_path));
        match tokio::time::timeout(OPERATION_TIMEOUT, done).await {
            Ok(done) => done.unwrap_or_else(|error| Err(Status::internal(error.to_string()))),
            Err(_) => {
                Err(Status::deadline_exceeded("timed out waiting for the file system; check `ff status`"))
            }
        }
    }

    /// Watches for a replacement of the node's mount, and then bind-mounts the volumes of the dead mount again.
    /// Containers with mount propagation regain their files.
    pub(super) async fn restore_lost_mounts(&self) {
        let Some(mount) = &self.mount else { return };
        // The current and previous mounts of the node: their peer groups by device number.
        let mut node_mounts = HashMap::new();
        // A stale mount is replaced only once. The kubelet removes the mounts of a `subPath` one per attempt, and
        // would never finish if each uncovered mount were covered again.
        let mut replaced: Vec<MountEntry> = Vec::new();
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            let (Ok(served), Ok(mounts)) = (served_at(mount), mounts()) else { continue };
            replaced.retain(|entry| mounts.contains(entry));
            for entry in mounts.iter().filter(|entry| entry.device != served.device) {
                let Some(node_peers) = node_mounts.get(&entry.device) else { continue };
                if replaced.contains(entry) || !is_volume(entry, &mounts) {
                    continue;
                }
                let is_peer = entry.peer_group.is_some() && entry.peer_group == *node_peers;
                let stale = if is_peer { StaleMount::Unmount } else { StaleMount::Cover };
                match self.restore_mount(mount, entry, stale).await {
                    Ok(()) => replaced.push(entry.clone()),
                    Err(status) => {
                        tracing::debug!(at = ?entry.mountpoint, "cannot remount the volume: {}", status.message());
                    }
                }
            }
            // The kernel may reuse a device number after its last mount is gone.
            node_mounts.retain(|device, _| mounts.iter().any(|entry| entry.device == *device));
            node_mounts.insert(served.device, served.peer_group);
        }
    }

    async fn restore_mount(&self, mount: &Path, lost: &MountEntry, stale: StaleMount) -> Result<(), Status> {
        let (mount, lost) = (mount.to_owned(), lost.clone());
        let target_path = lost.mountpoint.to_string_lossy().into_owned();
        self.work(&target_path, move |target| match mounted_at(target)? {
            Some(found) if found == lost => {
                let restrictions = Restrictions::of(&lost.options);
                publish(&mount, &lost.root.to_string_lossy(), target, restrictions, None, stale)
            }
            // Kubernetes has changed the mount in the meantime.
            _ => Ok(()),
        })
        .await
    }

    async fn publish(&self, request: PublishRequest) -> Result<(), Status> {
        let id = required(&request.id, "volume")?.to_owned();
        let capability =
            request.r#use.ok_or_else(|| Status::invalid_argument("the request has no volume capability"))?;
        let restrictions = Restrictions::requested(&capability, request.read_only)?;
        let group = group::requested(&capability)?;
        let mount = self.mount.clone();
        self.work(&request.target, move |target| {
            let mount = mount.ok_or_else(|| {
                Status::failed_precondition("cannot mount volumes: the driver was started without --mount")
            })?;
            publish(&mount, &id, target, restrictions, group, StaleMount::Unmount)
        })
        .await
    }
}

fn failed(what: &str, path: &Path, error: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot {what} {}: {error}", path.display()))
}

/// Whether `entry` is the topmost mount of a volume. A mount inside a volume is the propagated copy of a `subPath`.
fn is_volume(entry: &MountEntry, mounts: &[MountEntry]) -> bool {
    !mounts.iter().any(|other| match other.mountpoint == entry.mountpoint {
        true => other.parent_id == entry.id,
        false => other.id == entry.parent_id,
    })
}

/// The topmost fs3 mount at `path`.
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

/// Opens a volume's directory. Symbolic links are not followed, because they could expose the node's own files to a
/// pod.
fn open_volume(mount: &Path, id: &str) -> Result<OwnedFd, Status> {
    let none = || Status::not_found(format!("volume {id} does not exist"));
    let path = match relative_path(id).ok_or_else(none)? {
        "" => ".",
        path => path,
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let opened = openat(CWD, mount, flags, Mode::empty())
        // The kernel caches directory entries for a second, even on a dead mount, but statvfs always reaches the mount
        // process.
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

fn publish(
    mount: &Path,
    id: &str,
    target: &Path,
    requested: Restrictions,
    group: Option<Gid>,
    stale: StaleMount,
) -> Result<(), Status> {
    let served = served_at(mount)?;
    let dir = open_volume(mount, id)?;
    let inherited = Restrictions::of(&served.options);
    let restrictions = Restrictions {
        read_only: requested.read_only || inherited.read_only,
        no_exec: requested.no_exec || inherited.no_exec,
    };
    let at = place(target).map_err(|error| Status::internal(format!("{error:#}")))?;
    if let Some(found) = mounted_at(&at)? {
        if found.device == served.device {
            let is_identical =
                found.root == Path::new(id) && Restrictions::of(&found.options) == restrictions;
            return if is_identical {
                Ok(())
            } else {
                Err(Status::already_exists(format!(
                    "{} is already mounted with a different volume or options",
                    target.display()
                )))
            };
        }
        if stale == StaleMount::Unmount {
            unmount(&at).map_err(|error| failed("unmount", &at, error))?;
        }
    }
    if let Some(group) = group.filter(|_| !restrictions.read_only) {
        group::assign(&dir, group).map_err(|error| failed("apply fsGroup to", Path::new(id), error))?;
    }
    // A dead mount cannot confirm that it is a directory.
    if mounted_at(&at)?.is_none() {
        std::fs::create_dir_all(&at).map_err(|error| failed("create", &at, error))?;
    }
    bind::attach(&dir, &at, restrictions).map_err(|error| failed("mount the volume on", &at, error))?;
    tracing::info!(id, at = %at.display(), ?restrictions, "mounted");
    Ok(())
}

fn unpublish(target: &Path) -> Result<(), Status> {
    let at = place(target).map_err(|error| Status::internal(format!("{error:#}")))?;
    while mounted_at(&at)?.is_some() {
        unmount(&at).map_err(|error| failed("unmount", &at, error))?;
        tracing::info!(at = %at.display(), "unmounted");
    }
    // Remove the directory only if it is empty: any contents do not belong to the volume.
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
        let scaled = |count: u64| i64::try_from(count.saturating_mul(each)).unwrap_or(i64::MAX);
        Usage {
            available: scaled(free),
            total: scaled(total),
            used: scaled(total.saturating_sub(free)),
            unit: unit.into(),
        }
    };
    let bytes = usage(Unit::Bytes, found.f_frsize, found.f_blocks, found.f_bavail);
    Ok(UsageReply { usage: vec![bytes, usage(Unit::Inodes, 1, found.f_files, found.f_favail)] })
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        let id = request.id.clone();
        logged("mount", &id, self.publish(request).await)?;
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
        capabilities(&[STATS_CAPABILITY, GROUP_CAPABILITY])
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Result<Response<NodeInfo>, Status> {
        Ok(Response::new(NodeInfo { name: self.name.clone() }))
    }
}
