//! The C functions behind `fs3://` (python/firefly_fs3). Objects are numbered handles, and metadata calls are JSON.

use crate::Text;
use crate::error::{Error, Kind};
use firefly_types::lock;
use fs3_vfs::{File, FileKind, Metadata, NewFile, ReadRange, Replace, Vfs, copy};
use futures::StreamExt as _;
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr, OsString, c_char};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::runtime::Runtime;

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
    objects: Mutex<BTreeMap<u64, Arc<Object>>>,
    /// A file was lost where no exception could tell the program, so the exit status must.
    has_lost_data: AtomicBool,
}

static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());

/// A child continues the count, so an inherited handle is never valid in it.
static NEXT_HANDLE: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The process in which this thread's random generator was seeded.
    static SEEDED_IN: Cell<u32> = const { Cell::new(0) };
}

enum Object {
    Connection(Vfs),
    Reader(File),
    /// The files of one batch of reads.
    Readers(Vfs, Vec<File>),
    Appender(File),
    NewFile(NewFile),
}

struct Failure(Error);

type Result<T> = std::result::Result<T, Failure>;

fn failure(errno: Errno, text: impl ToString) -> Failure {
    Failure(Error { kind: Kind::System(errno.raw_os_error()), text: text.to_string() })
}

impl From<fs3_vfs::Error> for Failure {
    fn from(error: fs3_vfs::Error) -> Self {
        failure(Errno::from_raw_os_error(error.errno()), error)
    }
}

fn bad_handle() -> Failure {
    failure(Errno::BADF, "the fs3 file is closed or belongs to another process; open it again")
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

    fn block_on(&self, operation: impl Future<Output = Result<()>>) -> Result<()> {
        // Otherwise forked siblings would choose the same temporary names and nonces.
        if SEEDED_IN.replace(self.id) != self.id {
            rand::rng().reseed().map_err(|error| failure(Errno::IO, error))?;
        }
        let runtime = self.runtime.get_or_init(|| {
            let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKER_THREADS);
            firefly_net::runtime_with(threads)
        });
        let runtime = runtime.as_ref();
        runtime
            .map_err(|error| failure(Errno::IO, format!("cannot start fs3's threads: {error}")))?
            .block_on(operation)
    }

    fn add(&self, object: Object) -> u64 {
        let handle = NEXT_HANDLE.fetch_add(1, Ordering::Relaxed);
        lock(&self.objects).insert(handle, Arc::new(object));
        handle
    }

    fn get(&self, handle: u64) -> Result<Arc<Object>> {
        lock(&self.objects).get(&handle).cloned().ok_or_else(bad_handle)
    }
}

impl Object {
    async fn close(&self, commit: bool) -> Result<()> {
        match self {
            Self::Connection(fs) => tokio::time::timeout(SHUTDOWN_TIMEOUT, fs.shutdown())
                .await
                .map_err(|_| failure(Errno::NOTCONN, "cannot disconnect from fs3: it is not responding"))??,
            Self::Reader(file) | Self::Appender(file) => file.close().await?,
            Self::Readers(_, files) => {
                let closes = futures::stream::iter(files).map(File::close).buffered(MAX_OPENS_IN_FLIGHT);
                closes.collect::<Vec<_>>().await.into_iter().collect::<fs3_vfs::Result<()>>()?;
            }
            Self::NewFile(file) if commit => file.commit().await?,
            Self::NewFile(file) => file.discard().await?,
        }
        Ok(())
    }

    fn file(&self) -> Result<&File> {
        match self {
            Self::Reader(file) | Self::Appender(file) => Ok(file),
            Self::NewFile(file) => Ok(file),
            Self::Connection(_) | Self::Readers(..) => Err(bad_handle()),
        }
    }
}

/// A path with one character for each byte, because JSON has no byte strings.
#[derive(Deserialize)]
#[serde(from = "String")]
struct BytePath(PathBuf);

impl From<String> for BytePath {
    fn from(text: String) -> Self {
        Self(OsString::from_vec(text.chars().map(|byte| byte as u8).collect()).into())
    }
}

impl AsRef<Path> for BytePath {
    fn as_ref(&self) -> &Path {
        &self.0
    }
}

fn encode(name: &OsStr) -> String {
    name.as_bytes().iter().copied().map(char::from).collect()
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    Connect { state: Option<BytePath> },
    Stat { path: BytePath, follow: bool },
    List { path: BytePath },
    Mkdir { path: BytePath, parents: bool, mode: u32 },
    Rmdir { path: BytePath },
    Remove { path: BytePath, recursive: bool },
    Rename { path: BytePath, to: BytePath },
    ReadLink { path: BytePath },
    Symlink { path: BytePath, target: BytePath },
    Copy { path: BytePath, to: BytePath, mode: u32 },
    Chmod { path: BytePath, mode: u32 },
    Touch { path: BytePath },
    Open { path: BytePath, write: bool },
    OpenMany { paths: Vec<BytePath> },
    Create { path: BytePath, replace: bool, mode: u32 },
    StatFile {},
    Sync {},
    Close { commit: bool },
    NoteLoss {},
}

fn describe(metadata: &Metadata) -> Value {
    let kind = match metadata.kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "link",
        FileKind::Other => "other",
    };
    let Metadata { inode, size, mode, uid, gid, mtime_ns, .. } = metadata;
    let mtime = *mtime_ns as f64 / 1e9;
    json!({ "type": kind, "size": size, "mtime": mtime, "mode": mode, "uid": uid, "gid": gid, "ino": inode })
}

fn describe_error(error: &fs3_vfs::Error) -> Value {
    json!({ "errno": error.errno(), "message": error.to_string() })
}

/// Opens files for reading. Returns one handle for all, and for each path its error, or its index and its size.
async fn open_many(process: &Process, fs: &Vfs, paths: Vec<BytePath>) -> Value {
    let open = async |path| -> fs3_vfs::Result<_> {
        let file = fs.open(path).await?;
        Ok((file.metadata().await?.size, file))
    };
    let opened: Vec<_> = futures::stream::iter(paths).map(open).buffered(MAX_OPENS_IN_FLIGHT).collect().await;
    let (mut files, mut results) = (Vec::new(), Vec::new());
    for result in opened {
        match result {
            Ok((size, file)) => {
                results.push(json!([files.len(), size]));
                files.push(file);
            }
            Err(error) => results.push(describe_error(&error)),
        }
    }
    json!([process.add(Object::Readers(fs.clone(), files)), results])
}

async fn execute(process: &Process, handle: u64, request: Request) -> Result<Value> {
    if let Request::Connect { state } = &request {
        let fs = Vfs::connect(state.as_ref().map(AsRef::as_ref), "python fsspec").await?;
        return Ok(process.add(Object::Connection(fs)).into());
    }
    if let Request::NoteLoss {} = request {
        process.has_lost_data.store(true, Ordering::Release);
        return Ok(Value::Null);
    }
    let object = process.get(handle)?;
    match (request, &*object) {
        (Request::Close { commit }, object) => {
            lock(&process.objects).remove(&handle);
            object.close(commit).await?;
        }
        (Request::StatFile {}, object) => return Ok(describe(&object.file()?.metadata().await?)),
        (Request::Sync {}, object) => object.file()?.sync().await?,
        (request, Object::Connection(fs)) => return execute_on_path(process, fs, request).await,
        _ => return Err(bad_handle()),
    }
    Ok(Value::Null)
}

async fn execute_on_path(process: &Process, fs: &Vfs, request: Request) -> Result<Value> {
    // The process may have changed its user or its umask since it connected.
    let creates = matches!(
        request,
        Request::Open { write: true, .. }
            | Request::Create { .. }
            | Request::Mkdir { .. }
            | Request::Copy { .. }
    );
    let fs = &fs.for_process(creates)?;
    match request {
        Request::Stat { path, follow: true } => return Ok(describe(&fs.metadata(path).await?)),
        Request::Stat { path, follow: false } => return Ok(describe(&fs.symlink_metadata(path).await?)),
        Request::List { path } => {
            let entries = fs.read_dir(path).await?;
            return Ok(entries
                .iter()
                .map(|entry| json!([encode(&entry.name), describe(&entry.metadata)]))
                .collect());
        }
        Request::Open { path, write } => {
            let file = if write { fs.open_for_appending(path).await? } else { fs.open(path).await? };
            let info = describe(&file.metadata().await?);
            let object = if write { Object::Appender(file) } else { Object::Reader(file) };
            return Ok(json!([process.add(object), info]));
        }
        Request::OpenMany { paths } => return Ok(open_many(process, fs, paths).await),
        Request::Create { path, replace, mode } => {
            let file = match replace {
                true => fs.overwrite_with_mode(path, mode).await?,
                false => fs.create(path, Replace::No).await?,
            };
            return Ok(process.add(Object::NewFile(file)).into());
        }
        Request::Mkdir { path, parents: true, mode } => fs.create_dir_all(path, mode).await?,
        Request::Mkdir { path, parents: false, mode } => fs.create_dir(path, mode).await?,
        Request::Rmdir { path } => fs.remove_dir(path).await?,
        Request::Remove { path, recursive } => drop(fs.remove(path, recursive).await?),
        Request::Rename { path, to } => copy::rename_or_copy(fs, &path.0, &to.0).await?,
        Request::ReadLink { path } => return Ok(encode(fs.read_link(path).await?.as_os_str()).into()),
        Request::Symlink { path, target } => fs.symlink(target, path).await?,
        Request::Copy { path, to, mode } => {
            let source = fs.open(path).await?;
            fs.overwrite_with_mode(to, mode).await?.commit_copy_of(source).await?;
        }
        Request::Chmod { path, mode } => fs.set_mode(path, mode).await?,
        Request::Touch { path } => fs.touch(path).await?,
        _ => return Err(bad_handle()),
    }
    Ok(Value::Null)
}

/// Runs an operation, and returns 0 or an errno.
///
/// # Safety
/// As `Text::set`.
unsafe fn run(error: Text, operation: impl AsyncFnOnce(&Process) -> Result<()>) -> i32 {
    let process = Process::current();
    let result = catch_unwind(AssertUnwindSafe(|| process.block_on(Box::pin(operation(process)))));
    let result =
        result.unwrap_or_else(|_| Err(failure(Errno::IO, "the fs3 client panicked; see standard error")));
    // SAFETY: the caller's promise.
    unsafe { crate::return_code(result.map_err(|Failure(error)| error), error, |()| 0) }
}

/// Completes the files that are still open, and disconnects. Returns 1 if data was lost, and otherwise 0.
#[unsafe(no_mangle)]
extern "C" fn ffc_fs3_finish() -> i32 {
    let process = Process::current();
    let objects = std::mem::take(&mut *lock(&process.objects));
    for file in
        objects.values().filter(|object| matches!(***object, Object::Appender(_) | Object::NewFile(_)))
    {
        if let Err(Failure(error)) = process.block_on(file.close(true)) {
            process.has_lost_data.store(true, Ordering::Release);
            // Unlike `eprintln`, this cannot panic.
            let _ = writeln!(io::stderr(), "fs3://: a file that was open at exit is lost: {}", error.text);
        }
    }
    for connection in objects.values().filter(|object| matches!(***object, Object::Connection(_))) {
        // This only returns the leases early. Closed files are durable already.
        let _ = process.block_on(connection.close(true));
    }
    process.has_lost_data.load(Ordering::Acquire).into()
}

/// The interpreter's last exit function. Until it runs, a finaliser may still write.
#[unsafe(no_mangle)]
extern "C" fn ffc_fs3_exit() {
    if ffc_fs3_finish() != 0 {
        std::process::exit(1);
    }
}

/// Executes a JSON request on an object, and stores the JSON reply. Free it with `ffc_fs3_free`.
///
/// # Safety
/// `request` is a C string, `reply` is valid for writing, and `error` is as in `Text::set`.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_call(
    handle: u64,
    request: *const c_char,
    reply: *mut *mut c_char,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (request, reply) = unsafe { (CStr::from_ptr(request), &mut *reply) };
    let call = async |process: &Process| {
        let request =
            serde_json::from_slice(request.to_bytes()).map_err(|error| failure(Errno::INVAL, error))?;
        let text = execute(process, handle, request).await?.to_string();
        *reply = CString::new(text).expect("JSON escapes NUL").into_raw();
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { run(error, call) }
}

/// # Safety
/// `reply` comes from `ffc_fs3_call`, and is not used afterwards.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_free(reply: *mut c_char) {
    // SAFETY: the caller's promise.
    drop(unsafe { CString::from_raw(reply) });
}

/// Reads up to `*bytes` bytes, and stores their number there.
///
/// # Safety
/// `to` is not null and is valid for writing `*bytes` bytes. `error` is as in `Text::set`.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_read(
    handle: u64,
    offset: u64,
    to: *mut u8,
    bytes: *mut usize,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (buffer, bytes) = unsafe { (std::slice::from_raw_parts_mut(to, *bytes), &mut *bytes) };
    let read = async |process: &Process| {
        *bytes = process.get(handle)?.file()?.read_into(offset, buffer).await?;
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { run(error, read) }
}

/// Reads `count` ranges of the files of an `OpenMany` request. Each has the file's index, an offset and a size, and a
/// buffer. The JSON reply has the byte count or the error of each. Free it with `ffc_fs3_free`.
///
/// # Safety
/// `ranges` and `buffers` have `count` items. Each buffer is valid for writing its range, and none is null or overlaps
/// another. The rest is as in `ffc_fs3_call`.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_read_ranges(
    handle: u64,
    ranges: *const [u64; 3],
    buffers: *const *mut u8,
    count: usize,
    reply: *mut *mut c_char,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (ranges, reply) = unsafe { (crate::rows(ranges, count), &mut *reply) };
    let read = async |process: &Process| {
        let object = process.get(handle)?;
        let Object::Readers(fs, files) = &*object else { return Err(bad_handle()) };
        let ranges = ranges.iter().enumerate().map(|(index, &[file, offset, bytes])| ReadRange {
            file: &files[file as usize],
            offset,
            // SAFETY: the caller's promise.
            buffer: unsafe { std::slice::from_raw_parts_mut(*buffers.add(index), bytes as usize) },
        });
        let results = fs.read_ranges(&mut ranges.collect::<Vec<_>>()).await;
        let results = results.iter().map(|result| result.as_ref().map_or_else(describe_error, |&n| n.into()));
        *reply = CString::new(results.collect::<Value>().to_string()).expect("JSON escapes NUL").into_raw();
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { run(error, read) }
}

/// Writes at `*position`, or appends, and advances `*position`. The caller could be interrupted before it does that.
///
/// # Safety
/// `from` is not null and is valid for reading `bytes` bytes. `position` is valid for writing. `error` is as in
/// `Text::set`.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_write(
    handle: u64,
    position: *mut u64,
    from: *const u8,
    bytes: usize,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (data, position) = unsafe { (std::slice::from_raw_parts(from, bytes), &mut *position) };
    let write = async |process: &Process| {
        match &*process.get(handle)? {
            Object::Appender(file) => file.append(data).await?,
            object => object.file()?.write_at(*position, data).await?,
        }
        *position += bytes as u64;
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { run(error, write) }
}
