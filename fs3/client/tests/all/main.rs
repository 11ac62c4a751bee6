//! Tests of the client library against an in-memory cluster. They share one binary to save link
//! time.

mod batches;
mod fakes;
mod faults;
mod files;
mod locks;
mod snapshots;
