//! Carries the shipped client's requests into the world, and the replies back.

use super::mailbox::{Mailbox, StorageReply, StorageRequest};
use crate::content::Bytes;
use crate::network::{Body, Caller, End, Part, Said};
use crate::world::World;
use firefly_proto::methods::storage as method;
use firefly_proto::mgmtd::OpenSessionReply;
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError, lock};
use fs3_core::target::{Answer, Context, Event, UpdateStatus};
use fs3_mgmtd::Reply;
use fs3_storage::wire;
use prost::Message;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::oneshot;

const VALID: &str = "the client sends valid requests";

pub(super) struct Bridge {
    pub(super) mailbox: Mailbox,
    calls: BTreeMap<u64, oneshot::Sender<StorageReply>>,
    next_call: u64,
}

impl Bridge {
    pub(super) fn new() -> Self {
        Self { mailbox: Mailbox::new(), calls: BTreeMap::new(), next_call: 0 }
    }

    /// Passes on all requests and replies. Returns the context and the chunk of each change that was sent.
    pub(super) fn exchange(&mut self, world: &mut World) -> Vec<(Context, ChunkId)> {
        for (call, result) in std::mem::take(&mut world.library_replies) {
            if let Some(sender) = self.calls.remove(&call) {
                // The client may have stopped waiting.
                let _ = sender.send(result.map(encode));
            }
        }
        self.calls.retain(|_, sender| !sender.is_closed());
        self.serve_manager(world);
        let requests = std::mem::take(&mut lock(&self.mailbox.requests).storage);
        requests.into_iter().filter_map(|request| self.send(world, request)).collect()
    }

    fn serve_manager(&self, world: &mut World) {
        let mut requests = lock(&self.mailbox.requests);
        let version = world.manager.published.routing_version.0;
        let has_news = requests.routing.iter().any(|(known, _)| *known < version);
        if (!has_news && requests.sessions.is_empty())
            || world.manager.away_until > world.now
            || world.transit(End::Manager, End::Clients).is_empty()
        {
            return;
        }
        let Some(state) = &world.manager.state else { return };
        for (_, sender) in requests.routing.extract_if(.., |(known, _)| *known < version) {
            let _ = sender.send(fs3_mgmtd::routing_table(state, world.manager.clock(world.now)));
        }
        for sender in requests.sessions.drain(..) {
            let open = fs3_mgmtd::Event::OpenSession { client: None, description: String::new(), job: None };
            if let Some(Ok(Reply::Session { client, epoch, .. })) = world.decide(open) {
                let (client_id, session_epoch, lease_ms) =
                    (client.0, epoch.0, world.manager.settings.timing.session_ms);
                let _ = sender.send(OpenSessionReply {
                    client_id,
                    session_epoch,
                    lease_ms,
                    ..Default::default()
                });
            }
        }
    }

    fn send(&mut self, world: &mut World, request: StorageRequest) -> Option<(Context, ChunkId)> {
        let StorageRequest { peer, method, head, payload, reply } = request;
        let node = world.nodes.iter().position(|node| node.id.to_string() == peer).expect(VALID);
        self.next_call += 1;
        if method == method::ADMIT {
            match admit(world, node, &pb::AdmitRequest::decode(&head[..]).expect(VALID)) {
                Some(answer) => drop(reply.send(answer.map(|answer| (answer.encode_to_vec(), Vec::new())))),
                None => drop(self.calls.insert(self.next_call, reply)),
            }
            return None;
        }
        self.calls.insert(self.next_call, reply);
        let (target, body, change) = translate(method, &head, payload);
        world.request(End::Clients, Caller::Library { call: self.next_call }, TargetId(target), node, &body);
        change
    }
}

/// The target of a request, the request, and the change that it asks for.
fn translate(number: u16, head: &[u8], payload: Vec<u8>) -> (u32, Body, Option<(Context, ChunkId)>) {
    let context_of = |context: Option<pb::RequestContext>| wire::context(context.as_ref()).expect(VALID);
    let part = |read: &pb::ReadRequest| Part {
        target: TargetId(read.target_id),
        version: ChainVersion(read.chain_version),
        chunk: wire::chunk_id(read.chunk.as_ref()).expect(VALID),
        range: read.offset..read.offset + read.length,
    };
    match number {
        method::READ => {
            let read = pb::ReadRequest::decode(head).expect(VALID);
            let (Part { version, chunk, .. }, pb::ReadRequest { offset, length, verifies, .. }) =
                (part(&read), read);
            let context = context_of(read.context);
            (read.target_id, Body::Read { context, version, chunk, offset, length, verifies }, None)
        }
        method::READ_BATCH => {
            let pb::ReadBatchRequest { context, reads } = Message::decode(head).expect(VALID);
            let body =
                Body::ReadMany { context: context_of(context), reads: reads.iter().map(part).collect() };
            (reads[0].target_id, body, None)
        }
        method::UPDATE => {
            let message = pb::UpdateRequest::decode(head).expect(VALID);
            let update =
                wire::unchecked_update(&message, (!payload.is_empty()).then(|| Bytes(payload.into())))
                    .expect(VALID);
            let (change, chain_version) =
                ((update.context, update.chunk), ChainVersion(message.chain_version));
            let step = move |reply| Event::Update { reply, chain_version, update: update.clone() };
            (message.target_id, Body::Step(Rc::new(step)), Some(change))
        }
        method::REMOVE_RANGE => {
            let message = pb::RemoveRangeRequest::decode(head).expect(VALID);
            let (data, generation) = (DataId(message.data_id), Generation(message.generation));
            let from = ChunkId { data, generation, index: message.from_index };
            let (context, chain_version) = (context_of(message.context), ChainVersion(message.chain_version));
            let step = move |reply| Event::RemoveRange { reply, chain_version, context, from };
            (message.target_id, Body::Step(Rc::new(step)), Some((context, from)))
        }
        other => unreachable!("the workload makes no request {other:#x}"),
    }
}

/// The state of an update at its head, or `None` if the question is lost. Credit is unlimited here.
fn admit(
    world: &mut World,
    node: usize,
    request: &pb::AdmitRequest,
) -> Option<Result<pb::AdmitReply, WireError>> {
    let is_lost = world.transit(End::Clients, End::Node(node)).is_empty();
    let (update, server) = (request.update.expect(VALID), &mut world.nodes[node]);
    if is_lost || !server.is_up || server.frozen_until > world.now {
        return None;
    }
    let (context, chunk) = (wire::context(update.context.as_ref()), wire::chunk_id(update.chunk.as_ref()));
    let (version, now) = (ChainVersion(update.chain_version), server.clock(world.now));
    let machine = &mut server.replica(TargetId(update.target_id))?.machine;
    Some(machine.update_status(&context.expect(VALID), version, chunk.expect(VALID), now).map(|status| {
        let (state, reply) = match status {
            UpdateStatus::Done(meta) => (
                pb::AdmitState::Done,
                Some(pb::UpdateReply { version: meta.version, chunk_length: meta.length }),
            ),
            UpdateStatus::InProgress => (pb::AdmitState::InProgress, None),
            UpdateStatus::Unknown if request.bytes == 0 => (pb::AdmitState::Unspecified, None),
            UpdateStatus::Unknown => (pb::AdmitState::Granted, None),
        };
        pb::AdmitReply { state: state.into(), reply, is_progressing: true }
    }))
}

/// The head and the payload of a reply.
fn encode(said: Said) -> (Vec<u8>, Vec<u8>) {
    match said {
        Said::Answer(Answer::Updated(meta)) => {
            (pb::UpdateReply { version: meta.version, chunk_length: meta.length }.encode_to_vec(), Vec::new())
        }
        Said::Answer(Answer::Removed { chunks, remaining }) => {
            (pb::RemoveRangeReply { removed: chunks, remaining }.encode_to_vec(), Vec::new())
        }
        Said::Answer(other) => unreachable!("a client gets no {other:?}"),
        Said::Content { meta, bytes, crc, dirty } => {
            (wire::read_reply(meta, dirty, crc).encode_to_vec(), bytes.0.to_vec())
        }
        Said::Many(all) => {
            let mut payload = Vec::new();
            let result = |result: Result<Said, WireError>| {
                wire::read_result(result.map(|said| {
                    let Said::Content { meta, bytes, crc, dirty } = said else {
                        unreachable!("a batch has only reads")
                    };
                    // As in the server: the client asks the tail instead.
                    payload.extend(if dirty { &[] } else { bytes.as_ref() });
                    wire::read_reply(meta, dirty, crc)
                }))
            };
            (pb::ReadBatchReply { results: all.into_iter().map(result).collect() }.encode_to_vec(), payload)
        }
    }
}
