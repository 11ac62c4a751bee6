//! The `Key=Value` records of `scontrol show`, as lines.

use crate::slurm::dependencies;
use crate::slurm::hosts::{self, Names};
use crate::slurm::jobs::{JobRow, partition, size};
use crate::slurm::sinfo::{cores_used, features, gres, state_flags};
use crate::slurm::steps::StepRow;
use crate::slurm::times::{date_or_unknown, full_span};
use firefly_proto::scheduler::Node;
use scheduler_job::OutputNames;

fn or_null(text: Option<String>) -> String {
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "(null)".to_owned())
}

pub(super) fn job(row: &JobRow) -> Vec<String> {
    let (job, spec) = (&row.job, &row.spec);
    let array = job.array_job_id.map(|array| {
        let throttle = if spec.array_parallel > 0 {
            format!(" ArrayTaskThrottle={}", spec.array_parallel)
        } else {
            String::new()
        };
        format!(" ArrayJobId={array} ArrayTaskId={}{throttle}", row.array_numbers())
    });
    let component = row.component().map(|(job, offset)| format!(" HetJobId={job} HetJobOffset={offset}"));
    let listed = |names: &[String]| or_null(Some(hosts::list(names.iter().map(String::as_str))));
    let (code, signal) = row.exit();
    let mut lines = vec![
        format!("JobId={}{} JobName={}", job.job_id, array.or(component).unwrap_or_default(), spec.name),
        format!("UserId={}({}) GroupId={}", spec.user, spec.uid, spec.gid),
        format!(
            "Priority={} Account={} QOS={}",
            job.priority,
            or_null(row.label("account")),
            or_null(row.label("qos"))
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            row.long_state(),
            row.reason(),
            or_null(dependencies::list(spec))
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} ExitCode={code}:{signal}",
            u8::from(!spec.no_requeue),
            job.restarts,
            u8::from(spec.batch)
        ),
        format!("DerivedExitCode={}", row.derived_exit_code()),
        format!("RunTime={} TimeLimit={}", full_span(row.seconds()), row.limit_text()),
        format!(
            "SubmitTime={} EligibleTime={}",
            date_or_unknown(job.submitted_unix_ms),
            date_or_unknown(job.submitted_unix_ms.max(spec.begin_unix_ms))
        ),
        format!(
            "StartTime={} EndTime={}",
            date_or_unknown(row.started_unix_ms()),
            date_or_unknown(row.end_unix_ms())
        ),
        format!("Partition={}", row.partition()),
        format!("ReqNodeList={} ExcNodeList={}", listed(&spec.only_nodes), listed(&spec.without_nodes)),
        format!("NodeList={}", row.host_list()),
    ];
    lines.extend(row.first_host().map(|host| format!("BatchHost={host}")));
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={}",
            row.nodes(),
            row.cores(),
            row.tasks(),
            row.cores_per_task()
        ),
        format!("TRES={}", row.resources()),
        format!(
            "MinCPUsNode={} MinMemoryNode={} MinTmpDiskNode={}",
            row.cores_per_node(),
            size(spec.memory_per_node_bytes),
            size(spec.tmp_per_node_bytes)
        ),
        format!("OverSubscribe={}", if spec.exclusive { "NO" } else { "OK" }),
    ]);
    if !job.redacted {
        let command = if spec.batch { row.label("script") } else { spec.command.first().cloned() };
        lines
            .extend([format!("Command={}", or_null(command)), format!("WorkDir={}", spec.working_directory)]);
        lines.extend(row.label("comment").map(|comment| format!("Comment={comment}")));
    }
    if !spec.output.is_empty() {
        let array = job.array_job_id.zip(job.array_index);
        let names = OutputNames { job: job.job_id, array, name: &spec.name, user: &spec.user };
        let file = |pattern: &str| {
            names.expand(pattern, &row.first_host().unwrap_or_default()).display().to_string()
        };
        let error = if spec.error.is_empty() { &spec.output } else { &spec.error };
        lines.extend([
            format!("StdErr={}", file(error)),
            "StdIn=/dev/null".into(),
            format!("StdOut={}", file(&spec.output)),
        ]);
    }
    lines.extend(row.gres().map(|gres| format!("TresPerNode={gres}")));
    lines
}

pub(super) fn step(step: &StepRow) -> Vec<String> {
    vec![
        format!("StepId={} UserId={} StartTime={}", step.id, step.uid, date_or_unknown(step.started_unix_ms)),
        format!("State=RUNNING Partition={} NodeList={}", step.partition, step.host_list),
        format!("Nodes={} Tasks={} Name={}", step.nodes, step.tasks, step.name),
    ]
}

fn resources(cores: u64, memory_bytes: u64, gpus: u64) -> String {
    let parts = [
        (cores > 0, format!("cpu={cores}")),
        (memory_bytes > 0, format!("mem={}M", memory_bytes >> 20)),
        (gpus > 0, format!("gres/gpu={gpus}")),
    ];
    parts
        .into_iter()
        .filter_map(|(is_present, part)| is_present.then_some(part))
        .collect::<Vec<_>>()
        .join(",")
}

pub(super) fn node(node: &Node, names: &Names) -> Vec<String> {
    let (cores, used) = (node.cores, cores_used(node));
    let mut lines = vec![
        format!("NodeName={} Arch={}", names.of(node.node_id), std::env::consts::ARCH),
        format!("CPUAlloc={used} CPUEfctv={cores} CPUTot={cores} CPULoad=N/A"),
        format!("AvailableFeatures={}", features(node)),
        format!("ActiveFeatures={}", features(node)),
        format!("Gres={}", or_null(gres(node))),
        format!("NodeAddr={} NodeHostName={}", node.address, node.host),
        format!(
            "RealMemory={} AllocMem={} FreeMem=N/A",
            node.memory_bytes >> 20,
            node.memory_used_bytes >> 20
        ),
        format!("State={} TmpDisk={}", state_flags(node).join("+"), node.tmp_bytes >> 20),
        format!("Partitions={}", partition(&node.group)),
        format!("CfgTRES={}", resources(cores.into(), node.memory_bytes, node.gpus.into())),
        format!("AllocTRES={}", resources(used.into(), node.memory_used_bytes, node.gpus_used.into())),
    ];
    lines.extend((!node.reason.is_empty()).then(|| format!("Reason={}", node.reason)));
    lines
}

/// `nodes` are those of one partition.
pub(super) fn partition_of(nodes: &[&Node], names: &Names) -> Vec<String> {
    let group = nodes.first().map_or("", |node| &node.group);
    let hosts: Vec<String> = nodes.iter().map(|node| names.of(node.node_id)).collect();
    let sum = |of: fn(&Node) -> u64| nodes.iter().map(|node| of(node)).sum::<u64>();
    let cores = sum(|node| node.cores.into());
    vec![
        format!("PartitionName={}", partition(group)),
        "AllowGroups=ALL AllowAccounts=ALL AllowQos=ALL".into(),
        format!("AllocNodes=ALL Default={} QoS=N/A", if group.is_empty() { "YES" } else { "NO" }),
        "DefaultTime=NONE Hidden=NO".into(),
        "MaxNodes=UNLIMITED MaxTime=UNLIMITED MinNodes=0 MaxCPUsPerNode=UNLIMITED".into(),
        format!("Nodes={}", hosts::list(hosts.iter().map(String::as_str))),
        format!("State=UP TotalCPUs={cores} TotalNodes={}", nodes.len()),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".into(),
        format!(
            "TRES={},node={}",
            resources(cores, sum(|node| node.memory_bytes), sum(|node| node.gpus.into())),
            nodes.len()
        ),
    ]
}
