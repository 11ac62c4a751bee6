//! Public operations that combine several mechanisms.

pub(crate) mod clone;
mod key;
mod lookup;
mod quota;
