//! The real NCCL. It is never loaded from here: the program chooses which one it uses.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::RangeInclusive;
use std::sync::OnceLock;

pub(crate) type NcclResult = c_int;
pub(crate) type Input = *const c_void;
pub(crate) type Output = *mut c_void;

/// An `ncclComm_t`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub struct Comm(pub(crate) usize);

pub(crate) const SUCCESS: NcclResult = 0;
pub(crate) const SYSTEM_ERROR: NcclResult = 2;
pub(crate) const INVALID_USAGE: NcclResult = 5;
pub(crate) const REMOTE_ERROR: NcclResult = 6;
pub(crate) const IN_PROGRESS: NcclResult = 7;

/// A non-blocking communicator may still be working on a call that it has accepted.
pub(crate) fn is_success(result: NcclResult) -> bool {
    result == SUCCESS || result == IN_PROGRESS
}

/// The versions whose headers `python/tests/test_nccl_library.py` compares with this library.
pub(crate) const KNOWN_VERSIONS: RangeInclusive<c_int> = 21800..=23299;

thread_local! {
    static IN_NCCL: Cell<bool> = const { Cell::new(false) };
}

/// Whether NCCL itself is the caller. It calls some of its exported functions, which leads to this library.
pub(crate) fn is_nested() -> bool {
    IN_NCCL.get()
}

pub(crate) fn enter(call: impl FnOnce() -> NcclResult) -> NcclResult {
    let outer = IN_NCCL.replace(true);
    let result = call();
    IN_NCCL.set(outer);
    result
}

/// Calls NCCL's function of this name with these variables.
macro_rules! real {
    ($name:ident($($argument:ident: $type:ty),* $(,)?)) => {{
        type Function = unsafe extern "C" fn($($type),*) -> $crate::nccl::NcclResult;
        static ADDRESS: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
        match $crate::nccl::symbol(&ADDRESS, stringify!($name)) {
            // SAFETY: the signature is that of `nccl.h`, and the arguments are valid for it.
            Some(address) => $crate::nccl::enter(|| unsafe {
                std::mem::transmute::<usize, Function>(address)($($argument),*)
            }),
            None => $crate::nccl::INVALID_USAGE,
        }
    }};
}
pub(crate) use real;

fn loaded_objects() -> Vec<CString> {
    unsafe extern "C" fn add(info: *mut libc::dl_phdr_info, _: usize, names: *mut c_void) -> c_int {
        // SAFETY: the loader passes a valid entry, and `names` is the list below.
        unsafe { (*names.cast::<Vec<CString>>()).push(CStr::from_ptr((*info).dlpi_name).to_owned()) };
        0
    }
    let mut names = Vec::<CString>::new();
    // SAFETY: the callback uses the list only during the call.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut names).cast()) };
    names
}

/// The handle of a library that is loaded already, or null.
fn loaded(name: &CStr) -> *mut c_void {
    // SAFETY: nothing is loaded, so no code runs.
    unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD) }
}

/// The first object that defines `ncclGetVersion`, which this library does not. `RTLD_NEXT` would miss the NCCL of a
/// Python extension, whose symbols are not global.
fn find_library() -> Option<usize> {
    loaded_objects().iter().map(|name| loaded(name)).filter(|handle| !handle.is_null()).find_map(|handle| {
        // SAFETY: the handle is open, and `dladdr` fills the structure if it succeeds.
        unsafe {
            let mut info: libc::Dl_info = std::mem::zeroed();
            let found = libc::dladdr(libc::dlsym(handle, c"ncclGetVersion".as_ptr()), &raw mut info) != 0;
            let library = if found { loaded(CStr::from_ptr(info.dli_fname)) } else { std::ptr::null_mut() };
            (!library.is_null()).then_some(library as usize)
        }
    })
}

/// Keeps a result only if there is one, because the program may load NCCL later.
fn cached(cache: &OnceLock<usize>, find: impl FnOnce() -> Option<usize>) -> Option<usize> {
    cache.get().copied().or_else(|| find().map(|found| *cache.get_or_init(|| found)))
}

/// The address of one of NCCL's functions.
pub(crate) fn symbol(cache: &OnceLock<usize>, name: &str) -> Option<usize> {
    static LIBRARY: OnceLock<usize> = OnceLock::new();
    let address = cached(cache, || {
        let (library, name) = (cached(&LIBRARY, find_library)?, CString::new(name).ok()?);
        // SAFETY: the handle is never closed.
        let address = unsafe { libc::dlsym(library as *mut c_void, name.as_ptr()) };
        (!address.is_null()).then_some(address as usize)
    });
    if address.is_none() {
        crate::log::log_once(format!(
            "cannot forward {name}: no loaded NCCL has it; link the program with a newer NCCL"
        ));
    }
    address
}

pub(crate) fn last_error(comm: Comm) -> *const c_char {
    type Function = unsafe extern "C" fn(Comm) -> *const c_char;
    static ADDRESS: OnceLock<usize> = OnceLock::new();
    // SAFETY: the signature is that of `nccl.h`.
    let call = |address| unsafe { std::mem::transmute::<usize, Function>(address)(comm) };
    symbol(&ADDRESS, "ncclGetLastError").map_or(c"".as_ptr(), call)
}

/// The output of a query, if it succeeds.
fn query(call: impl FnOnce(*mut c_int) -> NcclResult) -> Option<c_int> {
    let mut value = 0;
    (call(&raw mut value) == SUCCESS).then_some(value)
}

pub(crate) fn version() -> Option<c_int> {
    query(|out| real!(ncclGetVersion(out: *mut c_int)))
}

impl Comm {
    /// This rank, the number of ranks, and the CUDA device.
    pub(crate) fn describe(self) -> Option<(u32, u32, c_int)> {
        let comm = self;
        Some((
            query(|out| real!(ncclCommUserRank(comm: Comm, out: *mut c_int)))? as u32,
            query(|out| real!(ncclCommCount(comm: Comm, out: *mut c_int)))? as u32,
            query(|out| real!(ncclCommCuDevice(comm: Comm, out: *mut c_int)))?,
        ))
    }

    /// NCCL's own state of the communicator.
    pub(crate) fn state(self) -> NcclResult {
        let comm = self;
        query(|out| real!(ncclCommGetAsyncError(comm: Comm, out: *mut c_int))).unwrap_or(INVALID_USAGE)
    }
}
