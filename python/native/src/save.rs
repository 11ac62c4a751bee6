//! Background writing of one rank's part of a checkpoint. Rank 0 also commits it.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, LazyLock, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::data::{ALIGNMENT, Memory, Output};
use crate::directory::{commit, discard, part};
use crate::error::{Error, Kind, Result, at};
use crate::names::{Checkpoint, Name};
use firefly_types::trace::Recorder;

/// A save request. The file is an exact image of the memory, once the header's checksums are filled
/// in.
pub(crate) struct Request {
    pub(crate) dir: PathBuf,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) rank: u64,
    pub(crate) ranks: u64,
    /// Whether this rank commits when all have written.
    pub(crate) commits: bool,
    /// The checkpoints to remove after the commit.
    pub(crate) expired: Vec<Name>,
    pub(crate) file: Memory,
    /// The header's size, a multiple of the alignment. It is written last, so a file with a header
    /// is complete.
    pub(crate) header: usize,
    /// The header offsets of its own checksum and of the pieces' checksums, with 8 hex digits each.
    pub(crate) check_at: usize,
    pub(crate) checksums_at: usize,
    /// Offset and length of each piece of data, in order.
    pub(crate) pieces: Vec<(usize, usize)>,
}

/// The progress of a save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Writing,
    /// This rank's part is on stable storage.
    Written,
    /// On the committing rank: the whole checkpoint is durable under its final name.
    Committed,
}

struct Progress {
    stage: Stage,
    failed: Option<Error>,
    /// A problem that did not prevent the save.
    warning: Option<String>,
    give_up_at: Option<Instant>,
}

pub(crate) struct Shared {
    progress: Mutex<Progress>,
    changed: Condvar,
}

/// A save in progress.
pub(crate) struct Save {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// The checkpoint that this rank commits, if any.
    commits: Option<(PathBuf, Checkpoint)>,
    process: u32,
}

impl Save {
    /// # Safety
    /// The request's memory is valid to the next multiple of the alignment, and left alone until the part is written.
    pub(crate) unsafe fn start(request: Request) -> Result<Save> {
        let dir = request.dir.clone();
        let commits = request.commits.then(|| (dir.clone(), request.checkpoint));
        // SAFETY: the caller's promise.
        let mut save = Self::with(&dir, move |shared| unsafe { run(&request, shared) })?;
        save.commits = commits;
        Ok(save)
    }

    /// Runs `work` on a new thread. `place` is named in the error if the thread cannot start.
    pub(crate) fn with(
        place: &Path,
        work: impl FnOnce(&Shared) -> Result<Option<String>> + Send + 'static,
    ) -> Result<Save> {
        let progress = Progress { stage: Stage::Writing, failed: None, warning: None, give_up_at: None };
        let shared = Arc::new(Shared { progress: Mutex::new(progress), changed: Condvar::new() });
        let theirs = Arc::clone(&shared);
        let run = move || {
            // A bug must not leave the trainer waiting.
            let ended = catch_unwind(AssertUnwindSafe(|| work(&theirs)));
            let text = || "the checkpoint writer thread panicked".to_owned();
            let result = ended.unwrap_or_else(|_| Err(Error { kind: Kind::Unfinished, text: text() }));
            theirs.change(|progress| match result {
                Ok(warning) => {
                    progress.warning = warning;
                    progress.stage = Stage::Committed;
                }
                Err(error) => progress.failed = Some(error),
            });
        };
        let thread =
            std::thread::Builder::new().name("ff-checkpoint".into()).spawn(run).map_err(at(place))?;
        Ok(Save { shared, thread: Some(thread), commits: None, process: std::process::id() })
    }

    /// Whether the save has completed or failed.
    pub(crate) fn is_over(&self) -> bool {
        let progress = self.shared.lock();
        progress.failed.is_some() || progress.stage == Stage::Committed
    }

    /// Returns when `stage` is reached, or the error that ended the save.
    pub(crate) fn wait(&self, stage: Stage) -> Result<()> {
        let mut progress = self.shared.lock();
        loop {
            if let Some(error) = &progress.failed {
                return Err(error.clone());
            }
            if progress.stage >= stage {
                return Ok(());
            }
            progress = self.shared.changed.wait(progress).expect("no panic under the lock");
        }
    }

    /// Abandons the commit if a rank's part is still missing after the timeout.
    pub(crate) fn give_up(&self, timeout: Duration) {
        self.shared.change(|progress| progress.give_up_at = Some(Instant::now() + timeout));
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.shared.lock().warning.clone()
    }
}

impl Drop for Save {
    fn drop(&mut self) {
        // A forked child does not have the thread, and must not discard its parent's checkpoint.
        if self.process != std::process::id() {
            return std::mem::forget(self.thread.take());
        }
        self.give_up(Duration::ZERO);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        if let Some((dir, checkpoint)) = &self.commits
            && self.shared.lock().failed.is_some()
        {
            discard(dir, *checkpoint);
        }
    }
}

impl Shared {
    fn lock(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().expect("no panic under the lock")
    }

    /// Whether the deadline for other ranks has passed.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.lock().give_up_at.is_some_and(|at| at <= Instant::now())
    }

    /// Records that this rank's part is written.
    pub(crate) fn written(&self) {
        self.change(|progress| progress.stage = Stage::Written);
    }

    fn change(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }
}

/// Writes this rank's part, and commits if requested. Returns any warning.
///
/// # Safety
/// As `Save::start`.
unsafe fn run(request: &Request, shared: &Shared) -> Result<Option<String>> {
    let (begun, step) = (Instant::now(), request.checkpoint.step);
    // SAFETY: the caller's promise.
    unsafe { write(request)? };
    shared.written();
    note(&format!("write {step}"), begun, request.file.bytes as u64);
    if !request.commits {
        return Ok(None);
    }
    let begun = Instant::now();
    let committed =
        commit(&request.dir, request.checkpoint, request.ranks, &request.expired, || shared.is_cancelled());
    note(&format!("commit {step}"), begun, 0);
    committed
}

/// Records a finished phase in the job's timeline.
fn note(what: &str, begun: Instant, bytes: u64) {
    static TRACE: LazyLock<Mutex<Option<Recorder>>> =
        LazyLock::new(|| Recorder::open("checkpoints written").into());
    if let Some(trace) = &mut *firefly_types::lock(&TRACE) {
        trace.ended(what, begun.elapsed(), bytes);
        trace.flush();
    }
}

/// # Safety
/// As `Save::start`.
unsafe fn write(request: &Request) -> Result<()> {
    let partial = request.dir.join(Name::Partial(request.checkpoint).to_string());
    fs::create_dir(&partial)
        .or_else(|error| if partial.is_dir() { Ok(()) } else { Err(at(&partial)(error)) })?;
    // Open it now, because the committing rank may rename the directory as soon as this part
    // appears.
    let opened = File::open(&partial).map_err(at(&partial))?;
    let path = partial.join(part(request.rank));
    let new = path.with_extension("new");
    // SAFETY: the caller's promise.
    unsafe { write_file(request, &new) }.inspect_err(|_| {
        let _ = fs::remove_file(&new);
    })?;
    // The final name tells the committing rank that the part is complete.
    fs::rename(&new, &path).map_err(at(&path))?;
    opened.sync_all().map_err(at(&partial))
}

/// # Safety
/// As `Save::start`.
unsafe fn write_file(request: &Request, path: &Path) -> Result<()> {
    let output = Output::create(path, request.file.bytes.next_multiple_of(ALIGNMENT))?;
    // SAFETY: the caller's promise.
    let checksums =
        unsafe { output.write(request.file, request.header, &request.pieces) }.map_err(at(path))?;
    let header = Memory { at: request.file.at, bytes: request.header };
    // SAFETY: the caller's promise.
    seal(unsafe { header.bytes_mut() }, request.check_at, request.checksums_at, &checksums);
    // SAFETY: the caller's promise.
    unsafe { output.put(request.file, 0, request.header) }.map_err(at(path))?;
    output.finish(request.file.bytes).map_err(at(path))
}

/// Replaces the header's zero placeholders with the pieces' checksums, then adds its own.
pub(crate) fn seal(header: &mut [u8], check_at: usize, checksums_at: usize, checksums: &[u32]) {
    for (checksum, place) in checksums.iter().zip(header[checksums_at..].as_chunks_mut::<8>().0) {
        place.copy_from_slice(format!("{checksum:08x}").as_bytes());
    }
    let own = crc32c::crc32c(header);
    header[check_at..check_at + 8].copy_from_slice(format!("{own:08x}").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::inotify;
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

    /// The committing rank may rename the directory before the last writer continues. This test
    /// forces that order: both threads share a core, and inotify wakes the committer on the rename.
    #[test]
    fn a_write_survives_an_immediate_commit() {
        let dir = tempfile::tempdir().unwrap();
        let mut buffer = vec![0u8; 2 * ALIGNMENT];
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let (cores, mut one) = (sched_getaffinity(None).unwrap(), CpuSet::new());
        one.set((0..CpuSet::MAX_CPU).find(|core| cores.is_set(*core)).unwrap());
        // New threads inherit the affinity.
        sched_setaffinity(None, &one).unwrap();
        for step in 0..20 {
            let checkpoint = Checkpoint { run: 1, step };
            let partial = dir.path().join(Name::Partial(checkpoint).to_string());
            let saved = dir.path().join(Name::Saved(checkpoint).to_string());
            let request = Request {
                dir: dir.path().to_owned(),
                checkpoint,
                rank: 1,
                ranks: 2,
                commits: false,
                expired: Vec::new(),
                file: Memory { at: buffer[start..].as_mut_ptr(), bytes: ALIGNMENT },
                header: ALIGNMENT,
                check_at: 0,
                checksums_at: 8,
                pieces: Vec::new(),
            };
            fs::create_dir(&partial).unwrap();
            let watcher = inotify::init(inotify::CreateFlags::empty()).unwrap();
            inotify::add_watch(&watcher, &partial, inotify::WatchFlags::MOVED_TO).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    rustix::io::read(&watcher, &mut [0u8; 512]).unwrap();
                    fs::rename(&partial, &saved).unwrap();
                });
                // SAFETY: `buffer` holds an aligned page from `start` on, and nobody else uses it.
                unsafe { write(&request) }.unwrap();
            });
        }
    }
}
