//! This client's standing with the server that has the locks: joins it, says that it lives, claims what is held when
//! the server has restarted, and knows when all is lost.

use super::{Shared, State};
use crate::lease::now;
use crate::{Credentials, FsError};
use firefly_proto::meta::{
    LockClaimReply, LockClaimRequest, LockJoinReply, LockJoinRequest, LockLeaveReply, LockLeaveRequest,
    LockRenewReply, LockRenewRequest,
};
use firefly_proto::methods::locks as method;
use firefly_types::{Backoff, Nanos};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often a client that has locks says that it lives.
const RENEW: Duration = Duration::from_secs(1);
/// A client without locks goes on for so long: it will want the next one soon.
const IDLE: u32 = 60;
/// Locks that are claimed in one request.
const CLAIMS: usize = 500;

/// The time for which this client has its locks without a break. It outlasts a restart of the server, but not a
/// silence after which others were given the locks.
#[derive(Debug, Default)]
pub struct Tenure {
    /// In nanoseconds of a clock that also counts suspend: nobody else can have been given the locks before.
    sure_until: AtomicU64,
    over: AtomicBool,
}

impl Tenure {
    /// One whose locks are lost.
    pub fn lost() -> Self {
        Self { over: AtomicBool::new(true), ..Self::default() }
    }

    /// Whether the locks are lost for good.
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    /// Whether it is certain that nobody else has been given the locks.
    pub fn is_sure(&self) -> bool {
        !self.is_over() && now().0 < self.sure_until.load(Ordering::Acquire)
    }

    /// Waits until it is certain; false: the locks are lost.
    pub async fn sure(&self) -> bool {
        while !self.is_sure() {
            if self.is_over() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        true
    }

    /// The server heard us after `sent`, and gives us up after `lapse_ms` of silence.
    fn heard(&self, sent: Nanos, lapse_ms: u32) {
        // A write that begins now has the last quarter for its way.
        let lasts = u64::from(lapse_ms) * 750_000;
        self.sure_until.fetch_max(sent.0.saturating_add(lasts), Ordering::AcqRel);
    }
}

impl State {
    /// Nothing that is held counts any more.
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
        self.tenure.over.store(true, Ordering::Release);
        self.tenure = Arc::default();
    }
}

impl Shared {
    pub(super) fn start_keeper(self: &Arc<Self>) {
        let starts = !std::mem::replace(&mut self.locks.state().is_kept, true);
        if starts {
            self.runtime.spawn(keep(Arc::downgrade(self)));
        }
    }

    /// The number under which the server knows us, once it does. `None`: it does not answer.
    pub(super) async fn tenure_number(self: &Arc<Self>) -> Option<u64> {
        self.start_keeper();
        self.locks.wanted.notify_one();
        let mut tenure = self.locks.tenure.subscribe();
        let known =
            tokio::time::timeout(Backoff::CLUSTER.total, tenure.wait_for(|tenure| *tenure != 0)).await;
        Some(*known.ok()?.ok()?)
    }

    /// The server does not know this tenure (any more).
    pub(super) fn tenure_over(&self, tenure: u64) {
        let _state = self.locks.state();
        self.locks.tenure.send_if_modified(|current| {
            let is_it = *current == tenure;
            if is_it {
                *current = 0;
            }
            is_it
        });
        self.locks.wanted.notify_one();
    }

    /// Gives up everything, in an orderly end of this client.
    pub(crate) async fn leave_locks(&self) {
        let tenure = *self.locks.tenure.borrow();
        if tenure == 0 {
            return;
        }
        let left = async {
            let leave = |caller| LockLeaveRequest { caller: Some(caller), tenure };
            self.meta
                .ask::<_, LockLeaveReply>(
                    "closing the lock session",
                    method::LEAVE,
                    &Credentials::ROOT,
                    leave,
                )
                .await
        };
        match tokio::time::timeout(RENEW, left).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot close the lock session; its locks are released when it expires")
            }
            Err(_) => {
                tracing::debug!("timed out closing the lock session; its locks are released when it expires")
            }
        }
    }

    /// Joins the server, with what is held from before if it lets us.
    async fn join_locks(&self) -> Result<(), FsError> {
        let _awake = self.meta.gate.read().await;
        let (number, before) = {
            let mut state = self.locks.state();
            state.joins = state.joins.saturating_add(1);
            (state.joins, state.last_tenure)
        };
        let sent = now();
        let joined: LockJoinReply = self
            .meta
            .ask("opening a lock session", method::JOIN, &Credentials::ROOT, |caller| LockJoinRequest {
                caller: Some(caller),
                number,
                before,
            })
            .await?;
        // While there is no tenure, nothing is added or taken away.
        let held = self.locks.state().on_wire();
        let mut keeps = joined.keeps || held.is_empty();
        for page in held.chunks(CLAIMS) {
            if !keeps {
                break;
            }
            let claimed: LockClaimReply = self
                .meta
                .ask("reclaiming locks", method::CLAIM, &Credentials::ROOT, |caller| LockClaimRequest {
                    caller: Some(caller),
                    tenure: joined.tenure,
                    locks: page.to_vec(),
                })
                .await?;
            keeps = claimed.kept;
        }
        let mut state = self.locks.state();
        if !keeps {
            state.lose();
        }
        state.tenure.heard(sent, joined.lapse_ms);
        self.locks.tenure.send_replace(joined.tenure);
        (state.last_tenure, state.lapse_ms) = (joined.tenure, joined.lapse_ms);
        Ok(())
    }

    async fn renew_locks(&self, tenure: u64) -> Result<(), FsError> {
        let sent = now();
        let reply: LockRenewReply =
            self.meta
                .ask("renewing the lock session", method::RENEW, &Credentials::ROOT, |caller| {
                    LockRenewRequest { caller: Some(caller), tenure }
                })
                .await?;
        if reply.known {
            let state = self.locks.state();
            state.tenure.heard(sent, state.lapse_ms);
        } else {
            self.tenure_over(tenure);
        }
        Ok(())
    }
}

/// Runs from the first lock until the client ends. Between its calls it does not keep the client alive.
async fn keep(client: Weak<Shared>) {
    let Some((locks, stop)) = client.upgrade().map(|shared| (shared.locks.clone(), shared.stop.clone()))
    else {
        return;
    };
    let mut idle = 0;
    let mut tenure = locks.tenure.subscribe();
    let work = async {
        loop {
            let current = *tenure.borrow_and_update();
            let Some(shared) = client.upgrade() else { return };
            if current == 0 {
                if let Err(error) = shared.join_locks().await {
                    tracing::warn!(%error, "cannot open a lock session with the metadata server; file locks are \
                         unavailable, retrying");
                    drop(shared);
                    tokio::time::sleep(RENEW).await;
                }
                continue;
            }
            if let Err(error) = shared.renew_locks(current).await {
                tracing::warn!(%error, "cannot renew the lock session with the metadata server; file locks may expire");
            }
            drop(shared);
            idle = if locks.state().held.is_empty() { idle + 1 } else { 0 };
            if idle > IDLE {
                // Without locks there is nothing to lose: the next one begins anew.
                locks.wanted.notified().await;
                idle = 0;
            } else {
                // Or sooner, if the server does not know us any more.
                let _ = tokio::time::timeout(RENEW, tenure.changed()).await;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
}
