//! The C functions behind `fs3://` (python/firefly_fs3). Objects are numbered handles, and metadata calls are JSON.

use crate::Text;
use crate::error::{Error, Kind};
use firefly_types::lock;
use fs3_vfs::{File, FileKind, Metadata, NewFile, Replace, Vfs};
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr, OsString, c_char};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::runtime::Runtime;

/// The ranks and loader workers of a node share its cores.
const MAX_WORKER_THREADS: usize = 4;

/// An unreachable cluster must not keep the interpreter from exiting.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one process. A forked child has none of its threads and may find its locks held, so the child
/// leaks it and starts its own.
struct Process {
    id: u32,
    runtime: OnceLock<io::Result<Runtime>>,
    objects: Mutex<HashMap<u64, Arc<Object>>>,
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
    File(File),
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
            let new = Box::new(Self { id, runtime: OnceLock::new(), objects: Mutex::default() });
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
            tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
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
    fn file(&self) -> Result<&File> {
        match self {
            Self::File(file) => Ok(file),
            Self::NewFile(file) => Ok(file),
            Self::Connection(_) => Err(bad_handle()),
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
    Mkdir { path: BytePath, parents: bool },
    Rmdir { path: BytePath },
    Remove { path: BytePath, recursive: bool },
    Rename { path: BytePath, to: BytePath },
    Copy { path: BytePath, to: BytePath },
    Chmod { path: BytePath, mode: u32 },
    SetMtime { path: BytePath, mtime_ns: i64 },
    Open { path: BytePath, write: bool },
    Create { path: BytePath, replace: bool },
    StatFile {},
    Sync {},
    Close { commit: bool },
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

async fn execute(process: &Process, handle: u64, request: Request) -> Result<Value> {
    if let Request::Connect { state } = &request {
        let fs = Vfs::connect(state.as_ref().map(AsRef::as_ref), "python fsspec").await?;
        return Ok(process.add(Object::Connection(fs)).into());
    }
    let object = process.get(handle)?;
    match (request, &*object) {
        (Request::Close { commit }, object) => {
            lock(&process.objects).remove(&handle);
            match object {
                Object::Connection(fs) => {
                    tokio::time::timeout(SHUTDOWN_TIMEOUT, fs.shutdown()).await.map_err(|_| {
                        failure(Errno::NOTCONN, "cannot disconnect from fs3: it is not responding")
                    })??
                }
                Object::File(file) => file.close().await?,
                Object::NewFile(file) if commit => file.commit().await?,
                Object::NewFile(file) => file.discard().await?,
            }
        }
        (Request::StatFile {}, object) => return Ok(describe(&object.file()?.metadata().await?)),
        (Request::Sync {}, object) => object.file()?.sync().await?,
        (request, Object::Connection(fs)) => return execute_on_path(process, fs, request).await,
        _ => return Err(bad_handle()),
    }
    Ok(Value::Null)
}

async fn execute_on_path(process: &Process, fs: &Vfs, request: Request) -> Result<Value> {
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
            let file = if write { fs.open_for_writing(path).await? } else { fs.open(path).await? };
            let info = describe(&file.metadata().await?);
            return Ok(json!([process.add(Object::File(file)), info]));
        }
        Request::Create { path, replace } => {
            let file = fs.create(path, if replace { Replace::Yes } else { Replace::No }).await?;
            return Ok(process.add(Object::NewFile(file)).into());
        }
        Request::Mkdir { path, parents: true } => fs.create_dir_all(path, 0o777).await?,
        Request::Mkdir { path, parents: false } => fs.create_dir(path, 0o777).await?,
        Request::Rmdir { path } => fs.remove_dir(path).await?,
        Request::Remove { path, recursive: true } => fs.remove_all(path).await?,
        Request::Remove { path, recursive: false } => fs.remove_file(path).await?,
        Request::Rename { path, to } => fs.rename(path, to, Replace::Yes).await?,
        Request::Copy { path, to } => fs.copy_file(path, to).await?,
        Request::Chmod { path, mode } => fs.set_mode(path, mode).await?,
        Request::SetMtime { path, mtime_ns } => fs.set_mtime(path, mtime_ns.into()).await?,
        Request::Connect { .. } | Request::StatFile {} | Request::Sync {} | Request::Close { .. } => {
            return Err(bad_handle());
        }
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

/// Writes at `offset`, or appends if it is negative.
///
/// # Safety
/// `from` is not null and is valid for reading `bytes` bytes. `error` is as in `Text::set`.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffc_fs3_write(
    handle: u64,
    offset: i64,
    from: *const u8,
    bytes: usize,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let data = unsafe { std::slice::from_raw_parts(from, bytes) };
    let write = async |process: &Process| {
        let object = process.get(handle)?;
        match u64::try_from(offset) {
            Ok(offset) => Ok(object.file()?.write_at(offset, data).await?),
            Err(_) => Ok(object.file()?.append(data).await?),
        }
    };
    // SAFETY: the caller's promise.
    unsafe { run(error, write) }
}
