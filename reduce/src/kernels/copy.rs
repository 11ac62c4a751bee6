//! Copies between tensors and staging slots.
//!
//! The C library's copy suits the processor best. But it never writes a piece past the caches, because it judges by the
//! size of one call, not of the message.

use super::Tier;
use crate::traffic;

/// Copies `len` bytes. `streams`: past the caches, for what is larger than they are.
///
/// # Safety
/// As [`std::ptr::copy_nonoverlapping`] of bytes; the machine has `tier`.
pub(crate) unsafe fn copy(tier: Tier, src: *const u8, dst: *mut u8, len: usize, streams: bool) {
    if tier == Tier::Counting {
        return;
    }
    traffic::count(len, len);
    #[cfg(target_arch = "x86_64")]
    if streams && len >= x86::STEP {
        match tier {
            // SAFETY: the caller's promises are the callee's.
            Tier::Avx512 => return unsafe { x86::avx512(src, dst, len) },
            // SAFETY: as above.
            Tier::Avx2 => return unsafe { x86::avx2(src, dst, len) },
            Tier::Portable | Tier::Counting => {}
        }
    }
    let _ = streams;
    // SAFETY: the caller's promise.
    unsafe { std::ptr::copy_nonoverlapping(src, dst, len) }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;

    const LINE: usize = 64;
    pub(super) const STEP: usize = 4 * LINE;

    macro_rules! streaming_copy {
        ($name:ident, $features:literal, $vector:ty, $load:ident, $stream:ident) => {
            /// # Safety
            /// As [`super::copy`], with these features.
            #[target_feature(enable = $features)]
            pub(super) unsafe fn $name(src: *const u8, dst: *mut u8, len: usize) {
                const WIDTH: usize = size_of::<$vector>();
                let head = dst.align_offset(LINE).min(len);
                // SAFETY: head <= len.
                let (src, dst, len) = unsafe {
                    std::ptr::copy_nonoverlapping(src, dst, head);
                    (src.add(head), dst.add(head), len - head)
                };
                let mut at = 0;
                while at + STEP <= len {
                    // SAFETY: STEP bytes from `at` on lie in both; dst + at is a multiple of LINE.
                    unsafe {
                        let (from, to) = (src.add(at), dst.add(at));
                        let values: [$vector; STEP / WIDTH] =
                            std::array::from_fn(|i| $load(from.add(i * WIDTH).cast()));
                        for (i, value) in values.into_iter().enumerate() {
                            $stream(to.add(i * WIDTH).cast(), value);
                        }
                    }
                    at += STEP;
                }
                // Others may learn by an ordinary store that the copy is there.
                _mm_sfence();
                // SAFETY: the rest of the same memory.
                unsafe { std::ptr::copy_nonoverlapping(src.add(at), dst.add(at), len - at) };
            }
        };
    }

    streaming_copy!(avx512, "avx512f", __m512i, _mm512_loadu_si512, _mm512_stream_si512);
    streaming_copy!(avx2, "avx2", __m256i, _mm256_loadu_si256, _mm256_stream_si256);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_copied_and_none_beside() {
        let source: Vec<u8> = (0..4096u32).map(|i| (i % 251) as u8 + 1).collect();
        for tier in [Tier::Portable, Tier::Avx2, Tier::Avx512].into_iter().filter(|t| *t <= Tier::best()) {
            for (from, to) in [(0, 0), (0, 1), (3, 64), (7, 63), (64, 17)] {
                for len in [0, 1, 63, 64, 255, 256, 257, 319, 320, 1000, 4000] {
                    for streams in [false, true] {
                        let mut target = vec![0u8; 4200];
                        // SAFETY: from + len <= 4096 and to + len <= 4200.
                        unsafe {
                            copy(tier, source.as_ptr().add(from), target.as_mut_ptr().add(to), len, streams)
                        };
                        let what = format!("{tier:?}, {len} bytes from {from} to {to}, streams: {streams}");
                        assert_eq!(target[to..to + len], source[from..from + len], "{what}");
                        assert!(target[..to].iter().chain(&target[to + len..]).all(|&b| b == 0), "{what}");
                    }
                }
            }
        }
    }
}
