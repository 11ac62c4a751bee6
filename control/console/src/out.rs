//! Command output. The standard macros panic on a closed pipe, as in `ff fs ls / | head`; these do not. A
//! read-only command exits then, like other tools. Any other command finishes its work silently.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

static IS_READ_ONLY: AtomicBool = AtomicBool::new(false);
static HAS_REPORTED_ERROR: AtomicBool = AtomicBool::new(false);

/// Marks the command as read-only, so that it exits when its output is closed.
pub fn set_read_only() {
    IS_READ_ONLY.store(true, Ordering::Relaxed);
}

/// Standard output. Writes never fail: output that cannot be written is dropped.
#[derive(Debug)]
pub struct Out;

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write_all(bytes).unwrap_or_else(|error| on_write_error(&error));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().unwrap_or_else(|error| on_write_error(&error));
        Ok(())
    }
}

fn on_write_error(error: &io::Error) {
    let is_read_only = IS_READ_ONLY.load(Ordering::Relaxed);
    if error.kind() == ErrorKind::BrokenPipe {
        if is_read_only {
            exit_with_sigpipe();
        }
    } else if is_read_only || !HAS_REPORTED_ERROR.swap(true, Ordering::Relaxed) {
        firefly_types::eprintln!("ff: cannot write to standard output: {error}");
        if is_read_only {
            std::process::exit(1);
        }
    }
}

/// Ends the process with SIGPIPE, like other tools that write to a closed pipe.
fn exit_with_sigpipe() -> ! {
    // SAFETY: no memory is touched; the signal's default action ends the process.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
        libc::raise(libc::SIGPIPE);
    }
    std::process::exit(1)
}

/// The implementation of `print!` and `println!`.
pub fn write(text: Arguments<'_>) {
    io::stdout().lock().write_fmt(text).unwrap_or_else(|error| on_write_error(&error));
}

/// An error and its causes, without repeating a cause that a message already contains.
pub fn with_causes(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).fold(String::new(), |message, cause| match message.as_str() {
        "" => cause,
        _ if message.contains(&cause) => message,
        _ => format!("{message}: {cause}"),
    })
}

#[macro_export]
macro_rules! println {
    ($($text:tt)*) => { $crate::out::write(format_args!("{}\n", format_args!($($text)*))) };
}

#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::firefly_types::eprintln!($($text)*) };
}

#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::out::write(format_args!($($text)*)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_not_repeated() {
        let error = anyhow::anyhow!("in use").context("cannot listen: in use").context("storage-3");
        assert_eq!(with_causes(&error), "storage-3: cannot listen: in use");
    }
}
