//! The packed samples of `firefly.data`: many samples per file, each with a checksum.

mod batch;
mod format;
mod index;
mod names;
mod pool;
mod reading;
mod ring;
mod writing;

use std::path::PathBuf;

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::binding::{ArrayInterface, Detached, interruptible, rows, with_bytes};
use crate::error::Result;

/// An open data set.
#[pyclass(frozen)]
pub(crate) struct Records(Detached<reading::Records>);

#[pymethods]
impl Records {
    /// Opens a file or a directory. A data set larger than `cached` bytes bypasses the page cache.
    #[new]
    fn new(py: Python<'_>, path: PathBuf, cached: u64) -> Result<Self> {
        Ok(Self(py.detach(|| reading::Records::open(&path, cached))?.into()))
    }

    /// The number of samples, and the data set's fingerprint.
    fn describe(&self) -> (u64, u32) {
        (self.0.samples(), self.0.identity())
    }

    /// Starts to read samples, which must exist. `prefetch` says that the caller does other work before it waits.
    fn start(&self, py: Python<'_>, samples: &[u8], prefetch: bool) -> Result<Batch> {
        let samples: Vec<u64> = rows(samples).map(|[index]| index).collect();
        let batch = py.detach(|| batch::Batch::start(&self.0, &samples, prefetch))?.into();
        Ok(Batch { batch, process: std::process::id() })
    }

    /// Reads everything and compares all checksums.
    fn check(&self, py: Python<'_>, threads: usize) -> Result<()> {
        py.detach(|| self.0.check(threads))
    }
}

/// Samples whose reads have started. It owns their memory.
#[pyclass]
pub(crate) struct Batch {
    batch: Detached<batch::Batch>,
    /// Only this process can wait for the reads.
    #[pyo3(get)]
    process: u32,
}

#[pymethods]
impl Batch {
    /// Waits for the samples, and copies them.
    fn copies<'py>(&mut self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyBytes>>> {
        // SAFETY: the reads are complete, and the batch owns the memory.
        let content = unsafe { interruptible(py, || self.batch.finish(false))?.bytes() };
        Ok(self
            .batch
            .ranges()
            .into_iter()
            .map(|(start, end)| PyBytes::new(py, &content[start..end]))
            .collect())
    }

    /// Waits for the samples, and returns the start and the end of each in the batch's array.
    fn ranges(&mut self, py: Python<'_>) -> PyResult<Vec<(usize, usize)>> {
        interruptible(py, || self.batch.finish(true))?;
        Ok(self.batch.ranges())
    }

    /// It does not block after `ranges`.
    #[getter]
    fn __array_interface__(&mut self) -> Result<ArrayInterface> {
        Ok(ArrayInterface::new(self.batch.finish(true)?, true))
    }
}

/// A file that is being packed.
#[pyclass]
pub(crate) struct Writer(Option<writing::Writer>);

#[pymethods]
impl Writer {
    /// Creates a file, or one part in a directory if `parts` is not 0.
    #[new]
    fn new(py: Python<'_>, path: PathBuf, part: u64, parts: u64) -> Result<Self> {
        Ok(Self(Some(py.detach(|| writing::Writer::create(&path, part, parts))?)))
    }

    fn append(&mut self, py: Python<'_>, sample: &Bound<'_, PyAny>) -> PyResult<()> {
        let writer = self.0.as_mut().expect("no sample follows `finish`");
        with_bytes(sample, |sample| Ok(py.detach(|| writer.append(sample))?))
    }

    /// Publishes the file if it is complete, and otherwise discards it.
    fn finish(&mut self, py: Python<'_>, is_complete: bool) -> Result<()> {
        py.detach(|| self.0.take().filter(|_| is_complete).map_or(Ok(()), writing::Writer::finish))
    }
}
