//! Terminal output shared by `ff` and the crates that implement its commands.
//!
//! Import this crate with `#[macro_use]`. Its `print!`, `println!` and `eprintln!` replace the standard macros, which panic
//! on a closed pipe.

pub mod out;
mod plural;
pub mod table;

pub use plural::plural;

// For the expansion of `eprintln!`.
#[doc(hidden)]
pub use firefly_types;
