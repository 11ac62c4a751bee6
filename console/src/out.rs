//! What commands print. The standard macros panic when nobody reads any more, as in `ff fs ls / | head`; these do not.
//! A command that only shows something ends then, like other tools; one that has work to do goes on without a word.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

static ONLY_SHOWS: AtomicBool = AtomicBool::new(false);
static COMPLAINED: AtomicBool = AtomicBool::new(false);

/// This command does nothing but show something: it ends when nobody reads it.
pub fn only_shows() {
    ONLY_SHOWS.store(true, Ordering::Relaxed);
}

/// The standard output. Writing to it never fails: what nobody takes is gone.
#[derive(Debug)]
pub struct Out;

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write_all(bytes).unwrap_or_else(|error| not_taken(&error));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().unwrap_or_else(|error| not_taken(&error));
        Ok(())
    }
}

fn not_taken(error: &io::Error) {
    let only_shows = ONLY_SHOWS.load(Ordering::Relaxed);
    if error.kind() == ErrorKind::BrokenPipe {
        if only_shows {
            end_with_reader();
        }
    } else if only_shows || !COMPLAINED.swap(true, Ordering::Relaxed) {
        firefly_types::eprintln!("ff: cannot write to standard output: {error}");
        if only_shows {
            std::process::exit(1);
        }
    }
}

/// Ends the process as the kernel ends other tools that write into a closed pipe.
fn end_with_reader() -> ! {
    // SAFETY: no memory is touched; the signal's default action ends the process.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
        libc::raise(libc::SIGPIPE);
    }
    std::process::exit(1)
}

/// What `print!` and `println!` call.
pub fn write(text: Arguments<'_>) {
    io::stdout().lock().write_fmt(text).unwrap_or_else(|error| not_taken(&error));
}

/// An error and its causes, each once: some errors name their cause themselves.
pub fn with_causes(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).fold(String::new(), |said, cause| match said.as_str() {
        "" => cause,
        _ if said.contains(&cause) => said,
        _ => format!("{said}: {cause}"),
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
    fn a_cause_is_said_once() {
        let error = anyhow::anyhow!("in use").context("cannot listen: in use").context("storage-3");
        assert_eq!(with_causes(&error), "storage-3: cannot listen: in use");
    }
}
