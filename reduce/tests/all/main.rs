//! Tests of whole groups, with ranks as processes on shared memory and the network. They form one
//! binary to save link time.

mod collectives;
mod common;
mod determinism;
mod devices;
mod doctor;
mod failures;
mod forming;
mod kill_matrix;
mod large;
mod passes;
mod perf;
mod rdma;
mod split;
mod streams;
