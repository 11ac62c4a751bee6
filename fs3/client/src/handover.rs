//! Client handover: another process continues this client with the same id and session.
//!
//! The servers see no difference, so open files, file locks and leases are preserved. The old
//! process flushes ([`Fs3::flush_for_handover`]) and then quiesces ([`Quiesced`]). It makes no
//! changes, opens no lock session and handles no recalls, so its exported state stays valid. It
//! still polls the metadata server and renews its locks, which both processes may do at once.
//! Recalls wait on the server for the process that continues.

use crate::delegation::fence::FenceState;
use crate::hold::Hold;
use crate::lanes::LaneState;
use crate::locks::LocksState;
use crate::routing::{RoutingCache, keep_session};
use crate::shared::Shared;
use crate::stats::Stats;
use crate::{File, Fs3, FsError, Inode, LockSession, watch};
use firefly_types::ErrorKind;
use prost::Message;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio_util::sync::CancellationToken;

/// A client's identity, and the state that the servers associate with it.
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
    /// Inodes that may be leased. A new metadata leader asks for them.
    #[prost(uint64, repeated, tag = "6")]
    leased: Vec<u64>,
    #[prost(message, optional, tag = "7")]
    fence: Option<FenceState>,
}

/// An open file that is fully flushed.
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

/// A file's last background write error.
#[derive(Clone, PartialEq, Message)]
struct Failure {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    message: String,
    /// The handle has already returned this error.
    #[prost(bool, tag = "3")]
    is_reported: bool,
}

impl Fs3 {
    /// Sends the servers all state that only this process has. Not cancellation-safe.
    pub async fn flush_for_handover(&self) -> Result<(), FsError> {
        let shared = &self.shared;
        let flushed = shared.flush_everything().await;
        for open in shared.all_open() {
            open.write_zeros().await.unwrap_or_else(|error| open.record(error));
        }
        shared.settle_metadata().await;
        shared.readers.hold_separately(&shared.meta).await;
        // That has closed the shared sessions.
        shared.settle_metadata().await;
        flushed
    }

    /// Quiesces the client, if it is flushed and has no request in flight. It must not be used
    /// while the guard exists.
    pub fn quiesce(&self) -> Option<Quiesced> {
        let shared = &self.shared;
        let gate = shared.meta.connection.gate.clone().try_write_owned().ok()?;
        let is_flushed =
            shared.all_open().iter().all(|open| !open.has_dirty() && open.pending_zeros.bytes() == 0);
        if !shared.meta.delegations.is_empty()
            || shared.meta.delegations.journal().pending() > 0
            || !is_flushed
        {
            return None;
        }
        let state = ClientState {
            client_id: shared.session.client_id,
            epoch: shared.session.epoch(),
            meta_lanes: shared.meta.connection.lanes.state()?,
            update_lanes: shared.io.lanes.state()?,
            locks: shared.locks.export()?,
            leased: shared.leases.all_held(),
            fence: Some(shared.meta.delegations.fence().export()),
        };
        Some(Quiesced { state, gate, stop: shared.stop.clone() })
    }

    /// Whether the other process's client has the same credentials, so that this one can continue it.
    pub fn has_credentials_of(&self, state: &ClientState) -> bool {
        let client = firefly_types::ClientId(state.client_id);
        let has_no_key = firefly_types::key::client_serial(client) == client.0;
        self.grant().map_or(has_no_key, |grant| grant.owns(client))
    }

    /// Builds a client, with this one's cluster and options, that continues a quiesced client of
    /// another process.
    pub async fn successor(&self, state: &ClientState) -> Result<Successor, FsError> {
        let (options, net) = (self.shared.options.clone(), self.shared.meta.connection.net.clone());
        let (stop, stats) = (CancellationToken::new(), Arc::new(Stats::default()));
        let guard = stop.clone().drop_guard();
        let routing = RoutingCache::start(net.manager(), stats.clone(), stop.clone()).await?;
        let session = self.shared.session.take_over(state.client_id, state.epoch);
        let shared = Shared::new(options, net, routing, session, stats, guard.disarm());
        let gate = ManuallyDrop::new(shared.meta.connection.gate.clone().write_owned().await);
        shared.meta.connection.lanes.continue_from(&state.meta_lanes)?;
        shared.io.lanes.continue_from(&state.update_lanes)?;
        shared.locks.continue_from(&state.locks)?;
        shared.leases.inherit(&state.leased);
        crate::fencing::inherit(&self.shared, &shared);
        shared.meta.delegations.fence().inherit(state.fence.clone().unwrap_or_default());
        shared.meta.cache.set_limit(self.shared.meta.cache.limit());
        Ok(Successor { fs: Arc::new(Self { shared, pins: Default::default() }), gate })
    }
}

/// A client that makes no changes. It resumes when this guard is dropped.
pub struct Quiesced {
    state: ClientState,
    gate: OwnedRwLockWriteGuard<()>,
    stop: CancellationToken,
}

impl Quiesced {
    /// For [`Fs3::successor`].
    pub fn state(&self) -> ClientState {
        self.state.clone()
    }

    /// For [`Successor::file`]. `None`: the file has no session yet.
    pub fn file(&self, file: &File) -> Option<FileState> {
        let Hold::Session(session) = *file.hold.try_lock().ok()? else { return None };
        let failure = file.failure().map(|(error, is_reported)| {
            let kind = match &error {
                // Programs must see an I/O error, whatever the last attempt returned.
                FsError::GaveUp { kind, .. } if *kind != ErrorKind::Timeout => ErrorKind::Unavailable,
                other => other.kind(),
            };
            Failure { kind: kind.code().into(), message: error.to_string(), is_reported }
        });
        Some(FileState { attr: Box::new(file.attributes()), session, writes: file.writable(), failure })
    }

    /// Completes the handover. This client stays quiesced, so dropping its handles closes nothing.
    pub fn retire(self) {
        std::mem::forget(self.gate);
        self.stop.cancel();
    }
}

/// A client that has inherited state and is not running yet.
pub struct Successor {
    fs: Arc<Fs3>,
    /// Stays locked if this is dropped, because the files still belong to the old process.
    gate: ManuallyDrop<OwnedRwLockWriteGuard<()>>,
}

impl Successor {
    /// Not to be used before [`Successor::begin`].
    pub fn fs(&self) -> Arc<Fs3> {
        self.fs.clone()
    }

    /// Restores a file handle of the old process.
    pub fn file(&self, state: &FileState) -> Result<File, FsError> {
        // Version 0 makes the server's first reply replace the attributes. The old process may not
        // have known all their fields.
        let inode = self.fs.shared.opened(&Inode { version: 0, ..(*state.attr).clone() })?;
        let file = File::new(inode, Hold::Session(state.session), state.writes);
        if let Some(Failure { kind, message, is_reported }) = &state.failure {
            let kind = u16::try_from(*kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
            file.inherit(FsError::invalid(kind, message), *is_reported);
        }
        Ok(file)
    }

    /// The session of the inherited locks.
    pub fn lock_session(&self) -> Arc<LockSession> {
        self.fs.shared.locks.current_session()
    }

    /// Starts the client. Call it only when the old process is certain not to resume.
    pub fn begin(self) {
        drop(ManuallyDrop::into_inner(self.gate));
        let shared = self.fs.shared.clone();
        keep_session(shared.session.clone(), shared.io.routing().clone(), shared.stop.clone());
        fs3_chunks::witness::spawn(
            shared.io.net(),
            shared.io.routing(),
            &shared.session,
            false,
            &shared.stop,
        );
        shared.locks.keep_inherited();
        let (weak, every) = (Arc::downgrade(&shared), shared.options.publish_every);
        tokio::spawn(Shared::publish_periodically(weak.clone(), every, shared.stop.clone()));
        tokio::spawn(async move {
            if let Err(error) = watch::begin(&shared).await {
                tracing::debug!(%error, "cannot poll for lease recalls yet");
            }
            let listens = shared.listens.clone();
            drop(shared);
            // Treat the server as a new leader, which it may be: it learns of the inherited leases
            // and repeats unacknowledged recalls.
            watch::run(weak, 0, listens).await;
        });
    }
}
