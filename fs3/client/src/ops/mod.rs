//! Public operations of [`Fs3`](crate::Fs3) and [`File`](crate::File). They combine the mechanisms, which do not know them.

mod capacity;
pub(crate) mod clone;
mod coding;
mod key;
mod locks;
mod lookup;
mod snapshot_schedules;
mod snapshots;
mod sparse;
mod xattr;
