//! The most used parts of Slurm's commands: `sbatch`, `srun`, `salloc`, `squeue`, `scancel`, `sinfo`, `sacct`, `scontrol`,
//! `sacctmgr` and `sshare`. `ff` runs them when it is invoked under these names, or as `ff sbatch …`.

mod accounts;
mod attached;
mod clusters;
mod columns;
mod components;
mod containers;
mod dependencies;
mod environment;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod gpus;
mod hosts;
mod ignored;
mod inputs;
mod jobs;
mod json;
mod memory;
mod mpi;
mod multi_prog;
mod options;
mod parsing;
mod sacct;
mod salloc;
mod scancel;
mod scontrol;
mod script;
mod shape;
mod signals;
mod sinfo;
mod squeue;
mod srun;
mod step_request;
mod step_rows;
mod step_target;
mod steps;
mod submit;
mod times;

use anyhow::Result;
use firefly_context::Global;
use parsing::{command, parse};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;
pub use submit::BatchScript;

/// The command that was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    /// Submits a script.
    Sbatch,
    /// Runs a command.
    Srun,
    /// Lists jobs.
    Squeue,
    /// Cancels jobs.
    Scancel,
    /// Lists partitions.
    Sinfo,
    /// Shows accounting data.
    Sacct,
    /// Shows and changes jobs and nodes.
    Scontrol,
    /// Lists accounts.
    Sacctmgr,
    /// Lists the shares of accounts.
    Sshare,
    /// Allocates nodes for a local command.
    Salloc,
}

impl Tool {
    const ALL: [Self; 10] = [
        Self::Sbatch,
        Self::Srun,
        Self::Squeue,
        Self::Scancel,
        Self::Sinfo,
        Self::Sacct,
        Self::Scontrol,
        Self::Sacctmgr,
        Self::Sshare,
        Self::Salloc,
    ];

    /// The command's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sbatch => "sbatch",
            Self::Srun => "srun",
            Self::Squeue => "squeue",
            Self::Scancel => "scancel",
            Self::Sinfo => "sinfo",
            Self::Sacct => "sacct",
            Self::Scontrol => "scontrol",
            Self::Sacctmgr => "sacctmgr",
            Self::Sshare => "sshare",
            Self::Salloc => "salloc",
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|tool| tool.name() == name)
    }

    /// The tool named by the program's name or by the command of `ff`, the value of `--state` before that command, and
    /// the tool's arguments, starting with its name.
    pub fn called(arguments: Vec<OsString>) -> Option<(Self, Option<PathBuf>, Vec<OsString>)> {
        let name = |argument: &OsString| {
            Self::named(std::path::Path::new(argument).file_name().and_then(|name| name.to_str())?)
        };
        if let Some(tool) = arguments.first().and_then(name) {
            return Some((tool, None, arguments));
        }
        let (state, rest) = match arguments.get(1..)? {
            [flag, dir, rest @ ..] if flag == "--state" => (Some(dir.into()), rest),
            [flag, rest @ ..] if let Some(dir) = flag.as_bytes().strip_prefix(b"--state=") => {
                (Some(OsStr::from_bytes(dir).into()), rest)
            }
            rest => (None, rest),
        };
        Some((Self::named(rest.first()?.to_str()?)?, state, rest.to_vec()))
    }
}

/// Runs one of the commands.
pub async fn run(tool: Tool, state: Option<PathBuf>, arguments: Vec<OsString>) -> Result<ExitCode> {
    let global = Global { state, json: false }.or_from_environment();
    if matches!(tool, Tool::Squeue | Tool::Sinfo | Tool::Sacct) {
        firefly_console::out::set_read_only();
    }
    match tool {
        Tool::Sbatch => submit::sbatch(arguments, &global).await,
        Tool::Srun => srun::srun(arguments, &global).await,
        Tool::Squeue => squeue::squeue(parse(arguments).unwrap_or_else(|e| e.exit()), &global).await,
        Tool::Sinfo => sinfo::sinfo(parse(arguments).unwrap_or_else(|e| e.exit()), &global).await,
        Tool::Sacct => sacct::sacct(parse(arguments).unwrap_or_else(|e| e.exit()), &global).await,
        Tool::Scancel => scancel::scancel(parse(arguments).unwrap_or_else(|e| e.exit()), &global).await,
        Tool::Scontrol => scontrol::scontrol(parse(arguments).unwrap_or_else(|e| e.exit()), &global).await,
        Tool::Sacctmgr => accounts::sacctmgr(&parse(arguments).unwrap_or_else(|e| e.exit())),
        Tool::Salloc => salloc::salloc(arguments, &global).await,
        Tool::Sshare => Ok(accounts::sshare(&parse(arguments).unwrap_or_else(|e| e.exit()))),
    }
}

/// The parsers of all Slurm commands, for the CLI reference and the test of the manual's examples.
pub fn commands() -> impl Iterator<Item = clap::Command> {
    Tool::ALL.into_iter().map(|tool| match tool {
        Tool::Sbatch => command::<submit::Sbatch>(),
        Tool::Srun => command::<srun::Srun>(),
        Tool::Squeue => command::<squeue::Squeue>(),
        Tool::Scancel => command::<scancel::Scancel>(),
        Tool::Sinfo => command::<sinfo::Sinfo>(),
        Tool::Sacct => command::<sacct::Sacct>(),
        Tool::Scontrol => command::<scontrol::Scontrol>(),
        Tool::Sacctmgr => command::<accounts::Sacctmgr>(),
        Tool::Salloc => command::<salloc::Salloc>(),
        Tool::Sshare => command::<accounts::Sshare>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_is_called_by_its_name_or_as_a_command() {
        let called = |line: &str| Tool::called(line.split(' ').map(OsString::from).collect());
        let rest = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        assert_eq!(called("/usr/bin/sbatch a.sh"), Some((Tool::Sbatch, None, rest("/usr/bin/sbatch a.sh"))));
        assert_eq!(called("ff squeue -u ann"), Some((Tool::Squeue, None, rest("squeue -u ann"))));
        for line in ["ff --state /s sbatch a.sh", "ff --state=/s sbatch a.sh"] {
            assert_eq!(called(line), Some((Tool::Sbatch, Some("/s".into()), rest("sbatch a.sh"))));
        }
        assert_eq!(called("ff --state sbatch status"), None);
        assert_eq!(called("ff run sbatch"), None);
        assert_eq!(called("ff"), None);
    }
}
