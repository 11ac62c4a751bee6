//! Options of `sbatch` and `srun`, and their translation into a job specification.

use super::clusters::Clusters;
use super::containers::ContainerOptions;
use super::dependencies::Dependencies;
use super::gpus::{Binding, GpuOptions};
use super::hosts::Hosts;
use super::ignored::{Ignored, refusal};
use super::jobs::partition;
use super::memory::{MemoryOptions, mebibytes};
use super::shape::{Capacity, Counts};
use super::signals::Warning;
use super::times;
use anyhow::Result;
use firefly_context::Usage;
use firefly_proto::scheduler::{Container, JobSpec, Node};
use firefly_types::Span;
use firefly_types::units::clock;
use scheduler_client::{FaultArgs, Given, Nodes, preempt_signal};
use scheduler_core::{Constraint, Hardware};
use scheduler_job::variables::{CPUS_PER_TASK, TASK_COUNT, is_host_setting};
use std::collections::BTreeSet;

/// Options common to `sbatch` and `srun`, on the command line and in `#SBATCH` lines.
#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct JobOptions {
    // First, because the other fields take their options out of the matches.
    #[command(flatten)]
    pub(super) given: Given,
    #[arg(skip)]
    pub(super) is_srun: bool,
    /// Whether these are the options of a component of a heterogeneous job.
    #[arg(skip)]
    pub(super) is_component: bool,
    /// Name of the job
    #[arg(short = 'J', long)]
    pub(super) job_name: Option<String>,
    /// Number of nodes, or a range such as 2-8
    #[arg(short = 'N', long)]
    pub(super) nodes: Option<String>,
    /// Total number of tasks
    #[arg(short = 'n', long)]
    pub(super) ntasks: Option<u32>,
    /// Tasks per node
    #[arg(long, visible_alias = "tasks-per-node")]
    pub(super) ntasks_per_node: Option<u32>,
    /// Tasks per GPU; each task sees only its GPU
    #[arg(long)]
    ntasks_per_gpu: Option<u32>,
    /// CPU cores per task
    #[arg(short = 'c', long)]
    pub(super) cpus_per_task: Option<u32>,
    /// CPU cores per GPU
    #[arg(long)]
    pub(super) cpus_per_gpu: Option<u32>,
    /// Minimum CPU cores per node
    #[arg(long)]
    mincpus: Option<u32>,
    /// Request the CPUs of only one task on each node
    #[arg(short = 'O', long)]
    overcommit: bool,
    /// Use the minimum of a range of nodes
    #[arg(long)]
    use_min_nodes: bool,
    #[command(flatten)]
    pub(super) memory: MemoryOptions,
    /// Size of the job's private /tmp on each node, in MiB or with a suffix K, M, G or T
    #[arg(long)]
    tmp: Option<String>,
    /// Time limit: minutes, MM:SS, HH:MM:SS, D-HH or D-HH:MM:SS
    #[arg(short = 't', long)]
    pub(super) time: Option<String>,
    /// Send SIGNAL to the job steps (with B:, to the batch script) SECONDS before the time limit [default: 60 seconds]
    #[arg(long, value_name = "[B:]SIGNAL[@SECONDS]")]
    pub(super) signal: Option<Warning>,
    /// Allow preemption, with TIME to save, as in `ff run`; Slurm has no such option
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    #[arg(value_parser = Span::parse_or_seconds)]
    suspendable: Option<Span>,
    /// Signal that asks a preempted job to save, or `none`; Slurm has no such option [default: that of --signal]
    #[arg(long, value_name = "SIGNAL", value_parser = preempt_signal)]
    preempt_signal: Option<u32>,
    /// Earliest start time: 18:00, 2026-12-31T18:00, tomorrow, now+2hours
    #[arg(short = 'b', long, value_name = "TIME", value_parser = times::next)]
    begin: Option<u64>,
    /// Partition (node group); with a comma-separated list, the job starts in the first that has room
    #[arg(short = 'p', long)]
    partition: Option<String>,
    /// Run on the nodes that are reserved for this team
    #[arg(long, value_name = "TEAM")]
    reservation: Option<String>,
    #[command(flatten)]
    pub(super) gpus: GpuOptions,
    /// File for standard output
    #[arg(short = 'o', long)]
    pub(super) output: Option<String>,
    /// File for standard error
    #[arg(short = 'e', long)]
    pub(super) error: Option<String>,
    /// Whether to append to the output and error files or truncate them
    #[arg(long, value_parser = ["append", "truncate"])]
    pub(super) open_mode: Option<String>,
    /// Dependencies: after:ID[+MINUTES], afterok:ID, afterany:ID, afternotok:ID, aftercorr:ID or singleton. With `,`
    /// between them all must be satisfied, with `?` one
    #[arg(short = 'd', long, default_value = "", hide_default_value = true)]
    pub(super) dependency: Dependencies,
    /// Nodes to use: gpu[01-04],gpu07. A job gets no others; a step gets more, unless --nodes limits it
    #[arg(short = 'w', long, default_value = "", hide_default_value = true)]
    pub(super) nodelist: Hosts,
    /// Exclude these nodes
    #[arg(short = 'x', long, default_value = "", hide_default_value = true)]
    pub(super) exclude: Hosts,
    /// Labels or GPU models that the nodes must have: a&b for both, a|b for either
    #[arg(short = 'C', long)]
    pub(super) constraint: Option<Constraint>,
    /// Allocate whole nodes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "")]
    exclusive: Option<String>,
    /// Working directory
    #[arg(short = 'D', long, alias = "workdir")]
    pub(super) chdir: Option<String>,
    /// Environment variables to pass: ALL, NONE, or a list of NAME and NAME=VALUE
    #[arg(long, default_value = "ALL")]
    pub(super) export: String,
    /// Submit the job in the held state; release it with `scontrol release`
    #[arg(short = 'H', long)]
    hold: bool,
    /// Allow the job to be requeued and to restart after a node failure, which is the default
    #[arg(long, overrides_with = "no_requeue")]
    requeue: bool,
    /// Let the job fail after a node failure, and refuse `scontrol requeue`
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "", value_name = "IGNORED")]
    no_requeue: Option<String>,
    /// Send a notification at these events: BEGIN, END, FAIL, REQUEUE, ALL or NONE
    #[arg(long, value_delimiter = ',', value_name = "EVENTS")]
    mail_type: Vec<String>,
    /// Recipient of notifications [default: your user name]
    #[arg(long, value_name = "ADDRESS")]
    mail_user: Option<String>,
    /// Team to charge, or any other name to record with the job
    #[arg(short = 'A', long)]
    account: Option<String>,
    /// Comment to record with the job
    #[arg(long)]
    comment: Option<String>,
    /// Workload key to record with the job
    #[arg(long)]
    wckey: Option<String>,
    /// QOS to record with the job; it has no effect
    #[arg(short = 'q', long)]
    qos: Option<String>,
    /// For srun: pmix starts a PMIx server for Open MPI; none; list [default: $SLURM_MPI_TYPE, or none]
    #[arg(long, value_name = "TYPE")]
    pub(super) mpi: Option<String>,
    /// Check the job without submitting it
    #[arg(long)]
    pub(super) test_only: bool,
    /// Do not print informational messages
    #[arg(short = 'Q', long, num_args = 0..=1, require_equals = true, default_missing_value = "", value_name = "IGNORED")]
    pub(super) quiet: Option<String>,
    /// Always the case: the job starts when all of its nodes are ready
    #[arg(long, hide = true)]
    wait_all_nodes: Option<String>,
    /// Always the case: a step gets only what it requests
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "")]
    exact: Option<String>,
    /// Always the case: output is forwarded as it arrives
    #[arg(short = 'u', long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "")]
    unbuffered: Option<String>,
    #[command(flatten)]
    faults: FaultArgs,
    #[command(flatten)]
    containers: ContainerOptions,
    #[command(flatten)]
    pub(super) clusters: Clusters,
    #[command(flatten)]
    pub(super) ignored: Ignored,
}

fn usage_error(what: String) -> anyhow::Error {
    Usage(what).into()
}

impl JobOptions {
    /// Applies the options to `spec`. `known` lists the cluster's nodes.
    pub(super) fn apply(&self, spec: &mut JobSpec, known: &[Node]) -> Result<()> {
        spec.slurm = true;
        spec.group = group(self.partition.as_deref().unwrap_or_default(), known);
        if let Some(name) = &self.job_name {
            spec.name.clone_from(name);
        }
        self.apply_resources(spec, known)?;
        if let Some(time) = &self.time {
            spec.time_limit_ms = time_limit_seconds(time)?.saturating_mul(1_000);
        }
        if let Some(Warning { signal, before_s, script }) = self.signal {
            (spec.warn_signal, spec.warn_before_ms, spec.warn_script) =
                (signal, u64::from(before_s) * 1_000, script);
            if spec.time_limit_ms == 0 {
                eprintln!("ff: --signal applies only to a preemption, because the job has no time limit");
            }
        }
        if let Some(grace) = self.suspendable {
            spec.suspendable = true;
            spec.suspend_grace_ms = u32::try_from(grace.millis())
                .map_err(|_| usage_error("--suspendable: the time is too long".into()))?;
        }
        spec.preempt_signal = self.preempt_signal;
        spec.begin_unix_ms = self.begin.unwrap_or(0);
        (spec.after, spec.any_dependency) = (self.dependency.after.clone(), self.dependency.any);
        spec.no_requeue = self.no_requeue.is_some();
        self.faults.apply(spec);
        spec.notify = self.events();
        // Templates leave a placeholder here, which does not matter without --mail-type.
        spec.mail_address = self.mail_user.clone().filter(|_| !spec.notify.is_empty()).unwrap_or_default();
        if !spec.mail_address.is_empty() && !scheduler_core::is_mail_address(&spec.mail_address) {
            eprintln!(
                "ff: ignoring --mail-type and --mail-user: {:?} is not a mail address",
                spec.mail_address
            );
            (spec.notify, spec.mail_address) = Default::default();
        }
        let labels = [
            ("account", &self.account),
            ("comment", &self.comment),
            ("wckey", &self.wckey),
            ("qos", &self.qos),
        ];
        spec.labels
            .extend(labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))));
        spec.only_nodes.clone_from(&self.nodelist.0);
        spec.without_nodes.clone_from(&self.exclude.0);
        spec.append = self.open_mode.as_deref() == Some("append");
        spec.exclusive = self.exclusive.is_some();
        spec.hold = self.hold;
        spec.reservation = self.reservation.clone().unwrap_or_default();
        spec.container = self.container(false)?;
        // The steps of a job in a container need the image's variables.
        if let Some(names) = self.exported_names().filter(|_| spec.container.is_none()) {
            spec.env.insert("SLURM_EXPORT_ENV".into(), names);
        }
        let escaped_dir = spec.working_directory.replace('%', "%%");
        let file = |name: &str| {
            if name.starts_with('/') { name.to_owned() } else { format!("{escaped_dir}/{name}") }
        };
        spec.output = self.output.as_deref().map(file).unwrap_or_default();
        spec.error = self.error.as_deref().map(file).unwrap_or_default();
        Ok(())
    }

    /// Sets the job's nodes, tasks, GPUs, CPUs and memory, and the variables that repeat its options.
    fn apply_resources(&self, spec: &mut JobSpec, known: &[Node]) -> Result<()> {
        let counts = self.counts(false)?;
        if self.cpus_per_task.and(self.cpus_per_gpu).is_some() {
            return Err(usage_error(
                "cannot combine --cpus-per-task and --cpus-per-gpu: keep one of them".into(),
            ));
        }
        self.gpus.gpu_bind.as_deref().map(|text| Binding::parse(text, counts)).transpose()?;
        let [per_node, per_cpu, per_gpu] = self.memory.sizes()?;
        let named = u32::try_from(self.nodelist.0.len()).unwrap_or(u32::MAX);
        let nodes = known.iter().filter(|node| spec.group.split(',').any(|group| group == node.group));
        let capacities = nodes.map(|node| self.capacity(node, per_cpu, per_gpu));
        let largest =
            capacities.reduce(|a, b| Capacity { tasks: a.tasks.max(b.tasks), gpus: a.gpus.max(b.gpus) });
        // Without nodes, the scheduler refuses the job and lists the partitions.
        let shape = counts
            .job(named, largest.unwrap_or(Capacity { tasks: u32::MAX, gpus: u32::MAX }))
            .map_err(Usage)?;
        counts.require_explicit(shape, named, self.is_srun).map_err(Usage)?;
        if let Some((min, _)) = counts.nodes.filter(|(min, _)| *min > shape.nodes) {
            eprintln!("ff: cannot run {0} tasks on {min} nodes; using {0}", shape.nodes);
        }
        let (ranks, gpus) = (shape.tasks_per_node, shape.gpus_per_node);
        (spec.nodes, spec.most_nodes, spec.ranks_per_node) = (shape.nodes, shape.max_nodes, ranks);
        spec.tasks = shape.tasks.filter(|tasks| tasks % shape.nodes != 0).unwrap_or(0);
        let request = self.gpus.parse(false)?;
        let hardware = Hardware::from(request.gpu_type);
        (spec.gpu_share, spec.is_shared) = (request.share, self.gpus.has_count() || self.is_component);
        let constraint = self.constraint.clone().unwrap_or_default();
        (spec.gpus_per_node, spec.hardware) = (gpus, Hardware { constraint, ..hardware }.into());
        if gpus == 0 && self.cpus_per_gpu.is_some() {
            return Err(usage_error(
                "--cpus-per-gpu needs GPUs: request some, or use --cpus-per-task".into(),
            ));
        }
        if gpus == 0 && per_gpu.is_some() {
            eprintln!("ff: ignoring --mem-per-gpu, because the job requests no GPUs");
        }
        let has_spare_gpus =
            !spec.is_shared && self.exclusive.is_none() && largest.is_some_and(|node| node.gpus > 0);
        if has_spare_gpus && shape.nodes.max(shape.max_nodes) > 1 {
            eprintln!(
                "ff: the job has no GPU option, so it gets whole nodes with their GPUs, unlike in Slurm; add \
                 --gres=none to share the nodes"
            );
        }
        if shape.max_nodes > 0 && self.ntasks_per_node == Some(1) {
            eprintln!("ff: the job gets as many of its nodes as are free; Slurm 22.05 would use the minimum");
        }
        let times = |each: Option<u32>, count: u32| each.unwrap_or(0).saturating_mul(count);
        let for_tasks = times(self.cpus_per_task, if self.overcommit { 1 } else { ranks });
        spec.cores_per_node = for_tasks.max(times(self.cpus_per_gpu, gpus)).max(times(self.mincpus, 1));
        let bytes = |each: Option<u64>, count: u32| each.unwrap_or(0).saturating_mul(u64::from(count) << 20);
        spec.memory_per_node_bytes =
            bytes(per_node, 1).max(bytes(per_cpu, spec.cores_per_node.max(ranks))).max(bytes(per_gpu, gpus));
        spec.tmp_per_node_bytes = bytes(self.tmp.as_deref().map(mebibytes).transpose()?, 1);

        let text = |count: Option<u32>| count.map(|count| count.to_string());
        let tasks = counts.has_task_count().then(|| shape.tasks.unwrap_or(shape.nodes.saturating_mul(ranks)));
        let variables = [
            ("SLURM_JOB_ACCOUNT", self.account.clone()),
            ("SLURM_JOB_QOS", self.qos.clone()),
            ("SLURM_MEM_PER_CPU", per_cpu.map(|size| size.to_string())),
            ("SLURM_MEM_PER_GPU", per_gpu.map(|size| size.to_string())),
            ("SLURM_CPUS_PER_GPU", text(self.cpus_per_gpu)),
            (CPUS_PER_TASK, text(self.cpus_per_task)),
            (TASK_COUNT, text(tasks)),
            ("SLURM_NTASKS_PER_NODE", text(self.ntasks_per_node)),
            ("SLURM_NTASKS_PER_GPU", text(self.ntasks_per_gpu)),
        ];
        let variables = variables.into_iter().chain(self.gpus.variables());
        spec.env.extend(variables.filter_map(|(name, value)| Some((name.to_owned(), value?))));
        Ok(())
    }

    /// The list of `--export` if it lacks `ALL`, so that it also restricts the job's steps. The values may be secret,
    /// and are left out.
    fn exported_names(&self) -> Option<String> {
        let names: Vec<&str> = self.export.split(',').filter_map(|item| item.split('=').next()).collect();
        (!names.iter().any(|name| name.eq_ignore_ascii_case("ALL"))).then(|| names.join(","))
    }

    /// The container of a job or a step. A host setting that `--export` names is meant to enter it.
    pub(super) fn container(&self, is_step: bool) -> Result<Option<Container>> {
        let names = self.export.split(',').filter_map(|item| item.split('=').next());
        let mut container = self.containers.container(is_step)?;
        if let Some(container) = &mut container {
            container.keep_env.extend(names.filter(|name| is_host_setting(name)).map(str::to_owned));
        }
        Ok(container)
    }

    /// Refuses the options that are not implemented and matter.
    pub(super) fn refuse_unsupported(&self) -> Result<()> {
        if let Some(kind @ ("user" | "mcs")) = self.exclusive.as_deref() {
            return Err(refusal(&format!("--exclusive={kind}"), "use --exclusive without a value"));
        }
        // The submitter's whole environment already contains what a login would set.
        let matters = |name: &str| name != "get-user-env" || self.exported_names().is_some();
        match self.ignored.refused.iter().find(|(name, _)| matters(name)) {
            Some((name, advice)) => Err(refusal(&format!("--{name}"), advice)),
            None => Ok(self.clusters.check()?),
        }
    }

    /// Refuses unsupported options, and reports those that have no effect.
    pub(super) fn check(&self, tool: &str) -> Result<()> {
        self.refuse_unsupported()?;
        for pattern in self.output.iter().chain(&self.error) {
            firefly_context::input::refuse_url(pattern.as_ref())?;
            if pattern.contains('\\') {
                return Err(refusal("a backslash in --output or --error", "write %% for a percent sign"));
            }
            if tool == "srun" && (pattern == "all" || pattern.parse::<u32>().is_ok()) {
                return Err(refusal(
                    &format!("the mode {pattern} of --output or --error"),
                    "write a file's name as ./NAME",
                ));
            }
        }
        let mut ignored = self.ignored.hints.clone();
        ignored.extend(self.mpi.as_ref().filter(|_| tool != "srun").map(|_| "mpi"));
        ignored.extend(self.qos.as_ref().map(|_| "qos"));
        ignored.extend(self.containers.remaps_root().then_some("container-remap-root"));
        if !ignored.is_empty() {
            eprintln!("{tool}: ignoring unsupported options: --{}", ignored.join(", --"));
        }
        Ok(())
    }

    /// The events of `--mail-type`.
    fn events(&self) -> Vec<String> {
        let mut events = BTreeSet::new();
        for name in &self.mail_type {
            match name.to_ascii_uppercase().as_str() {
                "NONE" => events.clear(),
                "ALL" => events.extend(["start", "end", "fail", "requeue"]),
                "BEGIN" => events.extend(["start"]),
                "END" => events.extend(["end"]),
                "FAIL" | "TIME_LIMIT" | "INVALID_DEPEND" => events.extend(["fail"]),
                "REQUEUE" => events.extend(["requeue"]),
                _ => eprintln!("ff: ignoring unsupported --mail-type={name}"),
            }
        }
        events.into_iter().map(str::to_owned).collect()
    }

    /// The requested node count: `2`, or `2-4` for any number from 2 to 4.
    fn range(&self) -> Result<Option<Nodes>> {
        let usage_error = |text: &str| {
            usage_error(format!("invalid --nodes={text}: use a number such as 4, or a range such as 2-8"))
        };
        let read = |text: &String| text.replacen('-', ":", 1).parse().map_err(|_| usage_error(text));
        self.nodes.as_ref().map(read).transpose()
    }

    /// The requested numbers of nodes, tasks and GPUs.
    pub(super) fn counts(&self, is_step: bool) -> Result<Counts> {
        if [self.ntasks, self.ntasks_per_node, self.ntasks_per_gpu].contains(&Some(0)) {
            let message =
                "a job needs at least one task: adjust --ntasks, --ntasks-per-node or --ntasks-per-gpu";
            return Err(usage_error(message.into()));
        }
        let limits = |range: Nodes| (range.min(), if self.use_min_nodes { range.min() } else { range.max() });
        Ok(Counts {
            nodes: self.range()?.map(limits),
            tasks: self.ntasks,
            tasks_per_node: self.ntasks_per_node,
            tasks_per_gpu: self.ntasks_per_gpu,
            ..self.gpus.parse(is_step)?.counts
        })
    }

    /// The tasks and GPUs for which a node has the slots, cores and memory. The sizes are in MiB.
    fn capacity(&self, node: &Node, memory_per_cpu: Option<u64>, memory_per_gpu: Option<u64>) -> Capacity {
        let by_memory = |each: Option<u64>| {
            let count = (node.memory_bytes >> 20).checked_div(each.unwrap_or(0));
            count.and_then(|count| u32::try_from(count).ok()).unwrap_or(u32::MAX)
        };
        let by_cores = |each: Option<u32>| node.cores.checked_div(each.unwrap_or(0)).unwrap_or(u32::MAX);
        let memory_per_task =
            memory_per_cpu.map(|each| each.saturating_mul(self.cpus_per_task.unwrap_or(1).into()));
        let tasks = node.slots.min(by_cores(self.cpus_per_task)).min(by_memory(memory_per_task));
        let tasks = if self.overcommit { u32::MAX } else { tasks };
        Capacity { tasks, gpus: node.gpus.min(by_cores(self.cpus_per_gpu)).min(by_memory(memory_per_gpu)) }
    }
}

/// The groups of the listed partitions that have nodes. If none has, the scheduler rejects the job and lists the valid ones.
fn group(partitions: &str, known: &[Node]) -> String {
    let is_there =
        |name: &str| known.iter().find(|node| partition(&node.group) == name).map(|node| node.group.clone());
    let groups = Vec::from_iter(partitions.split(',').filter_map(is_there));
    if groups.is_empty() { partitions.to_owned() } else { groups.join(",") }
}

/// Parses a time limit into seconds, with 0 for no limit. A bare number is minutes.
pub(super) fn time_limit_seconds(text: &str) -> Result<u64> {
    if ["unlimited", "infinite"].contains(&text.to_ascii_lowercase().as_str()) {
        return Ok(0);
    }
    let seconds =
        text.parse::<u64>().ok().and_then(|minutes| minutes.checked_mul(60)).or_else(|| clock(text));
    seconds.ok_or_else(|| {
        usage_error(format!(
            "invalid time limit {text:?}: use minutes, or a form such as 01:30:00 or 1-12:00:00"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: JobOptions,
    }

    fn spec(line: &str) -> Result<JobSpec, String> {
        let line = crate::slurm::parsing::parse::<Line>(format!("x {line}").split(' '))
            .map_err(|e| e.to_string())?;
        let mut spec = JobSpec { working_directory: "/w".into(), ..JobSpec::default() };
        let node = Node { slots: 8, cores: 32, gpus: 4, ..Node::default() };
        line.options.check("sbatch").map_err(|e| e.to_string())?;
        line.options.apply(&mut spec, &[node]).map_err(|e| e.to_string())?;
        Ok(spec)
    }

    #[test]
    fn a_task_count_gets_the_fewest_nodes_that_can_hold_it() {
        let shape = |line: &str| spec(line).map(|s| (s.nodes, s.ranks_per_node, s.tasks)).unwrap();
        assert_eq!(
            ["-n 8", "-n 9", "-n 14", "-n 3 -N 2"].map(shape),
            [(1, 8, 0), (2, 5, 9), (2, 7, 0), (2, 2, 3)]
        );
        assert_eq!(
            ["-n 4 -c 16", "-n 1 -N 2", "-n 5 --ntasks-per-node=2"].map(shape),
            [(2, 2, 0), (1, 1, 0), (3, 2, 5)]
        );
        assert_eq!(shape("-n 4294967291").0, 536_870_912);
    }

    #[test]
    fn an_unsupported_option_is_accepted_where_it_changes_nothing() {
        let line = "-C h100 --constraint= -m block:cyclic --threads-per-core=1 --kill-on-invalid-dep=yes --get-user-env";
        assert_eq!(spec(line).map(|spec| spec.nodes), Ok(1));
    }

    #[test]
    fn the_gpu_type_reaches_the_job() {
        for (line, count, gpu_type) in [
            ("--gres=gpu:h100:2", 2, "h100"),
            ("--gres=gpu:h100:2 -C ib,(a|b)", 2, "h100&(ib)&(a|b)"),
            ("--gres=gpu:1g.10gb", 1, "1g.10gb"),
            ("--gres=gres/gpu=4", 4, ""),
            ("--gpus=a100:8", 4, "a100"),
            ("-n 2 --gpus-per-task=l4:2", 4, "l4"),
        ] {
            let spec = spec(line).unwrap();
            assert_eq!((spec.gpus_per_node, spec.hardware.as_str()), (count, gpu_type), "{line}");
        }
    }

    #[test]
    fn a_job_that_states_its_gpus_shares_its_nodes() {
        let gpus = |line| spec(line).map(|s| (s.gpus_per_node, s.gpu_share, s.is_shared)).unwrap();
        assert_eq!(["-N2 --gres=none", "-N2 --gpus=0"].map(gpus), [(0, 0, true); 2]);
        assert_eq!(
            ["-N2", "--gres=mps:50", "--gres=mps:100"].map(gpus),
            [(0, 0, false), (0, 500, true), (1, 0, true)]
        );
    }

    #[test]
    fn partitions_and_the_reservation_reach_the_job() {
        let known = ["a", "b", ""].map(|group| Node { group: group.into(), ..Node::default() });
        assert_eq!(["b,a", "x,a,default", "x,y"].map(|list| group(list, &known)), ["b,a", "a,", "x,y"]);
        assert_eq!(spec("--reservation=vision").unwrap().reservation, "vision");
    }

    #[test]
    fn variables_repeat_the_options_without_exported_values() {
        let env = spec("--gpus-per-node=a100:2 --cpus-per-gpu=3 --mem-per-gpu=1G --export=A,KEY=secret")
            .unwrap()
            .env;
        let env: BTreeSet<_> = env.iter().map(|(name, value)| format!("{}={value}", &name[6..])).collect();
        assert_eq!(
            Vec::from_iter(env),
            ["CPUS_PER_GPU=3", "EXPORT_ENV=A,KEY", "GPUS_PER_NODE=2", "MEM_PER_GPU=1024"]
        );
    }

    #[test]
    fn options_have_their_slurm_meaning() {
        let got = spec(
            "-N 2 -n 8 -c 3 --mem=4G --tmp=20G -t 90 --gres=gpu:a100:4 -o a-%j -d afterok:3:4,afterany:5_1,afternotok:6 -x n3 -J x",
        );
        let got = got.unwrap();
        assert_eq!((got.nodes, got.ranks_per_node, got.cores_per_node, got.gpus_per_node), (2, 4, 12, 4));
        assert_eq!((got.memory_per_node_bytes, got.tmp_per_node_bytes), (4 << 30, 20 << 30));
        assert_eq!(got.time_limit_ms, 5_400_000);
        assert_eq!((got.output.as_str(), got.name.as_str()), ("/w/a-%j", "x"));
        let after: Vec<_> = got.after.iter().map(|d| (d.job.as_str(), d.any_end, d.failure)).collect();
        assert_eq!(
            after,
            [("3", false, false), ("4", false, false), ("5_1", true, false), ("6", true, true)]
        );
        let shape = |line: &str| spec(line).map(|s| (s.nodes, s.ranks_per_node));
        assert_eq!(
            (shape("-n 24"), shape("-n 5"), shape("--ntasks-per-node=3")),
            (Ok((3, 8)), Ok((1, 5)), Ok((1, 3)))
        );
        assert_eq!(spec("-N 2 -G 8 -t 1-0").map(|s| (s.gpus_per_node, s.time_limit_ms)), Ok((4, 86_400_000)));
        let range = |line: &str| spec(line).map(|s| (s.nodes, s.most_nodes, s.ranks_per_node));
        assert_eq!((range("-N 2-8"), range("--nodes=3-3")), (Ok((2, 8, 1)), Ok((3, 0, 1))));
        assert_eq!(range("-N 2-4 -n 8"), Ok((2, 0, 4)), "a fixed task count fixes the node count");
        let got = spec("--gres=gpu:4 --ntasks-per-gpu=1 --cpus-per-gpu=6 --mem-per-gpu=2G -w n[1-2] -p default -d 7,singleton").unwrap();
        assert_eq!(
            (got.nodes, got.ranks_per_node, got.cores_per_node, got.memory_per_node_bytes),
            (2, 4, 24, 8 << 30)
        );
        assert_eq!((got.only_nodes.join(" "), got.group.as_str(), got.after.len()), ("n1 n2".into(), "", 1));
        let got = spec("-t 5 --time=UNLIMITED --job=x -A me -A you -O --nice --wckey=k --open-mode=append")
            .unwrap();
        assert_eq!((got.time_limit_ms, got.name.as_str(), got.append), (0, "x", true));
        let gpus = |line: &str| spec(line).map(|s| (s.gpus_per_node, s.group));
        assert_eq!(gpus("--gres=gpu:4 -p a100,default"), Ok((4, String::new())));
        assert_eq!(gpus("--gres=none -p a100"), Ok((0, "a100".into())));
        for (line, expected) in [
            ("-N 2 -n 5 --ntasks-per-node=2", "cannot place"),
            ("-N 8-2", "2-8"),
            ("-N 2-", "2-8"),
            ("-N 0-4", "2-8"),
            ("-d later", "afterok"),
            ("-n 0 --ntasks-per-node=2", "at least one task"),
            ("-w n[3-1]", "gpu[01-04"),
            ("--begin=soon", "now+2hours"),
            ("--container=/image", "--container"),
            ("--mem=lots", "64G"),
            ("-t soon", "minutes"),
            ("--gres=fpga", "GPUs"),
            ("--gres=shard:2", "--gres=mps:25"),
            ("--gres=mps:200", "mps:1 to mps:100"),
            ("--gres=gpu:4,tmpfs:10", "--tmp"),
            ("--gres=gpu:a100:1,gpu:h100:1", "choose one"),
            ("--gres=gpu:h100:many", "invalid number"),
            ("--gres=gpu:2 --gpu-bind=map_gpu:1,0", "--gpu-bind"),
            ("--cpus-per-gpu=2 -c 2", "keep one"),
            ("--cpus-per-gpu=2", "needs GPUs"),
            ("-o s3://bucket/out", "URL"),
            (r"-e a\%j", "backslash"),
            ("--mem=1G --mem-per-cpu=1G", "keep one"),
            ("-C [a100|h100]", "counts and brackets are not supported"),
            ("--deadline=now", "--deadline is not supported"),
            ("-m cyclic", "--distribution is not supported"),
            ("--no-kill", "--no-kill is not supported"),
            ("--get-user-env --export=NONE", "--get-user-env is not supported"),
            ("-M elsewhere", "the only cluster"),
        ] {
            let error = spec(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
