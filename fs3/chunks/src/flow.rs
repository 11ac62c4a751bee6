//! Flow control for updates: a payload is sent only with the head's credit, and only if the head does not have it yet.
//! The client waits for as long as the head makes progress.

use crate::FsError;
use crate::chunkio::{ChunkIo, What, decode};
use crate::retry::Retry;
use firefly_net::{Buf, Call};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{AdmitReply, AdmitRequest, AdmitState, UpdateReply, UpdateRequest};
use firefly_types::ErrorKind;
use fs3_core::credit::MAX_WAIT;
use prost::Message;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A client may have this many bytes in flight without credit, in payloads of up to the second size. That saves small
/// writes a round trip.
pub(crate) const FREE_BYTES: usize = 1 << 20;
const MAX_FREE_PAYLOAD: usize = 256 << 10;
/// A payload of this size costs no more to send again than a question about it.
const SMALL_PAYLOAD: usize = 16 << 10;
/// The timeout of a call that is otherwise limited by the head's progress.
const MAX_CALL_TIME: Duration = Duration::from_secs(120);
/// Pause between questions about an update that the head is applying.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One try of an update.
pub(crate) struct Attempt<'a> {
    pub(crate) what: &'a What,
    pub(crate) address: &'a str,
    pub(crate) request: UpdateRequest,
}

impl ChunkIo {
    /// Sends the call that carries an update, and returns the head's answer.
    pub(crate) async fn send_update(
        &self,
        attempt: &Attempt<'_>,
        mut call: Call,
        retry: &mut Retry<'_>,
    ) -> Result<UpdateReply, FsError> {
        let bytes = call.send.as_ref().map_or(0, |payload: &Buf| payload.len());
        let may_be_free = bytes <= if retry.attempts() == 0 { MAX_FREE_PAYLOAD } else { SMALL_PAYLOAD };
        let allowance = may_be_free.then(|| self.free_bytes.try_acquire_many(bytes as u32).ok()).flatten();
        call.timeout = MAX_CALL_TIME.max(call.timeout);
        if allowance.is_none()
            && let Some(reply) = Box::pin(self.await_credit(attempt, bytes as u32, retry)).await?
        {
            return Ok(reply);
        }
        tokio::select! {
            biased;
            answer = self.net().call(attempt.address, call) => {
                decode(attempt.what, &answer.map_err(|error| FsError::call(attempt.what, error))?.head)
            }
            result = self.watch(attempt, bytes > SMALL_PAYLOAD, retry) => result,
        }
    }

    async fn admit(&self, attempt: &Attempt<'_>, bytes: u32) -> Result<AdmitReply, FsError> {
        let head = AdmitRequest { update: Some(attempt.request), bytes }.encode_to_vec().into();
        let call = Call {
            method: method::ADMIT,
            head,
            send: None,
            recv: None,
            timeout: self.call_timeout + MAX_WAIT,
        };
        let response = self.net().call(attempt.address, call).await;
        decode(attempt.what, &response.map_err(|error| FsError::call(attempt.what, error))?.head)
    }

    /// Returns `None` when the payload may be sent, or the answer if an earlier try has delivered it.
    async fn await_credit(
        &self,
        attempt: &Attempt<'_>,
        bytes: u32,
        retry: &mut Retry<'_>,
    ) -> Result<Option<UpdateReply>, FsError> {
        loop {
            let reply = self.admit(attempt, bytes).await?;
            match reply.state() {
                AdmitState::Granted => return Ok(None),
                AdmitState::Done => return acknowledged(attempt, &reply).map(Some),
                _ if !reply.is_progressing => return Err(no_progress(attempt)),
                AdmitState::Queued => retry.progressed(),
                AdmitState::InProgress | AdmitState::Unspecified => {
                    retry.progressed();
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Asks the head about an unanswered update from time to time, and ends when waiting is pointless.
    async fn watch(
        &self,
        attempt: &Attempt<'_>,
        is_large: bool,
        retry: &mut Retry<'_>,
    ) -> Result<UpdateReply, FsError> {
        loop {
            let written = self.stats.writes.load(Relaxed);
            tokio::time::sleep(self.update_timeout).await;
            let reply = Box::pin(self.admit(attempt, 0)).await?;
            match reply.state() {
                AdmitState::Done => return acknowledged(attempt, &reply),
                AdmitState::InProgress if reply.is_progressing => retry.progressed(),
                // On a slow link, the payload is still queued behind others.
                AdmitState::Unspecified if is_large && self.stats.writes.load(Relaxed) > written => {
                    retry.progressed()
                }
                _ => {
                    // The head answers this small request, but the payload may be lost on the network.
                    self.net().prober().inspect(|prober| prober.suspect(attempt.address));
                    return Err(no_progress(attempt));
                }
            }
        }
    }
}

fn acknowledged(attempt: &Attempt<'_>, reply: &AdmitReply) -> Result<UpdateReply, FsError> {
    reply.reply.ok_or_else(|| FsError::protocol(attempt.what, "a completed update has no result"))
}

fn no_progress(attempt: &Attempt<'_>) -> FsError {
    FsError::Call {
        what: attempt.what.to_string(),
        kind: ErrorKind::Timeout,
        message: format!("{} makes no progress; see `ff fs disk ls`", attempt.address),
    }
}
