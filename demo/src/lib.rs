//! The `ff quickstart` demo, with its built-in trainer, data set and I/O probe.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

pub mod digits;
pub mod native_train;
pub mod probe;
pub mod quickstart;
