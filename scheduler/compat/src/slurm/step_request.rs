//! The nodes, tasks and GPUs that an `srun` requests from its job.

use super::gpus::Binding;
use super::hosts::{Names, all_nodes};
use super::ignored::refusal;
use super::inputs::inherited;
use super::options::JobOptions;
use super::shape::Counts;
use super::step_target::Target;
use anyhow::Result;
use firefly_context::{Global, Usage};
use scheduler_core::is_model;
use scheduler_job::steps::{BatchJob, StepGpus, Want};
use scheduler_job::variables::GPU_BIND;
use std::collections::BTreeSet;
use std::time::Duration;

/// Steps must start during an outage of the scheduler too. They then get the job's GPUs, of whichever type.
const GPU_TYPES_TIMEOUT: Duration = Duration::from_secs(2);

/// The job's nodes whose GPUs are not of the type that the step names. Fails if that leaves none.
pub(super) async fn nodes_without_gpu_type(
    options: &JobOptions,
    job: &BatchJob,
    global: &Global,
) -> Result<Vec<String>> {
    let wanted = options.gpus.parse(true)?.gpu_type;
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let listing = async { all_nodes(&mut global.open()?.scheduler().await?).await };
    let Ok(Ok(nodes)) = tokio::time::timeout(GPU_TYPES_TIMEOUT, listing).await else { return Ok(Vec::new()) };
    let (names, hosts) = (Names::new(&nodes), BTreeSet::from_iter(job.hosts()));
    let others =
        nodes.iter().filter(|node| !is_model(&wanted, &node.gpu_type)).map(|node| names.of(node.node_id));
    let lacking = Vec::from_iter(others.filter(|name| hosts.contains(name.as_str())));
    if !hosts.is_empty() && lacking.len() == hosts.len() {
        return Err(Usage(format!(
            "cannot start the step: the job has no GPU of the type {wanted}; request it for the job"
        ))
        .into());
    }
    Ok(lacking)
}

/// Completes `want` from the step's options and the variables that it inherits. The step avoids the `lacking` nodes.
pub(super) fn resources(
    options: &JobOptions,
    target: &Target,
    job: &BatchJob,
    lacking: &[String],
    want: Want,
) -> Result<Want> {
    let variable = |name: &str| target.variable(name);
    if options.constraint.as_ref().is_some_and(|constraint| *constraint != Default::default()) {
        return Err(refusal(
            "--constraint in a job step",
            "give it to the job, or name nodes with --nodelist",
        ));
    }
    let hosts = job.hosts();
    let (mut only, without) =
        (indices(&options.nodelist.0, &hosts)?, indices(&[&options.exclude.0, lacking].concat(), &hosts)?);
    let allowed: Vec<u32> = (0..).take(hosts.len()).filter(|node| !without.contains(node)).collect();
    let job_nodes = u32::try_from(allowed.len()).unwrap_or(u32::MAX);
    let (own, mut inherited) = (options.counts(true)?, inherited(variable, job.default_tasks())?);
    if own.tasks_per_gpu.is_some() && (inherited.gpus_per_task.is_some() || job.has_tasks_per_node()) {
        let message = "cannot combine --ntasks-per-gpu with the job's --gpus-per-task or --ntasks-per-node: remove one of them";
        return Err(Usage(message.into()).into());
    }
    // Without a node count, a step can use whichever nodes other steps leave free.
    inherited.nodes = inherited.nodes.filter(|(nodes, _)| *nodes < job_nodes);
    if !without.is_empty() && own.nodes.is_none() {
        (inherited.tasks, inherited.gpus) = (None, None);
    }
    let on_node = |name: &str| variable(name)?.parse::<u32>().ok();
    // As in Slurm, --cpus-per-task without a number of tasks fills the job's CPUs.
    let filling = on_node("SLURM_CPUS_ON_NODE").and_then(|cpus| cpus.checked_div(options.cpus_per_task?));
    if inherited.tasks_per_node <= Some(1) && without.is_empty() {
        inherited.tasks_per_node = inherited.tasks_per_node.max(filling.filter(|tasks| *tasks > 1));
    }
    let job_gpus = on_node("SLURM_GPUS_ON_NODE");
    let (counts, gpus) = own.step(inherited, job_nodes, job_gpus).map_err(Usage)?;
    let nodes = counts.nodes.map(|(nodes, _)| nodes);
    let used_nodes = nodes.unwrap_or(job_nodes).min(counts.tasks.unwrap_or(u32::MAX));
    if let Some(behaviour) = slurm_deviation(own, inherited, counts, used_nodes) {
        eprintln!("srun: warning: the step runs as its options say; Slurm 22.05 would {behaviour}");
    }
    if !only.is_empty() {
        // As in Slurm, the list names nodes that the step must have, and does not limit it to them.
        let others: Vec<u32> = allowed.into_iter().filter(|node| !only.contains(node)).collect();
        only.extend(others.into_iter().take((used_nodes as usize).saturating_sub(only.len())));
    }
    let binding = options.gpus.gpu_bind.clone().or_else(|| variable(GPU_BIND));
    let ratios = if own.gpus_per_task.or(own.tasks_per_gpu).is_some() { own } else { inherited };
    let shares_nodes = counts.tasks.map_or(counts.tasks_per_node > Some(1), |tasks| tasks > used_nodes);
    let gpus = match (binding.map(|text| Binding::parse(&text, ratios)).transpose()?, gpus) {
        (Some(Binding::None), Some(StepGpus::PerTask(each))) => Some(StepGpus::PerTaskShared(each)),
        (Some(Binding::None), Some(StepGpus::TasksPerGpu(_))) => counts.gpus_per_node.map(StepGpus::PerNode),
        (_, Some(StepGpus::PerNode(0))) => gpus,
        // Slurm does not bind the only task on a node.
        (Some(Binding::Single(tasks)), _) if shares_nodes => Some(StepGpus::TasksPerGpu(tasks)),
        (Some(Binding::PerTask(each)), _) if shares_nodes => Some(StepGpus::PerTask(each)),
        _ => gpus,
    };
    Ok(Want {
        tasks: counts.tasks,
        nodes,
        tasks_per_node: counts.tasks_per_node,
        gpus,
        only,
        without,
        ..want
    })
}

/// What Slurm does with a step where it disregards one of the step's `own` options. `counts` are the completed ones.
fn slurm_deviation(own: Counts, inherited: Counts, counts: Counts, nodes: u32) -> Option<String> {
    if let Some(tasks) = inherited.tasks.filter(|tasks| own.tasks.is_none() && counts.tasks != Some(*tasks)) {
        return Some(format!("run the job's {tasks} tasks"));
    }
    let tasks = counts.tasks.unwrap_or(counts.tasks_per_node.unwrap_or(1).saturating_mul(nodes));
    let of_job = inherited.gpus_per_node.map(|each| each.saturating_mul(nodes));
    let of_job = of_job.or(inherited.gpus_per_task.map(|each| each.saturating_mul(tasks)));
    if own.gpus_per_node.is_none() && own.gpus.zip(of_job).is_some_and(|(own, of_job)| own != of_job) {
        return Some("apply the job's GPU options instead of --gpus".into());
    }
    let on_node = own.gpus_per_node.or(inherited.gpus_per_node);
    let each = own.gpus_per_task.or(inherited.gpus_per_task.filter(|_| own.gpus_per_node.is_none()));
    if each.is_some() && on_node > each && tasks < nodes.saturating_mul(2) {
        return Some("give a node's only task all of its GPUs, despite --gpus-per-task".into());
    }
    let is_cyclic = own.nodes.and(own.tasks_per_gpu).is_some() && counts.tasks.or(on_node).is_none();
    (is_cyclic && nodes > 1 && tasks > nodes).then(|| "alternate consecutive tasks between the nodes".into())
}

/// The positions of named nodes among the job's `hosts`.
fn indices(names: &[String], hosts: &[&str]) -> Result<Vec<u32>, Usage> {
    let mut all = Vec::new();
    for name in names {
        let before = all.len();
        all.extend((0..).zip(hosts).filter(|(_, host)| *host == name).map(|(index, _)| index));
        if all.len() == before {
            return Err(Usage(format!(
                "node {name} is not allocated to this job, which has {}",
                hosts.join(",")
            )));
        }
    }
    all.sort_unstable();
    all.dedup();
    Ok(all)
}
