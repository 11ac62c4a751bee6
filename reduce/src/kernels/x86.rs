//! Sums of f32, bf16 and f16 with 256- and 512-bit vectors. Same tree, same rounding, same bits
//! as the portable loops; the tests compare them. Two vectors of the output, so that a step takes whole
//! vectors of 16-bit elements, are made from those of each input, all in registers, for
//! up to [`MOST`] inputs.

use super::elem::{Bf16, F16};
use super::tree;
use super::{STREAM_BYTES, Tier};
use crate::dtype::{DType, ReduceOp};
use std::any::TypeId;
use std::arch::x86_64::*;

/// More inputs than this do not fit the registers; the portable loops take over.
const MOST: usize = 8;
/// How far ahead 16-bit inputs are fetched.
const PREFETCH_BYTES: usize = 1024;

/// Returns false when there is no vector path for these types, this tier or number of inputs.
///
/// # Safety
/// As [`super::reduce_stage`] for `(from, to)`; the machine has `tier`.
pub(super) unsafe fn sum(
    tier: Tier,
    types: (DType, DType),
    dst: *mut u8,
    srcs: &[*const u8],
    divide: Option<u32>,
    count: usize,
) -> bool {
    if !(2..=MOST).contains(&srcs.len()) {
        return false;
    }
    macro_rules! run {
        ($($from:ident => $t:ty, $to:ident => $o:ty;)*) => {
            // SAFETY: the caller's promises are the callees'; the machine has the tier's features.
            unsafe {
                match (tier, types) {
                    $((Tier::Avx512, (DType::$from, DType::$to)) => avx512::<$t, $o>(dst.cast(), srcs, divide, count),
                    (Tier::Avx2, (DType::$from, DType::$to)) => avx2::<$t, $o>(dst.cast(), srcs, divide, count),)*
                    _ => return false,
                }
            }
        };
    }
    run! {
        F32 => f32, F32 => f32;
        BF16 => Bf16, BF16 => Bf16;
        F16 => F16, F16 => F16;
        BF16 => Bf16, F32 => f32;
        F16 => F16, F32 => f32;
        F32 => f32, BF16 => Bf16;
        F32 => f32, F16 => F16;
    }
    true
}

/// An element type as vectors of f32. No closures here: they would not have the caller's features, and pass
/// vectors through memory.
///
/// # Safety
/// All methods need the features of their width; pointers have as many elements as the vectors have lanes.
/// `streams` needs an address that is a multiple of 64, and a fence at the end.
trait Wide: super::elem::Element<Acc = f32> {
    /// 32 elements as two vectors. In order: first the first 16, then the others. Not in order: as is
    /// cheapest for this type, and as [`Wide::store512`] of the same type takes them.
    unsafe fn load512(from: *const Self, in_order: bool) -> [__m512; 2];
    unsafe fn store512(to: *mut Self, values: [__m512; 2], in_order: bool, streams: bool);
    /// The same with 16 elements and vectors of 8.
    unsafe fn load256(from: *const Self, in_order: bool) -> [__m256; 2];
    unsafe fn store256(to: *mut Self, values: [__m256; 2], in_order: bool, streams: bool);
}

/// # Safety
/// As [`Wide::store512`], for 64 bytes.
#[inline(always)]
unsafe fn store_line(to: *mut __m512i, line: __m512i, streams: bool) {
    // SAFETY: the caller's promise.
    unsafe { if streams { _mm512_stream_si512(to, line) } else { _mm512_storeu_si512(to, line) } }
}

/// # Safety
/// As [`Wide::store256`], for 32 bytes.
#[inline(always)]
unsafe fn store_half_line(to: *mut __m256i, half: __m256i, streams: bool) {
    // SAFETY: the caller's promise.
    unsafe { if streams { _mm256_stream_si256(to, half) } else { _mm256_storeu_si256(to, half) } }
}

/// # Safety
/// Needs AVX-512.
#[inline(always)]
unsafe fn join(low: __m256i, high: __m256i) -> __m512i {
    // SAFETY: the caller's promise.
    unsafe { _mm512_inserti64x4::<1>(_mm512_castsi256_si512(low), high) }
}

/// The bits of f32 with the upper halves rounded to bf16; the lower halves are rubbish. NaNs are canonical
/// already and end in zeros, so rounding leaves them alone.
///
/// # Safety
/// Needs AVX-512.
#[inline(always)]
unsafe fn round_to_bf16(value: __m512) -> __m512i {
    // SAFETY: the caller's promise.
    unsafe {
        let bits = _mm512_castps_si512(value);
        let odd = _mm512_and_si512(_mm512_srli_epi32::<16>(bits), _mm512_set1_epi32(1));
        _mm512_add_epi32(bits, _mm512_add_epi32(odd, _mm512_set1_epi32(0x7fff)))
    }
}

/// The same for half as many.
///
/// # Safety
/// Needs AVX2.
#[inline(always)]
unsafe fn round_half_to_bf16(value: __m256) -> __m256i {
    // SAFETY: the caller's promise.
    unsafe {
        let bits = _mm256_castps_si256(value);
        let odd = _mm256_and_si256(_mm256_srli_epi32::<16>(bits), _mm256_set1_epi32(1));
        _mm256_add_epi32(bits, _mm256_add_epi32(odd, _mm256_set1_epi32(0x7fff)))
    }
}

impl Wide for f32 {
    #[inline(always)]
    unsafe fn load512(from: *const Self, _: bool) -> [__m512; 2] {
        // SAFETY: the trait's contract.
        unsafe { [_mm512_loadu_ps(from), _mm512_loadu_ps(from.add(16))] }
    }
    #[inline(always)]
    unsafe fn store512(to: *mut Self, values: [__m512; 2], _: bool, streams: bool) {
        // SAFETY: the trait's contract.
        unsafe {
            store_line(to.cast(), _mm512_castps_si512(values[0]), streams);
            store_line(to.add(16).cast(), _mm512_castps_si512(values[1]), streams);
        }
    }
    #[inline(always)]
    unsafe fn load256(from: *const Self, _: bool) -> [__m256; 2] {
        // SAFETY: the trait's contract.
        unsafe { [_mm256_loadu_ps(from), _mm256_loadu_ps(from.add(8))] }
    }
    #[inline(always)]
    unsafe fn store256(to: *mut Self, values: [__m256; 2], _: bool, streams: bool) {
        // SAFETY: the trait's contract.
        unsafe {
            store_half_line(to.cast(), _mm256_castps_si256(values[0]), streams);
            store_half_line(to.add(8).cast(), _mm256_castps_si256(values[1]), streams);
        }
    }
}

impl Wide for Bf16 {
    // Not in order: the even elements, then the odd ones, which takes one instruction each.
    #[inline(always)]
    unsafe fn load512(from: *const Self, in_order: bool) -> [__m512; 2] {
        // SAFETY: the trait's contract.
        unsafe {
            let line = _mm512_loadu_si512(from.cast());
            let (first, second) = if in_order {
                let low = _mm512_cvtepu16_epi32(_mm512_castsi512_si256(line));
                let high = _mm512_cvtepu16_epi32(_mm512_extracti64x4_epi64::<1>(line));
                (_mm512_slli_epi32::<16>(low), _mm512_slli_epi32::<16>(high))
            } else {
                (_mm512_slli_epi32::<16>(line), _mm512_and_si512(line, _mm512_set1_epi32(!0xffff)))
            };
            [_mm512_castsi512_ps(first), _mm512_castsi512_ps(second)]
        }
    }
    #[inline(always)]
    unsafe fn store512(to: *mut Self, values: [__m512; 2], in_order: bool, streams: bool) {
        // SAFETY: the trait's contract.
        unsafe {
            let upper = _mm512_srli_epi32::<16>(round_to_bf16(values[0]));
            let second = round_to_bf16(values[1]);
            let line = if in_order {
                let second = _mm512_srli_epi32::<16>(second);
                join(_mm512_cvtepi32_epi16(upper), _mm512_cvtepi32_epi16(second))
            } else {
                _mm512_mask_blend_epi16(0xaaaa_aaaa, upper, second)
            };
            store_line(to.cast(), line, streams);
        }
    }
    #[inline(always)]
    unsafe fn load256(from: *const Self, in_order: bool) -> [__m256; 2] {
        // SAFETY: the trait's contract.
        unsafe {
            let all = _mm256_loadu_si256(from.cast());
            let (first, second) = if in_order {
                let low = _mm256_cvtepu16_epi32(_mm256_castsi256_si128(all));
                let high = _mm256_cvtepu16_epi32(_mm256_extracti128_si256::<1>(all));
                (_mm256_slli_epi32::<16>(low), _mm256_slli_epi32::<16>(high))
            } else {
                (_mm256_slli_epi32::<16>(all), _mm256_and_si256(all, _mm256_set1_epi32(!0xffff)))
            };
            [_mm256_castsi256_ps(first), _mm256_castsi256_ps(second)]
        }
    }
    #[inline(always)]
    unsafe fn store256(to: *mut Self, values: [__m256; 2], in_order: bool, streams: bool) {
        // SAFETY: as for 512 bits.
        unsafe {
            let upper = _mm256_srli_epi32::<16>(round_half_to_bf16(values[0]));
            let second = round_half_to_bf16(values[1]);
            let all = if in_order {
                // Packs within each half; the permutation puts the quarters in order.
                let packed = _mm256_packus_epi32(upper, _mm256_srli_epi32::<16>(second));
                _mm256_permute4x64_epi64::<0b1101_1000>(packed)
            } else {
                _mm256_blend_epi16::<0b1010_1010>(upper, second)
            };
            store_half_line(to.cast(), all, streams);
        }
    }
}

impl Wide for F16 {
    #[inline(always)]
    unsafe fn load512(from: *const Self, _: bool) -> [__m512; 2] {
        // SAFETY: the trait's contract.
        unsafe {
            let low = _mm256_loadu_si256(from.cast());
            let high = _mm256_loadu_si256(from.add(16).cast());
            [_mm512_cvtph_ps(low), _mm512_cvtph_ps(high)]
        }
    }
    #[inline(always)]
    unsafe fn store512(to: *mut Self, values: [__m512; 2], _: bool, streams: bool) {
        // SAFETY: the trait's contract.
        unsafe {
            const NEAREST: i32 = _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC;
            let low = _mm512_cvtps_ph::<NEAREST>(values[0]);
            let high = _mm512_cvtps_ph::<NEAREST>(values[1]);
            store_line(to.cast(), join(low, high), streams);
        }
    }
    #[inline(always)]
    unsafe fn load256(from: *const Self, _: bool) -> [__m256; 2] {
        // SAFETY: the trait's contract.
        unsafe {
            let (low, high) = (_mm_loadu_si128(from.cast()), _mm_loadu_si128(from.add(8).cast()));
            [_mm256_cvtph_ps(low), _mm256_cvtph_ps(high)]
        }
    }
    #[inline(always)]
    unsafe fn store256(to: *mut Self, values: [__m256; 2], _: bool, streams: bool) {
        // SAFETY: the trait's contract.
        unsafe {
            let low = _mm256_cvtps_ph::<_MM_FROUND_TO_NEAREST_INT>(values[0]);
            let high = _mm256_cvtps_ph::<_MM_FROUND_TO_NEAREST_INT>(values[1]);
            store_half_line(to.cast(), _mm256_set_m128i(high, low), streams);
        }
    }
}

/// Evaluates the canonical tree over an array: neighbours at distance 1, then 2, then 4. What has
/// no partner moves up unchanged, which is exactly how the tree treats a short right side.
macro_rules! fold_tree {
    ($values:ident, $n:ident, $add:ident) => {
        let mut step = 1;
        while step < $n {
            let mut i = 0;
            while i + step < $n {
                $values[i] = $add($values[i], $values[i + step]);
                i += 2 * step;
            }
            step *= 2;
        }
    };
}

macro_rules! by_count {
    ($f:ident::<$t:ident, $o:ident>($($arg:expr),*); $srcs:expr) => {
        match $srcs.len() {
            2 => $f::<$t, $o, 2>($($arg),*),
            3 => $f::<$t, $o, 3>($($arg),*),
            4 => $f::<$t, $o, 4>($($arg),*),
            5 => $f::<$t, $o, 5>($($arg),*),
            6 => $f::<$t, $o, 6>($($arg),*),
            7 => $f::<$t, $o, 7>($($arg),*),
            _ => $f::<$t, $o, 8>($($arg),*),
        }
    };
}

/// # Safety
/// As [`sum`], with AVX-512.
unsafe fn avx512<T: Wide, O: Wide>(dst: *mut O, srcs: &[*const u8], divide: Option<u32>, count: usize) {
    // SAFETY: the caller's promises are the callee's; the count selects the array's length.
    unsafe { by_count!(avx512_n::<T, O>(dst, srcs, divide, count); srcs) }
}

#[inline]
#[target_feature(enable = "avx512f")]
fn add_both(a: [__m512; 2], b: [__m512; 2]) -> [__m512; 2] {
    [_mm512_add_ps(a[0], b[0]), _mm512_add_ps(a[1], b[1])]
}

/// # Safety
/// As [`sum`], with AVX-512 and N sources.
#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
unsafe fn avx512_n<T: Wide, O: Wide, const N: usize>(
    dst: *mut O,
    srcs: &[*const u8],
    divide: Option<u32>,
    count: usize,
) {
    const STEP: usize = 32;
    let mut sources = [std::ptr::null::<T>(); N];
    for (source, src) in sources.iter_mut().zip(srcs) {
        *source = src.cast();
    }
    let nan = _mm512_castsi512_ps(_mm512_set1_epi32(0x7fc0_0000));
    let by = _mm512_set1_ps(divide.unwrap_or(1) as f32);
    let streams = count * size_of::<O>() >= STREAM_BYTES && (dst as usize).is_multiple_of(64);
    let in_order = TypeId::of::<T>() != TypeId::of::<O>();
    let whole = count / STEP * STEP;
    let mut at = 0;
    while at < whole {
        let mut values = [[_mm512_setzero_ps(); 2]; N];
        for (value, source) in values.iter_mut().zip(sources) {
            if size_of::<T>() == 2 {
                // These take more instructions per line, so the processor looks fewer lines ahead by itself.
                _mm_prefetch::<_MM_HINT_T0>(source.wrapping_add(at).wrapping_byte_add(PREFETCH_BYTES).cast());
            }
            // SAFETY: at + STEP <= count, the length of every source and of dst.
            *value = unsafe { T::load512(source.add(at), in_order) };
        }
        fold_tree!(values, N, add_both);
        let mut results = values[0];
        for value in &mut results {
            if divide.is_some() {
                *value = _mm512_div_ps(*value, by);
            }
            let unordered = _mm512_cmp_ps_mask::<_CMP_UNORD_Q>(*value, *value);
            *value = _mm512_mask_mov_ps(*value, unordered, nan);
        }
        // SAFETY: as above; dst is aligned if it streams.
        unsafe { O::store512(dst.add(at), results, in_order, streams) };
        at += STEP;
    }
    if streams {
        // Others learn of the output by ordinary stores, which streaming ones may not follow otherwise.
        _mm_sfence();
    }
    // SAFETY: the rest of the same memory.
    unsafe { rest::<T, O>(dst, srcs, divide, at, count) };
}

/// # Safety
/// As [`sum`], with AVX2 and F16C.
unsafe fn avx2<T: Wide, O: Wide>(dst: *mut O, srcs: &[*const u8], divide: Option<u32>, count: usize) {
    // SAFETY: the caller's promises are the callee's; the count selects the array's length.
    unsafe { by_count!(avx2_n::<T, O>(dst, srcs, divide, count); srcs) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn add_both_halves(a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
    [_mm256_add_ps(a[0], b[0]), _mm256_add_ps(a[1], b[1])]
}

/// # Safety
/// As [`sum`], with AVX2, F16C and N sources.
#[target_feature(enable = "avx2,f16c")]
unsafe fn avx2_n<T: Wide, O: Wide, const N: usize>(
    dst: *mut O,
    srcs: &[*const u8],
    divide: Option<u32>,
    count: usize,
) {
    const STEP: usize = 16;
    let sources: [*const T; N] = std::array::from_fn(|i| srcs[i].cast());
    let nan = _mm256_castsi256_ps(_mm256_set1_epi32(0x7fc0_0000));
    let by = _mm256_set1_ps(divide.unwrap_or(1) as f32);
    let streams = count * size_of::<O>() >= STREAM_BYTES && (dst as usize).is_multiple_of(64);
    let in_order = TypeId::of::<T>() != TypeId::of::<O>();
    let whole = count / STEP * STEP;
    let mut at = 0;
    while at < whole {
        let mut values = [[_mm256_setzero_ps(); 2]; N];
        for (value, source) in values.iter_mut().zip(sources) {
            // SAFETY: at + STEP <= count, the length of every source and of dst.
            *value = unsafe { T::load256(source.add(at), in_order) };
        }
        fold_tree!(values, N, add_both_halves);
        let mut results = values[0];
        for value in &mut results {
            if divide.is_some() {
                *value = _mm256_div_ps(*value, by);
            }
            let unordered = _mm256_cmp_ps::<_CMP_UNORD_Q>(*value, *value);
            *value = _mm256_blendv_ps(*value, nan, unordered);
        }
        // SAFETY: as above; dst is aligned if it streams.
        unsafe { O::store256(dst.add(at), results, in_order, streams) };
        at += STEP;
    }
    if streams {
        // As with 512 bits.
        _mm_sfence();
    }
    // SAFETY: the rest of the same memory.
    unsafe { rest::<T, O>(dst, srcs, divide, at, count) };
}

/// The elements from `at` on, fewer than a vector.
///
/// # Safety
/// As [`sum`]; at <= count.
unsafe fn rest<T: Wide, O: Wide>(
    dst: *mut O,
    srcs: &[*const u8],
    divide: Option<u32>,
    at: usize,
    count: usize,
) {
    if at == count {
        return;
    }
    let left: [*const u8; MOST] = std::array::from_fn(|i| match srcs.get(i) {
        // SAFETY: at <= count, inside every buffer.
        Some(src) => unsafe { src.cast::<T>().add(at).cast() },
        None => std::ptr::null(),
    });
    // SAFETY: as above; the slice holds as many sources as there are.
    unsafe { tree::run::<T, O>(ReduceOp::Sum, dst.add(at), &left[..srcs.len()], None, divide, count - at) };
}
