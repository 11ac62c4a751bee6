//! The choice of a call's route. It depends only on what NCCL requires to be equal on all ranks, and on the policy that
//! the ranks have agreed on.

use crate::nccl::{Comm, Input, NcclResult, Output, real};
use firefly_reduce::stream::Stream;
use firefly_reduce::{DType, Operation, ReduceOp};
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

/// Where a call went, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Route {
    Ffreduce,
    Verified,
    BelowThreshold,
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
    UnknownVersion,
    Unavailable,
}

impl Route {
    /// The name of each value, in order. A trace event's name has at most 32 bytes.
    pub(crate) const NAMES: [&str; Self::Unavailable as usize + 1] = [
        "ffreduce",
        "both (verified)",
        "NCCL (below the threshold)",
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
            2 => Some(ReduceOp::Max),
            3 => Some(ReduceOp::Min),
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

/// By [`Kind`]: the size from which ffreduce takes a call.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Thresholds(pub(crate) [Option<u64>; 3]);

impl Thresholds {
    /// The route of a call that is not captured.
    pub(crate) fn route(&self, call: &Call, ranks: u32) -> Route {
        match self.0[call.kind as usize] {
            None => Route::Slower,
            Some(min_bytes) if call.bytes(ranks) < min_bytes.max(1) => Route::BelowThreshold,
            Some(_) if call.operation().is_none() => Route::Unsupported,
            Some(_) => Route::Ffreduce,
        }
    }
}
