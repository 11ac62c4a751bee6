//! The parsing of command lines that all Slurm commands share.

use clap::Parser;
use std::ffi::OsString;

/// Parses options as Slurm does: a prefix of the name is enough, and the last of repeated options wins.
pub(super) fn parse<T: Parser>(
    arguments: impl IntoIterator<Item: Into<OsString> + Clone>,
) -> Result<T, clap::Error> {
    T::from_arg_matches(&command::<T>().try_get_matches_from(arguments)?)
}

pub(super) fn command<T: Parser>() -> clap::Command {
    T::command().version(env!("CARGO_PKG_VERSION")).infer_long_args(true).args_override_self(true)
}
