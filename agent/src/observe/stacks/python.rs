//! Python stacks. py-spy reads them from the process's memory, without pausing it.

use super::super::delivery::DIR_SUFFIX;
use super::super::text::is_library;
use super::native::Mapping;
use super::threads::{PythonFrame, Thread};
use firefly_proto::scheduler as wire;
use py_spy::config::LockingStrategy;
use py_spy::{Config, PythonSpy};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// A running process can change its stacks during a read.
const MAX_ATTEMPTS: usize = 5;
/// The versions that py-spy can read.
const VERSIONS: &str = "CPython 2.7 and 3.3 to 3.15, except free-threaded builds";
/// The positions of the thread's ID behind a `pthread_t`: glibc on x86-64 and AArch64, and musl.
const THREAD_ID_OFFSETS: [u64; 3] = [0x2d0, 0xd0, 0x30];
const EVALUATOR: &str = "_PyEval_EvalFrameDefault";

pub(super) fn is_python_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    name.starts_with("python") || name.starts_with("libpython")
}

pub(super) fn is_interpreter(mappings: &[Mapping]) -> bool {
    mappings.iter().any(|mapping| mapping.is_code && is_python_file(&mapping.path))
}

/// Gives each Python thread its frames and its name.
pub(super) fn add_frames(pid: u32, memory: &File, threads: &mut Vec<Thread>) -> Result<(), String> {
    // Its lock fails on a stopped process, and waits forever for one in uninterruptible sleep. To shorten file names,
    // it would access the job's directories.
    let config = Config { blocking: LockingStrategy::NonBlocking, full_filenames: true, ..Config::default() };
    let traces = retry(|| PythonSpy::new(pid.cast_signed(), &config))
        .and_then(|mut spy| retry(|| spy.get_stack_traces()))
        .map_err(|error| format!("cannot read its Python stacks: {error:#}; Firefly reads {VERSIONS}"))?;
    for trace in traces {
        let position = |id: u64| {
            threads.iter().position(|thread| u64::from(thread.inner_id) == id && thread.python.is_empty())
        };
        // Python records the ID since 3.11, and some versions keep the parent's after a fork.
        let in_pthread = THREAD_ID_OFFSETS.into_iter().filter_map(|offset| {
            let mut id = [0; 4];
            memory.read_exact_at(&mut id, trace.thread_id.checked_add(offset)?).ok()?;
            Some(u32::from_ne_bytes(id).into())
        });
        let index =
            trace.os_thread_id.into_iter().chain(in_pthread).find_map(position).unwrap_or(threads.len());
        if index == threads.len() {
            threads.push(Thread::default());
        }
        let thread = &mut threads[index];
        thread.python = trace.frames.into_iter().map(convert).collect();
        if let Some(name) = trace.thread_name {
            thread.report.name = name;
        }
    }
    Ok(())
}

fn retry<T, E>(mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    (1..MAX_ATTEMPTS).find_map(|_| attempt().ok()).map_or_else(attempt, Ok)
}

fn convert(frame: py_spy::Frame) -> PythonFrame {
    // Each rank has its own copy of the probe, but equal stacks must have equal paths.
    let in_probe = frame.filename.split_once(&format!("{DIR_SUFFIX}/")).map(|(_, name)| name.to_owned());
    let converted = wire::Frame {
        function: frame.name,
        is_library: in_probe.is_some() || is_library(&frame.filename),
        file: in_probe.unwrap_or(frame.filename),
        line: frame.line.try_into().unwrap_or(0),
        is_native: false,
    };
    (converted, frame.is_entry || frame.is_shim_entry)
}

/// Removes the probe's thread, and the frames of its wrappers.
pub(super) fn hide_probe(process: &mut wire::ProcessStacks) {
    let is_monitor =
        |frame: &wire::Frame| frame.file == "_firefly_probe/monitor.py" && frame.function.ends_with("_run");
    process.threads.retain(|thread| !thread.frames.iter().any(is_monitor));
    for thread in &mut process.threads {
        thread.frames.retain(|frame| !frame.file.contains("<firefly probe"));
    }
}

/// One stack with both kinds of frames. The Python frames replace those of the interpreter.
pub(super) fn merge(native: &[wire::Frame], python: &[PythonFrame]) -> Vec<wire::Frame> {
    if python.is_empty() {
        return native.to_vec();
    }
    let is_evaluator = |frame: &wire::Frame| frame.function.starts_with(EVALUATOR);
    let mut calls: Vec<&[PythonFrame]> = python.split_inclusive(|(_, is_entry)| *is_entry).collect();
    // The two stacks are read one after the other, and symbols may be missing. Then only the innermost part is certain.
    let is_consistent = native.iter().filter(|frame| is_evaluator(frame)).count() == calls.len();
    if !is_consistent {
        calls = vec![python];
    }
    let mut frames = Vec::new();
    let mut parts = native.split(is_evaluator);
    for (index, call) in calls.into_iter().enumerate() {
        let part = parts.next().unwrap_or_default().iter();
        // The innermost functions of the interpreter tell what it does, if they have names.
        let is_telling = |frame: &&wire::Frame| {
            !is_python_file(&frame.file) || (index == 0 && !frame.function.starts_with("0x"))
        };
        frames.extend(part.filter(is_telling).chain(call.iter().map(|(frame, _)| frame)).cloned());
    }
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_frames_replace_the_interpreters() {
        let frame = |function: &str, file: &str| wire::Frame {
            function: function.into(),
            file: file.into(),
            ..Default::default()
        };
        let own = |function| frame(function, "/usr/bin/python3.11");
        let (libc, torch) = (frame("read", "/lib/libc.so.6"), frame("Engine::execute", "/v/libtorch.so"));
        let native =
            [libc, own("0x12"), own(EVALUATOR), own("PyObject_Call"), torch, own(EVALUATOR), own("main")];
        let python = [("inner", false), ("hook", true), ("<module>", true)]
            .map(|(name, is_entry)| (frame(name, "a.py"), is_entry));
        let names = |native: &[_]| {
            Vec::from_iter(merge(native, &python).into_iter().map(|frame| frame.function)).join(" ")
        };
        assert_eq!(names(&native), "read inner hook Engine::execute <module>");
        assert_eq!(names(&native[..5]), "read inner hook <module>");
        assert_eq!(names(&[]), "inner hook <module>");
    }
}
