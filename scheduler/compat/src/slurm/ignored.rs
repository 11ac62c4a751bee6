//! The options of `sbatch`, `srun` and `salloc` that are not implemented.
//!
//! A hint is ignored with a warning. An option that could change what runs, where, or for how long is refused.

use anyhow::Result;
use clap::{Arg, ArgAction, ArgMatches, Command};
use firefly_context::Usage;

/// A name that ends with `=` requires a value. The others accept one after `=`.
const HINTS: &str = "acctg-freq= bell compress cpu-bind= cpu_bind= cpu-freq= delay-boot= disable-status gpu-freq= \
    gres-flags= hint= mem-bind= msg-timeout= network= nice no-bell ntasks-per-core= oversubscribe power= prefer= \
    priority= profile= quit-on-interrupt slurmd-debug= switches= threads= time-min= verbose";

/// Names as in [`HINTS`], and what to do instead.
const REFUSED: [(&str, &str); 12] = [
    (
        "batch= cluster-constraint= contiguous mcs-label=",
        "select nodes with --partition, --nodelist or --constraint",
    ),
    (
        "core-spec= cores-per-socket= extra-node-info= gpus-per-socket= ntasks-per-socket= sockets-per-node= \
         thread-spec= threads-per-core=",
        "request CPUs, GPUs and tasks per node or per task",
    ),
    ("distribution= spread-job", "use --nodes and --ntasks-per-node; consecutive tasks share a node"),
    ("nodefile= relative=", "name the nodes with --nodelist"),
    ("deadline=", "limit the job with --time"),
    ("bb= bbf= bcast bcast-exclude= send-libs", "keep the files on a shared file system"),
    ("container=", "use --container-image"),
    (
        "epilog= prolog= propagate task-epilog= task-prolog=",
        "run the commands, or `ulimit`, in a wrapper script",
    ),
    ("export-file= get-user-env preserve-env", "pass variables with --export"),
    ("gid= uid=", "submit the job as that user"),
    ("accel-bind=", "use --gpus-per-task"),
    ("kill-command kill-on-invalid-dep= licenses= no-allocate no-kill reboot resv-ports x11", "remove it"),
];

const SHORT: [(char, &str); 13] = [
    ('B', "extra-node-info"),
    ('E', "preserve-env"),
    ('F', "nodefile"),
    ('L', "licenses"),
    ('S', "core-spec"),
    ('T', "threads"),
    ('X', "disable-status"),
    ('Z', "no-allocate"),
    ('k', "no-kill"),
    ('m', "distribution"),
    ('r', "relative"),
    ('s', "oversubscribe"),
    ('v', "verbose"),
];

/// Whether this value of a refused option asks for what Firefly does anyway.
fn is_default(name: &str, value: &str) -> bool {
    match name {
        "licenses" => value.is_empty(),
        // The parts after the first are hints for CPU binding.
        "distribution" => matches!(value.split(':').next(), Some("block" | "*")) && !value.contains(','),
        "epilog" | "prolog" | "propagate" => value.eq_ignore_ascii_case("none"),
        "kill-on-invalid-dep" => value == "yes",
        "no-kill" => value == "off",
        "threads-per-core" => value == "1",
        _ => false,
    }
}

fn names(list: &'static str) -> impl Iterator<Item = &'static str> {
    list.split(' ').map(|name| name.trim_end_matches('='))
}

/// The error for an option that is not implemented.
pub(super) fn refusal(option: &str, advice: &str) -> anyhow::Error {
    Usage(format!("{option} is not supported, and ignoring it could change the job: {advice}")).into()
}

/// The options that were given and are not implemented.
#[derive(Clone, Debug, Default)]
pub(super) struct Ignored {
    pub(super) hints: Vec<&'static str>,
    /// Names, each with its advice.
    pub(super) refused: Vec<(&'static str, &'static str)>,
}

impl clap::FromArgMatches for Ignored {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let refused = REFUSED.iter().flat_map(|(list, advice)| names(list).map(move |name| (name, *advice)));
        let matters =
            |name: &str| matches.get_one::<String>(name).is_some_and(|value| !is_default(name, value));
        Ok(Self {
            hints: names(HINTS).filter(|name| matches.contains_id(name)).collect(),
            refused: refused.filter(|(name, _)| matters(name)).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for Ignored {
    fn augment_args(command: Command) -> Command {
        let option = |entry: &'static str| {
            let name = entry.trim_end_matches('=');
            let short = SHORT.iter().find(|(_, long)| *long == name).map(|(short, _)| *short);
            let option = Arg::new(name).long(name).short(short).hide(true).action(ArgAction::Set);
            if name == entry {
                option.num_args(0..=1).require_equals(true).default_missing_value("")
            } else {
                option
            }
        };
        let lists = REFUSED.iter().map(|(list, _)| *list).chain([HINTS]);
        command.args(lists.flat_map(|list| list.split(' ')).map(option))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
