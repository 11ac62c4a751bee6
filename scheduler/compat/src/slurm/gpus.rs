//! The GPU options of `sbatch` and `srun`, for jobs and for job steps.

use anyhow::Result;
use firefly_context::Usage;
use firefly_proto::scheduler::JobSpec;
use scheduler_job::steps::StepGpus;
use scheduler_job::variables::{GPU_BIND, GPUS_PER_TASK};

#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct GpuOptions {
    /// Total number of GPUs, as N or TYPE:N
    #[arg(short = 'G', long)]
    gpus: Option<String>,
    /// GPUs per node, as N or TYPE:N
    #[arg(long)]
    gpus_per_node: Option<String>,
    /// GPUs per task, as N or TYPE:N; each task sees only its own
    #[arg(long)]
    gpus_per_task: Option<String>,
    /// GPUs per node, as gpu:N or gpu:TYPE:N
    #[arg(long)]
    gres: Option<String>,
    /// With `none`, the tasks on a node share the GPUs of --gpus-per-task; other values are ignored
    #[arg(long)]
    gpu_bind: Option<String>,
}

/// The parsed options.
#[derive(Default)]
struct Request {
    total: Option<u32>,
    per_node: Option<u32>,
    per_task: Option<u32>,
    gpu_type: String,
    is_unbound: bool,
}

impl GpuOptions {
    /// Applies the options to a job whose numbers of nodes and tasks are set.
    pub(super) fn apply(&self, spec: &mut JobSpec) -> Result<()> {
        let Request { total, per_node, per_task, gpu_type, is_unbound } = self.parse()?;
        spec.gpus_per_node = (per_node.unwrap_or(0))
            .max(per_task.unwrap_or(0).saturating_mul(spec.ranks_per_node))
            .max(total.unwrap_or(0).div_ceil(spec.nodes));
        spec.gpu_type = gpu_type;
        // As in Slurm, the job's steps inherit these options through the environment.
        spec.env.extend(per_task.map(|count| (GPUS_PER_TASK.to_owned(), count.to_string())));
        spec.env.extend(total.map(|count| ("SLURM_GPUS".to_owned(), count.to_string())));
        spec.env.extend(is_unbound.then(|| (GPU_BIND.to_owned(), "none".to_owned())));
        Ok(())
    }

    /// The GPUs of each task, or 0. An invalid value is reported by [`Self::apply`].
    pub(super) fn per_task(&self) -> u32 {
        self.gpus_per_task.as_deref().and_then(|text| Request::default().count(text).ok()).unwrap_or(0)
    }

    /// The GPUs of a job step. `variable` reads the script's environment.
    pub(super) fn for_step(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Option<StepGpus>> {
        let mut request = self.parse()?;
        if request.per_task.or(request.per_node).or(request.total).is_none()
            && let Some(inherited) = variable(GPUS_PER_TASK)
        {
            request.per_task = Some(request.count(&inherited)?);
        }
        let is_unbound =
            self.gpu_bind.clone().or_else(|| variable(GPU_BIND)).is_some_and(|bind| bind == "none");
        let per_task =
            request.per_task.map(if is_unbound { StepGpus::PerTaskShared } else { StepGpus::PerTask });
        Ok(per_task.or(request.per_node.map(StepGpus::PerNode)).or(request.total.map(StepGpus::Total)))
    }

    fn parse(&self) -> Result<Request> {
        let mut request = Request::default();
        match self.gpu_bind.as_deref() {
            Some("none") => request.is_unbound = true,
            Some(other) => eprintln!("ff: ignoring unsupported --gpu-bind={other}"),
            None => {}
        }
        let mut count = |text: &Option<String>| text.as_deref().map(|text| request.count(text)).transpose();
        let (total, per_node, per_task) =
            (count(&self.gpus)?, count(&self.gpus_per_node)?, count(&self.gpus_per_task)?);
        let gres = self.gres.as_deref().map(|list| request.count_among(list)).transpose()?;
        Ok(Request { total, per_node: per_node.max(gres), per_task, ..request })
    }
}

impl Request {
    /// Parses `4`, `a100:4`, `gpu`, `gpu:4`, `gpu:a100` or `gpu:a100:4`, and records the type.
    fn count(&mut self, text: &str) -> Result<u32> {
        let parts: Vec<&str> = text.split([':', '=']).collect();
        let (gpu_type, count) = match parts[..] {
            ["gpu"] => ("", "1"),
            ["gpu", gpu_type] if gpu_type.parse::<u32>().is_err() => (gpu_type, "1"),
            ["gpu", count] | [count] => ("", count),
            ["gpu", gpu_type, count] | [gpu_type, count] => (gpu_type, count),
            _ => ("", ""),
        };
        if self.gpu_type.is_empty() {
            gpu_type.clone_into(&mut self.gpu_type);
        } else if !gpu_type.is_empty() && gpu_type != self.gpu_type {
            let message = format!(
                "cannot request the GPU types {} and {gpu_type} in one job: choose one",
                self.gpu_type
            );
            return Err(Usage(message).into());
        }
        count.parse().map_err(|_| Usage(format!("invalid number of GPUs: {text:?}")).into())
    }

    /// The GPUs in a list of resources like `gpu:4,tmpfs:10G`.
    fn count_among(&mut self, resources: &str) -> Result<u32> {
        let mut count = 0_u32;
        for resource in resources.split(',').filter(|resource| *resource != "none") {
            match resource.trim_start_matches("gres:").trim_start_matches("gres/") {
                gpu if gpu.split([':', '=']).next() == Some("gpu") => {
                    count = count.saturating_add(self.count(gpu)?)
                }
                _ if resources.contains("gpu") => eprintln!("ff: ignoring unsupported --gres={resource}"),
                _ => {
                    let message = format!(
                        "--gres={resource} is not supported: only GPUs are; use --tmp for local disk space"
                    );
                    return Err(Usage(message).into());
                }
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: GpuOptions,
    }

    fn options(line: &str) -> GpuOptions {
        Line::parse_from(format!("x {line}").split_whitespace()).options
    }

    fn job(line: &str) -> Result<JobSpec> {
        let mut spec = JobSpec { nodes: 2, ranks_per_node: 3, ..JobSpec::default() };
        options(line).apply(&mut spec).map(|()| spec)
    }

    #[test]
    fn the_gpu_type_reaches_the_job() {
        for (line, count, gpu_type) in [
            ("--gres=gpu:h100:2", 2, "h100"),
            ("--gres=gpu:1g.10gb", 1, "1g.10gb"),
            ("--gres=gres/gpu=4", 4, ""),
            ("--gpus=a100:8", 4, "a100"),
            ("--gpus-per-task=l4:2 --gres=gpu", 6, "l4"),
        ] {
            let spec = job(line).unwrap();
            assert_eq!((spec.gpus_per_node, spec.gpu_type.as_str()), (count, gpu_type), "{line}");
        }
        assert!(job("--gres=gpu:a100:1,gpu:h100:1").unwrap_err().to_string().contains("choose one"));
        assert!(job("--gres=gpu:h100:many").is_err());
    }

    #[test]
    fn a_step_uses_its_own_options_or_those_of_the_job() {
        let step = |job_line: &str, line: &str| {
            let env = job(job_line).unwrap().env;
            options(line).for_step(|name| env.get(name).cloned()).unwrap()
        };
        assert_eq!(step("--gres=gpu:4", ""), None);
        assert_eq!(step("--gres=gpu:4", "-G 2"), Some(StepGpus::Total(2)));
        assert_eq!(step("--gpus-per-task=2", ""), Some(StepGpus::PerTask(2)));
        assert_eq!(step("--gpus-per-task=2", "--gres=none"), Some(StepGpus::PerNode(0)));
        assert_eq!(step("--gpus-per-task=2 --gpu-bind=none", ""), Some(StepGpus::PerTaskShared(2)));
    }
}
