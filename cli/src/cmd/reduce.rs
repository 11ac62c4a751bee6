//! `ff reduce`: measures collectives, and how ranks reach each other.

use crate::cmd::{doctor, perf};
use anyhow::Result;
use firefly_context::Global;
use std::process::ExitCode;

/// Benchmark collectives and diagnose the network between ranks
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ReduceCommand {
    /// Benchmark the latency and bandwidth of collectives, with the flags and output of nccl-tests
    ///
    /// In a job, run this command on every rank; rank 0 prints the results. It reads WORLD_SIZE, RANK,
    /// MASTER_ADDR and MASTER_PORT, as set by torchrun or `ff run`. Outside a job, it starts local ranks.
    Perf(perf::PerfArgs),
    /// Test every pair of ranks: transport, RDMA problems, latency, bandwidth and clock offset
    ///
    /// In a job, run this command on every rank; rank 0 prints the results. It reads WORLD_SIZE, RANK,
    /// MASTER_ADDR and MASTER_PORT, as set by torchrun or `ff run`. Outside a job, it starts local ranks.
    Doctor(doctor::DoctorArgs),
}

/// Runs `ff reduce`.
pub fn run(command: &ReduceCommand, global: &Global) -> Result<ExitCode> {
    match command {
        ReduceCommand::Perf(args) => perf::run(args, global),
        ReduceCommand::Doctor(args) => doctor::run(args, global),
    }
}
