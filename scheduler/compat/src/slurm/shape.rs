//! The numbers of nodes, tasks and GPUs of a job or a step. As in Slurm, those that are missing follow from the
//! others. This module does no I/O.

use scheduler_job::steps::StepGpus;

/// The requested counts. None of them is 0, except `gpus_per_node` in a step without GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// The minimum and the maximum.
    pub(super) nodes: Option<(u32, u32)>,
    pub(super) tasks: Option<u32>,
    pub(super) tasks_per_node: Option<u32>,
    pub(super) tasks_per_gpu: Option<u32>,
    pub(super) gpus: Option<u32>,
    pub(super) gpus_per_node: Option<u32>,
    pub(super) gpus_per_task: Option<u32>,
}

/// The most tasks and GPUs that a job can have on one node of its partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub(super) tasks: u32,
    pub(super) gpus: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JobShape {
    pub(super) nodes: u32,
    /// The maximum of an elastic job, or 0.
    pub(super) max_nodes: u32,
    /// The largest number of tasks on a node.
    pub(super) tasks_per_node: u32,
    /// Absent if every node runs `tasks_per_node`.
    pub(super) tasks: Option<u32>,
    pub(super) gpus_per_node: u32,
}

fn conflict(options: &str, cause: &str) -> String {
    format!("cannot combine {options}: {cause}; adjust or remove one of them")
}

fn exact_quotient(total: u32, each: u32, options: &str) -> Result<u32, String> {
    let remainder = || conflict(options, &format!("{total} is not a multiple of {each}"));
    total.is_multiple_of(each).then(|| total / each).ok_or_else(remainder)
}

impl Counts {
    /// Whether the options determine the number of tasks.
    pub(super) fn has_task_count(self) -> bool {
        self.tasks
            .or(self.tasks_per_node)
            .or(self.tasks_per_gpu)
            .or(self.gpus.and(self.gpus_per_task))
            .is_some()
    }

    /// Adds the counts that the GPU options imply.
    fn completed(mut self) -> Result<Self, String> {
        if self.tasks_per_gpu.and(self.gpus_per_task.or(self.tasks_per_node)).is_some() {
            let options = "--ntasks-per-gpu with --gpus-per-task or --ntasks-per-node";
            return Err(conflict(options, "each of them distributes the tasks"));
        }
        let per_node = self.gpus_per_node.filter(|count| *count > 0);
        if let Some((total, each)) = self.gpus.zip(per_node) {
            let options = "--gpus with --gpus-per-node or --gres";
            let nodes = exact_quotient(total, each, options)?;
            if self.nodes.is_some_and(|(min, max)| !(min..=max).contains(&nodes)) {
                return Err(conflict(options, &format!("they need --nodes={nodes}")));
            }
            self.nodes = Some((nodes, nodes));
        }
        let implied = match (self.gpus, self.gpus_per_task, self.tasks_per_gpu) {
            (Some(total), Some(each), _) => Some(exact_quotient(total, each, "--gpus and --gpus-per-task")?),
            (Some(total), _, Some(each)) => Some(total.saturating_mul(each)),
            _ => None,
        };
        if let Some((implied, _)) = implied.zip(self.tasks).filter(|(implied, tasks)| implied != tasks) {
            let options = "--gpus with --gpus-per-task or --ntasks-per-gpu";
            return Err(conflict(options, &format!("they need --ntasks={implied}")));
        }
        self.tasks = self.tasks.or(implied);
        match (self.tasks_per_gpu, per_node, self.tasks) {
            (Some(each), Some(gpus), tasks) => {
                let on_node = each.saturating_mul(gpus);
                tasks
                    .map(|tasks| exact_quotient(tasks, on_node, "--ntasks and --ntasks-per-gpu"))
                    .transpose()?;
                self.tasks_per_node = Some(on_node);
            }
            (Some(each), None, Some(tasks)) => {
                self.gpus = Some(exact_quotient(tasks, each, "--ntasks and --ntasks-per-gpu")?);
            }
            _ => {}
        }
        Ok(self)
    }

    /// Refuses a job whose shape Slurm would not derive from these options. `named` is as in [`Self::job`].
    pub(super) fn require_explicit(self, shape: JobShape, named: u32, is_srun: bool) -> Result<(), String> {
        let min_nodes = self.nodes.map_or(named.max(1), |(min, _)| min);
        if let (Some(each), None) = (self.gpus_per_task, self.tasks) {
            let is_one_per_node =
                self.nodes.is_some() && self.gpus_per_node.map_or(is_srun, |gpus| gpus == each);
            let stated =
                self.tasks_per_node.or(is_one_per_node.then_some(1)).map(|n| n.saturating_mul(min_nodes));
            let is_explicit = match self.gpus {
                Some(total) => {
                    stated.map_or(self.nodes.is_none(), |tasks| tasks.saturating_mul(each) == total)
                }
                None => stated.is_some(),
            };
            if !is_explicit {
                let tasks = shape.tasks.unwrap_or(shape.nodes.saturating_mul(shape.tasks_per_node));
                return Err(format!(
                    "--gpus-per-task needs a number of tasks, as in Slurm: add --ntasks={tasks}"
                ));
            }
        }
        let has_node_count = self.gpus.and(self.gpus_per_node).is_some() || shape.nodes <= min_nodes;
        let option = match self {
            _ if has_node_count => return Ok(()),
            Self { tasks_per_gpu: Some(_), .. } => "--ntasks-per-gpu",
            Self { tasks: None, tasks_per_node: Some(_), gpus: Some(_), .. } => {
                "--gpus with --ntasks-per-node"
            }
            _ => return Ok(()),
        };
        Err(format!("{option} needs a number of nodes, as in Slurm: add --nodes={}", shape.nodes))
    }

    /// The shape of a job. `named` is the number of nodes in `--nodelist`.
    pub(super) fn job(self, named: u32, capacity: Capacity) -> Result<JobShape, String> {
        let counts = self.completed()?;
        let Self { tasks, tasks_per_gpu, gpus, gpus_per_node, gpus_per_task, .. } = counts;
        let per_node = counts.tasks_per_node.or(tasks_per_gpu.filter(|_| tasks.is_none()));
        if tasks_per_gpu.is_some() && tasks.or(gpus_per_node).is_none() && self.nodes.is_none() {
            return Err("--ntasks-per-gpu needs a number of tasks or GPUs: add --ntasks or --gpus".into());
        }
        let node_gpus = gpus_per_node.unwrap_or(capacity.gpus).max(1);
        let by_gpus = gpus_per_task.map(|each| node_gpus / each);
        let fitting = per_node.unwrap_or(capacity.tasks.min(by_gpus.unwrap_or(u32::MAX))).max(1);
        let for_tasks = tasks.unwrap_or(1).div_ceil(fitting);
        let fewest = for_tasks.max(gpus.unwrap_or(1).div_ceil(node_gpus));
        let (min, max) = counts.nodes.unwrap_or((named.max(1), u32::MAX));
        let nodes = fewest.clamp(min, max).min(tasks.unwrap_or(u32::MAX));
        let tasks_per_node = tasks.map_or(per_node.unwrap_or(1), |tasks| tasks.div_ceil(nodes));
        if per_node.is_some() && nodes < for_tasks {
            return Err(format!(
                "cannot place {} tasks on {nodes} nodes with {fitting} on each: adjust the options for nodes and tasks",
                tasks.unwrap_or(0)
            ));
        }
        if let Some(total) = gpus.filter(|total| *total < nodes) {
            return Err(format!(
                "cannot divide {total} GPUs among {nodes} nodes: request more GPUs, or use --gpus-per-node"
            ));
        }
        let needed = (gpus_per_task.unwrap_or(0).saturating_mul(tasks_per_node))
            .max(gpus.unwrap_or(0).div_ceil(nodes))
            .max(tasks_per_gpu.map_or(0, |each| tasks_per_node.div_ceil(each)));
        if let Some(limit) = gpus_per_node.filter(|limit| *limit < needed) {
            return Err(format!(
                "the job needs {needed} GPUs on a node, but requests {limit}: adjust --gpus-per-node or --gres"
            ));
        }
        let is_elastic = counts.nodes.is_some() && max > min && tasks.or(gpus).is_none();
        let max_nodes = if is_elastic { max } else { 0 };
        Ok(JobShape {
            nodes,
            max_nodes,
            tasks_per_node,
            tasks,
            gpus_per_node: gpus_per_node.unwrap_or(needed),
        })
    }

    /// Completes a step's options with the variables that it inherits from its job, and selects its GPUs.
    /// `job_nodes` is the number of nodes that it may use, and `job_gpus` the job's GPUs on each.
    pub(super) fn step(
        self,
        inherited: Self,
        job_nodes: u32,
        job_gpus: Option<u32>,
    ) -> Result<(Self, Option<StepGpus>), String> {
        let mut own = self.completed()?;
        let job_gpus = if own.nodes.is_some() { Some(1) } else { job_gpus };
        // Tasks that share a GPU must be on one node.
        let for_gpus = own.tasks_per_gpu.and(own.gpus).filter(|gpus| *gpus < job_nodes);
        let range = own.nodes.or(for_gpus.map(|gpus| (gpus, gpus))).or(inherited.nodes);
        let nodes = range.map_or(job_nodes, |(min, max)| job_nodes.clamp(min, max)).max(1);
        if self.nodes.is_none()
            && self.tasks.is_none()
            && nodes < inherited.nodes.map_or(job_nodes, |(min, _)| min)
        {
            return Err(format!(
                "the step's --gpus do not cover all of the job's nodes: add --nodes={nodes}"
            ));
        }
        own.nodes = range.map(|_| (nodes, nodes));
        let fits = |tasks: &u32| own.tasks_per_node.is_none_or(|each| *tasks <= each.saturating_mul(nodes));
        own.tasks = own.tasks.or(inherited.tasks.filter(fits));
        let has_ratio = own.gpus_per_task.or(own.tasks_per_gpu).is_some();
        let has_amount = own.gpus.or(own.gpus_per_node).is_some();
        let ratios = if has_ratio { own } else { inherited };
        if own.tasks.or(own.tasks_per_node).is_none() {
            let gpus = own.gpus_per_node.or(inherited.gpus_per_node).or(job_gpus).filter(|gpus| *gpus > 0);
            let by_gpus = ratios.tasks_per_gpu.zip(gpus).map(|(each, gpus)| each.saturating_mul(gpus));
            own.tasks_per_node = by_gpus.or(inherited.tasks_per_node);
        }

        let tasks = own.tasks.unwrap_or(own.tasks_per_node.unwrap_or(1).saturating_mul(nodes));
        let nodes = nodes.min(tasks);
        let binding = match (ratios.gpus_per_task, ratios.tasks_per_gpu) {
            (Some(each), _) => Some((StepGpus::PerTask(each), each.saturating_mul(tasks))),
            (_, Some(each)) => Some((StepGpus::TasksPerGpu(each), tasks.div_ceil(each).max(nodes))),
            _ => None,
        };
        // The job's total would not fit into a step with only some of its nodes.
        let inherited = Self { gpus: inherited.gpus.filter(|_| nodes == job_nodes), ..inherited };
        let amount = match if has_amount { own } else { inherited } {
            Self { gpus_per_node: Some(each), .. } => {
                Some((StepGpus::PerNode(each), each.saturating_mul(nodes)))
            }
            Self { gpus, .. } => gpus.map(|total| (StepGpus::Total(total), total)),
        };
        let gpus = match binding.zip(amount).filter(|_| has_amount) {
            Some(((_, needed), (_, requested))) if has_ratio && needed > requested => {
                return Err(format!(
                    "the step's {tasks} tasks need {needed} GPUs, but it requests {requested}: adjust its options"
                ));
            }
            // Slurm does not bind the only task on a node, so that task sees all GPUs that the step requests.
            Some(((_, needed), (_, requested))) if !has_ratio && (needed > requested || tasks == nodes) => {
                amount
            }
            _ => binding.or(amount),
        };
        Ok((own, gpus.map(|(request, _)| request)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads words such as `n=4`, with Slurm's short options or the initials of the long ones.
    fn counts(words: &str) -> Counts {
        let value = |name: &str| words.split(' ').find_map(|word| word.strip_prefix(name)?.parse().ok());
        Counts {
            nodes: value("N=").map(|min| (min, value("max=").unwrap_or(min))),
            tasks: value("n="),
            tasks_per_node: value("tpn="),
            tasks_per_gpu: value("tpg="),
            gpus: value("G="),
            gpus_per_node: value("gpn="),
            gpus_per_task: value("gpt="),
        }
    }

    #[test]
    fn a_job_derives_its_nodes_tasks_and_gpus_from_each_other() {
        let shape = |words| counts(words).job(0, Capacity { tasks: 16, gpus: 4 });
        for (words, expected) in [
            ("n=4 tpg=2", (1, 4, 2)),
            ("G=4 gpt=1", (1, 4, 4)),
            ("G=8 gpt=2", (2, 2, 4)),
            ("G=4 gpn=2", (2, 1, 2)),
            ("G=8", (2, 1, 4)),
            ("n=2 G=8", (2, 1, 4)),
            ("N=1 max=4 G=8 tpn=2", (2, 2, 4)),
            ("N=2 tpg=3", (2, 3, 1)),
            ("gpn=2 tpg=2", (1, 4, 2)),
            ("n=4 gpn=2 gpt=1", (2, 2, 2)),
        ] {
            let got = shape(words).unwrap();
            assert_eq!((got.nodes, got.tasks_per_node, got.gpus_per_node), expected, "{words}");
            assert_eq!(got.max_nodes, 0, "{words}");
        }
        for (words, expected) in [
            ("G=3 gpn=2", "not a multiple"),
            ("n=3 tpg=2", "not a multiple"),
            ("N=1 G=4 gpn=2", "--nodes=2"),
            ("n=3 G=4 gpt=1", "--ntasks=4"),
            ("N=2 G=1", "cannot divide"),
            ("tpn=2 gpn=2 gpt=2", "needs 4 GPUs"),
            ("tpg=1 gpt=1", "cannot combine"),
            ("tpg=1", "add --ntasks"),
        ] {
            let error = shape(words).unwrap_err();
            assert!(error.contains(expected), "{words}: {error}");
        }
    }

    #[test]
    fn a_job_must_state_the_counts_that_slurm_does_not_derive() {
        let check = |words, is_srun| {
            let shape = counts(words).job(0, Capacity { tasks: 16, gpus: 4 }).unwrap();
            counts(words).require_explicit(shape, 0, is_srun).err().unwrap_or_default()
        };
        for words in ["G=8 gpt=1", "N=2 tpn=4 gpt=1", "n=4 tpg=2", "N=2 gpn=2 gpt=2", "G=8 gpn=4 tpg=1"] {
            assert_eq!(check(words, false), "", "{words}");
        }
        assert_eq!(check("N=2 gpt=1", true), "");
        for (words, advice) in
            [("N=2 gpt=1", "--ntasks=2"), ("n=8 tpg=1", "--nodes=2"), ("G=8 tpn=1", "--nodes=2")]
        {
            assert!(check(words, false).ends_with(advice), "{words}");
        }
    }

    #[test]
    fn a_step_completes_its_options_with_those_of_its_job() {
        use StepGpus::{PerNode, PerTask, TasksPerGpu, Total};
        let step = |own, job| counts(own).step(counts(job), 2, Some(4));
        for (own, job, expected) in [
            ("G=4 gpt=1", "", (Some(4), None, Some(PerTask(1)))),
            ("tpg=2", "", (None, Some(8), Some(TasksPerGpu(2)))),
            ("N=2 tpg=2", "", (None, Some(2), Some(TasksPerGpu(2)))),
            ("", "tpn=2", (None, Some(2), None)),
            ("N=1", "n=4 tpn=2", (Some(4), None, None)),
            ("tpn=1", "n=4 gpn=2", (None, Some(1), Some(PerNode(2)))),
            ("", "G=4", (None, None, Some(Total(4)))),
            ("n=1", "G=4", (Some(1), None, None)),
            ("gpn=2", "n=4 gpt=1", (Some(4), None, Some(PerTask(1)))),
            ("n=1 gpn=2", "n=4 gpt=1", (Some(1), None, Some(PerNode(2)))),
            ("gpn=0", "n=4 gpt=1", (Some(4), None, Some(PerNode(0)))),
        ] {
            let (got, gpus) = step(own, job).unwrap();
            assert_eq!((got.tasks, got.tasks_per_node, gpus), expected, "{own} in {job}");
        }
        assert!(step("gpn=1 gpt=1", "n=4").unwrap_err().contains("need 4 GPUs"));
    }
}
