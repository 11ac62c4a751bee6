//! The CUDA driver, loaded at run time. The declarations follow `cuda.h`.

use super::{Command, Driver, EVENTS, Flag, Lane, Stream};
use crate::{DeviceMemory, ReduceError};
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::LazyLock;

type CuResult = c_int;
/// A context, an event or a device address.
type Object = usize;

const NOT_READY: CuResult = 600;
const STREAM_NON_BLOCKING: c_uint = 1;
const EVENT_DISABLE_TIMING: c_uint = 2;
const REGISTER_PORTABLE_AND_MAPPED: c_uint = 1 | 2;
const CAPTURE_MODE_RELAXED: c_int = 2;
const PAGE_BYTES: usize = 4096;

macro_rules! driver_api {
    ($($name:ident($($argument:ty),*);)*) => {
        #[expect(non_snake_case, reason = "the driver's names")]
        struct Api {
            $($name: unsafe extern "C" fn($($argument),*) -> CuResult,)*
            _library: libloading::Library,
        }

        fn load() -> Result<Api, libloading::Error> {
            // SAFETY: the driver has no initialisers with conditions, and the signatures are those of its header.
            unsafe {
                let library = libloading::Library::new("libcuda.so.1")?;
                Ok(Api { $($name: *library.get(stringify!($name))?,)* _library: library })
            }
        }
    };
}

driver_api! {
    cuInit(c_uint);
    cuGetErrorString(CuResult, *mut *const c_char);
    cuDeviceGet(*mut c_int, c_int);
    cuDeviceGetName(*mut c_char, c_int, c_int);
    cuDeviceGetPCIBusId(*mut c_char, c_int, c_int);
    cuDevicePrimaryCtxRetain(*mut Object, c_int);
    cuCtxPushCurrent_v2(Object);
    cuCtxPopCurrent_v2(*mut Object);
    cuThreadExchangeStreamCaptureMode(*mut c_int);
    cuMemAllocAsync(*mut Object, usize, Stream);
    cuMemFreeAsync(Object, Stream);
    cuMemHostRegister_v2(*mut c_void, usize, c_uint);
    cuMemHostGetDevicePointer_v2(*mut Object, *mut c_void, c_uint);
    cuMemHostUnregister(*mut c_void);
    cuMemcpyAsync(Object, Object, usize, Stream);
    cuStreamCreate(*mut Stream, c_uint);
    cuStreamDestroy_v2(Stream);
    cuStreamQuery(Stream);
    cuStreamSynchronize(Stream);
    cuStreamIsCapturing(Stream, *mut c_int);
    cuStreamWaitEvent(Stream, Object, c_uint);
    cuStreamWaitValue32_v2(Stream, Object, u32, c_uint);
    cuStreamWriteValue32_v2(Stream, Object, u32, c_uint);
    cuEventCreate(*mut Object, c_uint);
    cuEventDestroy_v2(Object);
    cuEventRecord(Object, Stream);
}

static API: LazyLock<Result<Api, String>> = LazyLock::new(|| load().map_err(|error| error.to_string()));

/// Calls a driver function. Its error names the function.
macro_rules! call {
    ($api:expr, $name:ident($($argument:expr),*)) => {
        $api.check(stringify!($name), ($api.$name)($($argument),*))
    };
}

impl Api {
    fn check(&self, name: &str, result: CuResult) -> Result<(), ReduceError> {
        if result == 0 {
            return Ok(());
        }
        let mut text = c"unknown error".as_ptr();
        // SAFETY: the driver stores null or a static string.
        let text = unsafe {
            (self.cuGetErrorString)(result, &raw mut text);
            if text.is_null() { c"unknown error" } else { CStr::from_ptr(text) }
        };
        Err(ReduceError::system(name, format!("{} (CUDA error {result})", text.to_string_lossy())))
    }
}

/// A GPU, with the primary context that the CUDA runtime also uses.
#[derive(Clone, Copy)]
pub struct Gpu {
    api: &'static Api,
    device: c_int,
    context: Object,
}

impl Gpu {
    /// The GPU with this number.
    pub fn open(ordinal: i32) -> Result<Self, ReduceError> {
        let api = API.as_ref().map_err(|error| ReduceError::system("loading the CUDA driver", error))?;
        let (mut device, mut context) = (0, 0);
        // SAFETY: the outputs are valid.
        unsafe {
            call!(api, cuInit(0))?;
            call!(api, cuDeviceGet(&raw mut device, ordinal))?;
            call!(api, cuDevicePrimaryCtxRetain(&raw mut context, device))?;
        }
        Ok(Self { api, device, context })
    }

    /// Runs `body` in the GPU's context. The calling thread may be on another GPU, and another thread may be capturing a
    /// graph, which would otherwise forbid these calls.
    fn enter<T>(&self, body: impl FnOnce(&Api) -> Result<T, ReduceError>) -> Result<T, ReduceError> {
        let (api, mut mode, mut previous) = (self.api, CAPTURE_MODE_RELAXED, 0);
        // SAFETY: the context stays retained, and both changes are undone.
        unsafe {
            call!(api, cuCtxPushCurrent_v2(self.context))?;
            (api.cuThreadExchangeStreamCaptureMode)(&raw mut mode);
            let result = body(api);
            (api.cuThreadExchangeStreamCaptureMode)(&raw mut mode);
            (api.cuCtxPopCurrent_v2)(&raw mut previous);
            result
        }
    }

    fn text(&self, query: unsafe extern "C" fn(*mut c_char, c_int, c_int) -> CuResult) -> String {
        let mut text = [0u8; 256];
        // SAFETY: the length leaves the last zero in place.
        unsafe { query(text.as_mut_ptr().cast(), 255, self.device) };
        CStr::from_bytes_until_nul(&text).unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The product name.
    pub fn name(&self) -> String {
        self.text(self.api.cuDeviceGetName)
    }

    /// The PCI address, such as `0000:17:00.0`.
    pub fn pci_address(&self) -> String {
        self.text(self.api.cuDeviceGetPCIBusId).to_lowercase()
    }

    /// Whether the stream is being captured into a graph. The query fails for the legacy stream during a capture.
    pub fn is_capturing(&self, stream: Stream) -> bool {
        let mut status = 0;
        // SAFETY: the output is valid, and the caller's stream is checked by the driver.
        let queried = self.enter(|api| unsafe { call!(api, cuStreamIsCapturing(stream, &raw mut status)) });
        queried.is_err() || status != 0
    }

    /// Whether the stream has finished its work.
    pub fn is_idle(&self, stream: Stream) -> Result<bool, ReduceError> {
        // SAFETY: the driver checks the stream.
        self.enter(|api| match unsafe { (api.cuStreamQuery)(stream) } {
            NOT_READY => Ok(false),
            result => api.check("cuStreamQuery", result).map(|()| true),
        })
    }

    /// Allocates device memory for work on `stream`. Plain `cuMemFree` would wait for all streams of the device.
    pub fn allocate(&self, bytes: usize, stream: Stream) -> Result<Allocation, ReduceError> {
        let mut address = 0;
        // SAFETY: the output is valid.
        self.enter(|api| unsafe { call!(api, cuMemAllocAsync(&raw mut address, bytes, stream)) })?;
        Ok(Allocation { gpu: *self, address, stream })
    }

    /// Copies between any two kinds of memory, and waits for the stream.
    ///
    /// # Safety
    /// Both ranges are valid.
    pub unsafe fn copy(
        &self,
        to: *mut u8,
        from: *const u8,
        bytes: usize,
        stream: Stream,
    ) -> Result<(), ReduceError> {
        // SAFETY: the caller's promise.
        self.enter(|api| unsafe {
            call!(api, cuMemcpyAsync(to as Object, from as Object, bytes, stream))?;
            call!(api, cuStreamSynchronize(stream))
        })
    }

    /// The driver for one group's [`super::Streams`].
    pub fn driver(&self) -> Result<Box<dyn Driver>, ReduceError> {
        let mut driver = Box::new(CudaDriver {
            gpu: *self,
            stream: None,
            events: Vec::new(),
            flags: [0; _],
            registered: Vec::new(),
        });
        // SAFETY: the outputs are valid.
        self.enter(|api| unsafe {
            let (mut stream, mut event) = (Stream(0), 0);
            call!(api, cuStreamCreate(&raw mut stream, STREAM_NON_BLOCKING))?;
            driver.stream = Some(stream);
            for _ in 0..EVENTS {
                call!(api, cuEventCreate(&raw mut event, EVENT_DISABLE_TIMING))?;
                driver.events.push(event);
            }
            Ok(())
        })?;
        Ok(driver)
    }
}

/// Device memory. Dropping it frees it behind the work on its stream.
pub struct Allocation {
    gpu: Gpu,
    address: Object,
    stream: Stream,
}

impl Allocation {
    /// The device address.
    pub fn as_ptr(&self) -> *mut u8 {
        self.address as *mut u8
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: allocated by the driver, and freed once.
        let _ = self.gpu.enter(|api| unsafe { call!(api, cuMemFreeAsync(self.address, self.stream)) });
    }
}

struct CudaDriver {
    gpu: Gpu,
    stream: Option<Stream>,
    events: Vec<Object>,
    /// Device addresses.
    flags: [Object; Flag::COUNT],
    /// Host addresses.
    registered: Vec<usize>,
}

impl Driver for CudaDriver {
    fn register(&mut self, flags: [*mut u32; Flag::COUNT], memory: &DeviceMemory) -> Result<(), ReduceError> {
        let page = flags[0].cast::<u8>().map_addr(|address| address / PAGE_BYTES * PAGE_BYTES);
        // SAFETY: `Streams` keeps the memory mapped until this driver is dropped.
        self.gpu.enter(|api| unsafe {
            for (start, bytes) in memory.regions().chain([(page, PAGE_BYTES)]) {
                call!(api, cuMemHostRegister_v2(start.cast(), bytes, REGISTER_PORTABLE_AND_MAPPED))?;
                self.registered.push(start as usize);
            }
            for (device, host) in self.flags.iter_mut().zip(flags) {
                call!(api, cuMemHostGetDevicePointer_v2(device, host.cast(), 0))?;
            }
            // Some GPUs and drivers lack these operations. That must show before a collective depends on them.
            let stream = self.stream.expect("created with the driver");
            call!(api, cuStreamWriteValue32_v2(stream, self.flags[0], 0, 0))?;
            call!(api, cuStreamWaitValue32_v2(stream, self.flags[0], 0, 0))?;
            call!(api, cuStreamSynchronize(stream))
        })
    }

    fn enqueue(&mut self, caller: Stream, commands: &[(Lane, Command)]) -> Result<(), ReduceError> {
        let own = self.stream.expect("created with the driver");
        self.gpu.enter(|api| {
            commands.iter().try_for_each(|&(lane, command)| {
                let stream = if lane == Lane::Caller { caller } else { own };
                // SAFETY: the flags and slots are registered, and the caller of `Streams::enqueue` keeps its memory valid.
                unsafe {
                    match command {
                        Command::Wait(flag, value) => {
                            call!(api, cuStreamWaitValue32_v2(stream, self.flags[flag as usize], value, 0))
                        }
                        Command::Write(flag, value) => {
                            call!(api, cuStreamWriteValue32_v2(stream, self.flags[flag as usize], value, 0))
                        }
                        Command::Copy { to, from, bytes } => {
                            call!(api, cuMemcpyAsync(to as Object, from as Object, bytes, stream))
                        }
                        Command::Record(event) => call!(api, cuEventRecord(self.events[event], stream)),
                        Command::Await(event) => call!(api, cuStreamWaitEvent(stream, self.events[event], 0)),
                    }
                }
            })
        })
    }
}

impl Drop for CudaDriver {
    fn drop(&mut self) {
        let Some(stream) = self.stream else { return };
        // Errors mean that the device has failed or its driver has shut down. Its resources are gone then.
        // SAFETY: each object was created by this driver, and is destroyed once.
        let _ = self.gpu.enter(|api| unsafe {
            for &event in &self.events {
                (api.cuStreamWaitEvent)(stream, event, 0);
                (api.cuEventDestroy_v2)(event);
            }
            (api.cuStreamSynchronize)(stream);
            for &start in &self.registered {
                (api.cuMemHostUnregister)(start as *mut c_void);
            }
            call!(api, cuStreamDestroy_v2(stream))
        });
    }
}
