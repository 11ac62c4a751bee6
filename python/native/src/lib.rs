//! The native part of the Python package: checkpoints, packed samples, rings and `fs3://`.
//!
//! The module is private to the package of the same build. Its calls release the GIL whenever they may block. They
//! never call Python code, because the interpreter ends daemon threads at exit by unwinding, which would abort the
//! process here.

mod binding;
mod checkpoint;
mod checksum;
mod data;
mod directory;
mod error;
mod fs3;
mod in_memory;
mod link;
mod load;
mod names;
mod records;
mod ring;
mod save;
mod transfer;

/// Python imports the library under its file name.
#[pyo3::pymodule(gil_used = true)]
mod libffcheckpoint {
    #[pymodule_export]
    use crate::{
        checkpoint::{Link, Work, begin, commit, copy, crc32c_at, crc32c_of, find, keep, read},
        fs3::{Client, File, finish},
        records::{Batch, Records, Writer},
        ring::Ring,
    };
}
