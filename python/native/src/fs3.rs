//! The classes behind `fs3://` (python/firefly_fs3).

use crate::binding::{with_bytes, with_memory};
use crate::data::Memory;
use crate::error::{Error, Kind, Result};
use firefly_types::lock;
use fs3_vfs::{FileKind, Metadata, NewFile, ReadRange, Replace, Vfs, copy};
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use pyo3::exceptions::{PyConnectionError, PyOSError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PySlice};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStringExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once, OnceLock};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::OnceCell;

/// The ranks and loader workers of a node share its cores.
const MAX_WORKER_THREADS: usize = 4;

/// The files that one call opens or closes at a time.
const MAX_OPENS_IN_FLIGHT: usize = 64;

/// An unreachable cluster must not keep the interpreter from exiting.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one process. A forked child has none of its threads and may find its locks held, so the child
/// leaks it and starts its own.
#[derive(Default)]
struct Process {
    id: u32,
    runtime: OnceLock<io::Result<Runtime>>,
    /// The connection for each state directory. All threads share it, and so its caches.
    connections: Mutex<BTreeMap<Option<PathBuf>, Arc<OnceCell<Vfs>>>>,
    /// The process owns its open files, so that it can complete them at exit, and a child never closes them.
    files: Mutex<BTreeMap<u64, Arc<OpenFile>>>,
    /// A file was lost where no exception could tell the program, so the exit status must.
    has_lost_data: AtomicBool,
}

static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());

/// A child continues the count, so an inherited `File` is never valid in it.
static NEXT_KEY: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The process in which this thread's random generator was seeded.
    static SEEDED_IN: Cell<u32> = const { Cell::new(0) };
}

fn failure(errno: Errno, text: impl ToString) -> Error {
    Error { kind: Kind::System(errno.raw_os_error()), text: text.to_string() }
}

impl From<fs3_vfs::Error> for Error {
    fn from(error: fs3_vfs::Error) -> Self {
        failure(Errno::from_raw_os_error(error.errno()), error)
    }
}

/// It creates the exception at once, because PyO3 cannot complete a lazy one during interpreter shutdown.
fn exception(py: Python<'_>, error: Error) -> PyErr {
    let Kind::System(errno) = error.kind else { return error.into() };
    let class = if error.is(Errno::NOTCONN) {
        py.get_type::<PyConnectionError>()
    } else {
        py.get_type::<PyOSError>()
    };
    class
        .call1((errno, firefly_context::limits::explain(error.text)))
        .map_or_else(|other| other, PyErr::from_value)
}

impl Process {
    fn current() -> &'static Self {
        let id = std::process::id();
        loop {
            let known = PROCESS.load(Ordering::Acquire);
            // SAFETY: the pointer is null or comes from a box that is never freed.
            if let Some(process) = unsafe { known.as_ref() }.filter(|process| process.id == id) {
                return process;
            }
            let new = Box::new(Self { id, ..Self::default() });
            // If another thread wins, this one leaks a few bytes.
            let _ = PROCESS.compare_exchange(known, Box::into_raw(new), Ordering::AcqRel, Ordering::Acquire);
        }
    }

    fn block_on<T>(&self, operation: LocalBoxFuture<'_, Result<T>>) -> Result<T> {
        // Otherwise forked siblings would choose the same temporary names and nonces.
        if SEEDED_IN.replace(self.id) != self.id {
            rand::rng().reseed().map_err(|error| failure(Errno::IO, error))?;
        }
        let runtime = self.runtime.get_or_init(|| {
            let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKER_THREADS);
            firefly_net::runtime_with(threads)
        });
        let runtime = runtime
            .as_ref()
            .map_err(|error| failure(Errno::IO, format!("cannot start fs3's threads: {error}")))?;
        catch_unwind(AssertUnwindSafe(|| runtime.block_on(operation)))
            .unwrap_or_else(|_| Err(failure(Errno::IO, "the fs3 client panicked; see standard error")))
    }

    /// Completes the files that are still open, and disconnects. Returns whether data was lost.
    fn finish(&self) -> bool {
        let files = std::mem::take(&mut *lock(&self.files));
        for file in files.values().filter(|file| !matches!(***file, OpenFile::Reader(_))) {
            if let Err(error) = self.block_on(file.close(true).boxed_local()) {
                self.has_lost_data.store(true, Ordering::Release);
                // Unlike `eprintln`, this cannot panic.
                let _ =
                    writeln!(io::stderr(), "fs3://: a file that was open at exit is lost: {}", error.text);
            }
        }
        let connections = lock(&self.connections).clone();
        for fs in connections.values().filter_map(|connection| connection.get()) {
            // This only returns the leases early. Closed files are durable already.
            let shutdown = async { Ok(tokio::time::timeout(SHUTDOWN_TIMEOUT, fs.shutdown()).await) };
            let _ = self.block_on(shutdown.boxed_local());
        }
        self.has_lost_data.load(Ordering::Acquire)
    }
}

/// Runs an operation without the GIL.
fn run<T: Send>(py: Python<'_>, operation: impl AsyncFnOnce(&Process) -> Result<T> + Send) -> PyResult<T> {
    let process = Process::current();
    py.detach(|| process.block_on(operation(process).boxed_local())).map_err(|error| exception(py, error))
}

/// Does what the interpreter's exit does, for `os._exit`. Returns the exit status.
#[pyfunction]
pub(crate) fn finish(py: Python<'_>) -> i32 {
    py.detach(|| Process::current().finish().into())
}

/// The interpreter's last exit function. Until it runs, a finaliser may still write.
extern "C" fn at_exit() {
    if Process::current().finish() {
        std::process::exit(1);
    }
}

/// The dictionary of fsspec's `info`.
#[derive(IntoPyObject)]
struct Details {
    #[pyo3(item("type"))]
    kind: &'static str,
    size: u64,
    mtime: f64,
    mode: u32,
    uid: u32,
    gid: u32,
    ino: u64,
}

impl From<Metadata> for Details {
    fn from(Metadata { kind, inode, size, mode, uid, gid, mtime_ns, .. }: Metadata) -> Self {
        let kind = match kind {
            FileKind::File => "file",
            FileKind::Directory => "directory",
            FileKind::Symlink => "link",
            FileKind::Other => "other",
        };
        Self { kind, size, mtime: mtime_ns as f64 / 1e9, mode, uid, gid, ino: inode }
    }
}

/// The cluster of a state directory. Each process connects at its first call.
#[pyclass(frozen)]
pub(crate) struct Client(Option<PathBuf>);

impl Client {
    /// Runs an operation with the current user of the process, and with its current umask if it `creates` files.
    fn run<T: Send>(
        &self,
        py: Python<'_>,
        creates: bool,
        operation: impl AsyncFnOnce(&Vfs) -> fs3_vfs::Result<T> + Send,
    ) -> PyResult<T> {
        run(py, async |process| Ok(operation(&self.connect(process).await?.for_process(creates)?).await?))
    }

    fn connect<'a>(&'a self, process: &Process) -> LocalBoxFuture<'a, Result<Vfs>> {
        let connection = lock(&process.connections).entry(self.0.clone()).or_default().clone();
        let connect = async || Vfs::connect(self.0.as_deref(), "python fsspec").await;
        Box::pin(async move { Ok(connection.get_or_try_init(connect).await?.clone()) })
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(state: Option<PathBuf>) -> Self {
        static AT_EXIT: Once = Once::new();
        // SAFETY: this thread has the GIL, and the function does not use the interpreter.
        AT_EXIT.call_once(|| _ = unsafe { pyo3::ffi::Py_AtExit(Some(at_exit)) });
        Self(state)
    }

    /// Makes the process exit with status 1.
    fn note_loss(&self) {
        Process::current().has_lost_data.store(true, Ordering::Release);
    }

    fn stat(&self, py: Python<'_>, path: PathBuf, follow: bool) -> PyResult<Details> {
        let stat =
            async |fs: &Vfs| if follow { fs.metadata(path).await } else { fs.symlink_metadata(path).await };
        self.run(py, false, stat).map(Details::from)
    }

    /// Names are returned as bytes, because PyO3 would ignore a file system encoding other than UTF-8.
    fn list(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<(Vec<u8>, Details)>> {
        let entries = self.run(py, false, async |fs| fs.read_dir(path).await)?;
        Ok(entries.into_iter().map(|entry| (entry.name.into_vec(), entry.metadata.into())).collect())
    }

    fn read_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<u8>> {
        Ok(self.run(py, false, async |fs| fs.read_link(path).await)?.into_os_string().into_vec())
    }

    fn mkdir(&self, py: Python<'_>, path: PathBuf, parents: bool, mode: u32) -> PyResult<()> {
        self.run(py, true, async |fs| {
            if parents { fs.create_dir_all(path, mode).await } else { fs.create_dir(path, mode).await }
        })
    }

    fn rmdir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, false, async |fs| fs.remove_dir(path).await)
    }

    fn remove(&self, py: Python<'_>, path: PathBuf, recursive: bool) -> PyResult<u64> {
        self.run(py, false, async |fs| fs.remove(path, recursive).await)
    }

    fn rename(&self, py: Python<'_>, path: PathBuf, to: PathBuf) -> PyResult<()> {
        self.run(py, false, async |fs| copy::rename_or_copy(fs, &path, &to).await)
    }

    fn symlink(&self, py: Python<'_>, path: PathBuf, target: PathBuf) -> PyResult<()> {
        self.run(py, false, async |fs| fs.symlink(target, path).await)
    }

    fn copy(&self, py: Python<'_>, path: PathBuf, to: PathBuf, mode: u32) -> PyResult<()> {
        self.run(py, true, async |fs| {
            let source = fs.open(path).await?;
            fs.overwrite_with_mode(to, mode).await?.commit_copy_of(source).await
        })
    }

    fn chmod(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        self.run(py, false, async |fs| fs.set_mode(path, mode).await)
    }

    fn touch(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, false, async |fs| fs.touch(path).await)
    }

    fn open(&self, py: Python<'_>, path: PathBuf) -> PyResult<(File, Details)> {
        self.run(py, false, async |fs| {
            let file = fs.open(path).await?;
            let details = file.metadata().await?.into();
            Ok((File::new(OpenFile::Reader(file), 0), details))
        })
    }

    fn append(&self, py: Python<'_>, path: PathBuf) -> PyResult<File> {
        self.run(py, true, async |fs| {
            let file = fs.open_for_appending(path).await?;
            let size = file.metadata().await?.size;
            Ok(File::new(OpenFile::Appender(file), size))
        })
    }

    fn create(&self, py: Python<'_>, path: PathBuf, replace: bool, mode: u32) -> PyResult<File> {
        self.run(py, true, async |fs| {
            let file = if replace {
                fs.overwrite_with_mode(path, mode).await
            } else {
                fs.create(path, Replace::No).await
            };
            Ok(File::new(OpenFile::New(file?), 0))
        })
    }

    /// Reads slices of files as one batch. Each has its file's index. Returns the content or the exception of each.
    fn read_ranges<'py>(
        &self,
        py: Python<'py>,
        paths: Vec<PathBuf>,
        slices: Vec<(usize, Bound<'py, PySlice>)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        let (fs, files) = self.run(py, false, async |fs| {
            let open = async |path| -> Result<_> {
                let file = fs.open(path).await?;
                Ok((file.metadata().await?.size, file))
            };
            Ok((
                fs.clone(),
                stream::iter(paths).map(open).buffered(MAX_OPENS_IN_FLIGHT).collect::<Vec<_>>().await,
            ))
        })?;
        let mut ranges = Vec::new();
        let allocate = |(index, slice): &(usize, Bound<'py, PySlice>)| {
            let (size, file) = files[*index].as_ref().map_err(|error| exception(py, error.clone()))?;
            let slice = slice.indices(*size as isize)?;
            let (content, memory) = uninitialised_bytes(py, slice.slicelength)?;
            // SAFETY: `contents` keeps the new object alive, and nothing else sees it before the reads have ended.
            let buffer = unsafe { memory.bytes_mut() };
            ranges.push(ReadRange { file, offset: slice.start as u64, buffer });
            Ok(content)
        };
        let contents: Vec<PyResult<_>> = slices.iter().map(allocate).collect();
        let mut counts = run(py, async |_| Ok(fs.read_ranges(&mut ranges).await))?.into_iter();
        run(py, async |_| {
            let closes = stream::iter(files.into_iter().flatten()).map(async |(_, file)| file.close().await);
            let closed: Vec<_> = closes.buffered(MAX_OPENS_IN_FLIGHT).collect().await;
            Ok(closed.into_iter().collect::<fs3_vfs::Result<()>>()?)
        })?;
        let results = contents.into_iter().map(|content| {
            let content = content?;
            let count = counts
                .next()
                .expect("each range has a result")
                .map_err(|error| exception(py, error.into()))?;
            let is_short = count < content.as_bytes().len();
            Ok(if is_short { PyBytes::new(py, &content.as_bytes()[..count]) } else { content }
                .into_any()
                .unbind())
        });
        Ok(results
            .map(|result: PyResult<_>| result.unwrap_or_else(|error| error.into_value(py).into_any()))
            .collect())
    }
}

/// A `bytes` object for reads to fill in place.
fn uninitialised_bytes(py: Python<'_>, size: usize) -> PyResult<(Bound<'_, PyBytes>, Memory)> {
    // SAFETY: this thread has the GIL. The first call returns a new `bytes` object, or null with an exception.
    unsafe {
        let object = pyo3::ffi::PyBytes_FromStringAndSize(std::ptr::null(), size as isize);
        let content = Bound::from_owned_ptr_or_err(py, object)?.cast_into_unchecked();
        Ok((content, Memory { at: pyo3::ffi::PyBytes_AsString(object).cast(), bytes: size }))
    }
}

enum OpenFile {
    Reader(fs3_vfs::File),
    Appender(fs3_vfs::File),
    New(NewFile),
}

impl OpenFile {
    fn file(&self) -> &fs3_vfs::File {
        match self {
            Self::Reader(file) | Self::Appender(file) => file,
            Self::New(file) => file,
        }
    }

    async fn close(&self, commit: bool) -> Result<()> {
        Ok(match self {
            Self::New(file) if commit => file.commit().await,
            Self::New(file) => file.discard().await,
            _ => self.file().close().await,
        }?)
    }
}

/// An open file. A KeyboardInterrupt can follow any call, so the position and the outcome of `close` are kept here.
#[pyclass(frozen)]
pub(crate) struct File {
    key: u64,
    position: AtomicU64,
    closed: OnceCell<Result<()>>,
}

impl File {
    fn new(file: OpenFile, position: u64) -> Self {
        let key = NEXT_KEY.fetch_add(1, Ordering::Relaxed);
        lock(&Process::current().files).insert(key, Arc::new(file));
        Self { key, position: position.into(), closed: OnceCell::new() }
    }

    fn get(&self, process: &Process) -> Result<Arc<OpenFile>> {
        let closed =
            || failure(Errno::BADF, "the fs3 file is closed or belongs to another process; open it again");
        lock(&process.files).get(&self.key).cloned().ok_or_else(closed)
    }
}

#[pymethods]
impl File {
    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        run(py, async |process| Ok(self.get(process)?.file().metadata().await?.size))
    }

    /// Fills a buffer, and returns the number of bytes. It is smaller only at the end of the file.
    fn read(&self, py: Python<'_>, offset: u64, into: &Bound<'_, PyAny>) -> PyResult<usize> {
        with_memory(into, true, |memory| {
            // SAFETY: the memory is lent to this call.
            let buffer = unsafe { memory.bytes_mut() };
            run(py, async |process| Ok(self.get(process)?.file().read_into(offset, buffer).await?))
        })
    }

    /// Writes all of `data`, and returns its size. The caller excludes other writers.
    fn write(&self, py: Python<'_>, data: &Bound<'_, PyAny>) -> PyResult<usize> {
        with_bytes(data, |data| {
            run(py, async |process| {
                match &*self.get(process)? {
                    _ if data.is_empty() => {}
                    OpenFile::Appender(file) => file.append(data).await?,
                    other => other.file().write_at(self.tell(), data).await?,
                }
                self.position.fetch_add(data.len() as u64, Ordering::Relaxed);
                Ok(data.len())
            })
        })
    }

    /// The position of the next write.
    fn tell(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        run(py, async |process| Ok(self.get(process)?.file().sync().await?))
    }

    /// A new file gets its name with `commit`, and is otherwise discarded. Further calls repeat the outcome.
    fn close(&self, py: Python<'_>, commit: bool) -> PyResult<()> {
        run(py, async |process| {
            let close = async || {
                let file = self.get(process)?;
                lock(&process.files).remove(&self.key);
                file.close(commit).await
            };
            self.closed.get_or_init(close).await.clone()
        })
    }
}
