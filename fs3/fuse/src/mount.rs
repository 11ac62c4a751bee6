//! Mounting, and unmounting without losing what programs wrote.

use crate::fs::Core;
use crate::handover::{HandoverListener, hand_over};
use crate::kernel::{MountConfig, Session, Simulated, SimulatedKernel};
use crate::short_reads::KernelSizes;
use firefly_metrics::Registration;
use fs3_client::Fs3;
use fs3ring::layout::Address;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest wait for open files to be closed after an unmount.
const CLOSING: Duration = Duration::from_secs(3);

/// How to mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Refuse changes. Default no.
    pub read_only: bool,
    /// Run no programs from it. Default no.
    pub no_exec: bool,
    /// Keep access times by the rules of `relatime`. Default no: each first read of a file would change something.
    pub relatime: bool,
    /// `close` does not wait until the file is durable, as on a local disk. Default no.
    pub relaxed_close: bool,
    /// How long a call waits for an unavailable cluster before it fails. Default: no limit.
    pub timeout: Option<Duration>,
    /// Refuse all local users but root and the one with this UID. By default, all may use the mount.
    pub only_user: Option<u32>,
    /// Honour set-user-id bits and device nodes. Default no, as for every mount that other
    /// machines write to.
    pub suid_and_devices: bool,
    /// Take the place of the mount that is on the folder, which goes on for the programs that use it. Default no.
    pub replaces: bool,
    /// Threads that read requests from /dev/fuse. They also copy data, so the default is one for every four cores, from
    /// 2 to 32.
    pub threads: usize,
    /// How long the kernel may believe names. Default 1 s.
    pub entry_ttl: Duration,
    /// How long the kernel may believe attributes. Default 1 s.
    pub attr_ttl: Duration,
    /// Source shown in the mount table. Default "firefly".
    pub source: String,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            no_exec: false,
            relatime: false,
            relaxed_close: false,
            timeout: None,
            only_user: None,
            suid_and_devices: false,
            replaces: false,
            threads: (std::thread::available_parallelism().map_or(1, usize::from) / 4).clamp(2, 32),
            entry_ttl: Duration::from_secs(1),
            attr_ttl: Duration::from_secs(1),
            source: "firefly".into(),
        }
    }
}

/// Why a mount failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// Only root may mount.
    #[error(
        "mounting requires root: run the command with sudo, or use `ff fs get` and `ff fs put` \
         without a mount"
    )]
    NotRoot,
    /// The kernel has no FUSE.
    #[error(
        "cannot open /dev/fuse ({0}): load the kernel's fuse module, or pass the device to this \
         container"
    )]
    NoFuse(io::Error),
    /// The mount point does not exist or cannot be looked at.
    #[error("cannot mount on {}: {source}; create the directory first", path.display())]
    Missing { path: PathBuf, source: io::Error },
    /// A mount whose server is gone lies there.
    #[error("{} is a stale mount whose process has exited: run `ff fs umount {}` first", .0.display(), .0.display())]
    Dead(PathBuf),
    /// The mount point is not a directory.
    #[error("cannot mount on {}: it is not a directory", .0.display())]
    NotDirectory(PathBuf),
    /// The mount point has entries, which the mount would hide.
    #[error("cannot mount on {}: the directory is not empty, and a mount would hide its entries", .0.display())]
    NotEmpty(PathBuf),
    /// Something is mounted there.
    #[error("{} is already a mount point: unmount it first, or choose another directory", .0.display())]
    Busy(PathBuf),
    /// The root directory cannot be had from the cluster.
    #[error("cannot read the root directory from the cluster: {0}")]
    Cluster(fs3_client::FsError),
    /// There is no tokio runtime to run operations on.
    #[error("mount was called outside a tokio runtime")]
    NoRuntime,
    /// The kernel refused.
    #[error("mounting on {} failed: {source}", path.display())]
    Kernel { path: PathBuf, source: io::Error },
}

/// Checks that the mount point can be used, so that the error says what is wrong with it.
fn check(path: &Path) -> Result<(), MountError> {
    if !rustix::process::geteuid().is_root() {
        return Err(MountError::NotRoot);
    }
    std::fs::File::options().read(true).write(true).open("/dev/fuse").map_err(MountError::NoFuse)?;
    let own = match std::fs::metadata(path) {
        Ok(own) => own,
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => {
            return Err(MountError::Dead(path.to_owned()));
        }
        Err(source) => return Err(MountError::Missing { path: path.to_owned(), source }),
    };
    if !own.is_dir() {
        return Err(MountError::NotDirectory(path.to_owned()));
    }
    let missing = |source| MountError::Missing { path: path.to_owned(), source };
    let above = std::fs::metadata(path.join("..")).map_err(missing)?;
    if own.dev() != above.dev() || own.ino() == above.ino() {
        return Err(MountError::Busy(path.to_owned()));
    }
    if std::fs::read_dir(path).map_err(missing)?.next().is_some() {
        return Err(MountError::NotEmpty(path.to_owned()));
    }
    Ok(())
}

/// Mounts `fs` on `mountpoint`. Returns once the mount answers; operations run on the tokio
/// runtime that is current at the call.
pub fn mount(fs: Arc<Fs3>, mountpoint: &Path, options: MountOptions) -> Result<Mounted, MountError> {
    let replaces = match check(mountpoint) {
        Err(MountError::Busy(_) | MountError::Dead(_)) if options.replaces => true,
        checked => checked.map(|()| false)?,
    };
    let path = mountpoint
        .canonicalize()
        .map_err(|source| MountError::Missing { path: mountpoint.to_owned(), source })?;
    let runtime = tokio::runtime::Handle::try_current().map_err(|_| MountError::NoRuntime)?;
    let kernel = |source| MountError::Kernel { path: path.clone(), source };
    let config = MountConfig {
        source: options.source.clone(),
        read_only: options.read_only,
        no_exec: options.no_exec,
        relatime: options.relatime,
        suid_and_devices: options.suid_and_devices,
        default_permissions: !fs.has_fixed_user(),
        replaces,
    };
    let threads = options.threads.max(1);
    let core = Arc::new(Core::new(fs, runtime, options));
    crate::coherence::connect(&core);
    core.ranks.start(None);
    let door = core.open_doors(None);
    let ready = |notifier| core.set_notifier(notifier);
    let session = Session::mount(core.clone(), &path, &config, threads, ready);
    let session = session.inspect_err(|_| core.rings.stop()).map_err(kernel)?;
    Ok(Mounted::new(core, session, door))
}

impl Core {
    /// Listens for programs that want rings, at `rings` if the process before did, and for the next process. A mount can do
    /// without either.
    pub(crate) fn open_doors(
        self: &Arc<Self>,
        rings: Option<(UnixListener, Address)>,
    ) -> Option<HandoverListener> {
        if let Err(error) = self.listen(rings) {
            tracing::warn!(%error, "cannot listen for ring clients; I/O rings are unavailable on this mount");
        }
        HandoverListener::open(self).inspect_err(|error| tracing::warn!(%error, "cannot listen for handover requests; a remount will have to replace this mount")).ok()
    }
}

/// A mount whose kernel is a simulated one.
pub struct SimulatedMount(Simulated);

impl SimulatedMount {
    /// Serves `fs` to `kernel`, which gets all that a mount writes to /dev/fuse and whose first request is `request`.
    /// Operations run on the tokio runtime that is current at the call.
    pub fn new(
        fs: Arc<Fs3>,
        options: MountOptions,
        kernel: SimulatedKernel,
        sizes: Option<Arc<dyn KernelSizes>>,
        request: &[u8],
    ) -> io::Result<Self> {
        let core = Arc::new(Core::new(fs, tokio::runtime::Handle::current(), options));
        if let Some(sizes) = sizes {
            core.kernel_sizes.get_or_init(|| sizes);
        }
        crate::coherence::connect(&core);
        let ready = |notifier| core.set_notifier(notifier);
        Ok(Self(Simulated::begin(core.clone(), kernel, request, ready)?))
    }

    /// Takes a request as if it had been read from /dev/fuse.
    pub fn take(&self, request: &[u8]) {
        self.0.take(request);
    }
}

/// A mounted file system; unmounted when dropped.
pub struct Mounted {
    pub(crate) core: Arc<Core>,
    session: Option<Session>,
    door: Option<HandoverListener>,
    _offers: (Registration, Registration),
}

impl Mounted {
    pub(crate) fn new(core: Arc<Core>, session: Session, door: Option<HandoverListener>) -> Self {
        core.ranks.publish(&session.mount_point().device());
        core.locations.set_mount_point(session.mount_point());
        core.kernel_sizes.get_or_init(|| Arc::new(session.mount_point()));
        let offers = crate::metrics::offer(&core, session.path());
        Self { core, session: Some(session), door, _offers: offers }
    }

    /// The mount's client.
    pub fn fs(&self) -> Arc<Fs3> {
        self.core.fs.clone()
    }

    /// Serves the mount until it is unmounted and no program uses it, or until another process has taken it over
    /// ([`take_over`](crate::take_over)). True in that case: this process must end, and not use [`Mounted::fs`] again.
    /// If this is dropped, the mount goes on.
    pub async fn handed_over(&mut self) -> bool {
        let given = async {
            match (&self.door, &self.session) {
                (Some(door), Some(session)) => hand_over(door, &self.core, session).await,
                _ => std::future::pending().await,
            }
        };
        // umount(8) ends the mount from outside and tells nobody.
        let ended = async {
            while !self.ended() {
                // Here, because it must end with a handover.
                self.core.ranks.settle();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            () = given => {}
            () = ended => return false,
        }
        self.session = None;
        true
    }

    /// Whether the file system is unmounted, for example by umount(8), and no program uses it.
    fn ended(&self) -> bool {
        self.session.as_ref().is_none_or(Session::ended)
    }

    /// Takes the mount from its folder, if it is still there, and waits a moment for programs to
    /// close their files. Those that do not keep them as long as this process lives.
    /// Blocks; call it off the runtime's threads, for example in `spawn_blocking`.
    pub fn unmount(mut self) -> io::Result<()> {
        self.end()
    }

    fn end(&mut self) -> io::Result<()> {
        let Some(session) = self.session.take() else { return Ok(()) };
        let result = session.detach();
        // The kernel ends the session once the last user is gone; releases follow in its wake.
        let deadline = Instant::now() + CLOSING;
        while Instant::now() < deadline && !(session.ended() && self.core.is_idle()) {
            std::thread::sleep(Duration::from_millis(5));
        }
        if session.ended() {
            self.core.rings.stop();
        } else {
            tracing::warn!(path = %session.path().display(), "programs still use the unmounted file system");
        }
        result
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!(%error, "unmounting failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_mount_point_is_refused_with_its_reason() {
        if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
            eprintln!("SKIPPED: needs root and /dev/fuse");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(matches!(check(&dir.path().join("absent")), Err(MountError::Missing { .. })));
        assert!(matches!(check(&file), Err(MountError::NotDirectory(_))));
        assert!(matches!(check(dir.path()), Err(MountError::NotEmpty(_))));
        assert!(matches!(check(Path::new("/proc")), Err(MountError::Busy(_))));
        std::fs::remove_file(&file).unwrap();
        assert!(check(dir.path()).is_ok());
    }
}
