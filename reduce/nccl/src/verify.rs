//! The verification mode: a call runs on both routes, and the program gets NCCL's result.

use crate::agreement::await_stream;
use crate::communicator::{Communicator, Group};
use crate::policy::{Call, Kind};
use firefly_reduce::stream::cuda::Allocation;
use firefly_reduce::{DType, ReduceError};
use std::sync::Arc;

pub(crate) struct Verification {
    call: Call,
    dtype: DType,
    bytes: usize,
    /// ffreduce's result.
    copy: Allocation,
}

impl Verification {
    /// Enqueues ffreduce first, because NCCL may overwrite the input.
    pub(crate) fn start(
        communicator: &Arc<Communicator>,
        group: &Group,
        call: &Call,
    ) -> Result<Self, ReduceError> {
        let (_, dtype) = call.operation().expect("routed only if it has one");
        let bytes = call.counts(communicator.size).1 * dtype.size();
        let copy = group.gpu.allocate(bytes, call.stream)?;
        communicator.enqueue(group, &Call { output: copy.as_ptr().cast(), ..*call })?;
        // NCCL reports an error of this call again at the end of the batch.
        call.forward();
        Ok(Self { call: *call, dtype, bytes, copy })
    }

    /// Waits for both results.
    pub(crate) fn compare(&self, communicator: &Communicator, group: &Group) -> Result<(), ReduceError> {
        let Self { call, dtype, bytes, .. } = *self;
        await_stream(communicator, &group.gpu, call.stream, None)?;
        let read = |from: *const u8| {
            let mut host = vec![0; bytes];
            // SAFETY: both results have this size.
            unsafe { group.gpu.copy(host.as_mut_ptr(), from, bytes, call.stream) }.map(|()| host)
        };
        let ranks = if call.kind == Kind::AllGather { 0 } else { communicator.size };
        let (expected, actual) = (read(call.output.cast())?, read(self.copy.as_ptr())?);
        let Some(index) = difference(&expected, &actual, dtype, ranks) else { return Ok(()) };
        let bits = |all: &[u8]| {
            let element = all[index * dtype.size()..][..dtype.size()].iter();
            element.rfold(0u64, |bits, &byte| bits << 8 | u64::from(byte))
        };
        let (operation, _) = call.operation().expect("routed only if it has one");
        let detail = format!(
            "verification of {operation:?} failed on rank {}: element {index} of {} ({dtype}) is {:#x} with NCCL, but \
             {:#x} with ffreduce. Use the route nccl, and report this",
            communicator.rank,
            bytes / dtype.size(),
            bits(&expected),
            bits(&actual)
        );
        Err(ReduceError::Mismatch { detail })
    }
}

/// The first element that differs by more than `roundings` rounding errors of the largest one can explain.
fn difference(expected: &[u8], actual: &[u8], dtype: DType, roundings: u32) -> Option<usize> {
    let (epsilon, value): (f64, fn(&[u8]) -> f64) = match dtype {
        DType::BF16 => (half::bf16::EPSILON.into(), |bytes| half::bf16::from_le_bytes(array(bytes)).into()),
        DType::F16 => (half::f16::EPSILON.into(), |bytes| half::f16::from_le_bytes(array(bytes)).into()),
        DType::F32 => (f32::EPSILON.into(), |bytes| f32::from_le_bytes(array(bytes)).into()),
        DType::F64 => (f64::EPSILON, |bytes| f64::from_le_bytes(array(bytes))),
        _ => (0.0, |_| 0.0),
    };
    let [expected, actual] = [expected, actual].map(|bytes| bytes.chunks(dtype.size()));
    let largest = expected
        .clone()
        .map(|bytes| value(bytes).abs())
        .filter(|value| value.is_finite())
        .fold(0.0, f64::max);
    // Partial sums may be larger than any result.
    let tolerance = 4.0 * f64::from(roundings) * epsilon;
    // NCCL's 16-bit partial sums can overflow where ffreduce's do not.
    let is_close =
        |a: f64, b: f64| tolerance > 0.0 && (!a.is_finite() || (a - b).abs() <= tolerance * largest);
    expected.zip(actual).position(|(a, b)| a != b && !is_close(value(a), value(b)))
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.try_into().expect("one element")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_errors_pass_and_wrong_elements_do_not() {
        let bytes = |values: [f32; 3]| values.map(f32::to_le_bytes).concat();
        let compare =
            |actual, dtype, roundings| difference(&bytes([1.0, 0.0, 8.0]), &bytes(actual), dtype, roundings);
        assert_eq!(compare([1.0, 1e-6, 8.0], DType::F32, 2), None);
        assert_eq!(compare([1.0, 1e-6, 8.0], DType::F32, 0), Some(1));
        assert_eq!(compare([1.0, 1e-6, 8.0], DType::I32, 2), Some(1));
        assert_eq!(compare([1.0, 0.0, 8.01], DType::F32, 2), Some(2));
        assert_eq!(compare([f32::NAN, 0.0, 8.0], DType::F32, 2), Some(0));
    }
}
