//! Job IDs, states and filters of Slurm's commands.

use super::hosts::{self, Hosts, Names, all_nodes};
use anyhow::Result;
use firefly_context::visit_jobs;
use firefly_context::{Authenticated, caller, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, JobSpec, JobState, ListJobsRequest, Node, StepRecord};
use firefly_types::JobId;
use scheduler_client::{is_final, nodes, ran};
use scheduler_core::Numbers;
use scheduler_job::TaskLayout;
use scheduler_job::steps::records;
use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;

/// Short and long names of Slurm's states. Firefly never reports the last ones, but scripts filter by them.
const STATES: [(&str, &str); 24] = [
    ("PD", "PENDING"),
    ("R", "RUNNING"),
    ("CG", "COMPLETING"),
    ("CD", "COMPLETED"),
    ("F", "FAILED"),
    ("TO", "TIMEOUT"),
    ("CA", "CANCELLED"),
    ("OOM", "OUT_OF_MEMORY"),
    ("NF", "NODE_FAIL"),
    ("CF", "CONFIGURING"),
    ("S", "SUSPENDED"),
    ("PR", "PREEMPTED"),
    ("RQ", "REQUEUED"),
    ("BF", "BOOT_FAIL"),
    ("DL", "DEADLINE"),
    ("RD", "RESV_DEL_HOLD"),
    ("RF", "REQUEUE_FED"),
    ("RH", "REQUEUE_HOLD"),
    ("RS", "RESIZING"),
    ("RV", "REVOKED"),
    ("SE", "SPECIAL_EXIT"),
    ("SI", "SIGNALING"),
    ("SO", "STAGE_OUT"),
    ("ST", "STOPPED"),
];

/// A state filter, by short name. `None` matches all states.
#[derive(Clone, Copy, Debug)]
pub(super) struct State(pub(super) Option<&'static str>);

impl FromStr for State {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is = |name: &str| text.eq_ignore_ascii_case(name);
        match STATES.iter().find(|(short, long)| is(short) || is(long)) {
            None if !is("all") => {
                Err(format!("valid states are {} and all", STATES.map(|(_, long)| long).join(", ")))
            }
            found => Ok(Self(found.map(|(short, _)| *short))),
        }
    }
}

/// Comma-separated job IDs: `12`, `12_3`, `12_[0-7]`, `12+1`.
#[derive(Clone, Debug)]
pub(super) struct Ids(pub(super) Vec<(u64, Part)>);

#[derive(Clone, Debug)]
pub(super) enum Part {
    Whole,
    /// Jobs of an array.
    Indices(Numbers),
    /// A component of a heterogeneous job.
    Component(u64),
}

impl FromStr for Ids {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let one = |item: &str| {
            // `12.batch` is a job step, which selects the whole job.
            let item = item.split('.').next().unwrap_or(item);
            let (id, numbers) = item.split_at(item.find(['_', '[', '+']).unwrap_or(item.len()));
            let invalid = "expected a job ID such as 12, 12_3, 12_[0-7] or 12+1";
            let id = id.parse::<JobId>().map_err(|_| invalid)?;
            if let Some(offset) = numbers.strip_prefix('+') {
                return Ok((id.0, Part::Component(offset.parse().map_err(|_| invalid)?)));
            }
            let numbers =
                numbers.trim_matches(['_', '[', ']']).split('%').next().filter(|_| !numbers.is_empty());
            Ok((id.0, numbers.map(str::parse).transpose()?.map_or(Part::Whole, Part::Indices)))
        };
        hosts::items(text).map(one).collect::<Result<_, String>>().map(Self)
    }
}

/// One job, or the jobs of an array that share a line.
#[derive(Debug)]
pub(super) struct JobRow {
    /// The job without its specification, which the jobs of an array share.
    pub(super) job: Job,
    pub(super) spec: Arc<JobSpec>,
    /// The array indices.
    pub(super) numbers: Vec<u32>,
    /// The hosts of the current or final attempt.
    pub(super) hosts: Vec<String>,
    /// The cores and GPUs of these hosts, if the job has whole nodes.
    whole_nodes: Option<(u64, u64)>,
}

impl JobRow {
    pub(super) fn new(mut job: Job, mut spec: Arc<JobSpec>, names: &Names) -> Self {
        // As in Slurm, the components of a job have its name.
        if let Some(name) =
            spec.name.strip_suffix(&format!("+{}", spec.role)).filter(|_| !spec.role.is_empty())
        {
            spec = Arc::new(JobSpec { name: name.to_owned(), ..JobSpec::clone(&spec) });
        }
        let hosts = node_ids(&job).into_iter().map(|node| names.of(node)).collect();
        let numbers = job.array_index.into_iter().chain(std::mem::take(&mut job.merged_indices)).collect();
        Self { spec, numbers, hosts, job, whole_nodes: None }
    }

    /// Records the size of a job with whole nodes, unless one of them has left the cluster.
    fn with_allocation(mut self, known: &HashMap<u32, &Node>) -> Self {
        let ids = node_ids(&self.job);
        let JobSpec { exclusive, nodes, most_nodes, is_shared, .. } = *self.spec;
        if !ids.is_empty() && (exclusive || (nodes.max(most_nodes) > 1 && !is_shared)) {
            self.whole_nodes = ids.iter().try_fold((0, 0), |(cores, gpus), id| {
                known.get(id).map(|node| (cores + u64::from(node.cores), gpus + u64::from(node.gpus)))
            });
        }
        self
    }

    /// In a job with roles, the job's ID and this role's position.
    pub(super) fn component(&self) -> Option<(u64, u64)> {
        self.job.roles.first().map(|main| (main.job_id, self.job.job_id.saturating_sub(main.job_id)))
    }

    /// The requested GPUs of each node.
    pub(super) fn gres(&self) -> Option<String> {
        match (self.spec.gpus_per_node, self.spec.gpu_share) {
            (0, 0) => None,
            (0, share) => Some(format!("gres:mps:{}", share.div_ceil(10))),
            (gpus, _) => Some(format!("gres:gpu:{gpus}")),
        }
    }

    /// `12`; in an array `12_3` or `12_[4-99%8]`; in a job with roles `12+1`.
    pub(super) fn id(&self) -> String {
        match (self.job.array_job_id, &self.numbers[..]) {
            (None, _) if let Some((job, offset)) = self.component() => format!("{job}+{offset}"),
            (None, _) => self.job.job_id.to_string(),
            (Some(array), [number]) => format!("{array}_{number}"),
            (Some(array), _) => format!("{array}_[{}]", self.array_numbers()),
        }
    }

    pub(super) fn array_numbers(&self) -> String {
        let numbers: Numbers = self.numbers.iter().copied().collect();
        match self.spec.array_parallel {
            limit if limit > 0 && self.numbers.len() > 1 => format!("{numbers}%{limit}"),
            _ => numbers.to_string(),
        }
    }

    pub(super) fn state(&self) -> &'static str {
        match self.job.state() {
            JobState::Pending | JobState::Held | JobState::Unspecified => "PD",
            // Clients take CONFIGURING for a final state.
            JobState::Starting | JobState::Running => "R",
            JobState::Stopping | JobState::Suspending => "CG",
            JobState::Succeeded => "CD",
            JobState::Failed if self.job.failure == "dependency" => "CA",
            JobState::Failed if self.job.failure == "out-of-memory" => "OOM",
            JobState::Failed if self.job.failure == "node-failure" => "NF",
            JobState::Failed if self.job.failure == "time-limit" => "TO",
            JobState::Failed => "F",
            JobState::Stopped => "CA",
        }
    }

    pub(super) fn long_state(&self) -> String {
        STATES.iter().filter(|(short, _)| *short == self.state()).map(|(_, long)| *long).collect()
    }

    pub(super) fn partition(&self) -> String {
        partitions(&self.spec.group)
    }

    pub(super) fn nodes(&self) -> u32 {
        nodes::current(&self.job, &self.spec)
    }

    pub(super) fn cores_per_node(&self) -> u32 {
        self.spec.cores_per_node.max(self.spec.ranks_per_node)
    }

    /// The allocated cores, or the requested ones while the job waits.
    pub(super) fn cores(&self) -> u64 {
        self.whole_nodes.map_or_else(|| self.requested_cores(), |(cores, _)| cores)
    }

    pub(super) fn requested_cores(&self) -> u64 {
        let unused_ranks = self.nodes() * self.spec.ranks_per_node - self.tasks();
        u64::from(self.cores_per_node()) * u64::from(self.nodes())
            - u64::from(unused_ranks * self.cores_per_task())
    }

    pub(super) fn cores_per_task(&self) -> u32 {
        self.cores_per_node() / self.spec.ranks_per_node.max(1)
    }

    pub(super) fn tasks(&self) -> u32 {
        TaskLayout::new(self.nodes(), self.spec.ranks_per_node, self.spec.tasks).tasks
    }

    /// Like [`Self::requested_resources`], with all CPUs and GPUs of whole nodes.
    pub(super) fn resources(&self) -> String {
        self.whole_nodes
            .map_or_else(|| self.requested_resources(), |(cores, gpus)| self.resource_list(cores, gpus))
    }

    /// The requested CPUs, GPUs, memory and nodes, as a list of trackable resources.
    pub(super) fn requested_resources(&self) -> String {
        self.resource_list(
            self.requested_cores(),
            u64::from(self.spec.gpus_per_node) * u64::from(self.nodes()),
        )
    }

    fn resource_list(&self, cores: u64, gpus: u64) -> String {
        let memory = self.memory_bytes();
        let gpus = if gpus > 0 { format!(",gres/gpu={gpus}") } else { String::new() };
        let memory = if memory > 0 { format!(",mem={}", size(memory)) } else { String::new() };
        format!("cpu={cores}{gpus}{memory},node={}", self.nodes())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.spec.memory_per_node_bytes.saturating_mul(self.nodes().into())
    }

    pub(super) fn label(&self, name: &str) -> Option<String> {
        self.spec.labels.get(name).cloned()
    }

    /// The exit code and the signal.
    pub(super) fn exit(&self) -> (i32, i32) {
        let ranks = self.job.attempts.last().into_iter().flat_map(|attempt| &attempt.ranks);
        let was_signalled = |signal: i32| {
            ranks.clone().next().is_none() || ranks.clone().any(|rank| rank.signal == Some(signal))
        };
        match self.job.exit_code.unwrap_or(0) {
            // Slurm's code for this state.
            _ if self.state() == "OOM" => (0, 125),
            code if code > 128 && was_signalled(code - 128) => (0, code - 128),
            code => (code, 0),
        }
    }

    /// Whether it is a heterogeneous job's later component, in which the script does not run.
    pub(super) fn is_later_component(&self) -> bool {
        self.component().is_some_and(|(_, offset)| offset > 0)
    }

    /// The steps of a batch script that has exited.
    pub(super) fn steps(&self) -> &[StepRecord] {
        self.job.attempts.last().filter(|_| self.state() != "PD").map_or(&[], |attempt| &attempt.steps)
    }

    /// The worst exit code and signal of the job's steps. A job without a script is its only step.
    pub(super) fn derived_exit_code(&self) -> String {
        let worst =
            self.steps().iter().max_by_key(|step| records::severity(step)).and_then(|step| step.exit_code);
        let (code, signal) = if self.spec.batch { code_and_signal(worst.unwrap_or(0)) } else { self.exit() };
        format!("{code}:{signal}")
    }

    /// Slurm's code for why the job is waiting or has failed.
    pub(super) fn reason(&self) -> &'static str {
        match (self.state(), self.job.binding.as_str()) {
            ("PD", _) if self.job.state() == JobState::Held => "JobHeldUser",
            ("PD", "dependency") => "Dependency",
            ("PD", "delay") => "BeginTime",
            ("PD", "array") => "JobArrayTaskLimit",
            ("PD", "quota") => "AssocGrpTRES",
            ("PD", "budget") => "AssocGrpGRESMinutes",
            ("PD", "reservation") => "Reservation",
            ("PD", "behind") => "Priority",
            ("PD", "unproven") => "Cleaning",
            ("PD", "maintenance" | "too-few-nodes") => "ReqNodeNotAvail",
            ("PD", "" | "none" | "main-role") => "None",
            ("PD", _) => "Resources",
            _ if self.job.failure == "dependency" => "DependencyNeverSatisfied",
            ("F", _) => "NonZeroExitCode",
            ("TO", _) => "TimeLimit",
            ("OOM", _) => "OutOfMemory",
            ("NF", _) => "NodeDown",
            _ => "None",
        }
    }

    /// The job's end time, or the latest possible one while it runs. 0 if it is unknown.
    pub(super) fn end_unix_ms(&self) -> u64 {
        match self.seconds_left().filter(|_| self.state() == "R") {
            Some(left) => left.saturating_mul(1_000).saturating_add(scheduler_client::now_ms()),
            None => self.job.ended_unix_ms,
        }
    }

    /// The time limit in a record of `sacct` or `scontrol`.
    pub(super) fn limit_text(&self) -> String {
        self.limit().map_or_else(|| "UNLIMITED".to_owned(), super::times::full_span)
    }

    pub(super) fn seconds_left(&self) -> Option<u64> {
        Some(self.limit()?.saturating_sub(self.seconds()))
    }

    pub(super) fn host_list(&self) -> String {
        hosts::list(self.hosts.iter().map(String::as_str))
    }

    pub(super) fn first_host(&self) -> Option<String> {
        self.hosts.first().cloned()
    }

    pub(super) fn seconds(&self) -> u64 {
        ran(&self.job).as_secs()
    }

    /// The time limit in seconds.
    pub(super) fn limit(&self) -> Option<u64> {
        (self.spec.time_limit_ms > 0).then_some(self.spec.time_limit_ms / 1_000)
    }

    /// The start time, or the expected one while the job waits. 0 if it is unknown.
    pub(super) fn start_or_forecast_unix_ms(&self) -> u64 {
        self.started_unix_ms().max(self.spec.begin_unix_ms).max(self.job.expected_start_unix_ms)
    }

    /// 0 if it has not started.
    pub(super) fn started_unix_ms(&self) -> u64 {
        let mut attempts = self.job.attempts.iter();
        attempts
            .find(|attempt| attempt.epoch > self.job.requeued_epoch)
            .map_or(0, |attempt| attempt.started_unix_ms)
    }
}

/// Splits an exit code, as a shell reports it, into Slurm's two numbers.
pub(super) fn code_and_signal(code: i32) -> (i32, i32) {
    if (129..=192).contains(&code) { (0, code - 128) } else { (code, 0) }
}

/// Reports an unknown job in Slurm's exact words, because clients compare them.
pub(super) fn report_unknown_job() -> ExitCode {
    eprintln!("slurm_load_jobs error: Invalid job id specified");
    ExitCode::FAILURE
}

/// Groups an array's pending jobs on one line, and its held jobs on another.
pub(super) fn group_pending(jobs: Vec<JobRow>) -> Vec<JobRow> {
    let (mut lines, mut positions) = (Vec::<JobRow>::new(), HashMap::new());
    for row in jobs {
        let array = row.job.array_job_id.filter(|_| row.state() == "PD");
        let position =
            array.map_or(lines.len(), |id| *positions.entry((id, row.job.state)).or_insert(lines.len()));
        match lines.get_mut(position) {
            Some(line) => line.numbers.extend(row.numbers),
            None => lines.push(row),
        }
    }
    lines
}

/// The partition name of a node group.
pub(super) fn partition(group: &str) -> &str {
    if group.is_empty() { "default" } else { group }
}

/// The partition names of a job's list of groups.
pub(super) fn partitions(groups: &str) -> String {
    Vec::from_iter(groups.split(',').map(partition)).join(",")
}

/// `500M`, `64G`.
pub(super) fn size(bytes: u64) -> String {
    match bytes.div_ceil(1 << 20) {
        0 => "0".to_owned(),
        mebibytes if mebibytes % 1_024 == 0 => format!("{}G", mebibytes / 1_024),
        mebibytes => format!("{mebibytes}M"),
    }
}

fn node_ids(job: &Job) -> BTreeSet<u32> {
    let newest = job.attempts.last().filter(|attempt| attempt.ended_unix_ms == 0 || is_final(job));
    newest.into_iter().flat_map(|attempt| &attempt.ranks).map(|rank| rank.node_id).collect()
}

/// A job filter. A job must match every field, and an empty field matches all jobs.
#[derive(Debug, Default)]
pub(super) struct Filter {
    pub(super) ids: Vec<Ids>,
    pub(super) users: Vec<String>,
    /// Only the caller's jobs. With a token, the caller may differ from the local user.
    pub(super) own: bool,
    pub(super) names: Vec<String>,
    pub(super) partitions: Vec<String>,
    pub(super) states: Vec<State>,
    pub(super) hosts: Option<Hosts>,
    /// Includes finished jobs.
    pub(super) ended: bool,
    /// Requests the forecast, which costs the scheduler time.
    pub(super) expected_starts: bool,
    /// The result is for [`group_pending`], so one row may stand for many waiting jobs of an array.
    pub(super) merge_waiting: bool,
}

impl Filter {
    pub(super) async fn list(&self, scheduler: &mut SchedulerClient<Authenticated>) -> Result<Vec<JobRow>> {
        let user = match &self.users[..] {
            _ if self.own => caller(),
            [user] => user.clone(),
            _ => String::new(),
        };
        let job_ids = self.ids.iter().flat_map(|ids| &ids.0).map(|(id, _)| *id).collect();
        let request = ListJobsRequest {
            array_indices: self.array_indices().unwrap_or_default(),
            all: self.ended,
            user,
            arrays: false,
            brief: true,
            own: self.own,
            job_ids,
            expected_starts: self.expected_starts,
            page_start: None,
            merge_waiting: self.merge_waiting && self.ids.is_empty(),
        };
        let mut jobs = Vec::new();
        let collect = |job, spec: &Arc<JobSpec>| jobs.push((job, spec.clone()));
        visit_jobs(scheduler, request.clone(), collect).await.map_err(|s| sentence(&s))?;
        // A job's ID selects all of its components, which have IDs of their own.
        let roles = jobs.iter().flat_map(|(job, _): &(Job, _)| &job.roles).map(|role| role.job_id);
        let is_missing = |id: &u64| !self.ids.is_empty() && !request.job_ids.contains(id);
        let job_ids = Vec::from_iter(roles.filter(is_missing));
        if !job_ids.is_empty() {
            let collect = |job, spec: &Arc<JobSpec>| jobs.push((job, spec.clone()));
            let request = ListJobsRequest { job_ids, ..request };
            visit_jobs(scheduler, request, collect).await.map_err(|s| sentence(&s))?;
            jobs.sort_by_key(|(job, _)| job.job_id);
        }
        let has_nodes = jobs.iter().any(|(job, _)| !job.attempts.is_empty());
        let nodes = if has_nodes { all_nodes(scheduler).await? } else { Vec::new() };
        let (names, by_id) = (Names::new(&nodes), nodes.iter().map(|node| (node.node_id, node)).collect());
        Ok(jobs
            .into_iter()
            .map(|(job, spec)| JobRow::new(job, spec, &names).with_allocation(&by_id))
            .filter(|job| self.matches(job, &names))
            .collect())
    }

    /// The selected indices, if only a few jobs of arrays are selected. The scheduler then leaves out the rest.
    fn array_indices(&self) -> Option<Vec<u32>> {
        const MAX_INDICES: usize = 1_000;
        let mut indices = Vec::new();
        for (_, part) in self.ids.iter().flat_map(|ids| &ids.0) {
            let Part::Indices(numbers) = part else { return None };
            indices.extend(numbers.iter().take(MAX_INDICES + 1));
            if indices.len() > MAX_INDICES {
                return None;
            }
        }
        Some(indices)
    }

    fn matches(&self, row: &JobRow, names: &Names) -> bool {
        let job = &row.job;
        let among = |wanted: &[String], own: &str| wanted.is_empty() || wanted.iter().any(|one| one == own);
        let main = row.component().map(|(main, _)| main);
        let matches_id = |(id, part): &(u64, Part)| match part {
            Part::Whole => [Some(job.job_id), job.array_job_id, main].contains(&Some(*id)),
            Part::Component(offset) => row.component() == Some((*id, *offset)),
            Part::Indices(numbers) => {
                Some(*id) == job.array_job_id && job.array_index.is_some_and(|n| numbers.contains(n))
            }
        };
        (self.ended || !is_final(job))
            && (self.ids.is_empty() || self.ids.iter().flat_map(|ids| &ids.0).any(matches_id))
            && among(&self.users, &row.spec.user)
            && among(&self.names, &row.spec.name)
            && row.spec.group.split(',').any(|group| among(&self.partitions, partition(group)))
            && (self.states.is_empty()
                || self.states.iter().any(|state| state.0.is_none_or(|s| s == row.state())))
            && self
                .hosts
                .as_ref()
                .is_none_or(|hosts| node_ids(job).iter().any(|node| names.is_in(*node, hosts)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_must_match_every_filter() {
        let spec = JobSpec { name: "sweep".into(), user: "ann".into(), ..JobSpec::default() };
        let job = Job { job_id: 14, array_job_id: Some(12), array_index: Some(2), ..Job::default() };
        let row = JobRow::new(job, spec.into(), &Names::default());
        let matches = |ids: &str, state: &str, user: &str| {
            let (ids, states) = (vec![ids.parse().unwrap()], vec![state.parse().unwrap()]);
            let filter = Filter {
                ids,
                states,
                users: vec![user.into()],
                partitions: vec!["default".into()],
                ..Filter::default()
            };
            filter.matches(&row, &Names::default())
        };
        for ids in ["12", "14", "j12", "3,12_2", "12_[0,2-4%2]", "j12[2]", "12.batch"] {
            assert!(matches(ids, "pd", "ann") && matches(ids, "ALL", "ann"), "{ids}");
            assert!(!matches(ids, "running", "ann") && !matches(ids, "pd", "bob"), "{ids}");
        }
        assert!(["13", "12_3", "14_2", "12+2"].iter().all(|ids| !matches(ids, "all", "ann")));
        assert!(["sweep", "12_", "12_[x]"].iter().all(|invalid| invalid.parse::<Ids>().is_err()));
        let indices =
            |ids: &str| Filter { ids: vec![ids.parse().unwrap()], ..Filter::default() }.array_indices();
        assert_eq!(
            ["12_2,13_[4-5]", "12_2,13", "12_[0-2000]"].map(indices),
            [Some(vec![2, 4, 5]), None, None]
        );
        assert!("PENDNG".parse::<State>().is_err());
    }
}
