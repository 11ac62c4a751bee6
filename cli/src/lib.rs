//! The commands of `ff`: argument parsing and output. The crates below do the work.
//!
//! Exit codes: 0 success, 1 the operation failed, 2 wrong usage. Output is a table, or JSON with `--json`.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

pub mod args;
pub mod cmd;
pub mod date;
#[cfg(test)]
mod monitoring;
#[cfg(test)]
mod reference;
mod signals;
mod watch;
