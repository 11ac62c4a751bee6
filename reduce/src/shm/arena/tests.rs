//! The slots of two ranks in one process, moved by hand.

use super::*;
use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::OwnedFd;

struct Pair {
    arenas: [Arena; 2],
    bells: [OwnedFd; 2],
}

fn pair() -> Pair {
    let segments = [0, 1].map(|rank| Arc::new(Segment::create(rank, 7, 2).unwrap().0));
    let bells = [0, 1].map(|_| eventfd(0, EventfdFlags::NONBLOCK).unwrap());
    let arenas = [0, 1].map(|rank: usize| {
        let other = 1 - rank;
        let bell = Doorbell::new(segments[other].clone(), bells[other].try_clone().unwrap());
        Arena::new(rank, vec![0, 1], segments.to_vec(), vec![Arc::new(bell)])
    });
    Pair { arenas, bells }
}

fn is_rung(bell: &OwnedFd) -> bool {
    rustix::io::read(bell, &mut [0u8; 8]).is_ok()
}

const SUM: Descriptor =
    Descriptor { op: 1, dtype: DType::F32 as u8, redop: 0, root: 0, count: 1, division: 0 };

fn begun(arena: &mut Arena, value: &mut f32) -> ArenaOp {
    let place: *mut f32 = value;
    let (input, output) = (Places::One(place.cast_const().cast()), Places::One(place.cast()));
    let mut op = ArenaOp::new(Mode::all_reduce(4, 2), DType::F32, ReduceOp::Sum, 1, input, output);
    op.begin(arena, 1, &SUM);
    op
}

#[test]
fn who_sleeps_is_woken_by_an_operation_that_ran_quietly() {
    let Pair { mut arenas, bells } = pair();
    let (mut ours, mut theirs) = (1.0f32, 2.0f32);
    let mut sleeper = begun(&mut arenas[1], &mut theirs);
    assert!(sleeper.poll(&arenas[1], 1, Tier::Portable).unwrap());
    assert!(!sleeper.done());
    arenas[1].control(1).sleeping.0.store(1, Ordering::SeqCst);

    let mut op = begun(&mut arenas[0], &mut ours);
    assert!(op.run_quietly(&arenas[0], 1, Tier::Portable, 1).unwrap());
    assert!(is_rung(&bells[1]), "the sleeper's bell was not rung");
    assert!(sleeper.poll(&arenas[1], 1, Tier::Portable).unwrap());
    assert!(sleeper.done());
    assert_eq!((ours, theirs), (3.0, 3.0));
}

#[test]
fn an_operation_whose_peer_is_late_goes_on_where_it_stopped() {
    let Pair { mut arenas, bells } = pair();
    let (mut ours, mut theirs) = (1.0f32, 2.0f32);
    let mut op = begun(&mut arenas[0], &mut ours);
    assert!(!op.run_quietly(&arenas[0], 1, Tier::Portable, 100).unwrap());
    assert!(!is_rung(&bells[1]), "nobody slept");
    let mut late = begun(&mut arenas[1], &mut theirs);
    assert!(late.run_quietly(&arenas[1], 1, Tier::Portable, 1).unwrap());
    // The bells are not quiet for good.
    arenas[1].control(1).sleeping.0.store(1, Ordering::SeqCst);
    assert!(op.poll(&arenas[0], 1, Tier::Portable).unwrap());
    assert!(op.done());
    assert!(is_rung(&bells[1]));
    assert_eq!((ours, theirs), (3.0, 3.0));
}
