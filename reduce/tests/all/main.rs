//! The tests of whole groups: ranks as processes, on shared memory and the network. One program, since each more
//! costs another link.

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
