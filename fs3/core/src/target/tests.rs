//! Single rules of the machine; the protocol as a whole is proven by `sim`.

use super::*;
use firefly_types::{
    AttemptEpoch, ChainId, ChainVersion, ChunkId, ClientId, DataId, ErrorKind, Generation, JobId, Nanos,
    SessionEpoch, TargetId, WireError,
};
use std::sync::Arc;

mod removals;

const NOW: Nanos = Nanos(1_000);
const LEASE: Nanos = Nanos(1_000_000_000);
const CHUNK: ChunkId = ChunkId { data: DataId(1), generation: Generation(0), index: 0 };

fn view(version: u64, serving: &[u32], syncing: Option<u32>, min_write_replicas: u32) -> ChainView {
    ChainView {
        write_during_resync: false,
        id: ChainId(1),
        version: ChainVersion(version),
        serving: serving.iter().map(|t| TargetId(*t)).collect(),
        syncing: syncing.map(TargetId),
        min_write_replicas,
    }
}

fn target(id: u32, view: ChainView) -> Target<Vec<u8>> {
    let options = TargetOptions { queue: 2, ..TargetOptions::default() };
    let mut target = Target::new(TargetId(id), 1, options, Recovered::default());
    target.step(Event::Lease(LEASE), NOW);
    target.step(Event::Chain(view), NOW);
    target
}

fn context(sequence: u64) -> Context {
    Context {
        client: ClientId(1),
        session_epoch: SessionEpoch(5),
        channel: 0,
        sequence,
        attempt: AttemptEpoch(2),
        job: JobId(3),
    }
}

fn write(sequence: u64) -> Update<Vec<u8>> {
    Update {
        context: context(sequence),
        chunk: CHUNK,
        kind: Kind::Write,
        offset: 0,
        length: 4,
        crc: payload_crc(b"data"),
        chunk_bytes: 1 << 20,
        expected_length: 0,
        payload: Some(b"data".to_vec()),
    }
}

fn ask(target: &mut Target<Vec<u8>>, reply: Handle, update: Update<Vec<u8>>) -> Vec<Action<Vec<u8>>> {
    let chain_version = target.chain().unwrap().version;
    target.step(Event::Update { reply, chain_version, update }, NOW)
}

fn replies(actions: &[Action<Vec<u8>>]) -> Vec<(Handle, Result<Answer, ErrorKind>)> {
    let reply = |a: &Action<Vec<u8>>| match a {
        Action::Reply { reply, result } => Some((*reply, result.clone().map_err(|e| e.kind))),
        _ => None,
    };
    actions.iter().filter_map(reply).collect()
}

fn written(target: &mut Target<Vec<u8>>, actions: &[Action<Vec<u8>>]) -> Vec<Action<Vec<u8>>> {
    let (id, version) = actions
        .iter()
        .find_map(|a| match a {
            Action::Write { id, version, .. } => Some((*id, *version)),
            _ => None,
        })
        .expect("a write was asked for");
    target.step(Event::Written { chunk: CHUNK, id, result: Ok(meta(version)) }, NOW)
}

fn meta(version: u64) -> Meta {
    Meta { version, length: 4, digest: version as u32 }
}

fn forwarded(actions: &[Action<Vec<u8>>]) -> Option<Forward<Vec<u8>>> {
    actions.iter().find_map(|a| match a {
        Action::Forward { forward, .. } => Some(forward.clone()),
        _ => None,
    })
}

#[test]
fn one_replica_is_head_and_tail() {
    let mut alone = target(1, view(1, &[1], None, 1));
    let actions = ask(&mut alone, 1, write(1));
    assert!(replies(&actions).is_empty(), "not before it is durable");
    let actions = written(&mut alone, &actions);
    assert!(matches!(actions[0], Action::Commit { version: 1, .. }));
    assert_eq!(replies(&actions), [(1, Ok(Answer::Updated(meta(1))))]);
    // The retry is answered from the record.
    let again = replies(&ask(&mut alone, 2, write(1)));
    assert!(matches!(again[..], [(2, Ok(Answer::Updated(Meta { version: 1, length: 4, .. })))]));
}

#[test]
fn the_head_writes_and_forwards_at_once_and_answers_last() {
    let mut head = target(1, view(1, &[1, 2], None, 2));
    let actions = ask(&mut head, 1, write(1));
    let forward = forwarded(&actions).expect("forwarded while it is being written");
    assert_eq!((forward.version, forward.base, forward.prefix), (1, 0, None));
    let actions = written(&mut head, &actions);
    assert!(matches!(actions[..], [Action::Token { token: Token { meta: m, .. }, .. }] if m == meta(1)));
    let answer = Event::ForwardAnswer { chunk: CHUNK, stamp: forward.stamp, result: Ok(meta(1)) };
    assert_eq!(replies(&head.step(answer, NOW)), [(1, Ok(Answer::Updated(meta(1))))]);
}

#[test]
fn the_tail_waits_for_the_token_also_if_it_came_first() {
    for token_first in [false, true] {
        let mut head = target(1, view(1, &[1, 2], None, 1));
        let mut tail = target(2, view(1, &[1, 2], None, 1));
        let asked = ask(&mut head, 1, write(1));
        let forward = forwarded(&asked).unwrap();
        let token = written(&mut head, &asked)
            .into_iter()
            .find_map(|a| match a {
                Action::Token { token, .. } => Some(token),
                _ => None,
            })
            .unwrap();
        let send_token = |tail: &mut Target<Vec<u8>>| tail.step(Event::Token { reply: 8, token }, NOW);
        if token_first {
            send_token(&mut tail);
        }
        let actions = tail.step(Event::Forward { reply: 7, forward }, NOW);
        let mut last = written(&mut tail, &actions);
        if !token_first {
            assert!(replies(&last).is_empty());
            last = send_token(&mut tail);
        }
        assert!(replies(&last).contains(&(7, Ok(Answer::Updated(meta(1))))), "token first: {token_first}");
    }
}

#[test]
fn a_replica_that_differs_goes_offline_before_it_commits() {
    let mut head = target(1, view(1, &[1, 2], None, 1));
    let mut tail = target(2, view(1, &[1, 2], None, 1));
    let mut forward = forwarded(&ask(&mut head, 1, write(1))).unwrap();
    forward.prefix = Some(Meta { digest: 99, ..meta(1) });
    let actions = tail.step(Event::Forward { reply: 7, forward }, NOW);
    let actions = written(&mut tail, &actions);
    assert!(actions.iter().any(|a| matches!(a, Action::Offline(why) if why.contains("differs"))));
    assert!(!actions.iter().any(|a| matches!(a, Action::Commit { .. })));
}

#[test]
fn every_epoch_is_checked_in_every_request() {
    let mut head = target(1, view(7, &[1], None, 1));
    let refusal = |target: &mut Target<Vec<u8>>, version, update| {
        let chain_version = ChainVersion(version);
        let actions = target.step(Event::Update { reply: 1, chain_version, update }, NOW);
        replies(&actions).pop().map(|(_, r)| r.unwrap_err())
    };
    assert_eq!(refusal(&mut head, 6, write(1)), Some(ErrorKind::Stale));
    assert_eq!(refusal(&mut head, 8, write(1)), Some(ErrorKind::Stale));
    ask(&mut head, 1, write(1));
    let mut old_session = write(2);
    old_session.context.session_epoch = SessionEpoch(4);
    assert_eq!(refusal(&mut head, 7, old_session.clone()), Some(ErrorKind::Stale));
    let mut old_attempt = write(2);
    old_attempt.context.attempt = AttemptEpoch(1);
    assert_eq!(refusal(&mut head, 7, old_attempt), Some(ErrorKind::Stale));
    let mut long = write(3);
    long.offset = (1 << 20) - 3;
    assert_eq!(refusal(&mut head, 7, long), Some(ErrorKind::InvalidArgument));
    // One that has ended is refused by who has not seen the next one, and only that client's.
    let mut away = target(1, view(7, &[1], None, 1));
    let ended = |before, client| EndedSessions {
        before: SessionEpoch(before),
        later: [(ClientId(client), SessionEpoch(5))].into(),
    };
    for (ended, refused) in
        [(ended(5, 2), None), (ended(5, 1), Some(ErrorKind::Stale)), (ended(6, 2), Some(ErrorKind::Stale))]
    {
        away.step(Event::Sessions(Arc::new(ended)), NOW);
        assert_eq!(refusal(&mut away, 7, write(1)), refused);
    }
    // Reads too, and nothing without a lease.
    let version = ChainVersion(7);
    assert_eq!(head.read(&old_session.context, version, CHUNK, NOW).unwrap_err().kind, ErrorKind::Stale);
    assert!(head.read(&context(0), version, CHUNK, NOW).is_ok());
    assert_eq!(head.read(&context(0), version, CHUNK, LEASE).unwrap_err().kind, ErrorKind::Unavailable);
    let mut second = target(2, view(7, &[1, 2], None, 1));
    assert_eq!(refusal(&mut second, 7, write(1)), Some(ErrorKind::Stale), "only the head takes updates");
    let mut few = target(1, view(7, &[1], None, 2));
    assert_eq!(refusal(&mut few, 7, write(1)), Some(ErrorKind::Unavailable));
}

#[test]
fn updates_of_one_chunk_wait_in_a_bounded_line() {
    let mut head = target(1, view(1, &[1], None, 1));
    let first = ask(&mut head, 1, write(1));
    let mut other = |n: u64| {
        let mut update = write(1);
        update.context.client = ClientId(n);
        ask(&mut head, n, update)
    };
    assert!(other(2).is_empty());
    assert!(other(3).is_empty());
    assert_eq!(replies(&other(4)), [(4, Err(ErrorKind::Unavailable))]);
    // A retry of one that waits joins it and takes no place.
    assert!(other(3).is_empty());
    let second = written(&mut head, &first);
    let third = written(&mut head, &second);
    let last = written(&mut head, &third);
    assert_eq!(replies(&last).iter().map(|r| r.0).collect::<Vec<_>>(), [3, 3]);
}

#[test]
fn a_full_successor_refuses_and_nothing_is_half_done() {
    let mut head = target(1, view(1, &[1, 2], None, 1));
    let asked = ask(&mut head, 1, write(1));
    let stamp = forwarded(&asked).unwrap().stamp;
    let full = Err(WireError::new(ErrorKind::NoSpace, "full"));
    // The refusal comes while the head still writes: it ends when the write has ended.
    assert!(head.step(Event::ForwardAnswer { chunk: CHUNK, stamp, result: full }, NOW).is_empty());
    let actions = written(&mut head, &asked);
    assert!(matches!(actions[0], Action::Drop { version: 1, .. }));
    assert_eq!(replies(&actions), [(1, Err(ErrorKind::NoSpace))]);
    assert_eq!(head.busy_chunks(), 0);
    assert!(head.read(&context(0), ChainVersion(1), CHUNK, NOW).unwrap().meta.is_none());
}

#[test]
fn a_recovered_update_is_served_neither_way_until_it_is_settled() {
    let pending =
        RecoveredPending { chunk: CHUNK, base: 0, meta: meta(1), removes: false, context: context(1) };
    let recovered = Recovered { pending: vec![pending], ..Recovered::default() };
    let mut tail: Target<Vec<u8>> = Target::new(TargetId(2), 2, TargetOptions::default(), recovered);
    tail.step(Event::Lease(LEASE), NOW);
    let actions = tail.step(Event::Chain(view(4, &[1, 2], None, 1)), NOW);
    let Some(Action::Resolve { touch, query, .. }) = actions.first() else { panic!("{actions:?}") };
    assert_eq!((query.version, query.base), (1, 0));
    let read = tail.read(&context(0), ChainVersion(4), CHUNK, NOW);
    assert_eq!(read.unwrap_err().kind, ErrorKind::Unavailable);
    let answer = Event::ResolveAnswer { chunk: CHUNK, touch: *touch, resolution: Resolution::Unknown };
    assert!(matches!(tail.step(answer, NOW)[..], [Action::Drop { version: 1, .. }]));
    assert!(tail.read(&context(0), ChainVersion(4), CHUNK, NOW).unwrap().meta.is_none());
}

#[test]
fn an_update_is_not_acknowledged_on_fewer_replicas_than_writes_need() {
    // Admitted with two replicas; one goes before it has answered.
    let mut head = target(1, view(1, &[1, 2], None, 2));
    let asked = ask(&mut head, 1, write(1));
    written(&mut head, &asked);
    let actions = head.step(Event::Chain(view(2, &[1], None, 2)), NOW);
    assert!(actions.iter().any(|a| matches!(a, Action::Commit { version: 1, .. })));
    assert_eq!(replies(&actions), [(1, Err(ErrorKind::Unavailable))]);
    // Every kind of update is refused meanwhile, also without a client (removal of ranges).
    for kind in [Kind::Write, Kind::Truncate, Kind::Remove, Kind::Punch] {
        for context in [context(2), Context::default()] {
            let update = Update { kind, context, ..write(2) };
            assert_eq!(replies(&ask(&mut head, 2, update)), [(2, Err(ErrorKind::Unavailable))], "{kind:?}");
        }
    }
    assert_eq!(replies(&ask(&mut head, 3, write(1))), [(3, Err(ErrorKind::Unavailable))]);
    // Healed: the retry is answered from the record, not done again.
    head.step(Event::Chain(view(3, &[1, 2], None, 2)), NOW);
    let again = ask(&mut head, 4, write(1));
    assert!(matches!(replies(&again)[..], [(4, Ok(Answer::Updated(Meta { version: 1, .. })))]), "{again:?}");
    // With one replica allowed the same is acknowledged.
    let mut lenient = target(1, view(1, &[1, 2], None, 1));
    let asked = ask(&mut lenient, 1, write(1));
    written(&mut lenient, &asked);
    let actions = lenient.step(Event::Chain(view(2, &[1], None, 1)), NOW);
    assert!(matches!(replies(&actions)[..], [(1, Ok(_))]));
}

#[test]
fn a_write_that_was_committed_alone_is_not_acknowledged_before_the_new_replica_has_its_chunk() {
    let retry_during_resync = |mutation: Option<Mutation>| {
        let view = |version, serving: &[u32], syncing| ChainView {
            write_during_resync: true,
            ..view(version, serving, syncing, 2)
        };
        let mut head = target(1, view(1, &[1, 2], None));
        head.options.mutation = mutation.into();
        let asked = ask(&mut head, 1, write(1));
        written(&mut head, &asked);
        head.step(Event::Chain(view(2, &[1], None)), NOW);
        assert!(!head.has_blocked_writes());
        assert_eq!(replies(&ask(&mut head, 2, write(1))), [(2, Err(ErrorKind::Unavailable))]);
        assert!(head.has_blocked_writes());

        head.step(Event::Chain(view(3, &[1], Some(3))), NOW);
        assert!(!head.has_blocked_writes());
        let status = head.update_status(&context(1), ChainVersion(3), CHUNK, NOW);
        let retried = replies(&ask(&mut head, 3, write(1)));
        assert_eq!(status.is_ok(), retried[0].1.is_ok());
        retried[0].1.clone().map(drop)
    };
    assert_eq!(retry_during_resync(None), Err(ErrorKind::Unavailable));
    assert_eq!(retry_during_resync(Some(Mutation::AcknowledgeUncopied)), Ok(()));
}

#[test]
fn a_client_can_ask_about_its_write_without_sending_it_again() {
    let mut head = target(1, view(1, &[1], None, 1));
    let status = |head: &mut Target<_>, sequence| {
        head.update_status(&context(sequence), ChainVersion(1), CHUNK, NOW).unwrap()
    };
    assert!(matches!(status(&mut head, 1), UpdateStatus::Unknown));
    let asked = ask(&mut head, 1, write(1));
    assert!(matches!(status(&mut head, 1), UpdateStatus::InProgress));
    written(&mut head, &asked);
    assert!(matches!(status(&mut head, 1), UpdateStatus::Done(Meta { version: 1, .. })));
    assert!(matches!(status(&mut head, 2), UpdateStatus::Unknown));
}

#[test]
fn what_was_reported_absent_to_a_target_that_is_filled_can_be_created_with_any_version() {
    let mut filled = target(2, view(3, &[1], Some(2), 1));
    let forward = |sequence, version, kind| {
        let mut update = Update { kind, context: Context::default(), ..write(1) };
        if kind == Kind::Remove {
            (update.payload, update.length) = (None, 0);
        }
        Forward {
            from: TargetId(1),
            chain_version: ChainVersion(3),
            stamp: Stamp { incarnation: 1, sequence },
            base: 0,
            version,
            update,
            prefix: Some(meta(version)),
        }
    };
    // A removal that somebody asked for is another matter, even if it finds nothing: a copy of before may
    // still be sent.
    let known = Forward { base: 1, ..forward(5, 2, Kind::Remove) };
    let mut idle = forward(5, 2, Kind::Remove);
    idle.update.context = context(1);
    for removal in [known, idle] {
        let mut other = target(2, view(3, &[1], Some(2), 1));
        let actions = other.step(Event::Forward { reply: 1, forward: removal }, NOW);
        assert!(matches!(replies(&written(&mut other, &actions))[..], [(1, Ok(_))]));
        let copy = Event::Forward { reply: 2, forward: forward(6, 1, Kind::Replace) };
        assert_eq!(replies(&other.step(copy, NOW)), [(2, Err(ErrorKind::Stale))]);
    }

    let step = |filled: &mut Target<_>, reply, forward| filled.step(Event::Forward { reply, forward }, NOW);
    let actions = step(&mut filled, 1, forward(5, 9, Kind::Remove));
    assert!(matches!(replies(&written(&mut filled, &actions))[..], [(1, Ok(_))]));
    // What was sent before is late, whatever its version; what was sent after is not.
    let late = step(&mut filled, 2, forward(4, 20, Kind::Replace));
    assert_eq!(replies(&late), [(2, Err(ErrorKind::Stale))]);
    let actions = step(&mut filled, 3, forward(6, 1, Kind::Replace));
    assert!(matches!(replies(&written(&mut filled, &actions))[..], [(3, Ok(_))]), "{actions:?}");
}

#[test]
fn a_full_target_that_is_filled_gives_up_the_old_version_first() {
    let recovered = Recovered { committed: vec![(CHUNK, meta(3))], ..Recovered::default() };
    let mut target: Target<Vec<u8>> = Target::new(TargetId(2), 2, TargetOptions::default(), recovered);
    target.step(Event::Lease(LEASE), NOW);
    target.step(Event::Chain(view(9, &[1], Some(2), 1)), NOW);
    let forward = Forward {
        from: TargetId(1),
        chain_version: ChainVersion(9),
        stamp: Stamp { incarnation: 1, sequence: 1 },
        base: 0,
        version: 5,
        update: Update { kind: Kind::Replace, context: Context::default(), ..write(1) },
        prefix: Some(meta(5)),
    };
    // A new chunk finds no room before the target knows what it may forget: it is asked for again.
    let new = ChunkId { index: 9, ..CHUNK };
    let early = Forward { update: Update { chunk: new, ..forward.update.clone() }, ..forward.clone() };
    let actions = target.step(Event::Forward { reply: 7, forward: early }, NOW);
    let Some(Action::Write { id, .. }) = actions.last() else { panic!("{actions:?}") };
    let full = Event::Written { chunk: new, id: *id, result: Err(WriteError::NoSpace) };
    assert_eq!(replies(&target.step(full, NOW)), [(7, Err(ErrorKind::Unavailable))]);
    let page = ComparePage { incarnation: 1, after: None, chunks: vec![(CHUNK, meta(5))], is_last: true };
    let (from, chain_version) = (TargetId(1), ChainVersion(9));
    target.step(Event::SyncCompare { reply: 8, from, chain_version, page }, NOW);
    let mut actions = target.step(Event::Forward { reply: 1, forward }, NOW);
    for is_second in [false, true] {
        let Some(Action::Write { id, .. }) = actions.last() else { panic!("{actions:?}") };
        let full = Event::Written { chunk: CHUNK, id: *id, result: Err(WriteError::NoSpace) };
        actions = target.step(full, NOW);
        match is_second {
            false => assert!(matches!(&actions[0], Action::Flush { remove, .. } if *remove == [CHUNK])),
            true => {
                assert!(matches!(actions.last(), Some(Action::Offline(why)) if why.contains("filled up")));
                assert!(target.gave_way());
            }
        }
    }
}

#[test]
fn a_target_that_returns_keeps_exactly_what_its_predecessor_names() {
    let at = |index| ChunkId { index, ..CHUNK };
    let recovered = Recovered {
        committed: vec![(at(0), meta(3)), (at(1), meta(5)), (at(2), meta(2)), (at(4), meta(1))],
        pending: [(3, 7), (4, 2)]
            .map(|(index, version)| RecoveredPending {
                chunk: at(index),
                base: if index == 4 { 1 } else { 0 },
                meta: meta(version),
                removes: false,
                context: context(version),
            })
            .into(),
        ..Recovered::default()
    };
    let mut target: Target<Vec<u8>> = Target::new(TargetId(2), 2, TargetOptions::default(), recovered);
    target.step(Event::Lease(LEASE), NOW);
    target.step(Event::Chain(view(9, &[1], Some(2), 1)), NOW);
    let mut compare = |incarnation, chunks: &[(u32, Meta)]| {
        let chunks = chunks.iter().map(|(index, meta)| (at(*index), *meta)).collect();
        let page = ComparePage { incarnation, after: None, chunks, is_last: true };
        let (from, chain_version) = (TargetId(1), ChainVersion(9));
        target.step(Event::SyncCompare { reply: 1, from, chain_version, page }, NOW)
    };
    let refusal = |actions: &[Action<Vec<u8>>]| replies(actions)[0].1.clone().unwrap_err();
    assert_eq!(refusal(&compare(5, &[(1, meta(1)), (0, meta(1))])), ErrorKind::InvalidArgument);
    // Chunk 1 has the right version and another content; 2 is gone; what was pending on 3 looks like what
    // the others have committed, and may be another client's update all the same; on 4 it was not.
    let other = Meta { digest: 99, ..meta(5) };
    let actions = compare(5, &[(0, meta(3)), (1, other), (3, meta(7)), (4, meta(1))]);
    assert_eq!(replies(&actions), [(1, Ok(Answer::Differ(vec![1, 2])))]);
    assert!(!actions.iter().any(|a| matches!(a, Action::Commit { .. })));
    assert!(actions.iter().any(|a| matches!(a, Action::Flush { remove, .. } if *remove == [at(2)])));
    assert_eq!(refusal(&compare(4, &[])), ErrorKind::Stale, "from before the predecessor's restart");
    let resync = target.resync();
    assert_eq!((resync.chunks, resync.kept, resync.removed), (4, 2, 1));
    // The end drops what nobody has mentioned, and is reported once it is durable.
    let done = Event::SyncDone { reply: 2, from: TargetId(1), chain_version: ChainVersion(9) };
    let actions = target.step(done, NOW);
    for (action, wanted) in actions.iter().zip([(3, 7), (4, 2)]) {
        let Action::Drop { chunk, version } = action else { panic!("{actions:?}") };
        assert_eq!((chunk.index, *version), wanted);
    }
    let Some(Action::Flush { id, .. }) = actions.last() else { panic!("{actions:?}") };
    let actions = target.step(Event::Flushed { id: *id, ok: true }, NOW);
    assert!(matches!(actions[0], Action::Synced(ChainVersion(9))));
}

#[test]
fn a_target_is_not_filled_while_a_chunk_is_written_without_its_old_version() {
    let recovered = Recovered { committed: vec![(CHUNK, meta(3))], ..Recovered::default() };
    let mut target: Target<Vec<u8>> = Target::new(TargetId(2), 2, TargetOptions::default(), recovered);
    target.step(Event::Lease(LEASE), NOW);
    target.step(Event::Chain(view(9, &[1], Some(2), 1)), NOW);
    let copy = |version| Forward {
        from: TargetId(1),
        chain_version: ChainVersion(9),
        stamp: Stamp { incarnation: 1, sequence: version },
        base: 0,
        version,
        update: Update { kind: Kind::Replace, ..write(version) },
        prefix: Some(meta(version)),
    };
    let done = || Event::SyncDone { reply: 9, from: TargetId(1), chain_version: ChainVersion(9) };
    let refused = |actions: &[Action<Vec<u8>>]| {
        let Some(Action::Write { id, .. }) = actions.last() else { panic!("{actions:?}") };
        Event::Written { chunk: CHUNK, id: *id, result: Err(WriteError::NoSpace) }
    };
    let actions = target.step(Event::Forward { reply: 1, forward: copy(5) }, NOW);
    let actions = target.step(refused(&actions), NOW);
    assert_eq!(replies(&target.step(done(), NOW)), [(9, Err(ErrorKind::Unavailable))]);
    written(&mut target, &actions);
    assert!(matches!(target.step(done(), NOW)[..], [Action::Flush { .. }]));
    // From now on it may be serving: it goes rather than give up what it holds.
    let actions = target.step(Event::Forward { reply: 2, forward: copy(6) }, NOW);
    target.step(refused(&actions), NOW);
    assert!(target.offline().is_some() && target.gave_way() && target.committed().contains_key(&CHUNK));
}

#[test]
fn a_full_copy_asks_before_writers_are_refused_and_goes_only_if_it_may() {
    let refuse = |target: &mut Target<Vec<u8>>, sequence| {
        let actions = ask(target, sequence, write(sequence));
        let Some(Action::Write { id, .. }) = actions.first() else { panic!("{actions:?}") };
        let actions =
            target.step(Event::Written { chunk: CHUNK, id: *id, result: Err(WriteError::NoSpace) }, NOW);
        let asks = actions.iter().any(|a| matches!(a, Action::Full));
        (replies(&actions)[0].1.clone().unwrap_err(), asks)
    };
    let mut head = target(1, view(1, &[1, 2], None, 1));
    assert_eq!(refuse(&mut head, 1), (ErrorKind::Unavailable, true));
    assert!(head.is_full());
    head.step(Event::Room { gives_way: false }, NOW);
    assert_eq!(refuse(&mut head, 2), (ErrorKind::NoSpace, false));
    // The others may have changed, or found room.
    head.step(Event::Chain(view(2, &[1, 3], None, 1)), NOW);
    assert_eq!(refuse(&mut head, 3), (ErrorKind::Unavailable, true));
    head.step(Event::Room { gives_way: true }, NOW);
    assert!(head.offline().is_some() && head.gave_way());
    // With as many copies as writes need, nobody may go.
    let mut needed = target(1, view(1, &[1, 2], None, 2));
    assert_eq!(refuse(&mut needed, 1), (ErrorKind::NoSpace, true));
    needed.step(Event::Room { gives_way: true }, NOW);
    assert!(needed.offline().is_none());
}

#[test]
fn who_does_not_get_updates_through_says_so_and_one_of_the_two_goes_if_it_may() {
    let later = |ms: u64| Nanos(NOW.0 + ms * 1_000_000);
    let mut head = target(1, view(1, &[1, 2], None, 1));
    head.step(Event::Lease(later(60_000)), NOW);
    let answer = |actions: &[Action<Vec<u8>>], result| {
        let stamp = forwarded(actions).expect("it is forwarded").stamp;
        Event::ForwardAnswer { chunk: CHUNK, stamp, result }
    };
    let silence = || Err(WireError::new(ErrorKind::Timeout, "no answer"));
    let actions = ask(&mut head, 1, write(1));
    head.step(answer(&actions, silence()), NOW);
    assert_eq!(head.stalled_by(), None, "once is nothing");
    let actions = head.step(Event::Tick, later(2000));
    assert_eq!(head.stalled_by(), Some(TargetId(2)));
    head.step(answer(&actions, Ok(meta(1))), later(2001));
    assert_eq!(head.stalled_by(), None);

    let mut next = target(2, view(1, &[1, 2], None, 1));
    next.step(Event::Aside, NOW);
    assert!(next.offline().is_some() && next.gave_way());
    let mut filled = target(3, view(1, &[1, 2], Some(3), 2));
    filled.step(Event::Aside, NOW);
    assert!(filled.gave_way(), "what is not needed yet may always go");
    let mut needed = target(2, view(1, &[1, 2], None, 2));
    needed.step(Event::Aside, NOW);
    assert!(needed.offline().is_none());
}
