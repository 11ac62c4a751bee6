//! The GPU options of `sbatch` and `srun`, for jobs and for job steps.

use super::ignored::refusal;
use super::shape::Counts;
use anyhow::Result;
use firefly_context::Usage;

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
    /// GPUs per node, as gpu:N or gpu:TYPE:N; or a share of one GPU, as mps:PERCENT
    #[arg(long)]
    gres: Option<String>,
    /// single:TASKS or per_task:GPUS; with `none`, the tasks on a node share the GPUs of --gpus-per-task
    #[arg(long)]
    pub(super) gpu_bind: Option<String>,
}

/// How a step's GPUs are divided among the tasks on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binding {
    None,
    /// Each task's nearest GPUs. That is supported only if another option gives each task its own.
    Closest,
    /// This number of tasks share each GPU.
    Single(u32),
    PerTask(u32),
}

impl Binding {
    pub(super) fn parse(text: &str, counts: Counts) -> Result<Self> {
        let kind = text.trim_start_matches("verbose,");
        let count = |prefix: &str| kind.strip_prefix(prefix)?.parse::<u32>().ok().filter(|count| *count > 0);
        let binding = match kind {
            "none" => Some(Self::None),
            "closest" => counts.gpus_per_task.or(counts.tasks_per_gpu).map(|_| Self::Closest),
            _ => count("single:").map(Self::Single).or(count("per_task:").map(Self::PerTask)),
        };
        binding.ok_or_else(|| {
            refusal(&format!("--gpu-bind={text}"), "use --gpus-per-task, single:N or per_task:N")
        })
    }
}

/// The parsed options.
#[derive(Default)]
pub(super) struct Request {
    /// Only those of GPUs.
    pub(super) counts: Counts,
    pub(super) gpu_type: String,
    /// Thousandths of one GPU.
    pub(super) share: u32,
}

impl GpuOptions {
    /// The variables that repeat these options. A job's steps inherit the options through them.
    pub(super) fn variables(&self) -> [(&'static str, Option<String>); 4] {
        use scheduler_job::variables::{GPU_BIND, GPUS_PER_NODE, GPUS_PER_TASK};
        // Scripts pass the values to launchers, so they hold no GPU type.
        let count =
            |text: &Option<String>| Some(Request::default().count(text.as_deref()?).ok()?.to_string());
        [
            ("SLURM_GPUS", count(&self.gpus)),
            (GPUS_PER_NODE, count(&self.gpus_per_node)),
            (GPUS_PER_TASK, count(&self.gpus_per_task)),
            (GPU_BIND, self.gpu_bind.clone()),
        ]
    }

    /// Whether an option states the number of GPUs, which may be 0.
    pub(super) fn has_count(&self) -> bool {
        [&self.gpus, &self.gpus_per_node, &self.gpus_per_task, &self.gres].iter().any(|text| text.is_some())
    }

    /// `srun` gives `--gres` precedence over `--gpus-per-node`, unlike `sbatch`.
    pub(super) fn prefer_gres(&mut self) {
        self.gpus_per_node.take_if(|_| self.gres.is_some());
    }

    pub(super) fn parse(&self, is_step: bool) -> Result<Request> {
        let mut request = Request::default();
        let mut count = |text: &Option<String>| text.as_deref().map(|text| request.count(text)).transpose();
        let (total, per_node, per_task) =
            (count(&self.gpus)?, count(&self.gpus_per_node)?, count(&self.gpus_per_task)?);
        let gres = self.gres.as_deref().map(|list| request.count_among(list)).transpose()?;
        // A step sees its job's share without a request.
        let gres = gres.filter(|count| *count > 0 || request.share == 0);
        if let Some((gres, _)) =
            gres.zip(per_node).filter(|(gres, per_node)| !is_step && (1..*per_node).contains(gres))
        {
            return Err(Usage(format!(
                "cannot combine --gres=gpu:{gres} with a larger --gpus-per-node: keep one of them"
            ))
            .into());
        }
        let positive = |count: Option<u32>| count.filter(|count| *count > 0);
        // A step sees its job's GPUs by default, so 0 is a request there.
        let gpus_per_node = match is_step {
            true => gres.or(per_node).or(total.or(per_task).filter(|count| *count == 0)),
            false => positive(per_node).or(positive(gres)),
        };
        let counts = Counts {
            gpus: positive(total),
            gpus_per_node,
            gpus_per_task: positive(per_task),
            ..Counts::default()
        };
        Ok(Request { counts, ..request })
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

    /// The GPUs in a list of resources like `gpu:2,gpu:a100:2`.
    fn count_among(&mut self, resources: &str) -> Result<u32> {
        let mut count = 0_u32;
        for resource in resources.split(',').filter(|resource| *resource != "none") {
            match resource.trim_start_matches("gres:").trim_start_matches("gres/") {
                gpu if gpu.split([':', '=']).next() == Some("gpu") => {
                    count = count.saturating_add(self.count(gpu)?)
                }
                mps if let Some(percent) = mps.strip_prefix("mps:") => match percent.parse::<u32>() {
                    Ok(100) => count = count.saturating_add(1),
                    Ok(percent @ 1..100) => self.share = percent * 10,
                    _ => {
                        return Err(refusal(
                            &format!("--gres={resource}"),
                            "use mps:1 to mps:100, in percent",
                        ));
                    }
                },
                shard if shard.split([':', '=']).next() == Some("shard") => {
                    let message = format!(
                        "--gres={resource} is not supported, because GPUs have no fixed number of shards: request \
                         a percentage of one GPU, such as --gres=mps:25"
                    );
                    return Err(Usage(message).into());
                }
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
