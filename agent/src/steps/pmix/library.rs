//! The server interface of the PMIx library, which is loaded at run time.
//!
//! The declarations follow `pmix_common.h` and `pmix_server.h`. `tests/slurm/mpi/abi.c` compares them with the headers.

use libloading::os::unix::{Library as SharedObject, RTLD_GLOBAL, RTLD_NOW};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};

/// The variable that names the library, if it is not the system's.
const LIBRARY_VARIABLE: &str = "FIREFLY_PMIX_LIBRARY";

pub(super) type Status = c_int;
pub(super) const SUCCESS: Status = 0;
pub(super) const NOT_FOUND: Status = -46;
pub(super) const NOT_SUPPORTED: Status = -47;
/// The operation is complete, and its callback is not called.
pub(super) const COMPLETED: Status = -157;
pub(super) const ALL_RANKS: u32 = u32::MAX - 1;

/// `pmix_proc_t`.
#[repr(C)]
pub(super) struct Proc {
    namespace: [u8; 256],
    pub(super) rank: u32,
}

impl Proc {
    fn new(namespace: &str, rank: u32) -> Self {
        Self { namespace: padded(namespace), rank }
    }

    pub(super) fn is_in(&self, namespace: &str) -> bool {
        CStr::from_bytes_until_nul(&self.namespace).is_ok_and(|own| own.to_bytes() == namespace.as_bytes())
    }
}

fn padded<const N: usize>(text: &str) -> [u8; N] {
    std::array::from_fn(|at| text.as_bytes().get(at).copied().filter(|_| at + 1 < N).unwrap_or(0))
}

/// `pmix_info_t`.
#[repr(C)]
struct RawInfo {
    key: [u8; 512],
    flags: u32,
    value: RawValue,
}

/// `pmix_value_t`.
#[repr(C)]
struct RawValue {
    kind: u16,
    data: RawData,
}

#[repr(C)]
union RawData {
    flag: bool,
    uint16: u16,
    uint32: u32,
    pointer: *const c_void,
    padding: [u64; 3],
}

/// `pmix_data_array_t`.
#[repr(C)]
struct RawArray {
    kind: u16,
    size: usize,
    array: *const RawInfo,
}

const _: () = assert!(size_of::<Proc>() == 260 && size_of::<RawInfo>() == 552 && size_of::<RawArray>() == 24);

pub(super) enum Value {
    Flag(bool),
    Text(String),
    U16(u16),
    U32(u32),
    Rank(u32),
    Infos(Vec<Info>),
}

pub(super) type Info = (&'static str, Value);

/// The result is never freed, because the library may keep pointers into it, and a server describes only one step.
fn leak(infos: Vec<Info>) -> &'static mut [RawInfo] {
    let raw = |(key, value): Info| {
        let mut data = RawData { padding: [0; 3] };
        let kind;
        match value {
            Value::Flag(flag) => (kind, data.flag) = (1, flag),
            Value::Text(text) => {
                (kind, data.pointer) =
                    (3, CString::new(text).unwrap_or_default().into_raw().cast_const().cast());
            }
            Value::U16(number) => (kind, data.uint16) = (13, number),
            Value::U32(number) => (kind, data.uint32) = (14, number),
            Value::Rank(rank) => (kind, data.uint32) = (40, rank),
            Value::Infos(infos) => {
                let infos = leak(infos);
                let array = Box::new(RawArray { kind: 24, size: infos.len(), array: infos.as_ptr() });
                (kind, data.pointer) = (39, Box::into_raw(array).cast_const().cast());
            }
        }
        RawInfo { key: padded(key), flags: 0, value: RawValue { kind, data } }
    };
    infos.into_iter().map(raw).collect::<Vec<_>>().leak()
}

/// A pointer that this program only passes on.
pub(super) type Opaque = *mut c_void;
/// `pmix_modex_cbfunc_t`.
pub(super) type DataCallback =
    unsafe extern "C" fn(Status, *const u8, usize, Opaque, unsafe extern "C" fn(Opaque), Opaque);
/// `pmix_op_cbfunc_t`.
pub(super) type DoneCallback = Option<unsafe extern "C" fn(Status, Opaque)>;
/// `pmix_dmodex_response_fn_t`.
pub(super) type ServedCallback = unsafe extern "C" fn(Status, *const u8, usize, Opaque);

/// `pmix_server_module_t`: the functions that the library calls, on a thread of its own.
#[repr(C)]
pub(super) struct Callbacks {
    pub(super) connected: unsafe extern "C" fn(*const Proc, Opaque, Opaque, Opaque) -> Status,
    pub(super) finalized: unsafe extern "C" fn(*const Proc, Opaque, Opaque, Opaque) -> Status,
    pub(super) abort: unsafe extern "C" fn(
        *const Proc,
        Opaque,
        c_int,
        *const c_char,
        Opaque,
        usize,
        DoneCallback,
        Opaque,
    ) -> Status,
    pub(super) fence: unsafe extern "C" fn(
        *const Proc,
        usize,
        Opaque,
        usize,
        *const u8,
        usize,
        DataCallback,
        Opaque,
    ) -> Status,
    pub(super) fetch: unsafe extern "C" fn(*const Proc, Opaque, usize, DataCallback, Opaque) -> Status,
    /// Null for the functions from `publish` to `allocate`.
    pub(super) unsupported: [usize; 14],
    pub(super) job_control:
        unsafe extern "C" fn(Opaque, Opaque, usize, Opaque, usize, Opaque, Opaque) -> Status,
    /// Null for the later functions, including those that future releases add.
    pub(super) reserved: [usize; 44],
}

pub(super) struct Library(SharedObject);

/// Calls a function of the library, and turns its status into a `Result`.
macro_rules! call {
    ($library:expr, $name:literal $(, $argument:expr => $kind:ty)*) => {
        match $library.0.get::<unsafe extern "C" fn($($kind),*) -> Status>(concat!($name, "\0").as_bytes()) {
            Ok(function) => match function($($argument),*) {
                SUCCESS | COMPLETED => Ok(()),
                status => Err(format!("{} failed with PMIx status {status}", $name)),
            },
            Err(_) => Err(format!("the PMIx library has no function {}", $name)),
        }
    };
}

impl Library {
    /// Whether the user has named a library, and so expects it to load.
    pub(super) fn is_chosen() -> bool {
        std::env::var_os(LIBRARY_VARIABLE).is_some()
    }

    pub(super) fn load() -> Result<Self, String> {
        let name = std::env::var(LIBRARY_VARIABLE).unwrap_or_else(|_| "libpmix.so.2".into());
        // SAFETY: this process runs as the job's user, who chooses the library. Its plugins need its symbols.
        let loaded = unsafe { SharedObject::open(Some(name.as_str()), RTLD_NOW | RTLD_GLOBAL) };
        loaded.map(Self).map_err(|error| {
            let cause =
                std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            format!(
                "cannot load the PMIx library: {cause}; install it on every node (libpmix2 or pmix), name it in \
                 {LIBRARY_VARIABLE}, or use --mpi=none if the program does not use MPI"
            )
        })
    }

    pub(super) fn start_server(&self, callbacks: &'static Callbacks, infos: Vec<Info>) -> Result<(), String> {
        let infos = leak(infos);
        // SAFETY: the signature is that of the header, and all arguments live forever.
        unsafe {
            call!(self, "PMIx_server_init", callbacks => *const Callbacks, infos.as_mut_ptr() => *mut RawInfo, infos.len() => usize)
        }
    }

    pub(super) fn register_step(
        &self,
        namespace: &str,
        local_tasks: usize,
        infos: Vec<Info>,
    ) -> Result<(), String> {
        let (name, infos) = (padded::<256>(namespace), leak(infos));
        let count = c_int::try_from(local_tasks).unwrap_or(c_int::MAX);
        // SAFETY: the signature is that of the header. Without a callback, the call blocks until it is complete.
        unsafe {
            call!(self, "PMIx_server_register_nspace", name.as_ptr() => *const u8, count => c_int,
                infos.as_mut_ptr() => *mut RawInfo, infos.len() => usize, null_mut() => Opaque, null_mut() => Opaque)
        }
    }

    /// Admits a task of this process's user, and returns the variables with which it finds the server.
    pub(super) fn register_task(
        &self,
        namespace: &str,
        task: u32,
    ) -> Result<BTreeMap<String, String>, String> {
        let process = Proc::new(namespace, task);
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let mut list: *const *const c_char = null();
        // SAFETY: the signatures are those of the header, and both calls block. The second returns an array of strings
        // that ends with a null pointer.
        unsafe {
            call!(self, "PMIx_server_register_client", &raw const process => *const Proc, uid => libc::uid_t,
                gid => libc::gid_t, null_mut() => Opaque, null_mut() => Opaque, null_mut() => Opaque)?;
            call!(self, "PMIx_server_setup_fork", &raw const process => *const Proc, &raw mut list => *mut *const *const c_char)?;
            let entries = (0..)
                .map_while(|at| (!list.is_null()).then(|| *list.add(at)).filter(|entry| !entry.is_null()));
            let pairs = entries.filter_map(|entry| CStr::from_ptr(entry).to_str().ok()?.split_once('='));
            Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
        }
    }

    /// Requests a local task's data. After a success, the library calls `callback` with `context` once.
    pub(super) fn request_data(
        &self,
        namespace: &str,
        task: u32,
        callback: ServedCallback,
        context: Opaque,
    ) -> Result<(), String> {
        let process = Proc::new(namespace, task);
        // SAFETY: the signature is that of the header, and the library copies `process`.
        unsafe {
            call!(self, "PMIx_server_dmodex_request", &raw const process => *const Proc, callback => ServedCallback, context => Opaque)
        }
    }

    /// This also removes the files that the tasks have registered, such as Open MPI's shared memory.
    pub(super) fn stop_server(&self) -> Result<(), String> {
        // SAFETY: the signature is that of the header.
        unsafe { call!(self, "PMIx_server_finalize") }
    }
}
