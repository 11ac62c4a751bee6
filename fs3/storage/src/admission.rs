//! The methods with which clients get credit for updates, and callers learn whether waiting is worthwhile.

use crate::clock::now;
use crate::server::Server;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, RequestId, TargetId, WireError, lock};
use fs3_core::credit::{self, Credit};
use fs3_core::target::{MAX_CHUNK_BYTES, UpdateStatus};
use prost::Message;
use std::sync::Mutex;
use tokio::sync::oneshot;

/// Learns whether its request has got credit.
type Waiter = oneshot::Sender<bool>;

/// The credit of one disk.
#[derive(Default)]
pub(crate) struct Admission(Mutex<Credit<Waiter>>);

fn notify(answers: Vec<(Waiter, bool)>) {
    // The credit of a client that has gone expires.
    answers.into_iter().for_each(|(waiter, is_granted)| _ = waiter.send(is_granted));
}

impl Admission {
    async fn request(&self, request: credit::Request) -> bool {
        let (waiter, answer) = oneshot::channel();
        notify(lock(&self.0).request(request, waiter, now()));
        // The timeout is for a disk that is being closed, and has no more ticks.
        matches!(tokio::time::timeout(2 * credit::MAX_WAIT, answer).await, Ok(Ok(true)))
    }

    pub(crate) fn arrived(&self, id: RequestId) {
        lock(&self.0).arrived(id, now());
    }

    pub(crate) fn finished(&self, id: RequestId, is_written: bool) {
        notify(lock(&self.0).finished(id, is_written, now()));
    }

    pub(crate) fn tick(&self) {
        notify(lock(&self.0).tick(now()));
    }

    pub(crate) fn window(&self) -> u64 {
        lock(&self.0).window()
    }
}

pub(crate) async fn admit(server: &Server, request: &Request) -> Result<Reply, WireError> {
    let pb::AdmitRequest { update, bytes } = wire::decode(&request.head)?;
    let update = update.ok_or_else(|| bad("the request for credit names no update"))?;
    let (context, target) = (wire::context(update.context.as_ref())?, TargetId(update.target_id));
    let id = context.request().filter(|_| bytes <= MAX_CHUNK_BYTES);
    let id = id.ok_or_else(|| bad("credit needs a numbered update of at most one chunk"))?;
    let node = server.disk_of(target)?;
    let host = node.host(target)?;
    let mut reply = pb::AdmitReply::default();
    let state = match host.update_status(
        &context,
        ChainVersion(update.chain_version),
        wire::chunk_id(update.chunk.as_ref())?,
    )? {
        UpdateStatus::Done(meta) => {
            reply.reply = Some(pb::UpdateReply { version: meta.version, chunk_length: meta.length });
            pb::AdmitState::Done
        }
        UpdateStatus::InProgress => pb::AdmitState::InProgress,
        UpdateStatus::Unknown if bytes == 0 => pb::AdmitState::Unspecified,
        UpdateStatus::Unknown => {
            match node.admission.request(credit::Request { id, target, bytes: bytes.into() }).await {
                true => pb::AdmitState::Granted,
                false => pb::AdmitState::Queued,
            }
        }
    };
    reply.set_state(state);
    reply.is_progressing = host.is_progressing();
    Ok(Reply::head(reply.encode_to_vec()))
}

pub(crate) fn progress(server: &Server, request: &Request) -> Result<Reply, WireError> {
    let pb::ProgressRequest { target_id } = wire::decode(&request.head)?;
    let is_progressing = server.host(TargetId(target_id))?.is_progressing();
    Ok(Reply::head(pb::ProgressReply { is_progressing }.encode_to_vec()))
}
