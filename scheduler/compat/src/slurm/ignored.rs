//! Options of `sbatch` and `srun` that are accepted and ignored.
//!
//! Options such as `--container` are not listed, because ignoring them would change what the job does.

use clap::{Arg, ArgAction, ArgMatches, Command};

const WITH_VALUE: &[&str] = &[
    "acctg-freq",
    "cluster-constraint",
    "constraint",
    "core-spec",
    "cores-per-socket",
    "cpu-bind",
    "cpu_bind",
    "cpu-freq",
    "deadline",
    "delay-boot",
    "distribution",
    "extra-node-info",
    "gpu-freq",
    "gpus-per-socket",
    "gres-flags",
    "hint",
    "kill-on-invalid-dep",
    "licenses",
    "mcs-label",
    "mem-bind",
    "network",
    "ntasks-per-core",
    "ntasks-per-socket",
    "power",
    "prefer",
    "priority",
    "profile",
    "reservation",
    "sockets-per-node",
    "switches",
    "thread-spec",
    "threads-per-core",
    "time-min",
];

/// Some flags accept an optional value after `=`.
const FLAGS: &[&str] = &[
    "contiguous",
    "get-user-env",
    "ignore-pbs",
    "nice",
    "no-kill",
    "overcommit",
    "oversubscribe",
    "propagate",
    "reboot",
    "spread-job",
    "use-min-nodes",
    "verbose",
    "x11",
];

const SHORT: [(char, &str); 9] = [
    ('B', "extra-node-info"),
    ('C', "constraint"),
    ('L', "licenses"),
    ('O', "overcommit"),
    ('S', "core-spec"),
    ('k', "no-kill"),
    ('m', "distribution"),
    ('s', "oversubscribe"),
    ('v', "verbose"),
];

/// The ignored options that were given.
#[derive(Clone, Debug, Default)]
pub(super) struct Ignored(pub(super) Vec<&'static str>);

impl Ignored {
    pub(super) fn warn(&self, tool: &str) {
        if !self.0.is_empty() {
            eprintln!("{tool}: ignoring unsupported options: --{}", self.0.join(", --"));
        }
    }
}

impl clap::FromArgMatches for Ignored {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(WITH_VALUE.iter().chain(FLAGS).copied().filter(|name| matches.contains_id(name)).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for Ignored {
    fn augment_args(command: Command) -> Command {
        let option = |name: &&'static str| {
            let short = SHORT.iter().find(|(_, long)| long == name).map(|(short, _)| *short);
            Arg::new(*name).long(*name).short(short).hide(true).action(ArgAction::Append)
        };
        let flag = |name| option(name).num_args(0..=1).require_equals(true);
        command.args(WITH_VALUE.iter().map(option)).args(FLAGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
