//! The resource limits of a client process: adapting to them, and naming them in errors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The error that each limit causes, its flag of `ulimit`, and its name.
const LIMITS: [(i32, Resource, char, &str); 6] = [
    (libc::EMFILE, Resource::Nofile, 'n', "open files"),
    (libc::EFBIG, Resource::Fsize, 'f', "bytes per file"),
    (libc::EAGAIN, Resource::Nproc, 'u', "processes and threads"),
    (libc::EAGAIN, Resource::As, 'v', "bytes of virtual memory"),
    (libc::ENOMEM, Resource::As, 'v', "bytes of virtual memory"),
    (libc::ENOMEM, Resource::Data, 'd', "bytes of data"),
];

const MIN_STACK_BYTES: u64 = 2 << 20;

/// Appends the limits that can have caused the system error in `message`. Many layers pass on only its text.
pub fn explain(mut message: String) -> String {
    for (errno, resource, flag, name) in LIMITS {
        let has_error = message.contains(&format!("(os error {errno})"))
            || message.contains(&format!("Os {{ code: {errno},"));
        if let Some(limit) =
            getrlimit(resource).current.filter(|_| has_error && !message.contains(&format!("ulimit -{flag}")))
        {
            message += &format!("; the limit is {limit} {name}: raise it with `ulimit -{flag}`");
        }
    }
    message
}

/// Raises the soft limits of a mount, which serves all users and outlives the shell that has started it.
pub fn raise_soft_limits() {
    use Resource::{As, Cpu, Data, Fsize, Memlock, Nofile, Nproc};
    for resource in [As, Cpu, Data, Fsize, Memlock, Nofile, Nproc] {
        let limit = getrlimit(resource);
        let _ = setrlimit(resource, Rlimit { current: limit.maximum, ..limit });
    }
}

/// Adapts `ff` to its limits on file size and memory. It must run before any thread starts.
pub fn adapt() {
    // Unlike an ignored signal, a handler is not passed on to jobs.
    extern "C" fn return_error(_: i32) {}
    extern "C" fn name_memory_limit(_: i32) {
        let text =
            "ff: aborted under a memory limit: raise it with `ulimit -v`, `ulimit -d` or `ulimit -s`\n";
        // SAFETY: write is async-signal-safe, and the length is that of the text.
        unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
    }
    let memory =
        [Resource::As, Resource::Data].into_iter().filter_map(|limit| getrlimit(limit).current).min();
    // SAFETY: the handlers are async-signal-safe, and mallopt takes no pointers.
    unsafe {
        libc::signal(libc::SIGXFSZ, return_error as *const () as libc::sighandler_t);
        if memory.is_some() || getrlimit(Resource::Stack).current.is_some_and(|bytes| bytes < MIN_STACK_BYTES)
        {
            libc::signal(libc::SIGABRT, name_memory_limit as *const () as libc::sighandler_t);
        }
        // glibc would reserve 64 MiB for each thread.
        #[cfg(target_env = "gnu")]
        if let Some(bytes) = memory {
            libc::mallopt(libc::M_ARENA_MAX, (bytes >> 30).clamp(1, 256) as i32);
        }
    }
}

/// Ends a command if a limit causes a panic, as when a thread cannot start. The other threads would wait for it forever.
pub fn exit_at_limit() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let cause = panic.payload_as_str().unwrap_or_default();
        let message = explain(cause.into());
        if message != cause {
            eprintln!("ff: {message}");
            std::process::exit(1);
        }
        default(panic);
    }));
}
