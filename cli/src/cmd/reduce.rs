//! `ff reduce`: measures collectives, and how ranks reach each other.

use crate::cmd::{doctor, perf};
use anyhow::{Error, Result};
use firefly_context::Global;
use scheduler_job::nccl;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// Benchmark collectives, diagnose the network between ranks, and route NCCL calls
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
    /// Run a command so that ffreduce takes its large NCCL collectives (experimental)
    ///
    /// Put this before `torchrun` or the trainer on every node. It needs no cluster. See docs/gpus.md.
    Exec {
        /// `auto` uses ffreduce where the acceptance test measured it faster, and `ffreduce` always. `nccl` only counts
        /// the calls. `verify` runs the first calls on both routes and compares them
        #[arg(long, value_name = "ROUTE", value_parser = nccl::ROUTES, env = nccl::ROUTE_VARIABLE, default_value = "auto")]
        nccl_route: String,
        /// The command and its arguments
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<OsString>,
    },
}

/// Runs `ff reduce`.
pub fn run(command: &ReduceCommand, global: &Global) -> Result<ExitCode> {
    match command {
        ReduceCommand::Perf(args) => perf::run(args, global),
        ReduceCommand::Doctor(args) => doctor::run(args, global),
        ReduceCommand::Exec { nccl_route, command } => {
            let list =
                nccl::preload_list(&std::env::var("LD_PRELOAD").unwrap_or_default()).map_err(Error::msg)?;
            let mut program = Command::new(&command[0]);
            let error = program
                .args(&command[1..])
                .env("LD_PRELOAD", list)
                .env(nccl::ROUTE_VARIABLE, nccl_route)
                .exec();
            Err(Error::new(error).context(format!("cannot run {:?}", command[0])))
        }
    }
}
