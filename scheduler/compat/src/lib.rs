//! Front ends for users of other schedulers: Slurm's commands and HAI's job files.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

pub mod hai;
pub mod slurm;
