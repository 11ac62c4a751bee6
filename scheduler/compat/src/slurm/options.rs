//! Options of `sbatch` and `srun`, and their translation into a job specification.

use super::clusters::Clusters;
use super::containers::ContainerOptions;
use super::dependencies::Dependencies;
use super::gpus::GpuOptions;
use super::hosts::Hosts;
use super::ignored::Ignored;
use super::jobs::partition;
use super::signals::Warning;
use super::times;
use anyhow::Result;
use firefly_context::Usage;
use firefly_proto::scheduler::{Container, JobSpec, Node};
use firefly_types::Span;
use firefly_types::units::clock;
use scheduler_client::{FaultArgs, Given, Nodes, preempt_signal};
use scheduler_job::variables::is_host_setting;
use std::collections::BTreeSet;

/// Options common to `sbatch` and `srun`, on the command line and in `#SBATCH` lines.
#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct JobOptions {
    // First, because the other fields take their options out of the matches.
    #[command(flatten)]
    pub(super) given: Given,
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
    /// Tasks per GPU
    #[arg(long)]
    ntasks_per_gpu: Option<u32>,
    /// CPU cores per task
    #[arg(short = 'c', long)]
    pub(super) cpus_per_task: Option<u32>,
    /// CPU cores per GPU
    #[arg(long)]
    cpus_per_gpu: Option<u32>,
    /// Minimum CPU cores per node
    #[arg(long)]
    mincpus: Option<u32>,
    /// Memory per node, in MiB or with a suffix K, M, G or T
    #[arg(long)]
    pub(super) mem: Option<String>,
    /// Memory per CPU core
    #[arg(long)]
    pub(super) mem_per_cpu: Option<String>,
    /// Memory per GPU
    #[arg(long)]
    mem_per_gpu: Option<String>,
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
    /// Partition (node group); from a comma-separated list, the first that has nodes is used
    #[arg(short = 'p', long)]
    partition: Option<String>,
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
    /// Run only on these nodes: gpu[01-04],gpu07
    #[arg(short = 'w', long, default_value = "", hide_default_value = true)]
    pub(super) nodelist: Hosts,
    /// Exclude these nodes
    #[arg(short = 'x', long, default_value = "", hide_default_value = true)]
    pub(super) exclude: Hosts,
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
    /// Account to record with the job; any name is accepted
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
        (spec.nodes, spec.ranks_per_node) = self.shape(known, &spec.group)?;
        spec.tasks = self.ntasks.filter(|tasks| tasks % spec.nodes != 0).unwrap_or(0);
        if let (Some(nodes), None) = (self.range()?, self.ntasks) {
            nodes.apply(spec);
        }
        if let Some(name) = &self.job_name {
            spec.name.clone_from(name);
        }
        self.gpus.apply(spec)?;
        let gpus = spec.gpus_per_node;
        let times = |each: Option<u32>, count: u32| each.unwrap_or(0).saturating_mul(count);
        if times(self.ntasks_per_gpu, gpus) > spec.ranks_per_node {
            (spec.ranks_per_node, spec.tasks) = (times(self.ntasks_per_gpu, gpus), 0);
        }
        let ranks = spec.ranks_per_node;
        spec.cores_per_node =
            times(self.cpus_per_task, ranks).max(times(self.cpus_per_gpu, gpus)).max(times(self.mincpus, 1));
        let bytes = |each: &Option<String>, count: u32| {
            let each = each.as_deref().map(mebibytes).transpose()?.unwrap_or(0);
            Ok::<_, anyhow::Error>(each.saturating_mul(u64::from(count) << 20))
        };
        spec.memory_per_node_bytes = bytes(&self.mem, 1)?
            .max(bytes(&self.mem_per_cpu, spec.cores_per_node.max(ranks))?)
            .max(bytes(&self.mem_per_gpu, gpus)?);
        spec.tmp_per_node_bytes = bytes(&self.tmp, 1)?;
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
        let per_cpu = self.mem_per_cpu.as_deref().map(mebibytes).transpose()?.map(|size| size.to_string());
        let variables = [
            ("SLURM_JOB_ACCOUNT", &self.account),
            ("SLURM_JOB_QOS", &self.qos),
            ("SLURM_MEM_PER_CPU", &per_cpu),
        ];
        spec.env.extend(
            variables.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))),
        );
        spec.only_nodes.clone_from(&self.nodelist.0);
        spec.without_nodes.clone_from(&self.exclude.0);
        spec.append = self.open_mode.as_deref() == Some("append");
        spec.exclusive = self.exclusive.is_some();
        spec.hold = self.hold;
        spec.container = self.container(false)?;
        let escaped_dir = spec.working_directory.replace('%', "%%");
        let file = |name: &str| {
            if name.starts_with('/') { name.to_owned() } else { format!("{escaped_dir}/{name}") }
        };
        spec.output = self.output.as_deref().map(file).unwrap_or_default();
        spec.error = self.error.as_deref().map(file).unwrap_or_default();
        Ok(())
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

    /// Reports the options that have no effect.
    pub(super) fn warn(&self, tool: &str) {
        let mut ignored = self.ignored.clone();
        ignored.0.extend(self.mpi.as_ref().filter(|_| tool != "srun").map(|_| "mpi"));
        ignored.0.extend(self.qos.as_ref().map(|_| "qos"));
        ignored.0.extend(self.containers.remaps_root().then_some("container-remap-root"));
        ignored.warn(tool);
        self.clusters.warn(tool);
    }

    /// Whether the number of tasks was requested.
    pub(super) fn has_task_count(&self) -> bool {
        self.ntasks.or(self.ntasks_per_node).or(self.ntasks_per_gpu).is_some()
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

    /// The minimum of the requested node count.
    pub(super) fn nodes(&self) -> Result<Option<u32>> {
        Ok(self.range()?.map(Nodes::min))
    }

    /// The number of nodes, and the largest number of tasks on one of them.
    fn shape(&self, known: &[Node], group: &str) -> Result<(u32, u32)> {
        let named = u32::try_from(self.nodelist.0.len()).unwrap_or(u32::MAX);
        let Some(tasks) = self.ntasks else {
            return Ok((self.nodes()?.unwrap_or(named.max(1)), self.ntasks_per_node.unwrap_or(1)));
        };
        if tasks == 0 || self.ntasks_per_node == Some(0) {
            return Err(usage_error(
                "a job needs at least one task: adjust --ntasks or --ntasks-per-node".into(),
            ));
        }
        let fitting = known.iter().filter(|node| node.group == group).map(|node| self.tasks_that_fit(node));
        let fitting = fitting.collect::<Result<Vec<_>>>()?.into_iter().max().unwrap_or(tasks).max(1);
        let fewest = tasks.div_ceil(self.ntasks_per_node.unwrap_or(fitting));
        let nodes = match self.range()? {
            Some(range) => fewest.clamp(range.min(), range.max()),
            None => fewest.max(named.min(tasks)),
        };
        if nodes > tasks {
            eprintln!("ff: cannot run {tasks} tasks on {nodes} nodes; using {tasks}");
        }
        let nodes = nodes.min(tasks);
        if self.ntasks_per_node.is_some() && nodes < fewest {
            let what = format!(
                "cannot place {tasks} tasks on {nodes} nodes: adjust --ntasks, --nodes or --ntasks-per-node"
            );
            return Err(usage_error(what));
        }
        Ok((nodes, tasks.div_ceil(nodes)))
    }

    /// The number of tasks for which a node has the slots, cores, memory and GPUs.
    fn tasks_that_fit(&self, node: &Node) -> Result<u32> {
        let per_cpu = self.mem_per_cpu.as_deref().map(mebibytes).transpose()?.unwrap_or(0);
        let memory = per_cpu.saturating_mul(self.cpus_per_task.unwrap_or(1).into());
        let by_memory = (node.memory_bytes >> 20)
            .checked_div(memory)
            .map(|tasks| u32::try_from(tasks).unwrap_or(u32::MAX));
        let by_cores = node.cores.checked_div(self.cpus_per_task.unwrap_or(0));
        let by_gpus = node.gpus.checked_div(self.gpus.per_task());
        Ok([by_memory, by_cores, by_gpus].into_iter().flatten().fold(node.slots, u32::min))
    }
}

/// The first listed partition that has nodes. If none has, the scheduler rejects the job and lists the valid ones.
fn group(partitions: &str, known: &[Node]) -> String {
    let is_there =
        |name: &str| known.iter().find(|node| partition(&node.group) == name).map(|node| node.group.clone());
    partitions.split(',').find_map(is_there).unwrap_or_else(|| partitions.to_owned())
}

/// Slurm's sizes: MiB unless a unit is named.
pub(super) fn mebibytes(text: &str) -> Result<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: Option<u64> = text[..digits].parse().ok();
    let factor = match text[digits..].to_ascii_uppercase().trim_end_matches('B') {
        "" | "M" => 1.0,
        "K" => 1.0 / 1024.0,
        "G" => 1024.0,
        "T" => 1024.0 * 1024.0,
        _ => return Err(usage_error(format!("invalid size {text:?}: use a form such as 4000M or 64G"))),
    };
    let number = number
        .ok_or_else(|| usage_error(format!("invalid size {text:?}: use a form such as 4000M or 64G")))?;
    Ok((number as f64 * factor).ceil() as u64)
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
        let line = crate::slurm::parse::<Line>(format!("x {line}").split(' ')).map_err(|e| e.to_string())?;
        let mut spec = JobSpec { working_directory: "/w".into(), ..JobSpec::default() };
        let node = Node { slots: 8, cores: 32, ..Node::default() };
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
        assert_eq!(gpus("--gres=gpu:4,tmpfs:10 -p a100,default"), Ok((4, String::new())));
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
        ] {
            let error = spec(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
