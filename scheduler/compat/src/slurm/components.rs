//! Heterogeneous jobs and steps. Each component is a role of the job. The first runs the batch script, and the others
//! only wait for steps.

use super::jobs::partitions;
use super::parsing::{command, parse};
use anyhow::Result;
use clap::Parser;
use clap::parser::ValueSource;
use firefly_context::Usage;
use firefly_proto::scheduler::JobSpec;
use scheduler_job::TaskLayout;
use scheduler_job::tasks::per_node_list;
use std::ffi::OsString;

/// The command line of one component, starting with the command's name.
pub(super) type Line = Vec<OsString>;

/// The script of a job that only holds its nodes. It succeeds at SIGURG, which does no harm before the trap is set.
pub(super) const WAIT: [&str; 3] =
    ["/bin/sh", "-c", "trap 'exit 0' URG; while :; do sleep 86400 & wait; done"];

/// The options that have one value for all components.
const COMMON: &str = "account array begin clusters dependency external-launcher hold ignore-pbs immediate \
    input jobid label mail-type mail-user mpi no-requeue no-shell open-mode parsable preempt-signal pty quiet signal \
    suspendable test-only time wait wrap";
/// As in Slurm, a component has these options of the previous one, unless it has its own.
const PROPAGATED: &str = "chdir comment error exclude export job-name mem output qos reservation wckey";

/// Splits a command line at each `:` that is neither an option's value nor, by `has_command`, an argument.
pub(super) fn split<T: Parser>(arguments: &[OsString], has_command: fn(&T) -> bool) -> Vec<Line> {
    let (mut lines, mut line) = (Vec::new(), Line::new());
    for word in arguments {
        if word == ":" && parse::<T>(&line).is_ok_and(|parsed| !has_command(&parsed)) {
            lines.push(std::mem::replace(&mut line, arguments[..1].to_vec()));
        } else {
            line.push(word.clone());
        }
    }
    lines.push(line);
    lines
}

/// The words that repeat an option of a line. Empty if the line lacks it.
fn given<T: Parser>(line: &Line, long: &str) -> Line {
    let command = command::<T>();
    let option = command.get_arguments().find(|option| option.get_long() == Some(long));
    // The caller reports an invalid line.
    let Some((option, matches)) = option.zip(command.clone().try_get_matches_from(line).ok()) else {
        return Line::new();
    };
    let id = option.get_id().as_str();
    let values = matches.get_raw(id).filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine));
    let word = |value: &std::ffi::OsStr| match option.get_action().takes_values() {
        true => format!("--{long}={}", value.display()).into(),
        false => format!("--{long}").into(),
    };
    values.into_iter().flatten().map(word).collect()
}

/// Adds to each component the options that it gets from the others.
pub(super) fn share_options<T: Parser>(lines: &mut [Line]) -> Result<()> {
    if lines.len() == 1 {
        return Ok(());
    }
    for long in COMMON.split(' ') {
        let all = Vec::from_iter(lines.iter().map(|line| given::<T>(line, long)));
        let Some(common) = all.iter().find(|words| !words.is_empty()) else { continue };
        for (line, own) in lines.iter_mut().zip(&all).filter(|(_, own)| *own != common) {
            if !own.is_empty() {
                return Err(refusal(
                    &format!("different values of --{long}"),
                    "give all components one value",
                ));
            }
            line.splice(1..1, common.clone());
        }
    }
    for index in 1..lines.len() {
        let has = |long| !given::<T>(&lines[index], long).is_empty();
        let applies = |long: &&str| *long != "mem" || !(has("mem-per-cpu") || has("mem-per-gpu"));
        let longs = PROPAGATED.split(' ').filter(applies);
        let words = Line::from_iter(longs.flat_map(|long| given::<T>(&lines[index - 1], long)));
        lines[index].splice(1..1, words);
    }
    Ok(())
}

pub(super) fn refusal(what: &str, advice: &str) -> anyhow::Error {
    Usage(format!("cannot run a heterogeneous job or step with {what}: {advice}")).into()
}

/// The name of a variable for one component.
pub(super) fn variable_of(name: &str, component: usize) -> String {
    format!("{name}_HET_GROUP_{component}")
}

/// The name of a component's role.
pub(super) fn role(component: usize) -> String {
    format!("het{component}")
}

/// The variables that describe a component and are known before it starts.
fn variables(spec: &JobSpec) -> Vec<(String, String)> {
    let layout = TaskLayout::new(spec.nodes, spec.ranks_per_node, spec.tasks);
    // A component with whole nodes has more than it requests.
    let on_node = |count: u32| (count > 0 && !spec.exclusive).then(|| count.to_string());
    let mebibytes = spec.memory_per_node_bytes >> 20;
    let derived = [
        ("SLURM_JOB_NAME", Some(spec.name.clone())),
        ("SLURM_JOB_NUM_NODES", Some(spec.nodes.to_string())),
        ("SLURM_JOB_PARTITION", Some(partitions(&spec.group))),
        ("SLURM_TASKS_PER_NODE", Some(per_node_list((0..spec.nodes).map(|node| layout.tasks_on(node))))),
        ("SLURM_MEM_PER_NODE", (mebibytes > 0).then(|| mebibytes.to_string())),
        ("SLURM_CPUS_ON_NODE", on_node(spec.cores_per_node.max(spec.ranks_per_node))),
        ("SLURM_GPUS_ON_NODE", on_node(spec.gpus_per_node)),
    ];
    let derived = derived.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    spec.env.clone().into_iter().filter(|(name, _)| name.starts_with("SLURM_")).chain(derived).collect()
}

/// Makes `others` the further components of `main`.
pub(super) fn join(main: JobSpec, others: Vec<JobSpec>) -> Result<JobSpec> {
    if others.is_empty() {
        return Ok(main);
    }
    if others.iter().any(|other| other.name != main.name) {
        eprintln!("ff: listings show the name {:?} for all components of the job", main.name);
    }
    let mut all = Vec::from_iter([main].into_iter().chain(others));
    let mut env = vec![("SLURM_HET_SIZE".to_owned(), all.len().to_string())];
    for (index, spec) in all.iter_mut().enumerate() {
        if spec.array > 0 || !spec.array_numbers.is_empty() {
            return Err(refusal("--array", "submit it once for each index"));
        } else if spec.most_nodes > 0 {
            return Err(refusal("a range of --nodes", "give each component one number"));
        }
        env.extend(variables(spec).into_iter().map(|(name, value)| (variable_of(&name, index), value)));
        (spec.role, spec.batch) = (role(index), true);
    }
    all.iter_mut().for_each(|spec| spec.env.extend(env.clone()));
    let main = all.remove(0);
    let waiting = |mut spec: JobSpec| {
        // A signal for the batch script would end the one that waits.
        if spec.warn_script {
            (spec.warn_signal, spec.warn_before_ms, spec.warn_script) = (0, 0, false);
        }
        let (command, output) = (WAIT.map(str::to_owned).into(), "/dev/null".into());
        JobSpec { command, output, error: String::new(), ..spec }
    };
    Ok(JobSpec { roles: all.into_iter().map(waiting).collect(), ..main })
}

#[cfg(test)]
mod tests {
    use super::super::submit::Sbatch;
    use super::*;

    fn lines(text: &str) -> Result<Vec<String>> {
        let arguments = Vec::from_iter(text.split(' ').map(OsString::from));
        let mut lines = split(&arguments, |args: &Sbatch| !args.script.is_empty());
        share_options::<Sbatch>(&mut lines)?;
        Ok(lines.iter().map(|line| line[1..].join(" ".as_ref()).display().to_string()).collect())
    }

    #[test]
    fn a_colon_separates_components_unless_it_is_a_value_or_an_argument() {
        assert_eq!(lines("sbatch -n1 : -n2 job.sh a : b").unwrap(), ["-n1", "-n2 job.sh a : b"]);
        assert_eq!(lines("sbatch -J : job.sh").unwrap(), ["-J : job.sh"]);
    }

    #[test]
    fn components_share_options() {
        assert_eq!(
            lines("sbatch --mem 1G : -H -c2 : --mem-per-cpu 2G").unwrap(),
            ["--hold --mem 1G", "--mem=1G -H -c2", "--hold --mem-per-cpu 2G"]
        );
        assert!(lines("sbatch -t5 : --time=5").is_ok());
        assert!(lines("sbatch -t5 : -t6").unwrap_err().to_string().contains("different values of --time"));
    }

    #[test]
    fn only_the_first_component_gets_the_signal_for_the_script() {
        let spec = JobSpec { nodes: 1, warn_signal: 10, warn_script: true, ..JobSpec::default() };
        let job = join(spec.clone(), vec![spec]).unwrap();
        assert_eq!((job.warn_signal, job.roles[0].warn_signal), (10, 0));
    }
}
