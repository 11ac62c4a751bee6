//! Reduction of N inputs in one pass over memory, along the canonical tree.
//!
//! **The canonical tree.** The inputs are those of ranks 0..N in order. A range of ranks of
//! length n > 1 is combined as `tree(first m) op tree(rest)`, m the largest power of two below n:
//!
//! ```text
//! N = 2: 0+1      N = 3: (0+1)+2      N = 4: (0+1)+(2+3)      N = 7: ((0+1)+(2+3))+((4+5)+6)
//! ```
//!
//! It depends on the group's size alone: not on the message's size, on how it is cut into pieces,
//! on where ranks run or on what carries the bytes. Every algorithm that deterministic groups use
//! evaluates exactly this tree, so one result has one bit pattern. Low-precision elements are widened to
//! f32 at the leaves and rounded once at the root.
//!
//! Kernels run with the default floating point environment whatever the calling thread has set
//! (flush-to-zero would otherwise make the bits depend on which thread drove the progress).

mod copy;
mod elem;
mod tree;
#[cfg(target_arch = "x86_64")]
mod x86;

use crate::dtype::{DType, ReduceOp};
use crate::scratch::Lines;
use crate::traffic;
pub(crate) use copy::copy;
use elem::{Bf16, Complex32, Complex64, F8E4M3, F8E5M2, F16, Flag};

/// Outputs from this size on are written past the caches: they would not stay there, and reading their
/// lines first would cost as much as an input.
pub(crate) const STREAM_BYTES: usize = 4 << 20;

/// Which implementation runs; all give the same bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tier {
    /// None: no memory is touched. For [`crate::model`], which only counts.
    Counting,
    /// Plain loops.
    Portable,
    /// 256-bit vectors.
    Avx2,
    /// 512-bit vectors.
    Avx512,
}

impl Tier {
    /// The best tier of this machine.
    pub fn best() -> Self {
        #[cfg(target_arch = "x86_64")]
        {
            if is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512vl")
            {
                return Self::Avx512;
            }
            if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("f16c") {
                return Self::Avx2;
            }
        }
        Self::Portable
    }
}

/// One evaluation of a part of the canonical tree: the whole of it, or a subtree whose result others
/// go on with in the partial type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Stage {
    pub(crate) from: DType,
    pub(crate) to: DType,
    pub(crate) op: ReduceOp,
    /// Divide at the end: of an average, by the number of all ranks.
    pub(crate) divide: Option<u32>,
}

/// The type of partial results: low-precision elements are rounded once, at the root.
pub(crate) fn partial(dtype: DType) -> DType {
    match dtype {
        DType::F16 | DType::BF16 | DType::F8E4M3FN | DType::F8E5M2 => DType::F32,
        other => other,
    }
}

impl Stage {
    /// The whole tree over `ranks`.
    pub(crate) fn whole(dtype: DType, op: ReduceOp, ranks: usize) -> Self {
        Self { from: dtype, to: dtype, op, divide: op.divisor(ranks) }
    }

    /// A subtree with ranks' inputs as leaves.
    pub(crate) fn leaves(dtype: DType, op: ReduceOp) -> Self {
        let op = if matches!(op, ReduceOp::Avg | ReduceOp::AvgOf(_)) { ReduceOp::Sum } else { op };
        Self { from: dtype, to: partial(dtype), op, divide: None }
    }

    /// Partial results to a partial result.
    pub(crate) fn inner(dtype: DType, op: ReduceOp) -> Self {
        let sums = matches!(op, ReduceOp::Avg | ReduceOp::AvgOf(_) | ReduceOp::PremulSum(_));
        let op = if sums { ReduceOp::Sum } else { op };
        Self { from: partial(dtype), to: partial(dtype), op, divide: None }
    }

    /// Partial results to the result, over `ranks` in all.
    pub(crate) fn root(dtype: DType, op: ReduceOp, ranks: usize) -> Self {
        Self { to: dtype, divide: op.divisor(ranks), ..Self::inner(dtype, op) }
    }
}

/// Reduces `srcs` (one per rank, in rank order) into `dst` along the canonical tree.
///
/// `factors` holds one factor per rank for [`ReduceOp::PremulSum`] and is not read otherwise.
///
/// # Safety
/// `dst` and every source point to `count` elements of `dtype`, aligned for it; sources are
/// readable and `dst` writable for the whole call. `dst` may be one of the sources; any other
/// overlap of `dst` with a source is forbidden. The combination has passed [`ReduceOp::check`].
pub unsafe fn reduce(
    tier: Tier,
    dtype: DType,
    op: ReduceOp,
    dst: *mut u8,
    srcs: &[*const u8],
    factors: &[f64],
    count: usize,
) {
    // SAFETY: the caller's promises are the callee's.
    unsafe { reduce_stage(tier, Stage::whole(dtype, op, srcs.len()), dst, srcs, factors, count) }
}

/// As [`reduce`], for a part of the tree.
///
/// # Safety
/// As [`reduce`], where sources hold elements of `stage.from` and `dst` of `stage.to`; `dst` may be a
/// source only if the two are equal.
pub(crate) unsafe fn reduce_stage(
    tier: Tier,
    stage: Stage,
    dst: *mut u8,
    srcs: &[*const u8],
    factors: &[f64],
    count: usize,
) {
    traffic::count(srcs.len() * count * stage.from.size(), count * stage.to.size());
    // SAFETY: the caller's promises are the callee's.
    unsafe { evaluate(tier, stage, dst, srcs, factors, count) }
}

/// Returns false if there is no vector code for this reduction.
///
/// # Safety
/// As [`reduce_stage`], in the default floating-point environment.
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables, reason = "only x86 has vector code"))]
unsafe fn vector_sum(tier: Tier, stage: Stage, dst: *mut u8, srcs: &[*const u8], count: usize) -> bool {
    #[cfg(target_arch = "x86_64")]
    if matches!(stage.op, ReduceOp::Sum | ReduceOp::Avg | ReduceOp::AvgOf(_)) {
        let (tier, types) = (tier.min(Tier::best()), (stage.from, stage.to));
        // SAFETY: the caller's promises are the callee's; `tier` is what the machine has.
        return unsafe { x86::sum(tier, types, dst, srcs, stage.divide, count) };
    }
    false
}

/// As [`reduce_stage`], but counts nothing.
///
/// # Safety
/// As [`reduce_stage`].
unsafe fn evaluate(
    tier: Tier,
    stage: Stage,
    dst: *mut u8,
    srcs: &[*const u8],
    factors: &[f64],
    count: usize,
) {
    let Stage { from, to, op, divide } = stage;
    debug_assert!(!srcs.is_empty());
    if tier == Tier::Counting {
        return;
    }
    let _environment = DefaultFloatEnvironment::enter();
    let factors = match op {
        ReduceOp::PremulSum(_) => {
            assert_eq!(factors.len(), srcs.len(), "one factor per rank");
            Some(factors)
        }
        _ => None,
    };
    // SAFETY: the caller's promises are the callee's.
    if unsafe { vector_sum(tier, stage, dst, srcs, count) } {
        return;
    }
    macro_rules! run {
        ($($dtype:ident => $element:ty),* ; $($low:ident => $low_element:ty),* $(,)?) => {
            match (from, to) {
                $((DType::$dtype, DType::$dtype) => {
                    // SAFETY: the caller's promises are the callee's.
                    unsafe { tree::run::<$element, $element>(op, dst.cast(), srcs, factors, divide, count) }
                })*
                $((DType::$low, DType::$low) => {
                    // SAFETY: as above.
                    unsafe { tree::run::<$low_element, $low_element>(op, dst.cast(), srcs, factors, divide, count) }
                }
                (DType::$low, DType::F32) => {
                    // SAFETY: as above.
                    unsafe { tree::run::<$low_element, f32>(op, dst.cast(), srcs, factors, divide, count) }
                }
                (DType::F32, DType::$low) => {
                    // SAFETY: as above.
                    unsafe { tree::run::<f32, $low_element>(op, dst.cast(), srcs, factors, divide, count) }
                })*
                _ => unreachable!("{from} is no partial type of {to}, nor the other way round"),
            }
        };
    }
    run! {
        U8 => u8, I8 => i8, I16 => i16, I32 => i32, I64 => i64, U16 => u16, U32 => u32, U64 => u64,
        Bool => Flag, F32 => f32, F64 => f64, Complex64 => Complex32, Complex128 => Complex64;
        F16 => F16, BF16 => Bf16, F8E4M3FN => F8E4M3, F8E5M2 => F8E5M2,
    }
}

/// Reduces partial results of one type along a tree that `joins` describes, as [`crate::leaves`] has it.
///
/// # Safety
/// As [`reduce_stage`], for a stage whose two types are equal and that needs no factors.
pub(crate) unsafe fn reduce_joined(
    tier: Tier,
    stage: Stage,
    dst: *mut u8,
    srcs: &[*const u8],
    joins: &[u32],
    count: usize,
) {
    /// Of one block of a partial result: few of them are alive at once, so they stay in the caches.
    const BLOCK_BYTES: usize = 8 << 10;
    assert!(stage.from == stage.to && srcs.len() == joins.len());
    let size = stage.from.size();
    let block = BLOCK_BYTES / size;
    let (mut left, mut depth, mut deepest) = (joins.iter().sum::<u32>(), 0, 1);
    for joins in joins {
        depth += 1;
        deepest = depth.max(deepest);
        depth -= joins;
    }
    if left == 0 {
        // SAFETY: the caller's promises are the callee's.
        return unsafe { reduce_stage(tier, stage, dst, srcs, &[], count) };
    }
    let all = left;
    // The blocks between stay in the caches.
    traffic::count(srcs.len() * count * size, count * size);
    let mut scratch = Lines::new(deepest as usize * BLOCK_BYTES);
    let inner = Stage { divide: None, ..stage };
    let mut results: Vec<*const u8> = Vec::with_capacity(deepest as usize);
    for start in (0..count).step_by(block) {
        let len = block.min(count - start);
        left = all;
        for (src, joins) in srcs.iter().zip(joins) {
            // SAFETY: start < count elements of the source.
            results.push(unsafe { src.add(start * size) });
            for _ in 0..*joins {
                left -= 1;
                let (second, first) =
                    (results.pop().expect("two results"), results.pop().expect("two results"));
                // SAFETY: `results` is shorter than `deepest`, for which there are blocks; start is inside dst. What
                // is written is one of the two sources or apart from them: a result lies in the block of its depth.
                unsafe {
                    let (stage, to) = match left {
                        0 => (stage, dst.add(start * size)),
                        _ => (inner, scratch.as_mut_ptr().add(results.len() * BLOCK_BYTES)),
                    };
                    evaluate(tier, stage, to, &[first, second], &[], len);
                    results.push(to);
                }
            }
        }
        results.clear();
    }
}

/// Saves the thread's SSE control word, sets the default, and restores on drop.
struct DefaultFloatEnvironment {
    #[cfg(target_arch = "x86_64")]
    saved: u32,
}

impl DefaultFloatEnvironment {
    #[cfg(target_arch = "x86_64")]
    fn enter() -> Self {
        const DEFAULT: u32 = 0x1f80;
        let mut saved = 0u32;
        // SAFETY: stmxcsr writes four bytes to the given address and nothing else.
        unsafe { std::arch::asm!("stmxcsr [{}]", in(reg) &mut saved, options(nostack, preserves_flags)) };
        Self::load(DEFAULT);
        Self { saved }
    }

    #[cfg(target_arch = "x86_64")]
    fn load(word: u32) {
        // SAFETY: both values loaded here are valid control words: the default one, and one that
        // the processor had stored.
        unsafe { std::arch::asm!("ldmxcsr [{}]", in(reg) &word, options(nostack, preserves_flags)) };
    }

    #[cfg(not(target_arch = "x86_64"))]
    fn enter() -> Self {
        Self {}
    }
}

impl Drop for DefaultFloatEnvironment {
    fn drop(&mut self) {
        #[cfg(target_arch = "x86_64")]
        Self::load(self.saved);
    }
}

#[cfg(test)]
mod tests;
