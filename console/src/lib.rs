//! Terminal output shared by `ff` and the crates that implement its commands.
//!
//! Import this crate with `#[macro_use]`. Its `print!`, `println!` and `eprintln!` replace the standard macros, which panic
//! on a closed pipe.

pub mod out;
pub mod table;

// For the expansion of `eprintln!`.
#[doc(hidden)]
pub use firefly_types;
