//! The class behind `firefly.ring.Ring`.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fs3ring::ffi::{fs3_ring_add, fs3_ring_open};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyByteArray;
use rustix::io::Errno;

use crate::binding::{ArrayInterface, interruptible, rows, with_memory};
use crate::data::Memory;
use crate::error::{Error, Kind, Result};
use crate::transfer::{Read, Transfer};

/// A longer timeout could overflow the clock.
const MAX_TIMEOUT_SECONDS: f64 = 1e9;

const IN_USE: &str = "cannot use the ring: another call is in progress; give each thread its own ring";

fn invalid(text: String) -> Error {
    Error { kind: Kind::Refused, text }
}

/// Checks rows of file, offset, size and place against a buffer of `capacity` bytes.
fn validate(table: &[u8], capacity: usize) -> Result<Vec<Read>> {
    let mut reads = Vec::new();
    for (index, [file, offset, bytes, place]) in rows(table).enumerate() {
        let [offset, bytes, place] = [offset, bytes, place].map(|number| number as i64);
        if offset < 0 || bytes < 0 || offset.checked_add(bytes).is_none() {
            return Err(invalid(format!(
                "read {index} has offset {offset} and size {bytes}: neither may be negative, and their sum must be \
                 below 2**63"
            )));
        }
        if place < 0 || place as u64 + bytes as u64 > capacity as u64 {
            return Err(invalid(format!(
                "read {index} has place {place} and size {bytes}, which is outside the buffer of {capacity} bytes"
            )));
        }
        let (offset, bytes, place) = (offset as u64, bytes as usize, place as usize);
        reads.push(Read { file: file.into(), offset, bytes, place });
    }
    let mut order: Vec<usize> = (0..reads.len()).filter(|&index| reads[index].bytes > 0).collect();
    order.sort_unstable_by_key(|&index| (reads[index].place, index));
    match order.windows(2).find(|two| reads[two[0]].place + reads[two[0]].bytes > reads[two[1]].place) {
        Some(two) => Err(invalid(format!(
            "reads {} and {} overlap in the buffer: give each its own place",
            two[0], two[1]
        ))),
        None => Ok(reads),
    }
}

fn read_failure((index, errno): (usize, i32)) -> Error {
    let is_closed = errno == Errno::BADF.raw_os_error();
    let hint = if is_closed { "; pass a handle from `add`, and keep its file open for reading" } else { "" };
    let text = format!("read {index} failed: {}{hint}", io::Error::from_raw_os_error(errno));
    // A program would take EINTR for a signal, and might retry forever.
    let errno = if errno == Errno::INTR.raw_os_error() { Errno::IO.raw_os_error() } else { errno };
    Error { kind: Kind::System(errno), text }
}

fn prepare(ring: &fs3ring::Ring, table: &[u8], into: Memory) -> Result<(Vec<Read>, Option<Memory>)> {
    let mut reads = validate(table, into.bytes)?;
    let start = (into.at as usize).wrapping_sub(ring.memory() as usize);
    if start.checked_add(into.bytes).is_none_or(|end| end > ring.size()) {
        return Ok((reads, Some(into)));
    }
    reads.iter_mut().for_each(|read| read.place += start);
    Ok((reads, None))
}

pub(crate) fn ring_error(error: io::Error) -> Error {
    let errno = Errno::from_io_error(&error).unwrap_or(match error.kind() {
        ErrorKind::InvalidInput => Errno::INVAL,
        ErrorKind::WouldBlock => Errno::AGAIN,
        ErrorKind::NotConnected => Errno::NOTCONN,
        ErrorKind::PermissionDenied => Errno::PERM,
        _ => Errno::IO,
    });
    Error { kind: Kind::System(errno.raw_os_error()), text: error.to_string() }
}

#[pyclass(frozen)]
pub(crate) struct Ring {
    ring: Mutex<fs3ring::Ring>,
    memory: Memory,
    is_closed: AtomicBool,
}

impl Ring {
    fn check_open(&self) -> Result<()> {
        if self.is_closed.load(Relaxed) { Err(invalid("the ring is closed".into())) } else { Ok(()) }
    }

    fn lock(&self) -> PyResult<MutexGuard<'_, fs3ring::Ring>> {
        self.check_open()?;
        self.ring.try_lock().map_err(|_| PyRuntimeError::new_err(IN_USE))
    }
}

fn check(errno: i32) -> Result<()> {
    if errno == 0 { Ok(()) } else { Err(ring_error(io::Error::from_raw_os_error(errno))) }
}

#[pymethods]
impl Ring {
    #[new]
    fn new(py: Python<'_>, file: i32, entries: u32, bytes: usize) -> Result<Self> {
        let ring = py.detach(|| {
            let mut ring = std::ptr::null_mut();
            // SAFETY: the caller keeps the file open. On success, `ring` is a box that we own.
            unsafe {
                check(fs3_ring_open(file, entries, bytes, &raw mut ring)).map(|()| *Box::from_raw(ring))
            }
        })?;
        let memory = Memory { at: ring.memory(), bytes: ring.size() };
        Ok(Self { ring: Mutex::new(ring), memory, is_closed: AtomicBool::new(false) })
    }

    #[getter]
    fn __array_interface__(&self) -> ArrayInterface {
        ArrayInterface::new(self.memory, false)
    }

    fn add(&self, py: Python<'_>, file: i32) -> PyResult<u64> {
        let (ring, mut id) = (&*self.lock()?, 0);
        // SAFETY: the caller keeps the file open.
        check(py.detach(|| unsafe { fs3_ring_add(ring, file, &raw mut id) }))?;
        Ok(id)
    }

    /// It keeps the GIL, because it only writes to memory.
    fn queue(
        &self,
        is_write: bool,
        file: u64,
        offset: u64,
        place: usize,
        bytes: usize,
        tag: u64,
    ) -> PyResult<()> {
        let queue = if is_write { fs3ring::Ring::write } else { fs3ring::Ring::read };
        Ok(queue(&mut *self.lock()?, file.into(), offset, place, bytes, tag).map_err(ring_error)?)
    }

    /// Returns the tag and the result of each completed request.
    fn wait(&self, py: Python<'_>, least: usize, timeout: Option<f64>) -> PyResult<Vec<(u64, i64)>> {
        let ring = &mut *self.lock()?;
        let timeout = timeout.map(|seconds| Duration::from_secs_f64(seconds.clamp(0.0, MAX_TIMEOUT_SECONDS)));
        let start = Instant::now();
        interruptible(py, || {
            // A signal handler may have closed the ring.
            self.check_open()?;
            ring.wait(least, timeout.map(|timeout| timeout.saturating_sub(start.elapsed())))
                .map_err(ring_error)
        })?;
        Ok(std::iter::from_fn(|| ring.take()).map(|done| (done.tag, done.result)).collect())
    }

    /// Runs the reads of a table of file, offset, size and place. Returns their byte counts, as an array of `int64`.
    fn read_many<'py>(
        &self,
        py: Python<'py>,
        table: &[u8],
        into: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyByteArray>> {
        let ring = &mut *self.lock()?;
        if let pending @ 1.. = ring.pending() {
            Err(invalid(format!("cannot read: the ring has {pending} earlier requests; call `wait` first")))?;
        }
        with_memory(into, true, |into| {
            let (reads, outside) = py.detach(|| prepare(ring, table, into))?;
            // SAFETY: the memory is lent to this call.
            let mut transfer = unsafe { Transfer::new(reads, outside) };
            let result = interruptible(py, || transfer.finish(ring).map_err(ring_error));
            // A later call would take the abandoned reads for its own.
            if ring.pending() > 0 {
                self.close();
            }
            result?;
            transfer.failure.map(read_failure).map_or(Ok(()), Err)?;
            let counts: Vec<_> = transfer.counts.iter().map(|count| count.to_ne_bytes()).collect();
            Ok(PyByteArray::new(py, counts.as_flattened()))
        })
    }

    /// Refuses further calls. The memory stays mapped until the object is freed.
    fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }
}
