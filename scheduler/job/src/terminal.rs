//! The terminal and standard input of this process.

use std::io::{self, IsTerminal, Read};
use std::time::Duration;
use tokio::sync::mpsc;

/// The wait before another read of a descriptor that some other process has made non-blocking.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Sends standard input to `pieces`, until either ends. An error is the last piece, so that it cannot pass for the end.
pub fn read_input(pieces: mpsc::Sender<io::Result<Vec<u8>>>) {
    // A blocking read cannot be cancelled, so it runs on a detached thread.
    std::thread::spawn(move || {
        let (mut buffer, is_terminal) = (vec![0; 64 << 10], io::stdin().is_terminal());
        loop {
            match io::stdin().read(&mut buffer) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_DELAY),
                Err(e) if !is_terminal => {
                    let error = io::Error::new(e.kind(), format!("cannot read standard input: {e}"));
                    return drop(pieces.blocking_send(Err(error)));
                }
                // A terminal reports a hangup as an error.
                Ok(0) | Err(_) => return,
                Ok(n) if pieces.blocking_send(Ok(buffer[..n].to_vec())).is_err() => return,
                Ok(_) => {}
            }
        }
    });
}

/// The rows and columns of the terminal on standard output, or 24 by 80.
pub fn terminal_size() -> (u32, u32) {
    // SAFETY: the call fills in a local value.
    let size = unsafe {
        let mut size = std::mem::zeroed::<libc::winsize>();
        (libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size) == 0).then_some(size)
    };
    size.map_or((24, 80), |size| (size.ws_row.into(), size.ws_col.into()))
}

/// Keeps the terminal in raw mode until dropped, so that every key goes to the job.
pub struct Raw(Option<libc::termios>);

impl Raw {
    /// Does nothing if standard input is not a terminal.
    pub fn enter() -> Self {
        // SAFETY: both calls read or write a local value.
        let saved = unsafe {
            let mut saved = std::mem::zeroed::<libc::termios>();
            (libc::tcgetattr(libc::STDIN_FILENO, &raw mut saved) == 0).then(|| {
                let mut raw = saved;
                libc::cfmakeraw(&raw mut raw);
                libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const raw);
                saved
            })
        };
        Self(saved)
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Some(saved) = &self.0 {
            // SAFETY: the call reads a local value.
            unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, saved) };
        }
    }
}
