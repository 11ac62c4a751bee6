//! The choice of a call's route. It depends only on what NCCL requires to be equal on all ranks, and on the policy that
//! the ranks have agreed on.

use crate::nccl::{Comm, Input, NcclResult, Output, real};
use firefly_reduce::stream::Stream;
use firefly_reduce::stream::acceptance::{self, Accepted};
use firefly_reduce::{DType, Operation, ReduceError, ReduceOp};
use serde::{Deserialize, Serialize};
use std::ffi::c_int;

/// NCCL's `ncclUint8`.
pub(crate) const UINT8: c_int = 1;

/// The types by their `ncclDataType_t`. The 8-bit floats that follow them are left to NCCL.
const TYPES: [DType; 10] = {
    use DType::*;
    [I8, U8, I32, U32, I64, U64, F16, F32, F64, BF16]
};

fn dtype(datatype: c_int) -> Option<DType> {
    TYPES.get(usize::try_from(datatype).ok()?).copied()
}

/// The size of `count` elements.
pub(crate) fn bytes(count: usize, datatype: c_int) -> u64 {
    (count as u64).saturating_mul(dtype(datatype).map_or(1, DType::size) as u64)
}

/// The value of `FIREFLY_NCCL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    Auto,
    Ffreduce,
    Nccl,
    Verify,
}

impl Mode {
    pub(crate) fn from_env() -> Result<Self, ReduceError> {
        let parse = |text: &str| serde_json::from_value(text.into()).ok();
        setting("FIREFLY_NCCL", Self::Auto, "auto, ffreduce, nccl or verify", parse)
    }
}

/// A variable's value, or `default`.
pub(crate) fn setting<T>(
    name: &str,
    default: T,
    expected: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<T, ReduceError> {
    match std::env::var(name).as_deref() {
        Err(_) | Ok("") => Ok(default),
        Ok(text) => parse(text).ok_or_else(|| ReduceError::Invalid {
            detail: format!("{name} must be {expected}, not {text:?}"),
        }),
    }
}

/// The acceptance test's results for some hardware and this process's number of work queues, if ffreduce won in any.
pub(crate) fn measured_results(
    applies: impl Fn(&Accepted) -> bool,
    hardware: &str,
) -> Result<Vec<Accepted>, (Route, String)> {
    // With fewer queues, a stream that waits for ffreduce may hold back the kernels of other streams.
    let queues = std::env::var("CUDA_DEVICE_MAX_CONNECTIONS").unwrap_or_else(|_| "8".into());
    let mut results = acceptance::results().map_err(|error| (Route::NoThresholds, error.to_string()))?;
    results.retain(|result| result.queues == queues && applies(result));
    let measured = format!("{hardware} and CUDA_DEVICE_MAX_CONNECTIONS={queues}");
    if results.is_empty() {
        let cause = format!("no thresholds are stored for {measured}; run `python -m firefly.acceptance`");
        return Err((Route::NoThresholds, cause));
    }
    if results.iter().all(|result| result.min_bytes() == [None; 3]) {
        return Err((Route::Slower, format!("it was faster in the acceptance test with {measured}")));
    }
    Ok(results)
}

/// Where a call went, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Route {
    Ffreduce,
    Verified,
    BelowThreshold,
    AboveMeasured,
    Slower,
    NoThresholds,
    Forced,
    FirstCall,
    OtherOperation,
    Unsupported,
    Captured,
    Configured,
    OneRank,
    SeveralGpus,
    NonBlocking,
    NoOffer,
    UnknownVersion,
    Unavailable,
}

impl Route {
    /// The name of each value, in order. A trace event's name has at most 32 bytes.
    pub(crate) const NAMES: [&str; Self::Unavailable as usize + 1] = [
        "ffreduce",
        "both (verified)",
        "NCCL (below the threshold)",
        "NCCL (larger than measured)",
        "NCCL (ffreduce was slower)",
        "NCCL (no valid thresholds)",
        "NCCL (forced)",
        "NCCL (first collective)",
        "NCCL (other operation)",
        "NCCL (other type or reduction)",
        "NCCL (captured in a graph)",
        "NCCL (has a configuration)",
        "NCCL (one rank)",
        "NCCL (ranks share a process)",
        "NCCL (non-blocking communicator)",
        "NCCL (created in another way)",
        "NCCL (unknown version)",
        "NCCL (ffreduce cannot start)",
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    AllReduce,
    ReduceScatter,
    AllGather,
}

/// The arguments of a collective that ffreduce may take.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) kind: Kind,
    pub(crate) input: Input,
    pub(crate) output: Output,
    /// Elements, of one rank's block if there are blocks.
    pub(crate) count: usize,
    pub(crate) datatype: c_int,
    pub(crate) op: Option<c_int>,
    pub(crate) comm: Comm,
    pub(crate) stream: Stream,
}

impl Call {
    /// The size of the whole tensor.
    pub(crate) fn bytes(&self, ranks: u32) -> u64 {
        bytes(self.count, self.datatype).saturating_mul(if self.kind == Kind::AllReduce {
            1
        } else {
            ranks.into()
        })
    }

    /// The elements of the input and of the output.
    pub(crate) fn counts(&self, ranks: u32) -> (usize, usize) {
        let whole = |kind| if self.kind == kind { self.count * ranks as usize } else { self.count };
        (whole(Kind::ReduceScatter), whole(Kind::AllGather))
    }

    /// The same operation in ffreduce, if it has one.
    pub(crate) fn operation(&self) -> Option<(Operation, DType)> {
        let dtype = dtype(self.datatype)?;
        let op = || match self.op? {
            0 => Some(ReduceOp::Sum),
            1 => Some(ReduceOp::Product),
            // NCCL's minimum and maximum ignore a NaN, whereas ffreduce's return it.
            2 if !dtype.is_float() => Some(ReduceOp::Max),
            3 if !dtype.is_float() => Some(ReduceOp::Min),
            4 if dtype.is_float() => Some(ReduceOp::Avg),
            // The factor of a custom reduction may be in device memory.
            _ => None,
        };
        let operation = match self.kind {
            Kind::AllReduce => Operation::AllReduce(op()?),
            Kind::ReduceScatter => Operation::ReduceScatter(op()?),
            Kind::AllGather => Operation::AllGather,
        };
        Some((operation, dtype))
    }

    pub(crate) fn forward(&self) -> NcclResult {
        let Self { kind, input, output, count, datatype, op, comm, stream } = *self;
        let op = op.unwrap_or_default();
        match kind {
            Kind::AllReduce => real!(
                ncclAllReduce(
                    input: Input,
                    output: Output,
                    count: usize,
                    datatype: c_int,
                    op: c_int,
                    comm: Comm,
                    stream: Stream,
                )
            ),
            Kind::ReduceScatter => real!(
                ncclReduceScatter(
                    input: Input,
                    output: Output,
                    count: usize,
                    datatype: c_int,
                    op: c_int,
                    comm: Comm,
                    stream: Stream,
                )
            ),
            Kind::AllGather => real!(
                ncclAllGather(
                    input: Input,
                    output: Output,
                    count: usize,
                    datatype: c_int,
                    comm: Comm,
                    stream: Stream,
                )
            ),
        }
    }
}

/// The sizes of the calls that ffreduce takes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Thresholds {
    /// By [`Kind`].
    pub(crate) min_bytes: [Option<u64>; 3],
    pub(crate) max_bytes: u64,
}

impl std::fmt::Display for Thresholds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (name, min_bytes) in ["all-reduce", "reduce-scatter", "all-gather"].iter().zip(self.min_bytes) {
            match min_bytes {
                Some(bytes) => write!(f, "{name} on ffreduce from {bytes} bytes, ")?,
                None => write!(f, "{name} on NCCL, ")?,
            }
        }
        match self.max_bytes {
            u64::MAX => f.write_str("without an upper limit"),
            bytes => write!(f, "up to {bytes} bytes"),
        }
    }
}

impl Thresholds {
    /// The route of a call that is not captured.
    pub(crate) fn route(&self, call: &Call, ranks: u32) -> Route {
        match self.min_bytes[call.kind as usize] {
            None => Route::Slower,
            Some(min_bytes) if call.bytes(ranks) < min_bytes.max(1) => Route::BelowThreshold,
            Some(_) if call.bytes(ranks) > self.max_bytes => Route::AboveMeasured,
            Some(_) if call.operation().is_none() => Route::Unsupported,
            Some(_) => Route::Ffreduce,
        }
    }
}
