//! Front ends for users of other schedulers: Slurm's commands and HAI's job files.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

pub mod hai;
pub mod slurm;

/// The known key of a job file of which `key` is probably a misspelling.
pub fn intended_key<'a>(key: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let key = key.to_lowercase();
    known.into_iter().find(|known| strsim::normalized_damerau_levenshtein(&key, known) >= 0.7)
}
