//! The agent's choice of limits for each rank, by what the node supports.

use crate::cgroup::{self, JobCgroups, Machine, Pool, RankCgroup};
use crate::check_result::CheckResult;
use crate::config::JobLimits;
use crate::features::Feature;
use crate::files::ProcessLimits;
use crate::key::Key;
use crate::status::AgentStatus;
use crate::{oom, sys};
use firefly_proto::scheduler as wire;
use rustix::process::{Resource, geteuid, getrlimit};
use std::path::Path;
use std::sync::Arc;

const CGROUP_FEATURES: [Feature; 4] =
    [Feature::MemoryLimit, Feature::CpuLimit, Feature::ProcessLimit, Feature::DeviceFilter];

pub(crate) struct Enforcer {
    /// `None` if the agent cannot use cgroups, or must not.
    groups: Option<JobCgroups>,
    pool: Pool,
    max_user_processes: u64,
    status: Arc<AgentStatus>,
}

/// The limits of one rank.
pub(crate) struct Confinement {
    pub(crate) cgroup: Option<RankCgroup>,
    /// The device filter denies it other jobs' GPUs.
    pub(crate) has_gpu_filter: bool,
    pub(crate) process: ProcessLimits,
    /// For the job's log: the limits that it needs and does not get.
    pub(crate) warnings: Vec<String>,
}

impl Enforcer {
    pub(crate) fn open(state_dir: &Path, limits: &JobLimits, status: Arc<AgentStatus>) -> Self {
        let groups = match limits.cgroups {
            true => JobCgroups::open(state_dir, limits).inspect_err(|cause| {
                let warning = format!("job resource limits are not enforced: {cause}");
                tracing::warn!("{warning}");
                status.checks.set("cgroups", CheckResult::warning(warning), sys::unix_ms());
            }),
            false => Err("the agent's configuration has `cgroups = false`".into()),
        };
        let pool = match &groups {
            Ok(groups) => groups.pool(),
            Err(_) => Pool::new(Machine::read(&cgroup::own_dirs()), limits),
        };
        let max_user_processes = (cgroup::kernel_processes() / 2).max(limits.processes.unwrap_or(0).into());
        let enforcer = Self { groups: groups.clone().ok(), pool, max_user_processes, status };
        enforcer.publish(groups.err());
        enforcer
    }

    /// The memory that the scheduler may promise to jobs.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.pool.memory_bytes
    }

    /// Kills the processes and removes the cgroups of ranks that are no longer known.
    pub(crate) fn sweep(&self, is_known: impl Fn(Key) -> bool) {
        if let Some(groups) = &self.groups {
            groups.sweep(|job, rank| Key::parse(&format!("{job}.{rank}")).is_some_and(&is_known));
        }
    }

    /// Creates a rank's cgroups. If that fails, the rank runs without them, and its log says so.
    pub(crate) fn confine(&self, key: Key, order: &wire::PrepareRank, denied_minors: &[u32]) -> Confinement {
        let created = self.groups.as_ref().and_then(|groups| self.create(groups, key, order, denied_minors));
        let (cgroup, has_gpu_filter) = created.map_or((None, false), |(cgroup, has)| (Some(cgroup), has));
        let part = order.part.unwrap_or_default();
        let needs = [
            (Feature::MemoryLimit, part.memory_bytes > 0),
            (Feature::CpuLimit, part.cores > 0),
            (Feature::ProcessLimit, part.memory_bytes > 0 || part.cores > 0),
            (Feature::DeviceFilter, !denied_minors.is_empty()),
            (Feature::GpuIsolation, order.part.is_some() && order.gpus != 0),
        ];
        let needed =
            Vec::from_iter(needs.into_iter().filter_map(|(feature, needs)| needs.then_some(feature)));
        let process = ProcessLimits {
            oom_score: oom::job_score(part.memory_bytes, self.pool.memory_bytes),
            max_user_processes: self.max_user_processes(),
            watched_memory_bytes: if cgroup.is_none() { part.memory_bytes } else { 0 },
        };
        Confinement { cgroup, has_gpu_filter, process, warnings: self.status.unavailable.warnings(&needed) }
    }

    /// Also returns whether the device filter is in place.
    fn create(
        &self,
        groups: &JobCgroups,
        key: Key,
        order: &wire::PrepareRank,
        denied_minors: &[u32],
    ) -> Option<(RankCgroup, bool)> {
        let created = groups.create_for_rank(key, order);
        self.publish(created.as_ref().err().map(|e| format!("cannot create a job's cgroups: {e}")));
        let mut cgroup = created
            .inspect_err(|e| {
                tracing::warn!(
                    rank = %key,
                    error = %e,
                    "cannot create the rank's cgroups; its resource limits are not enforced"
                );
            })
            .ok()?;
        let mut has_gpu_filter = false;
        if !denied_minors.is_empty() {
            let cause = groups.deny_gpus(&mut cgroup, key, denied_minors).err();
            has_gpu_filter = cause.is_none();
            let cause = cause.map(|e| format!("cannot set device rules: {e}"));
            let warning = |cause| CheckResult::warning(format!("jobs can open other jobs' GPUs: {cause}"));
            let result = cause.as_ref().map_or_else(CheckResult::ok, warning);
            self.status.checks.set("gpu-isolation", result, sys::unix_ms());
            self.status.unavailable.set(Feature::DeviceFilter, cause);
        }
        Some((cgroup, has_gpu_filter))
    }

    /// Records which features are unavailable: all of them after a `failure`, else those that the kernel lacks.
    fn publish(&self, failure: Option<String>) {
        for feature in CGROUP_FEATURES {
            let missing = || self.groups.as_ref()?.missing(feature);
            self.status.unavailable.set(feature, failure.clone().or_else(missing));
        }
    }

    /// The kernel counts all processes of a user against `RLIMIT_NPROC`. Without root, a job shares the agent's user, and
    /// must reach its limit before the agent does.
    fn max_user_processes(&self) -> u64 {
        let own = getrlimit(Resource::Nproc).current.unwrap_or(u64::MAX);
        self.max_user_processes.min(if geteuid().is_root() { own } else { own - own / 4 })
    }
}
