//! One client goes on in another process, under the same number and session.
//!
//! Servers see no difference, so open files, file locks and leases stay as they are. The process before publishes what it
//! holds ([`Fs3::settle`]) and then rests ([`Resting`]): it changes nothing, joins no server of locks and carries no recall
//! out, so what it has told of itself stays true. It still polls the meta server and renews its locks, which both processes
//! may do at once. Recalls wait at the server for whichever of the two goes on.

use crate::hold::Hold;
use crate::lanes::LaneState;
use crate::locks::LocksState;
use crate::routing::{RoutingCache, keep_session};
use crate::shared::Shared;
use crate::stats::Stats;
use crate::{File, Fs3, FsError, Inode, Tenure};
use firefly_types::ErrorKind;
use prost::Message;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio_util::sync::CancellationToken;

/// What servers know a client by, and what they remember of it.
#[derive(Clone, PartialEq, Message)]
pub struct ClientState {
    #[prost(uint64, tag = "1")]
    client_id: u64,
    #[prost(uint64, tag = "2")]
    epoch: u64,
    #[prost(message, repeated, tag = "3")]
    meta_lanes: Vec<LaneState>,
    #[prost(message, repeated, tag = "4")]
    update_lanes: Vec<LaneState>,
    #[prost(message, required, tag = "5")]
    locks: LocksState,
    /// Inodes that there may be leases on: a meta server that takes over asks for them.
    #[prost(uint64, repeated, tag = "6")]
    leased: Vec<u64>,
}

/// An open file of which everything is published.
#[derive(Clone, PartialEq, Message)]
pub struct FileState {
    #[prost(message, required, boxed, tag = "1")]
    attr: Box<Inode>,
    #[prost(uint64, tag = "2")]
    session: u64,
    #[prost(bool, tag = "3")]
    writes: bool,
    #[prost(message, optional, tag = "4")]
    failure: Option<Failure>,
}

/// A file's last failure in the background.
#[derive(Clone, PartialEq, Message)]
struct Failure {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    message: String,
    /// The handle has reported it.
    #[prost(bool, tag = "3")]
    is_told: bool,
}

pub(crate) fn malformed(what: &str) -> FsError {
    FsError::protocol(&"handover state of the previous client", what)
}

impl Fs3 {
    /// Whether the meta server recalls what this client was told. Only then can another process go on with it.
    pub fn has_leases(&self) -> bool {
        !self.shared.leases.is_old()
    }

    /// Has the servers learn all that only this process knows. Must not be dropped before it has ended.
    pub async fn settle(&self) -> Result<(), FsError> {
        let shared = &self.shared;
        let flushed = shared.flush_everything().await;
        for open in shared.all_open() {
            open.write_zeros().await.unwrap_or_else(|error| open.record(error));
        }
        shared.settle_metadata().await;
        shared.readers.hold(&shared.meta, Duration::ZERO).await;
        flushed
    }

    /// Has the client rest, if it is settled and nothing is on its way. Nobody may use it meanwhile.
    pub fn rest(&self) -> Option<Resting> {
        let shared = &self.shared;
        let gate = shared.meta.gate.clone().try_write_owned().ok()?;
        let is_settled = shared.all_open().iter().all(|open| !open.has_dirty() && open.owed.bytes() == 0);
        if !shared.meta.names.is_given_back() || !is_settled {
            return None;
        }
        let state = ClientState {
            client_id: shared.session.client_id,
            epoch: shared.session.epoch(),
            meta_lanes: shared.meta.lanes.state()?,
            update_lanes: shared.io.lanes.state()?,
            locks: shared.locks.handed_over()?,
            leased: shared.leases.all_held(),
        };
        Some(Resting { state, gate, stop: shared.stop.clone() })
    }

    /// A client of the same cluster, with the same options, that goes on where one of another process rests.
    pub async fn successor(&self, state: &ClientState) -> Result<Successor, FsError> {
        let (options, net) = (self.shared.options.clone(), self.shared.meta.net.clone());
        let (stop, stats) = (CancellationToken::new(), Arc::new(Stats::default()));
        let guard = stop.clone().drop_guard();
        let routing = RoutingCache::start(net.manager(), stats.clone(), stop.clone()).await?;
        let session = self.shared.session.of_other(state.client_id, state.epoch);
        let shared = Arc::new(Shared::new(options, net, routing, session, stats, guard.disarm()));
        let gate = ManuallyDrop::new(shared.meta.gate.clone().write_owned().await);
        shared.meta.lanes.continue_from(&state.meta_lanes)?;
        shared.io.lanes.continue_from(&state.update_lanes)?;
        shared.locks.continue_from(&state.locks)?;
        shared.leases.inherit(&state.leased);
        Ok(Successor { fs: Arc::new(Self { shared }), gate })
    }
}

/// A client that changes nothing. It goes on when this is dropped.
pub struct Resting {
    state: ClientState,
    gate: OwnedRwLockWriteGuard<()>,
    stop: CancellationToken,
}

impl Resting {
    /// For [`Fs3::successor`].
    pub fn state(&self) -> ClientState {
        self.state.clone()
    }

    /// For [`Successor::file`]. `None`: the file has no session yet.
    pub fn file(&self, file: &File) -> Option<FileState> {
        let Hold::Session(session) = *file.hold.try_lock().ok()? else { return None };
        let failure = file.failure().map(|(error, is_told)| {
            let kind = match &error {
                // To programs that is an I/O error, whatever the last try ended in.
                FsError::GaveUp { kind, .. } if *kind != ErrorKind::Timeout => ErrorKind::Unavailable,
                other => other.kind(),
            };
            Failure { kind: kind.code().into(), message: error.to_string(), is_told }
        });
        Some(FileState { attr: Box::new(file.attributes()), session, writes: file.writable(), failure })
    }

    /// The other process goes on. This one rests for good: handles that are dropped close nothing.
    pub fn leave(self) {
        std::mem::forget(self.gate);
        self.stop.cancel();
    }
}

/// A client that has not begun.
pub struct Successor {
    fs: Arc<Fs3>,
    /// Stays closed if this is dropped: the files are still those of the process before.
    gate: ManuallyDrop<OwnedRwLockWriteGuard<()>>,
}

impl Successor {
    /// Not to be used before [`Successor::begin`].
    pub fn fs(&self) -> Arc<Fs3> {
        self.fs.clone()
    }

    /// A handle that the process before had.
    pub fn file(&self, state: &FileState) -> Result<File, FsError> {
        // The server's first answer replaces them: the release before may not have known all their fields.
        let inode = self.fs.shared.opened(&Inode { version: 0, ..(*state.attr).clone() })?;
        let file = File::new(inode, Hold::Session(state.session), state.writes);
        if let Some(Failure { kind, message, is_told }) = &state.failure {
            let kind = u16::try_from(*kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
            file.inherit(FsError::invalid(kind, message), *is_told);
        }
        Ok(file)
    }

    /// That of the locks which the process before held.
    pub fn tenure(&self) -> Arc<Tenure> {
        self.fs.shared.locks.current_tenure()
    }

    /// To be called when it is certain that the process before does not go on.
    pub fn begin(self) {
        drop(ManuallyDrop::into_inner(self.gate));
        let shared = self.fs.shared.clone();
        keep_session(shared.session.clone(), shared.io.routing().clone(), shared.stop.clone());
        shared.keep_inherited_locks();
        let (weak, every) = (Arc::downgrade(&shared), shared.options.publish_every);
        tokio::spawn(Shared::publish_periodically(weak.clone(), every, shared.stop.clone()));
        tokio::spawn(async move {
            if let Err(error) = shared.begin_watching().await {
                tracing::debug!(%error, "cannot poll for lease recalls yet");
            }
            let listens = shared.listens.clone();
            drop(shared);
            // As to a server that has taken over, which this one may have: it is told of the inherited leases, and repeats
            // the recalls that nobody has answered.
            Shared::watch(weak, 0, listens).await;
        });
    }
}
