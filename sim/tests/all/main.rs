//! Tests of the simulators and the history checker. They form one binary, because each further binary costs
//! another link step.

mod data_path;
mod deterministic;
mod fleet;
mod growth;
mod library;
mod mounts;
mod posix;
mod posix_random;
mod recovery;
mod seeds;
mod world;
