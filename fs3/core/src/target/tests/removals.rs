//! Tests that removals take effect exactly once, whether or not the chunks exist.

use super::*;

/// Runs an event through a chain of two targets with working disks, and returns the head's replies.
fn run_chain(
    chain: &mut [Target<Vec<u8>>; 2],
    event: Event<Vec<u8>>,
) -> Vec<(Handle, Result<Answer, ErrorKind>)> {
    let mut todo = std::collections::VecDeque::from([(0, event)]);
    let mut replied = Vec::new();
    while let Some((at, event)) = todo.pop_front() {
        let actions = chain[at].step(event, NOW);
        for action in actions {
            let next = match action {
                Action::Write { id, version, update, .. } => {
                    let removed = update.kind == Kind::Remove;
                    let result =
                        Ok(if removed { Meta { version, ..Meta::default() } } else { meta(version) });
                    (at, Event::Written { chunk: update.chunk, id, result })
                }
                // The reply handle encodes the forward's sequence number.
                Action::Forward { forward, .. } => {
                    (1, Event::Forward { reply: 1000 + forward.stamp.sequence, forward })
                }
                Action::Token { token, .. } => (1, Event::Token { reply: 0, token }),
                Action::Reply { reply, result: Ok(Answer::Updated(meta)) } if at == 1 => {
                    let stamp = Stamp { incarnation: 1, sequence: reply - 1000 };
                    let sent =
                        |a: &ChunkId| chain[0].active.get(a).and_then(|a| a.pending.as_ref()).map(|p| p.out);
                    let is_its = |a: &&ChunkId| sent(a) == Some(state::Out::Sent(stamp));
                    let Some(chunk) = chain[0].active.keys().find(is_its).copied() else { continue };
                    (0, Event::ForwardAnswer { chunk, stamp, result: Ok(meta) })
                }
                Action::Reply { reply, result } if at == 0 => {
                    replied.push((reply, result.map_err(|e| e.kind)));
                    continue;
                }
                _ => continue,
            };
            todo.push_back(next);
        }
    }
    replied
}

fn two() -> [Target<Vec<u8>>; 2] {
    [1, 2].map(|id| target(id, view(1, &[1, 2], None, 1)))
}

#[test]
fn updates_do_not_cover_lost_data_with_zeros() {
    let guarded = |kind, (offset, length), expected_length, stored| {
        let update = Update { kind, offset, length, expected_length, ..write(1) }.guarded(stored);
        update.map(|update| (update.kind, update.length)).map_err(|error| error.kind)
    };
    assert_eq!(guarded(Kind::Write, (100, 5), 100, Some(100)), Ok((Kind::Write, 5)));
    assert_eq!(guarded(Kind::Write, (100, 5), 0, None), Ok((Kind::Write, 5)), "behind a hole");
    assert_eq!(guarded(Kind::Write, (0, 5), 100, None), Ok((Kind::Write, 5)), "a repair from the start");
    assert_eq!(guarded(Kind::Write, (100, 5), 100, Some(99)), Err(ErrorKind::NotFound));
    assert_eq!(guarded(Kind::Write, (100, 5), 50, None), Err(ErrorKind::NotFound));
    assert_eq!(guarded(Kind::Truncate, (0, 50), 50, Some(100)), Ok((Kind::Truncate, 50)));
    assert_eq!(guarded(Kind::Truncate, (0, 50), 50, Some(20)), Ok((Kind::Truncate, 20)));
    assert_eq!(guarded(Kind::Truncate, (0, 50), 50, None), Ok((Kind::Remove, 0)));
    assert_eq!(guarded(Kind::Truncate, (0, 50), 0, None), Ok((Kind::Truncate, 50)), "no expected length");
}

#[test]
fn a_late_duplicate_of_a_no_op_removal_removes_nothing() {
    for kind in [Kind::Remove, Kind::Punch] {
        let mut chain = two();
        let chain_version = ChainVersion(1);
        let removal = Update { kind, payload: None, ..write(1) };
        let event = |reply, update| Event::Update { reply, chain_version, update };
        assert!(matches!(
            run_chain(&mut chain, event(1, removal.clone()))[..],
            [(1, Ok(Answer::Updated(_)))]
        ));
        assert!(chain[0].committed().is_empty() && chain[1].committed().is_empty());
        let other = Update { context: Context { client: ClientId(2), ..context(1) }, ..write(1) };
        assert!(matches!(run_chain(&mut chain, event(2, other))[..], [(2, Ok(_))]));
        // Replay it at the same head, and then at the next one.
        run_chain(&mut chain, event(3, removal.clone()));
        assert_eq!((chain[0].committed().len(), chain[1].committed().len()), (1, 1), "{kind:?}");
        chain[1].step(Event::Chain(view(2, &[2], None, 1)), NOW);
        let late = Event::Update { reply: 4, chain_version: ChainVersion(2), update: removal };
        assert!(matches!(replies(&chain[1].step(late, NOW))[..], [(4, Ok(Answer::Updated(_)))]));
        assert_eq!(chain[1].committed().len(), 1, "{kind:?}");
    }
}

#[test]
fn without_its_record_a_late_duplicate_removes_newer_data() {
    let chain_version = ChainVersion(1);
    let removal = Update { kind: Kind::Remove, payload: None, ..write(1) };
    let one = Event::Update { reply: 1, chain_version, update: removal };
    let context = |client| Context { client: ClientId(client), channel: 1, ..context(1) };
    let range = Event::RemoveRange { reply: 1, chain_version, context: context(1), from: CHUNK };
    for (event, bug) in [(one, Mutation::AnswerUnrecorded), (range, Mutation::RemoveUnrecorded)] {
        for (mutation, left) in [(None, 1), (Some(bug), 0)] {
            let mut chain = two();
            chain.iter_mut().for_each(|target| target.options.mutation = mutation.into());
            run_chain(&mut chain, event.clone());
            let update = Update { context: context(2), ..write(1) };
            run_chain(&mut chain, Event::Update { reply: 2, chain_version, update });
            run_chain(&mut chain, event.clone());
            assert_eq!(chain.each_ref().map(|t| t.committed().len()), [left; 2], "{bug:?}: {mutation:?}");
        }
    }
}

#[test]
fn a_range_is_removed_once_and_in_steps() {
    let mut chain = two();
    let at = |index| ChunkId { index, ..CHUNK };
    let numbered = |sequence| Context { channel: 1, ..context(sequence) };
    let fill = |chain: &mut _, sequence, indices: std::ops::Range<u32>| {
        for index in indices {
            let context = Context { channel: 100 + index, ..context(sequence) };
            let update = Update { chunk: at(index), context, ..write(1) };
            run_chain(chain, Event::Update { reply: 1, chain_version: ChainVersion(1), update });
        }
    };
    let remove = |chain: &mut _, version, context, from| {
        let chain_version = ChainVersion(version);
        run_chain(chain, Event::RemoveRange { reply: 9, chain_version, context, from: at(from) })
    };
    let removed = |chunks, remaining| [(9, Ok(Answer::Removed { chunks, remaining }))];
    fill(&mut chain, 1, 0..67);
    assert_eq!(remove(&mut chain, 1, numbered(1), 1), removed(64, true));
    assert_eq!(remove(&mut chain, 1, numbered(2), 1), removed(2, false));
    assert_eq!(chain[0].committed().keys().copied().collect::<Vec<_>>(), [at(0)]);
    // A removal that finds nothing still leaves a record.
    assert_eq!(remove(&mut chain, 1, numbered(3), 1), removed(0, false));
    fill(&mut chain, 2, 0..4);
    assert_eq!(remove(&mut chain, 1, numbered(3), 1), removed(0, true), "its answer had been lost");
    assert_eq!(remove(&mut chain, 1, numbered(2), 1), [(9, Err(ErrorKind::Stale))]);
    assert_eq!((chain[0].committed().len(), chain[1].committed().len()), (4, 4));
    // A request without a channel is not deduplicated. That is for files that are never written
    // again.
    assert_eq!(remove(&mut chain, 1, Context { channel: 0, ..context(0) }, 2), removed(2, false));
    assert_eq!(remove(&mut chain, 1, Context { channel: 0, ..context(0) }, 2), removed(0, false));
    // The next head has the record.
    chain[1].step(Event::Chain(view(2, &[2], None, 1)), NOW);
    let late =
        Event::RemoveRange { reply: 9, chain_version: ChainVersion(2), context: numbered(3), from: at(0) };
    assert_eq!(replies(&chain[1].step(late, NOW)), removed(0, true));
    assert_eq!(chain[1].committed().len(), 2);
}

#[test]
fn a_removal_completed_by_an_earlier_attempt_reports_remaining_chunks() {
    let numbered = |sequence| Context { channel: 1, ..context(sequence) };
    let other = ChunkId { index: 1, ..CHUNK };
    let gone = Meta { version: 2, ..Meta::default() };
    // The first attempt was removing its last chunk when the head restarted.
    let pending = RecoveredPending { chunk: CHUNK, base: 1, meta: gone, removes: true, context: numbered(1) };
    let committed = vec![(CHUNK, meta(1)), (other, meta(1))];
    let recovered = Recovered { committed, pending: vec![pending], ..Recovered::default() };
    let mut head = Target::new(TargetId(1), 2, TargetOptions::default(), recovered);
    head.step(Event::Lease(LEASE), NOW);
    let removal = forwarded(&head.step(Event::Chain(view(1, &[1, 2], None, 1)), NOW)).unwrap();
    let update = Update { chunk: other, context: Context { client: ClientId(2), ..context(1) }, ..write(1) };
    let chain_version = ChainVersion(1);
    let actions = head.step(Event::Update { reply: 1, chain_version, update }, NOW);
    let write = forwarded(&actions).unwrap();
    // The second attempt waits for the write.
    let again = Event::RemoveRange { reply: 9, chain_version, context: numbered(1), from: CHUNK };
    assert!(head.step(again, NOW).is_empty());
    let below = |forward: &Forward<Vec<u8>>, meta| Event::ForwardAnswer {
        chunk: forward.update.chunk,
        stamp: forward.stamp,
        result: Ok(meta),
    };
    assert!(replies(&head.step(below(&removal, gone), NOW)).is_empty());
    let id = actions.iter().find_map(|a| if let Action::Write { id, .. } = a { Some(*id) } else { None });
    head.step(Event::Written { chunk: other, id: id.unwrap(), result: Ok(meta(2)) }, NOW);
    let replied = replies(&head.step(below(&write, meta(2)), NOW));
    assert_eq!(
        replied,
        [(1, Ok(Answer::Updated(meta(2)))), (9, Ok(Answer::Removed { chunks: 0, remaining: true }))]
    );
    assert_eq!(head.committed().keys().copied().collect::<Vec<_>>(), [other]);
}

#[test]
fn a_removal_waits_for_the_last_chunk_of_an_earlier_attempt() {
    let numbered = |sequence| Context { channel: 1, ..context(sequence) };
    let other = ChunkId { index: 1, ..CHUNK };
    let gone = Meta { version: 2, ..Meta::default() };
    // The first attempt found nothing and was writing its record when the head restarted. Then the
    // other chunk was written.
    let pending = RecoveredPending { chunk: CHUNK, base: 0, meta: gone, removes: true, context: numbered(1) };
    let recovered =
        Recovered { committed: vec![(other, meta(1))], pending: vec![pending], ..Recovered::default() };
    let mut head = Target::new(TargetId(1), 2, TargetOptions::default(), recovered);
    head.step(Event::Lease(LEASE), NOW);
    let removal = forwarded(&head.step(Event::Chain(view(1, &[1, 2], None, 1)), NOW)).unwrap();
    let chain_version = ChainVersion(1);
    let again = Event::RemoveRange { reply: 9, chain_version, context: numbered(1), from: CHUNK };
    assert!(head.step(again, NOW).is_empty(), "two updates would leave the one request's record");
    let ended = Event::ForwardAnswer { chunk: CHUNK, stamp: removal.stamp, result: Ok(gone) };
    let replied = replies(&head.step(ended, NOW));
    assert_eq!(replied, [(9, Ok(Answer::Removed { chunks: 0, remaining: true }))]);
    assert_eq!(head.committed().keys().copied().collect::<Vec<_>>(), [other]);
}

#[test]
fn a_refused_truncation_asks_for_a_replica_but_garbage_collection_does_not() {
    for channel in [0, 1] {
        let (context, chain_version) = (Context { channel, ..context(1) }, ChainVersion(1));
        let update = Update { context, kind: Kind::Truncate, payload: None, ..write(1) };
        for event in [
            Event::Update { reply: 1, chain_version, update },
            Event::RemoveRange { reply: 1, chain_version, context, from: CHUNK },
        ] {
            let mut head = target(1, view(1, &[1], None, 2));
            assert_eq!(replies(&head.step(event, NOW)), [(1, Err(ErrorKind::Unavailable))]);
            assert_eq!(head.has_blocked_writes(), channel != 0);
        }
    }
}
