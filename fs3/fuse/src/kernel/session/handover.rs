//! Handover of a FUSE session to another process, with the same descriptors of /dev/fuse.

use super::{Session, accept, page_bytes, start_readers};
use crate::kernel::channel::{Channel, Connection};
use crate::kernel::decode::{self, Init, code};
use crate::kernel::filesystem::Filesystem;
use crate::kernel::flags::InitFlags;
use crate::kernel::init::KernelConfig;
use crate::kernel::mounting::Device;
use crate::kernel::notify::Notifier;
use crate::kernel::pause::Pause;
use prost::Message;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SessionState {
    /// This field and the next three are the kernel's `FUSE_INIT` request.
    #[prost(uint32, tag = "1")]
    major: u32,
    #[prost(uint32, tag = "2")]
    minor: u32,
    #[prost(uint32, tag = "3")]
    max_readahead: u32,
    #[prost(uint64, tag = "4")]
    flags: u64,
    /// The reply to it.
    #[prost(bytes, tag = "5")]
    answer: Vec<u8>,
    #[prost(uint32, tag = "6")]
    device_major: u32,
    #[prost(uint32, tag = "7")]
    device_minor: u32,
    #[prost(message, repeated, tag = "8")]
    unanswered: Vec<Unanswered>,
}

/// A blocked lock request.
#[derive(Clone, PartialEq, Message)]
struct Unanswered {
    /// Index of the descriptor that it was read from.
    #[prost(uint32, tag = "1")]
    channel: u32,
    #[prost(bytes, tag = "2")]
    request: Vec<u8>,
}

/// A session that reads no requests until this is dropped.
pub(crate) struct Paused<'a>(&'a Session);

/// A session from another process that is not started yet.
pub(crate) struct Inherited {
    session: Session,
    fs: Arc<dyn Filesystem>,
    unanswered: Vec<Unanswered>,
}

fn answer(negotiated: &KernelConfig) -> Vec<u8> {
    negotiated.answer(page_bytes()).bytes().to_vec()
}

impl Session {
    pub(crate) fn pause(&self) -> Paused<'_> {
        self.pause.set(true);
        Paused(self)
    }

    /// As [`Session::mount`], for another process's mount. `None`: `fs` needs different settings,
    /// and `FUSE_INIT` cannot be repeated.
    pub(crate) fn inherit(
        fs: Arc<dyn Filesystem>,
        path: &Path,
        state: SessionState,
        devices: Vec<OwnedFd>,
        ready: impl FnOnce(Notifier),
    ) -> io::Result<Option<Inherited>> {
        let SessionState { major, minor, max_readahead, flags, .. } = state;
        let offered = Init { major, minor, max_readahead, flags: InitFlags::from_bits_retain(flags) };
        let Some(mut negotiated) = KernelConfig::new(offered) else { return Ok(None) };
        fs.init(&mut negotiated)?;
        if answer(&negotiated) != state.answer {
            return Ok(None);
        }
        let is_lock = |request| matches!(decode::header(request), Ok((_, code::SETLKW, _)));
        let fits = |one: &Unanswered| (one.channel as usize) < devices.len();
        if devices.is_empty() || !state.unanswered.iter().all(|one| fits(one) && is_lock(&one.request)) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the handover state's pending requests do not match its file descriptors",
            ));
        }
        let connection = Arc::new(Connection(Channel::inherited(devices)));
        ready(Notifier::new(&connection, negotiated.features()));
        let pause = Arc::<Pause>::default();
        pause.set(true);
        let readers = start_readers(&fs, &connection, &negotiated, &pause)?;
        let device = Device(state.device_major, state.device_minor);
        let session = Self { connection, device, negotiated, readers, pause, path: path.to_owned() };
        Ok(Some(Inherited { session, fs, unanswered: state.unanswered }))
    }
}

impl<'a> Paused<'a> {
    /// Whether all reader threads have stopped. Poll it until they have.
    pub(crate) fn has_stopped(&self) -> bool {
        self.0.pause.has_stopped(&self.0.readers)
    }

    /// `None`: a pending request cannot be replayed by another process.
    pub(crate) fn state(&self) -> Option<SessionState> {
        let Session { connection, device, negotiated, .. } = self.0;
        let mut unanswered = Vec::new();
        for (channel, of) in (0..).zip(&connection.0) {
            unanswered.extend(of.unanswered()?.into_iter().map(|request| Unanswered { channel, request }));
        }
        let Init { major, minor, max_readahead, flags } = negotiated.offered();
        let (flags, answer, Device(device_major, device_minor)) = (flags.bits(), answer(negotiated), *device);
        Some(SessionState {
            major,
            minor,
            max_readahead,
            flags,
            answer,
            device_major,
            device_minor,
            unanswered,
        })
    }

    pub(crate) fn devices(&self) -> impl Iterator<Item = BorrowedFd<'a>> {
        self.0.connection.0.iter().map(|channel| channel.as_fd())
    }

    /// Completes the handover. This process stays paused and sends no more replies, even for
    /// dropped ones.
    pub(crate) fn retire(self) {
        self.0.connection.0.iter().for_each(|channel| channel.forget_unanswered());
        std::mem::forget(self);
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.pause.set(false);
    }
}

impl Inherited {
    /// Starts the session. Call it only when the old process is certain not to resume.
    pub(crate) fn begin(self) -> Session {
        let Self { session, fs, unanswered } = self;
        // Replay before reading, because the kernel may have queued interrupts for these requests.
        for Unanswered { channel, request } in unanswered {
            accept(&fs, &session.connection, &session.connection.0[channel as usize], &request);
        }
        session.pause.set(false);
        session
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::{FileHandle, Operation, ReplySetLk, Request};
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::sync::Mutex;
    use std::time::Duration;

    /// Holds back the replies to lock requests.
    #[derive(Default)]
    struct BlockedLocks(Mutex<Vec<ReplySetLk>>);

    impl Filesystem for BlockedLocks {
        fn init(&self, _: &mut KernelConfig) -> io::Result<()> {
            Ok(())
        }

        fn handle(self: Arc<Self>, request: &Request, operation: Operation<'_>) {
            assert!(matches!(operation, Operation::SetLk { wait: true, .. }));
            self.0.lock().unwrap().push(ReplySetLk::to(request));
        }

        fn abandon(self: Arc<Self>, _: FileHandle, _: bool) {}
    }

    fn request(opcode: u32) -> Vec<u8> {
        [&88_u32.to_ne_bytes()[..], &opcode.to_ne_bytes(), &[0; 80]].concat()
    }

    fn state() -> SessionState {
        let offered = Init { major: 7, minor: 40, max_readahead: 4096, flags: InitFlags::all() };
        SessionState {
            major: 7,
            minor: 40,
            max_readahead: 4096,
            flags: offered.flags.bits(),
            answer: answer(&KernelConfig::new(offered).unwrap()),
            unanswered: vec![Unanswered { channel: 0, request: request(code::SETLKW) }],
            ..SessionState::default()
        }
    }

    fn inherits(devices: usize, change: impl FnOnce(&mut SessionState)) -> io::Result<bool> {
        let mut state = state();
        change(&mut state);
        let devices = (0..devices).map(|_| std::fs::File::open("/dev/null").unwrap().into()).collect();
        Ok(Session::inherit(Arc::<BlockedLocks>::default(), Path::new("/"), state, devices, drop)?.is_some())
    }

    #[test]
    fn only_the_new_process_answers_a_blocked_request() {
        let ((device, mut kernel), fs) = (UnixStream::pair().unwrap(), Arc::<BlockedLocks>::default());
        let inherited = Session::inherit(fs.clone(), Path::new("/"), state(), vec![device.into()], drop);
        let session = inherited.unwrap().unwrap().begin();
        // Let the reader block in read(2).
        std::thread::sleep(Duration::from_millis(50));
        let paused = session.pause();
        assert!((0..5000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            paused.has_stopped()
        }));
        assert_eq!(paused.state(), Some(state()));
        paused.retire();
        drop(fs.0.lock().unwrap().pop().unwrap());
        kernel.set_nonblocking(true).unwrap();
        assert_eq!(kernel.read(&mut [0; 16]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn a_session_is_inherited_only_with_identical_settings() {
        assert!(inherits(1, |_| ()).unwrap());
        assert!(!inherits(1, |state| *state.answer.last_mut().unwrap() ^= 1).unwrap());
        assert!(!inherits(1, |state| state.flags = 0).unwrap());
        assert!(inherits(0, |state| state.unanswered.clear()).is_err());
        assert!(inherits(1, |state| state.unanswered[0].channel = 1).is_err());
        assert!(inherits(1, |state| state.unanswered[0].request = request(code::WRITE)).is_err());
    }
}
