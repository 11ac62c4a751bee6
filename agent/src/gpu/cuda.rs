//! An active test of each GPU through the CUDA driver API. The driver is loaded at run time and
//! compiles the kernel itself, so the node needs no CUDA toolkit.

use libloading::Library;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;

/// The number of 32-bit words in the test buffer: 64 MiB.
const WORDS: u32 = 16 << 20;
const THREADS_PER_BLOCK: u32 = 256;
/// Computes [`expected`] in place, with one thread per word.
const KERNEL: &CStr = c"
.version 6.0
.target sm_50
.address_size 64
.visible .entry mix(.param .u64 buffer)
{
    .reg .u32 %block, %size, %thread, %index, %word;
    .reg .u64 %base, %offset, %address;
    ld.param.u64 %base, [buffer];
    mov.u32 %block, %ctaid.x;
    mov.u32 %size, %ntid.x;
    mov.u32 %thread, %tid.x;
    mad.lo.u32 %index, %block, %size, %thread;
    mul.wide.u32 %offset, %index, 4;
    add.u64 %address, %base, %offset;
    ld.global.u32 %word, [%address];
    mad.lo.u32 %word, %word, 1664525, %index;
    st.global.u32 [%address], %word;
    ret;
}
";

fn pattern(index: u32) -> u32 {
    index.wrapping_mul(0x9e37_79b9) ^ 0xa5a5_5a5a
}

fn expected(index: u32) -> u32 {
    pattern(index).wrapping_mul(1_664_525).wrapping_add(index)
}

/// An opaque handle of the driver.
type Handle = *mut c_void;

/// Calls a driver function, with the argument types of its declaration in `cuda.h`.
macro_rules! call {
    ($cuda:expr, $name:ident($($value:expr => $type:ty),*)) => {
        $cuda.function::<unsafe extern "C" fn($($type),*) -> c_int>(stringify!($name))
            .and_then(|function| $cuda.check(stringify!($name), function($($value),*)))
    };
}

/// The loaded CUDA driver. It is never unloaded, because it starts threads of its own.
pub(super) struct Cuda(&'static Library);

impl Cuda {
    /// Loads and initialises the driver library.
    pub(super) fn load(path: &str) -> Result<Self, String> {
        // SAFETY: the initialisers of the CUDA driver have no preconditions.
        let library = unsafe { Library::new(path) };
        let library = library.map_err(|e| format!("cannot load the CUDA driver {path}: {e}"))?;
        let cuda = Self(Box::leak(Box::new(library)));
        // SAFETY: the signature is that of `cuda.h`.
        unsafe { call!(cuda, cuInit(0 => c_uint)) }?;
        Ok(cuda)
    }

    pub(super) fn device_count(&self) -> Result<u32, String> {
        let mut count = 0;
        // SAFETY: the signature is that of `cuda.h`, and `count` outlives the call.
        unsafe { call!(self, cuDeviceGetCount(&raw mut count => *mut c_int)) }?;
        Ok(count.unsigned_abs())
    }

    /// Copies a buffer to a GPU and back, then runs the kernel on it, and verifies both results.
    pub(super) fn test(&self, ordinal: u32) -> Result<(), String> {
        let (mut device, mut context) = (0, null_mut());
        // SAFETY: the signatures are those of `cuda.h`, and the outputs outlive the calls.
        unsafe {
            call!(self, cuDeviceGet(&raw mut device => *mut c_int, ordinal.cast_signed() => c_int))?;
            call!(self, cuCtxCreate_v2(&raw mut context => *mut Handle, 0 => c_uint, device => c_int))?;
            // Destroying the context frees its memory and its module.
            self.test_current_context().and(call!(self, cuCtxDestroy_v2(context => Handle)))
        }
    }

    fn test_current_context(&self) -> Result<(), String> {
        let mut words: Vec<u32> = (0..WORDS).map(pattern).collect();
        let (mut buffer, bytes) = (0_u64, size_of_val(words.as_slice()));
        let (mut module, mut kernel) = (null_mut(), null_mut());
        // SAFETY: the signatures are those of `cuda.h`. Both buffers have `bytes` bytes, the copy is
        // synchronous, and the kernel has one thread per word.
        unsafe {
            call!(self, cuMemAlloc_v2(&raw mut buffer => *mut u64, bytes => usize))?;
            call!(self, cuMemcpyHtoD_v2(buffer => u64, words.as_ptr() => *const u32, bytes => usize))?;
            self.verify(buffer, &mut words, pattern, "a copy to the GPU and back")?;
            call!(self, cuModuleLoadData(&raw mut module => *mut Handle, KERNEL.as_ptr() => *const c_char))?;
            call!(self, cuModuleGetFunction(
                &raw mut kernel => *mut Handle, module => Handle, c"mix".as_ptr() => *const c_char
            ))?;
            let mut parameters = [&raw mut buffer];
            call!(self, cuLaunchKernel(
                kernel => Handle,
                WORDS / THREADS_PER_BLOCK => c_uint, 1 => c_uint, 1 => c_uint,
                THREADS_PER_BLOCK => c_uint, 1 => c_uint, 1 => c_uint,
                0 => c_uint, null_mut() => Handle,
                parameters.as_mut_ptr() => *mut *mut u64, null_mut() => *mut Handle
            ))?;
            call!(self, cuCtxSynchronize())?;
        }
        self.verify(buffer, &mut words, expected, "the test kernel")
    }

    /// Copies the device buffer into `words` and compares it with `wanted`.
    fn verify(
        &self,
        buffer: u64,
        words: &mut [u32],
        wanted: fn(u32) -> u32,
        what: &str,
    ) -> Result<(), String> {
        words.fill(0);
        let bytes = size_of_val(words);
        // SAFETY: the signature is that of `cuda.h`, and the synchronous copy writes `bytes` bytes.
        unsafe {
            call!(self, cuMemcpyDtoH_v2(words.as_mut_ptr() => *mut u32, buffer => u64, bytes => usize))
        }?;
        match (0..WORDS).zip(words).filter(|(index, word)| **word != wanted(*index)).count() {
            0 => Ok(()),
            wrong => Err(format!("{what} returned wrong data in {wrong} of {WORDS} words")),
        }
    }

    /// # Safety
    /// `F` must be the type of the function.
    unsafe fn function<F: Copy>(&self, name: &str) -> Result<F, String> {
        // SAFETY: the caller guarantees the type, and the library is never unloaded.
        let symbol = unsafe { self.0.get::<F>(name.as_bytes()) };
        symbol.map(|symbol| *symbol).map_err(|e| format!("the CUDA driver has no function {name}: {e}"))
    }

    fn check(&self, function: &str, code: c_int) -> Result<(), String> {
        if code == 0 {
            return Ok(());
        }
        let mut name = std::ptr::null();
        // SAFETY: the signature is that of `cuda.h`. The driver returns a static string or null.
        let name = unsafe {
            self.function::<unsafe extern "C" fn(c_int, *mut *const c_char) -> c_int>("cuGetErrorName")?(
                code,
                &raw mut name,
            );
            if name.is_null() { c"an unknown error" } else { CStr::from_ptr(name) }
        };
        Err(format!("{function} failed with {} ({code})", name.to_string_lossy()))
    }
}
