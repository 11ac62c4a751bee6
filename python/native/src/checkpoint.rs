//! The calls behind `firefly/checkpoint/native.py`.
//!
//! Tensors arrive as addresses. The Python caller keeps their memory valid and unchanged for as long as it is in use.

use std::net::TcpListener;
use std::os::fd::{FromRawFd, IntoRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pyo3::prelude::*;

use crate::binding::{CheckpointError, Detached, rows};
use crate::data::{self, Memory};
use crate::error::{Result, at};
use crate::link::{self, Secret, Target};
use crate::load::{self, Piece};
use crate::names::{Checkpoint, Name};
use crate::save::{self, Save, Stage};
use crate::{directory, in_memory};

/// Copies memory. Each piece has a source address, a target address and a size. No target overlaps another piece.
#[pyfunction]
pub(crate) fn copy(py: Python<'_>, pieces: Vec<[u64; 3]>, threads: usize) {
    let pieces: Vec<_> =
        pieces.iter().map(|&[from, to, bytes]| (Memory::new(from, bytes), Memory::new(to, bytes))).collect();
    // SAFETY: see the module's comment.
    py.detach(|| unsafe { data::copy(&pieces, threads) });
}

#[pyfunction]
pub(crate) fn crc32c_of(py: Python<'_>, content: &[u8]) -> u32 {
    py.detach(|| crc32c::crc32c(content))
}

#[pyfunction]
pub(crate) fn crc32c_at(py: Python<'_>, address: u64, bytes: u64) -> u32 {
    // SAFETY: see the module's comment.
    crc32c_of(py, unsafe { Memory::new(address, bytes).bytes() })
}

/// Starts a run that saves in `dir`, and returns its number. Job 0 means no job.
#[pyfunction]
pub(crate) fn begin(py: Python<'_>, dir: PathBuf, job: u64, attempt: u64) -> Result<u64> {
    py.detach(|| directory::begin(&dir, job, attempt))
}

/// Finds the latest checkpoint, or that of `step`. Returns a descriptor that protects it from removal, unless its first
/// file is missing, and its run and step.
#[pyfunction]
pub(crate) fn find(
    py: Python<'_>,
    dir: PathBuf,
    step: Option<u64>,
) -> Result<Option<(Option<RawFd>, u64, u64)>> {
    let found = py.detach(|| directory::open(&dir, step))?;
    Ok(found.map(|(Checkpoint { run, step }, file)| (file.map(IntoRawFd::into_raw_fd), run, step)))
}

/// Reads pieces, each with its file's index, offset, address, size and checksum. Returns the first that is corrupt.
#[pyfunction]
pub(crate) fn read(
    py: Python<'_>,
    files: Vec<PathBuf>,
    pieces: Vec<(usize, u64, u64, u64, Option<u32>)>,
    threads: usize,
    cached: bool,
) -> Result<Option<usize>> {
    let piece =
        |(file, offset, to, bytes, crc32c)| Piece { file, offset, to: Memory::new(to, bytes), crc32c };
    let pieces: Vec<_> = pieces.into_iter().map(piece).collect();
    // SAFETY: see the module's comment.
    py.detach(|| unsafe { load::read(&files, &pieces, threads, cached) })
}

fn names(names: &[String]) -> Vec<Name> {
    names.iter().filter_map(|name| Name::parse(name)).collect()
}

/// Commits a checkpoint whose parts were saved without a commit, and removes the `expired` ones. Returns any warning.
#[pyfunction]
pub(crate) fn commit(
    py: Python<'_>,
    dir: PathBuf,
    run: u64,
    step: u64,
    ranks: u64,
    expired: Vec<String>,
) -> Result<Option<String>> {
    let checkpoint = Checkpoint { run, step };
    py.detach(|| {
        directory::commit(&dir, checkpoint, ranks, &names(&expired), || true)
            .inspect_err(|_| directory::discard(&dir, checkpoint))
    })
}

/// Stores the replicas that arrive at a listening socket in `dir`, for the life of the process.
#[pyfunction]
pub(crate) fn keep(socket: RawFd, dir: PathBuf, secret: Secret) -> Result<()> {
    // SAFETY: the caller has detached the descriptor from its socket object.
    link::keep(unsafe { TcpListener::from_raw_fd(socket) }, dir.clone(), secret).map_err(at(&dir))
}

/// The connection to the rank at `host:port` that stores the replicas of our files.
#[pyclass(frozen)]
pub(crate) struct Link(link::Link);

#[pymethods]
impl Link {
    #[new]
    fn new(py: Python<'_>, address: &str, secret: Secret) -> Result<Self> {
        py.detach(|| link::Link::open(address, &secret)).map(Self).map_err(at(Path::new(address)))
    }
}

/// The address and the size of a file's image in memory, its header's size, and the offsets of the header's checksums.
#[derive(FromPyObject)]
struct Image(u64, u64, usize, usize, usize);

/// A rank's part that a thread is writing. Dropping it waits for the thread.
#[pyclass(frozen)]
pub(crate) struct Work(Detached<Save>);

#[pymethods]
impl Work {
    /// Starts to write a part to disk. Its memory is valid to the next multiple of 4096 bytes.
    #[staticmethod]
    fn save(
        py: Python<'_>,
        dir: PathBuf,
        place: [u64; 4],
        commits: bool,
        expired: Vec<String>,
        image: Image,
        pieces: Vec<(usize, usize)>,
    ) -> Result<Self> {
        // A finaliser may wait for the save when the exception's module can no longer be imported.
        py.get_type::<CheckpointError>();
        let ([run, step, rank, ranks], Image(address, bytes, header, check_at, checksums_at)) =
            (place, image);
        let (checkpoint, expired, file) =
            (Checkpoint { run, step }, names(&expired), Memory::new(address, bytes));
        let request = save::Request {
            dir,
            checkpoint,
            rank,
            ranks,
            commits,
            expired,
            file,
            header,
            check_at,
            checksums_at,
            pieces,
        };
        // SAFETY: see the module's comment.
        Ok(Self(unsafe { Save::start(request) }?.into()))
    }

    /// Starts to copy a part to the shared memory of `path`, and then to a link's slot as the file of a rank. Each piece
    /// has its address, or 0 if it is already in place, and its offset and size in the file.
    #[staticmethod]
    fn copy(
        path: PathBuf,
        image: Image,
        pieces: &[u8],
        threads: usize,
        replica: Option<(PyRef<'_, Link>, u64, u64)>,
    ) -> Result<Self> {
        let Image(address, bytes, header, check_at, checksums_at) = image;
        let piece = |[from, offset, bytes]: [u64; 3]| {
            ((from != 0).then(|| Memory::new(from, bytes)), offset as usize, bytes as usize)
        };
        let (file, pieces) = (Memory::new(address, bytes), rows(pieces).map(piece).collect());
        let target = replica.map(|(link, slot, rank)| Target { link: link.0.clone(), slot, rank });
        let request = in_memory::Request { file, header, check_at, checksums_at, pieces, threads, target };
        // SAFETY: see the module's comment.
        Ok(Self(unsafe { in_memory::start(&path, request) }?.into()))
    }

    /// Waits until the part is written, or the checkpoint is `committed`. Returns any warning.
    fn wait(&self, py: Python<'_>, committed: bool) -> Result<Option<String>> {
        py.detach(|| self.0.wait(if committed { Stage::Committed } else { Stage::Written }))?;
        Ok(self.0.warning())
    }

    fn is_over(&self) -> bool {
        self.0.is_over()
    }

    fn give_up(&self, seconds: f64) {
        self.0.give_up(Duration::from_secs_f64(seconds));
    }
}
