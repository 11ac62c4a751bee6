//! Messages beyond 4 GiB, of more elements than fit 32 bits. Their memory is address space in which the same pages
//! come again and again, with pages of their own at the end, where a cut number would write nothing.

use crate::common::{run, world};
use firefly_reduce::{DType, Operation, RawBuf, ReduceOp};
use rustix::fs::MemfdFlags;
use rustix::mm::{MapFlags, ProtFlags};

const PERIOD: usize = 64 << 20;
/// The last pages and a part of one: sizes need not be even.
const TAIL: usize = (1 << 20) + 4;
const BYTES: usize = (4 << 30) + TAIL;

struct Endless(*mut u8);

impl Endless {
    fn new() -> Self {
        let file = rustix::fs::memfd_create("endless", MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::ftruncate(&file, (PERIOD + 2 * TAIL) as u64).unwrap();
        let space = BYTES.next_multiple_of(PERIOD);
        // SAFETY: new address space, and files over it that stay inside.
        unsafe {
            let base = rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                space,
                ProtFlags::empty(),
                MapFlags::PRIVATE | MapFlags::NORESERVE,
            )
            .unwrap();
            let map = |at: usize, len: usize, offset: usize| {
                let flags = MapFlags::SHARED | MapFlags::FIXED;
                let access = ProtFlags::READ | ProtFlags::WRITE;
                rustix::mm::mmap(base.add(at), len, access, flags, &file, offset as u64).unwrap();
            };
            for at in (0..BYTES - TAIL).step_by(PERIOD) {
                map(at, PERIOD, 0);
            }
            map(BYTES - TAIL, TAIL, PERIOD);
            Self(base.cast())
        }
    }

    fn buf(&self, dtype: DType) -> RawBuf {
        RawBuf { ptr: self.0, count: BYTES / dtype.size() }
    }

    /// The pages that come again and again, and those at the end.
    fn parts(&mut self) -> [&mut [u8]; 2] {
        // SAFETY: mapped above; the two do not overlap, and the borrow is of all of it.
        unsafe {
            [
                std::slice::from_raw_parts_mut(self.0, PERIOD),
                std::slice::from_raw_parts_mut(self.0.add(BYTES - TAIL), TAIL),
            ]
        }
    }
}

/// One number everywhere, and another at the end.
fn fill(memory: &mut Endless, values: [f32; 2]) {
    for (part, value) in memory.parts().into_iter().zip(values) {
        part.as_chunks_mut::<4>()
            .0
            .iter_mut()
            .for_each(|element| element.copy_from_slice(&value.to_ne_bytes()));
    }
}

fn holds(memory: &mut Endless, values: [f32; 2]) -> bool {
    let mut parts = memory.parts().into_iter().zip(values);
    parts.all(|(part, value)| part.as_chunks::<4>().0.iter().all(|element| *element == value.to_ne_bytes()))
}

#[test]
fn a_sum_beyond_4_gib_is_whole() {
    world("a_sum_beyond_4_gib_is_whole", "aa", |rank| {
        let group = rank.group("g");
        let (mut input, mut output) = (Endless::new(), Endless::new());
        fill(&mut input, [1.0, 3.0]);
        let d = DType::F32;
        run(&group, Operation::AllReduce(ReduceOp::Sum), d, &[input.buf(d)], &[output.buf(d)]).unwrap();
        assert!(holds(&mut output, [2.0, 6.0]));
    });
}

#[test]
fn more_elements_than_32_bits_count_arrive() {
    world("more_elements_than_32_bits_count_arrive", "ab", |rank| {
        let group = rank.group("g");
        let mut memory = Endless::new();
        if rank.rank == 0 {
            fill(&mut memory, [1.0, 3.0]);
        }
        let buf = [memory.buf(DType::U8)];
        run(&group, Operation::Broadcast { root: 0 }, DType::U8, &buf, &buf).unwrap();
        assert!(holds(&mut memory, [1.0, 3.0]));
    });
}
