//! `libffnccl.so`: preloaded in front of NCCL, it gives large collectives to ffreduce and forwards everything else.
//!
//! Communicators stay NCCL's own. This file has the exported functions, whose contracts are those of `nccl.h`.

#![allow(non_snake_case, clippy::missing_safety_doc, reason = "NCCL's names and contracts")]

mod agreement;
mod batch;
mod communicator;
mod log;
mod nccl;
mod offer;
mod policy;
mod report;
mod verify;

use communicator::Communicator;
use firefly_reduce::stream::Stream;
use nccl::{Comm, Input, NcclResult, Output, SUCCESS, real};
use offer::UniqueId;
use policy::{Call, Kind, Route};
use std::ffi::{c_char, c_int, c_void};

/// A `const ncclCollConfig_t *`.
type Config = *const c_void;

/// NCCL's `NCCL_SHRINK_ABORT`.
const SHRINK_ABORT: c_int = 1;

/// Exports calls that always go to NCCL. They are wrapped to keep their order with a communicator's other calls.
macro_rules! forwarded {
    ($([$plain:ident $($configured:ident)?] $arguments:tt $count:ident $datatype:ident;)*) => {$(
        forwarded!(@one $plain $arguments $count $datatype);
        $(forwarded!(@one $configured $arguments $count $datatype config);)?
    )*};
    (@one $name:ident ($($argument:ident: $type:ty),*) $count:ident $datatype:ident $($config:ident)?) => {
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type,)* comm: Comm, stream: Stream $(, $config: Config)?) -> NcclResult {
            batch::forward((Route::OtherOperation, policy::bytes($count, $datatype)), comm, stream, || {
                real!($name($($argument: $type,)* comm: Comm, stream: Stream $(, $config: Config)?))
            })
        }
    };
}

forwarded! {
    [ncclBcast] (buffer: Output, count: usize, datatype: c_int, root: c_int) count datatype;
    [ncclBroadcast ncclBroadcastConfig] (input: Input, output: Output, count: usize, datatype: c_int, root: c_int) count datatype;
    [ncclReduce ncclReduceConfig] (input: Input, output: Output, count: usize, datatype: c_int, op: c_int, root: c_int) count datatype;
    [ncclAlltoAll ncclAlltoAllConfig] (input: Input, output: Output, count: usize, datatype: c_int) count datatype;
    [ncclGather ncclGatherConfig] (input: Input, output: Output, count: usize, datatype: c_int, root: c_int) count datatype;
    [ncclScatter ncclScatterConfig] (input: Input, output: Output, count: usize, datatype: c_int, root: c_int) count datatype;
    [ncclSend] (input: Input, count: usize, datatype: c_int, peer: c_int) count datatype;
    [ncclRecv] (output: Output, count: usize, datatype: c_int, peer: c_int) count datatype;
}

/// Exports the collectives that ffreduce may take. A configuration tunes NCCL, and all ranks must pass the same one.
macro_rules! routed {
    ($($kind:ident: $plain:ident | $configured:ident($($op:ident)?);)*) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $plain(
            input: Input, output: Output, count: usize, datatype: c_int, $($op: c_int,)? comm: Comm, stream: Stream,
        ) -> NcclResult {
            let op = None$(.or(Some($op)))?;
            batch::collective(Call { kind: Kind::$kind, input, output, count, datatype, op, comm, stream })
        }

        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $configured(
            input: Input, output: Output, count: usize, datatype: c_int, $($op: c_int,)? comm: Comm, stream: Stream,
            config: Config,
        ) -> NcclResult {
            if config.is_null() {
                // SAFETY: the contract is the same.
                return unsafe { $plain(input, output, count, datatype, $($op,)? comm, stream) };
            }
            batch::forward((Route::Configured, policy::bytes(count, datatype)), comm, stream, || real!($configured(
                input: Input, output: Output, count: usize, datatype: c_int, $($op: c_int,)? comm: Comm, stream: Stream,
                config: Config
            )))
        }
    )*};
}

routed! {
    AllReduce: ncclAllReduce | ncclAllReduceConfig(op);
    ReduceScatter: ncclReduceScatter | ncclReduceScatterConfig(op);
    AllGather: ncclAllGather | ncclAllGatherConfig();
}

/// Exports the calls that create a communicator in the argument `new`, which gets an offer from their other arguments.
macro_rules! creating {
    ($($name:ident($($argument:ident: $type:ty),*) $new:ident = $offer:expr;)*) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> NcclResult {
            let (offer, result) = ($offer, real!($name($($argument: $type),*)));
            // SAFETY: the pointer is this call's output.
            unsafe { batch::created(result, $new, offer) }
        }
    )*};
}

creating! {
    ncclCommInitRank(new: *mut Comm, size: c_int, id: UniqueId, rank: c_int) new = id.offer();
    ncclCommInitRankConfig(new: *mut Comm, size: c_int, id: UniqueId, rank: c_int, config: Output) new = id.offer();
    ncclCommInitRankScalable(new: *mut Comm, size: c_int, rank: c_int, count: c_int, ids: *const UniqueId, config: Output)
        // SAFETY: all ranks pass the same list, which has at least one ID.
        new = unsafe { ids.as_ref() }.map_or(Err(Route::NoOffer), UniqueId::offer);
    ncclCommSplit(comm: Comm, color: c_int, key: c_int, new: *mut Comm, config: Output) new = offer::of(comm);
    ncclCommShrink(comm: Comm, excluded: *mut c_int, count: c_int, new: *mut Comm, config: Output, flags: c_int) new = {
        if flags & SHRINK_ABORT != 0 {
            Communicator::close(comm);
        }
        offer::of(comm)
    };
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclGetUniqueId(id: *mut UniqueId) -> NcclResult {
    let result = real!(ncclGetUniqueId(id: *mut UniqueId));
    if result == SUCCESS && !nccl::is_nested() {
        // SAFETY: NCCL has just written it.
        unsafe { &mut *id }.add_offer();
    }
    result
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGroupStart() -> NcclResult {
    batch::start()
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclGroupEnd() -> NcclResult {
    batch::end()
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclGroupSimulateEnd(info: Output) -> NcclResult {
    batch::end_simulated();
    real!(ncclGroupSimulateEnd(info: Output))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommGetAsyncError(comm: Comm, error: *mut NcclResult) -> NcclResult {
    let found = Communicator::find(comm).filter(|_| !nccl::is_nested());
    // SAFETY: the pointer is null or valid.
    match (found.and_then(|found| found.poll_failure()), unsafe { error.as_mut() }) {
        (Some(code), Some(error)) => {
            *error = code;
            SUCCESS
        }
        _ => real!(ncclCommGetAsyncError(comm: Comm, error: *mut NcclResult)),
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclGetLastError(comm: Comm) -> *const c_char {
    report::failure().map_or_else(|| nccl::last_error(comm), |text| text.as_ptr())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommFinalize(comm: Comm) -> NcclResult {
    Communicator::find(comm)
        .and_then(|found| found.flush())
        .unwrap_or_else(|| real!(ncclCommFinalize(comm: Comm)))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommDestroy(comm: Comm) -> NcclResult {
    if let Some(code) = Communicator::find(comm).and_then(|found| found.flush()) {
        return code;
    }
    Communicator::close(comm);
    offer::forget(comm);
    real!(ncclCommDestroy(comm: Comm))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommAbort(comm: Comm) -> NcclResult {
    Communicator::close(comm);
    offer::forget(comm);
    real!(ncclCommAbort(comm: Comm))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclCommRevoke(comm: Comm, flags: c_int) -> NcclResult {
    Communicator::close(comm);
    real!(ncclCommRevoke(comm: Comm, flags: c_int))
}

/// The error of this process's first failed collective, or null. Firefly's checkpoints refuse to save after one.
#[unsafe(no_mangle)]
pub extern "C" fn ffnccl_failure() -> *const c_char {
    report::failure().map_or(std::ptr::null(), |text| text.as_ptr())
}

/// Forgets the failed collective, after the program has restored its state.
#[unsafe(no_mangle)]
pub extern "C" fn ffnccl_clear_failure() {
    report::clear_failure();
}

/// The bytes of the calls that ffreduce has taken in this process.
#[unsafe(no_mangle)]
pub extern "C" fn ffnccl_routed_bytes() -> u64 {
    report::routed_bytes()
}

extern "C" fn at_exit() {
    if report::is_forked() {
        return;
    }
    Communicator::leave_all();
    report::summarize();
}

#[used]
#[unsafe(link_section = ".fini_array")]
static AT_EXIT: extern "C" fn() = at_exit;
