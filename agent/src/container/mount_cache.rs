//! The images that stay mounted between jobs, so that their decompressed pages stay in the page cache.
//!
//! A helper mounts its image, and offers that mount to a thread of the agent. The thread replies with the mount that it
//! holds of the same file, which may be the one just offered. It holds only descriptors, so no mount is visible on the
//! host, and none outlives the agent. It never touches fs3, which may hang.

use crate::config::AgentConfig;
use firefly_types::descriptors;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{major, minor};
use rustix::net::{RecvFlags, SendFlags};
use scheduler_job::steps::session_client::with_socket_path;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const DEFAULT_MAX_IMAGES: u32 = 16;
/// The directory of the socket, in the agent's `data_dir`.
const SOCKET_DIR: &str = "mounted-images";
const MAX_MESSAGE_BYTES: usize = 8192;
/// After this time, a helper uses its own mount.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A mounted image.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Image {
    /// The file on fs3, with its device and inode numbers.
    pub(super) path: PathBuf,
    pub(super) identity: (u64, u64),
    /// The path of the loop device.
    pub(super) device: String,
}

fn send(stream: &UnixStream, image: &Image, root: impl AsFd) -> io::Result<()> {
    descriptors::send(stream, &serde_json::to_vec(image)?, &[root.as_fd()], SendFlags::empty()).map(drop)
}

fn receive(stream: &UnixStream) -> io::Result<(Image, OwnedFd)> {
    stream.set_read_timeout(Some(EXCHANGE_TIMEOUT))?;
    let mut text = [0; MAX_MESSAGE_BYTES];
    let received = descriptors::receive(stream, &mut text, 1, RecvFlags::empty())?;
    let root = received.descriptors.into_iter().next();
    Ok((serde_json::from_slice(&text[..received.bytes])?, root.ok_or(io::ErrorKind::InvalidData)?))
}

/// Offers a mount to the agent. Returns the mount to use, whose device is valid while the descriptor is open.
pub(super) fn exchange(state_dir: &Path, image: &Image, root: &File) -> io::Result<(Image, OwnedFd)> {
    let stream = with_socket_path(&state_dir.join(SOCKET_DIR), |path| UnixStream::connect(path))?;
    send(&stream, image, root)?;
    receive(&stream)
}

struct Entry {
    image: Image,
    root: OwnedFd,
    /// A process that tests whether the image's file still exists.
    check: Option<Child>,
}

impl Entry {
    /// Whether the file has been removed, by the last check. Starts the next one.
    fn is_removed(&mut self) -> bool {
        match self.check.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => return false,
            Some(Ok(Some(status))) if !status.success() => return true,
            _ => {}
        }
        self.check = Command::new("test").arg("-e").arg(&self.image.path).stdin(Stdio::null()).spawn().ok();
        false
    }
}

struct Cache {
    /// The most recently used image is first.
    entries: VecDeque<Entry>,
    max_images: usize,
    /// The checks of released images, which must still be reaped.
    abandoned: Vec<Child>,
}

impl Cache {
    fn serve(&mut self, stream: &UnixStream) -> io::Result<()> {
        let (image, root) = receive(stream)?;
        let is_same =
            |entry: &Entry| entry.image.path == image.path && entry.image.identity == image.identity;
        let known = self.entries.iter().position(is_same).and_then(|index| self.entries.remove(index));
        let entry = known.unwrap_or(Entry { image, root, check: None });
        let sent = send(stream, &entry.image, &entry.root);
        // An image that was removed and imported again has the same path.
        self.release(|other| other.image.path == entry.image.path);
        self.entries.push_front(entry);
        let (mut count, max_images) = (0, self.max_images);
        self.release(|_| {
            count += 1;
            count > max_images
        });
        sent
    }

    /// The kernel unmounts a released image when its last container has ended.
    fn release(&mut self, mut is_unwanted: impl FnMut(&mut Entry) -> bool) {
        self.entries.retain_mut(|entry| {
            let is_kept = !is_unwanted(entry);
            if !is_kept {
                self.abandoned.extend(entry.check.take());
            }
            is_kept
        });
        self.abandoned.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// An open image would keep the process of an unmounted fs3 from exiting.
    fn release_unmounted(&mut self) {
        if self.entries.is_empty() {
            return;
        }
        let table = firefly_mountinfo::read().unwrap_or_default();
        self.release(|Entry { image: Image { identity: (device, _), .. }, .. }| {
            let device = format!("{}:{}", major(*device), minor(*device));
            !table.iter().any(|mount| mount.device == device)
        });
    }

    fn run(&mut self, listener: &UnixListener, stop: &CancellationToken) -> io::Result<()> {
        let (mount_table, mut checked) = (File::open(firefly_mountinfo::PATH)?, Instant::now());
        while !stop.is_cancelled() {
            let mut fds = [PollFd::new(listener, PollFlags::IN), PollFd::new(&mount_table, PollFlags::PRI)];
            rustix::io::retry_on_intr(|| poll(&mut fds, Some(&POLL_TIMEOUT)))?;
            if fds.iter().any(|fd| !fd.revents().is_empty()) {
                while let Ok((stream, _)) = listener.accept() {
                    // After a failure, the helper uses its own mount.
                    let _ = self.serve(&stream);
                }
                self.release_unmounted();
            }
            if checked.elapsed() >= REMOVAL_CHECK_INTERVAL {
                checked = Instant::now();
                self.release(Entry::is_removed);
            }
        }
        Ok(())
    }
}

/// Keeps images mounted until `stop` is cancelled.
pub(crate) fn keep_images_mounted(config: &AgentConfig, stop: CancellationToken) {
    let max_images = config.limits.mounted_images.unwrap_or(DEFAULT_MAX_IMAGES) as usize;
    if max_images == 0 || !rustix::process::geteuid().is_root() {
        return;
    }
    let warn = |error: &io::Error| tracing::warn!(%error, "cannot keep images mounted between jobs");
    let start = || {
        let dir = config.state_dir.join(SOCKET_DIR);
        scheduler_job::remove_tree(&dir)?;
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        let listener = with_socket_path(&dir, |path| UnixListener::bind(path))?;
        listener.set_nonblocking(true)?;
        let mut cache = Cache { entries: VecDeque::new(), max_images, abandoned: Vec::new() };
        std::thread::Builder::new()
            .name("images".into())
            .spawn(move || cache.run(&listener, &stop).inspect_err(warn))
    };
    let _ = start().inspect_err(warn);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_recently_used_images_are_shared_until_their_files_go() {
        let mut cache = Cache { entries: VecDeque::new(), max_images: 2, abandoned: Vec::new() };
        let mut offer = |path: &str, inode, device: &str| {
            let (ours, theirs) = UnixStream::pair().unwrap();
            let image = Image { path: path.into(), identity: (u64::MAX, inode), device: device.into() };
            send(&ours, &image, File::open("/").unwrap()).unwrap();
            cache.serve(&theirs).unwrap();
            receive(&ours).unwrap().0.device
        };
        assert_eq!([offer("/a", 1, "0"), offer("/b", 2, "1"), offer("/a", 1, "2")], ["0", "1", "0"]);
        assert_eq!([offer("/c", 3, "3"), offer("/a", 1, "4"), offer("/b", 2, "5")], ["3", "0", "5"]);
        assert_eq!([offer("/b", 4, "6"), offer("/a", 1, "7")], ["6", "0"]);
        cache.release_unmounted();
        assert!(cache.entries.is_empty());
    }
}
