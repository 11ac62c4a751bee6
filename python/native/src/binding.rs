//! The conversions between Python and Rust that the module's classes share.

use std::ffi::c_int;
use std::ops::{Deref, DerefMut};

use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::ffi::PyObject;
use pyo3::prelude::*;
use rustix::io::Errno;

use crate::data::Memory;
use crate::error::{Error, Kind, Result};

pyo3::import_exception!(firefly.checkpoint.layout, CheckpointError);

impl From<Error> for PyErr {
    fn from(error: Error) -> PyErr {
        let text = firefly_context::limits::explain(error.text);
        match error.kind {
            Kind::System(errno) => PyOSError::new_err((errno, text)),
            Kind::Superseded | Kind::Unfinished => CheckpointError::new_err(text),
            Kind::Refused => PyValueError::new_err(text),
        }
    }
}

/// Runs an operation without the GIL. After each signal it runs Python's handler, and retries unless that raises.
pub(crate) fn interruptible<T: Send>(
    py: Python<'_>,
    mut operation: impl FnMut() -> Result<T> + Send,
) -> PyResult<T> {
    loop {
        match py.detach(&mut operation) {
            Err(error) if error.is(Errno::INTR) => py.check_signals()?,
            result => return Ok(result?),
        }
    }
}

/// A value that is dropped without the GIL, because that may wait for a thread or a file system.
pub(crate) struct Detached<T: Send>(Option<T>);

impl<T: Send> From<T> for Detached<T> {
    fn from(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send> Deref for Detached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only `drop` takes the value")
    }
}

impl<T: Send> DerefMut for Detached<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("only `drop` takes the value")
    }
}

impl<T: Send> Drop for Detached<T> {
    fn drop(&mut self) {
        Python::try_attach(|py| py.detach(|| self.0 = None));
    }
}

/// The value of `__array_interface__`. An array that numpy makes of it keeps the exporting object alive.
#[derive(IntoPyObject)]
pub(crate) struct ArrayInterface {
    version: u8,
    typestr: &'static str,
    shape: (usize,),
    data: (usize, bool),
}

impl ArrayInterface {
    pub(crate) fn new(memory: Memory, is_read_only: bool) -> Self {
        Self { version: 3, typestr: "|u1", shape: (memory.bytes,), data: (memory.at as usize, is_read_only) }
    }
}

/// Reads the rows of a numpy array of `uint64` from its bytes.
pub(crate) fn rows<const N: usize>(bytes: &[u8]) -> impl ExactSizeIterator<Item = [u64; N]> {
    bytes.as_chunks().0.as_chunks::<N>().0.iter().map(|row| row.map(u64::from_ne_bytes))
}

/// `Py_buffer`. It has this layout in Python 3.10 too, but PyO3 declares it only for the stable ABI of 3.11.
#[repr(C)]
#[derive(Default)]
struct Buffer {
    address: u64,
    owner: usize,
    bytes: u64,
    rest: [usize; 7],
}

unsafe extern "C" {
    fn PyObject_GetBuffer(object: *mut PyObject, buffer: *mut Buffer, flags: c_int) -> c_int;
    fn PyBuffer_Release(buffer: *mut Buffer);
}

/// Lends the memory of a contiguous bytes-like object, which cannot be resized or freed meanwhile.
pub(crate) fn with_memory<T>(
    object: &Bound<'_, PyAny>,
    is_writable: bool,
    operation: impl FnOnce(Memory) -> PyResult<T>,
) -> PyResult<T> {
    let mut buffer = Buffer::default();
    // SAFETY: this thread has the GIL. The flags are `PyBUF_SIMPLE` (0) and `PyBUF_WRITABLE` (1).
    if unsafe { PyObject_GetBuffer(object.as_ptr(), &raw mut buffer, is_writable.into()) } != 0 {
        return Err(PyErr::fetch(object.py()));
    }
    let result = operation(Memory::new(buffer.address, buffer.bytes));
    // SAFETY: the call above has filled the buffer.
    unsafe { PyBuffer_Release(&raw mut buffer) };
    result
}

/// As `with_memory`, for reading.
pub(crate) fn with_bytes<T>(
    object: &Bound<'_, PyAny>,
    operation: impl FnOnce(&[u8]) -> PyResult<T>,
) -> PyResult<T> {
    // SAFETY: the memory is valid. As with Python's own files, a program must not change what it is writing.
    with_memory(object, false, |memory| operation(unsafe { memory.bytes() }))
}
