//! The client's lock session: opening, renewal, reclaim after a server restart, and loss.

use super::{Locks, State};
use crate::FsError;
use crate::clock::now;
use firefly_proto::meta::{
    LockClaimReply, LockClaimRequest, LockJoinReply, LockJoinRequest, LockLeaveReply, LockLeaveRequest,
    LockRenewReply, LockRenewRequest,
};
use firefly_proto::methods::locks as method;
use firefly_types::Nanos;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How often the session is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Renewals without any lock before the session is left to expire. Another lock often follows soon.
const MAX_IDLE_RENEWALS: u32 = 60;
/// Locks per reclaim request.
const RECLAIM_BATCH_SIZE: usize = 500;

/// A period in which this client holds its locks without interruption. It survives a server
/// restart, but not an expiry after which the locks could be granted to others.
#[derive(Debug, Default)]
pub struct LockSession {
    /// No other client can be granted the locks before this time, in nanoseconds of the lease
    /// clock.
    valid_until: AtomicU64,
    is_lost: AtomicBool,
}

impl LockSession {
    /// A session whose locks are lost.
    pub fn lost() -> Self {
        Self { is_lost: AtomicBool::new(true), ..Self::default() }
    }

    /// Whether the locks are permanently lost.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Acquire)
    }

    /// Whether it is certain that no other client has been granted the locks.
    pub fn is_valid(&self) -> bool {
        !self.is_lost() && now().0 < self.valid_until.load(Ordering::Acquire)
    }

    /// Waits until the session is valid. False: the locks are lost.
    pub async fn wait_valid(&self) -> bool {
        while !self.is_valid() {
            if self.is_lost() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        true
    }

    /// Extends the session. The server received a request after `sent`, and expires the session
    /// `lapse_ms` later.
    fn renewed(&self, sent: Nanos, lapse_ms: u32) {
        // Leave the last quarter for writes that are still in flight.
        let lifetime = u64::from(lapse_ms) * 750_000;
        self.valid_until.fetch_max(sent.0.saturating_add(lifetime), Ordering::AcqRel);
    }
}

impl State {
    /// Drops all locks and marks the session as lost.
    fn lose(&mut self) {
        if !self.held.is_empty() {
            let owners = self.held.len();
            tracing::error!(
                owners,
                "file locks were lost because the metadata server was unreachable for too long; reopen \
                 the files and lock them again"
            );
        }
        self.held.clear();
        self.session.is_lost.store(true, Ordering::Release);
        self.session = Arc::default();
    }
}

impl Locks {
    pub(super) fn start_renewals(self: &Arc<Self>) {
        let starts = !std::mem::replace(&mut self.state().is_renewing, true);
        if starts {
            // Not attached: the task must not keep the client alive.
            let (locks, stop) = (self.clone(), self.connection.stop.clone());
            self.connection
                .runtime
                .spawn(stop.run_until_cancelled_owned(async move { locks.keep_alive().await }));
        }
    }

    /// Waits for the session id. `None`: the server does not respond.
    pub(super) async fn session_id(self: &Arc<Self>) -> Option<u64> {
        self.start_renewals();
        self.wanted.notify_one();
        let mut session = self.session_id.subscribe();
        let known = tokio::time::timeout(
            self.connection.stats.waits.timeout(),
            session.wait_for(|session| *session != 0),
        )
        .await;
        Some(*known.ok()?.ok()?)
    }

    /// Forgets a session id that the server does not know.
    pub(super) fn forget_session(&self, session: u64) {
        let _state = self.state();
        self.session_id.send_if_modified(|current| {
            let matches = *current == session;
            if matches {
                *current = 0;
            }
            matches
        });
        self.wanted.notify_one();
    }

    /// Releases all locks at shutdown.
    pub(crate) async fn leave(&self) {
        let session = *self.session_id.borrow();
        if session == 0 {
            return;
        }
        let request = |caller| LockLeaveRequest { caller: Some(caller), tenure: session };
        let left = self.connection.ask("closing the lock session", method::LEAVE, request);
        match tokio::time::timeout(RENEW_INTERVAL, left).await {
            Ok(Ok(LockLeaveReply {})) => {}
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot close the lock session; its locks are released when it expires")
            }
            Err(_) => {
                tracing::debug!("timed out closing the lock session; its locks are released when it expires")
            }
        }
    }

    /// Opens a session, and reclaims the held locks if the server allows it.
    async fn join(&self) -> Result<(), FsError> {
        let _awake = self.connection.gate.read().await;
        let (number, before) = {
            let mut state = self.state();
            state.joins = state.joins.saturating_add(1);
            (state.joins, state.last_session)
        };
        let sent = now();
        let request = |caller| LockJoinRequest { caller: Some(caller), number, before };
        let joined: LockJoinReply =
            self.connection.ask("opening a lock session", method::JOIN, request).await?;
        // The set of locks cannot change while there is no session.
        let held = self.state().to_wire();
        let mut keeps = joined.keeps || held.is_empty();
        for page in held.chunks(RECLAIM_BATCH_SIZE) {
            if !keeps {
                break;
            }
            let request = |caller| LockClaimRequest {
                caller: Some(caller),
                tenure: joined.tenure,
                locks: page.to_vec(),
            };
            let claimed: LockClaimReply =
                self.connection.ask("reclaiming locks", method::CLAIM, request).await?;
            keeps = claimed.kept;
        }
        let mut state = self.state();
        if !keeps {
            state.lose();
        }
        state.session.renewed(sent, joined.lapse_ms);
        self.session_id.send_replace(joined.tenure);
        (state.last_session, state.lapse_ms) = (joined.tenure, joined.lapse_ms);
        Ok(())
    }

    async fn renew(&self, session: u64) -> Result<(), FsError> {
        let sent = now();
        let request = |caller| LockRenewRequest { caller: Some(caller), tenure: session };
        let reply: LockRenewReply =
            self.connection.ask("renewing the lock session", method::RENEW, request).await?;
        if reply.known {
            let state = self.state();
            state.session.renewed(sent, state.lapse_ms);
        } else {
            self.forget_session(session);
        }
        Ok(())
    }

    /// Maintains the session from the first lock on.
    async fn keep_alive(&self) {
        let (mut idle, mut session) = (0, self.session_id.subscribe());
        loop {
            let current = *session.borrow_and_update();
            if current == 0 {
                if let Err(error) = self.join().await {
                    tracing::warn!(%error, "cannot open a lock session with the metadata server; file locks are \
                         unavailable, retrying");
                    tokio::time::sleep(RENEW_INTERVAL).await;
                }
                continue;
            }
            if let Err(error) = self.renew(current).await {
                tracing::warn!(%error, "cannot renew the lock session with the metadata server; file locks may expire");
            }
            idle = if self.state().held.is_empty() { idle + 1 } else { 0 };
            if idle > MAX_IDLE_RENEWALS {
                // No lock can be lost, so let the session expire. The next lock opens a new one.
                self.wanted.notified().await;
                idle = 0;
            } else {
                // Wake early if the server has dropped the session.
                let _ = tokio::time::timeout(RENEW_INTERVAL, session.changed()).await;
            }
        }
    }
}
