//! The life cycle of a mount: handshake, reader threads and shutdown.

mod handover;

pub(crate) use handover::{Paused, SessionState};

use super::channel::{Channel, Connection, NO_DATA, Request, SimulatedKernel, TICK};
use super::decode::{self, Header, Operation};
use super::filesystem::Filesystem;
use super::id_map::IdMap;
use super::init::KernelConfig;
use super::mounting::{self, Device, MountConfig, MountPoint};
use super::notify::Notifier;
use super::pause::Pause;
use super::pending::CallStart;
use super::reply::ReplyEmpty;
use super::types::{Errno, INodeNo};
use firefly_types::costs::{Cost, count};
use fs3_client::WriteBuffer;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

/// Buffer size for a request without write data. Extended attributes need the most.
const HEAD_BYTES: usize = 128 << 10;

/// The size of `fuse_in_header` and `fuse_write_in`.
const WRITE_HEADER_BYTES: usize = 80;

/// The position of a request in a write buffer. The data of a write then start at a page boundary.
const REQUEST_START: usize = 4096 - WRITE_HEADER_BYTES;

/// A smaller write is copied, because it would leave most of a write buffer unused.
const MIN_OWNED_WRITE_BYTES: usize = 64 << 10;

/// The kernel reads so much around each page fault of a mapping, mostly in vain. Streams would gain little from more,
/// because the client reads ahead itself.
const READ_AHEAD_KIB: u32 = 256;

/// A file system that is mounted and served.
#[derive(Debug)]
pub(crate) struct Session {
    connection: Arc<Connection>,
    device: Device,
    negotiated: KernelConfig,
    readers: Vec<JoinHandle<()>>,
    pause: Arc<Pause>,
    path: PathBuf,
}

impl Session {
    /// Mounts `fs` at `path` and serves it with `threads` threads. `ready` receives the notifier
    /// before the first request. The mount is served from the moment it is visible.
    pub(crate) fn mount(
        fs: Arc<dyn Filesystem>,
        path: &Path,
        config: &MountConfig,
        threads: usize,
        ready: impl FnOnce(Notifier),
    ) -> io::Result<Self> {
        let first = Arc::new(Channel::open()?);
        let (mount, device) = mounting::create(&first, config)?;
        let mut channels = vec![first.clone()];
        for _ in 1..threads {
            channels.push(Arc::new(first.clone_device()?));
        }
        let mut buffer = vec![0; HEAD_BYTES];
        let request = first.read(&mut buffer, || ())?.ok_or_else(|| kernel_error("aborted the mount"))?;
        let negotiated = handshake(&*fs, &first, request)?;
        let (connection, pause) = (Arc::new(Connection(channels)), Arc::default());
        ready(Notifier::new(&connection, negotiated.features()));
        let readers = start_readers(&fs, &connection, &negotiated, &pause)?;
        // After the handshake, which would overwrite the value.
        if let Err(error) = device.read_ahead(READ_AHEAD_KIB) {
            // /sys is usually read-only in containers.
            tracing::info!(%error, "cannot raise the kernel's read-ahead because /sys is not writable; sequential reads \
                 will be slower");
        }
        match config.replaces {
            true => mounting::replace(&mount, path)?,
            false => mounting::attach(&mount, path)?,
        }
        Ok(Self { connection, device, negotiated, readers, pause, path: path.to_owned() })
    }

    /// The mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn mount_point(&self) -> MountPoint {
        MountPoint { path: self.path.clone(), device: self.device }
    }

    /// Whether the file system is unmounted and unused.
    pub(crate) fn ended(&self) -> bool {
        self.readers.iter().all(JoinHandle::is_finished)
    }

    /// Lazily unmounts this file system, if it is still mounted. The session ends when programs
    /// have closed all its files.
    pub(crate) fn detach(&self) -> io::Result<()> {
        match self.connection.0.first() {
            Some(channel) => mounting::detach(&self.path, self.device, channel),
            None => Ok(()),
        }
    }
}

/// Serves a simulated kernel.
pub(crate) struct Simulated {
    fs: Arc<dyn Filesystem>,
    connection: Arc<Connection>,
}

impl Simulated {
    /// As [`Session::mount`], with the kernel's first request.
    pub(crate) fn begin(
        fs: Arc<dyn Filesystem>,
        kernel: SimulatedKernel,
        request: &[u8],
        ready: impl FnOnce(Notifier),
    ) -> io::Result<Self> {
        let channel = Arc::new(Channel::simulated(kernel)?);
        let negotiated = handshake(&*fs, &channel, request)?;
        let connection = Arc::new(Connection(vec![channel]));
        ready(Notifier::new(&connection, negotiated.features()));
        Ok(Self { fs, connection })
    }

    /// Handles a request as if it had been read from /dev/fuse.
    pub(crate) fn take(&self, request: &[u8]) {
        let (fs, channel) = (&self.fs, &self.connection.0[0]);
        let mut pooled = (request.len() >= MIN_OWNED_WRITE_BYTES).then(|| fs.write_buffer()).flatten();
        let Some(buffer) = &mut pooled else { return accept(fs, &self.connection, channel, request) };
        // This stands for the kernel's copy in read(2).
        count(Cost::CopiedByte, request.len() - WRITE_HEADER_BYTES);
        buffer[REQUEST_START..][..request.len()].copy_from_slice(request);
        accept_pooled(fs, &self.connection, channel, &mut pooled, request.len());
    }
}

fn kernel_error(why: &str) -> io::Error {
    io::Error::other(format!("the kernel's FUSE module {why}"))
}

/// Replies to `FUSE_INIT` with the settings of `fs`.
fn handshake(fs: &dyn Filesystem, channel: &Arc<Channel>, request: &[u8]) -> io::Result<KernelConfig> {
    let (header, opcode, body) = decode::header(request).map_err(io::Error::other)?;
    let Ok(Operation::Init(offered)) = decode::operation(opcode, body) else {
        return Err(kernel_error("did not send FUSE_INIT as its first request"));
    };
    channel.begin(&header, CallStart::new(opcode, 0));
    let request = Request { header, channel: channel.clone(), ids: IdMap::default(), caches_entries: true };
    let Some(mut config) = KernelConfig::new(offered) else {
        ReplyEmpty::to(&request).error(Errno::EPROTO);
        return Err(kernel_error(&format!(
            "uses protocol version {}.{}, but 7.31 or later is required; upgrade the kernel",
            offered.major, offered.minor
        )));
    };
    fs.init(&mut config)?;
    channel.reply(header.unique, config.answer(page_bytes()), NO_DATA);
    Ok(config)
}

fn page_bytes() -> u32 {
    // SAFETY: sysconf takes no pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u32 }
}

/// Starts a reader for each channel, and the thread that watches for killed programs.
fn start_readers(
    fs: &Arc<dyn Filesystem>,
    connection: &Arc<Connection>,
    negotiated: &KernelConfig,
    pause: &Arc<Pause>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let buffer_bytes = HEAD_BYTES + negotiated.max_payload();
    let mut readers = Vec::new();
    for (index, channel) in connection.0.iter().enumerate() {
        let (fs, connection, channel, pause) =
            (fs.clone(), connection.clone(), channel.clone(), pause.clone());
        let serve = move || serve(&fs, &connection, &channel, &pause, buffer_bytes);
        readers.push(Builder::new().name(format!("mount-{index}")).spawn(serve)?);
    }
    let (connection, pause) = (connection.clone(), pause.clone());
    Builder::new().name("mount-signals".into()).spawn(move || watch(&connection, &pause))?;
    Ok(readers)
}

/// Reads and dispatches requests until the mount ends.
fn serve(
    fs: &Arc<dyn Filesystem>,
    connection: &Connection,
    channel: &Arc<Channel>,
    pause: &Pause,
    buffer_bytes: usize,
) {
    let (mut heap, mut pooled) = (vec![0; buffer_bytes], None);
    loop {
        pooled = pooled.or_else(|| fs.write_buffer());
        let buffer = pooled.as_deref_mut().map_or(&mut heap[..], |buffer| &mut buffer[REQUEST_START..]);
        match channel.read(buffer, || pause.wait_if_paused()).map(|request| request.map(<[u8]>::len)) {
            Ok(Some(len)) if pooled.is_some() => accept_pooled(fs, connection, channel, &mut pooled, len),
            Ok(Some(len)) => accept(fs, connection, channel, &heap[..len]),
            Ok(None) => return,
            Err(error) => {
                tracing::error!(%error, "cannot read from /dev/fuse; this reader thread stops");
                return;
            }
        }
    }
}

/// As [`accept`], for a request of `len` bytes in a write buffer. A large write takes the buffer along.
fn accept_pooled(
    fs: &Arc<dyn Filesystem>,
    connection: &Connection,
    channel: &Arc<Channel>,
    pooled: &mut Option<WriteBuffer>,
    len: usize,
) {
    let Some(mut buffer) = pooled.take() else { return };
    let request = &buffer[REQUEST_START..][..len];
    if len >= WRITE_HEADER_BYTES + MIN_OWNED_WRITE_BYTES
        && let Ok((header, opcode, body)) = decode::header(request)
        && let Ok(Operation::Write(write)) = decode::operation(opcode, body)
    {
        let write = write.map(<[u8]>::len);
        channel.begin(&header, CallStart::new(opcode, write.data));
        let start = REQUEST_START + WRITE_HEADER_BYTES;
        buffer.narrow(start..start + write.data);
        return fs.clone().write(&context(fs, channel, header), write.map(|_| buffer));
    }
    accept(fs, connection, channel, request);
    *pooled = Some(buffer);
}

fn context(fs: &Arc<dyn Filesystem>, channel: &Arc<Channel>, header: Header) -> Request {
    // The kernel follows cached entries for any user. Every path into a private mount must cause a request instead.
    let caches_entries = header.node != INodeNo(1) || fs.only_user().is_none();
    Request { ids: IdMap::new(fs.fixed_owner(), &header), header, channel: channel.clone(), caches_entries }
}

/// Whether a private mount refuses this request. An open file stays usable for a process that has inherited it, and the
/// kernel's own requests have UID 0.
fn is_refused(only_user: Option<u32>, uid: u32, operation: &Operation<'_>) -> bool {
    use Operation as Op;
    only_user.is_some_and(|user| uid != user && uid != 0)
        && !matches!(
            operation,
            Op::Read(_)
                | Op::Write(_)
                | Op::GetAttr { fh: Some(_) }
                | Op::Flush { .. }
                | Op::FSync { .. }
                | Op::Release(_)
                | Op::ReleaseDir(_)
                | Op::Forget { .. }
                | Op::BatchForget { .. }
                | Op::StatFs
                | Op::Destroy
        )
}

fn accept(fs: &Arc<dyn Filesystem>, connection: &Connection, channel: &Arc<Channel>, request: &[u8]) {
    let (header, opcode, body) = match decode::header(request) {
        Ok(parts) => parts,
        Err(error) => {
            return tracing::error!(%error, bytes = request.len(), "dropped a FUSE request with an invalid header");
        }
    };
    let operation = decode::operation(opcode, body);
    match operation {
        Ok(Operation::Interrupt { unique }) => return connection.interrupt(unique),
        // These have no reply.
        Ok(Operation::Forget { .. } | Operation::BatchForget { .. }) => {}
        Ok(Operation::Write(ref write)) => channel.begin(&header, CallStart::new(opcode, write.data.len())),
        Ok(Operation::Read(read)) => {
            let mut call = CallStart::new(opcode, 0);
            call.locks_pages_of = read.fills_page_cache.then_some(header.node);
            channel.begin(&header, call);
        }
        Ok(Operation::SetLk { wait: true, .. }) => {
            channel.begin(&header, CallStart::new(opcode, 0));
            channel.keep(header.unique, request);
        }
        _ => channel.begin(&header, CallStart::new(opcode, 0)),
    }
    let request = context(fs, channel, header);
    match operation {
        Ok(operation) if is_refused(fs.only_user(), request.uid(), &operation) => {
            ReplyEmpty::to(&request).error(Errno::from_i32(libc::EACCES));
        }
        Ok(operation) => fs.clone().handle(&request, operation),
        Err(error) => {
            tracing::error!(%error, opcode, "cannot decode a FUSE request; replying with EIO");
            ReplyEmpty::to(&request).error(Errno::EIO);
        }
    }
}

/// Fails the requests of killed programs until the mount ends.
fn watch(connection: &Connection, pause: &Pause) {
    while connection.0.first().is_some_and(|channel| channel.is_connected()) {
        std::thread::sleep(TICK);
        pause.unless_paused(|| connection.tick());
    }
}
