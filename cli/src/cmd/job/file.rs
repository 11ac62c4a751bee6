//! A job as a file: what `ff job describe` prints and `ff job submit -f` reads.

use crate::cmd::run::Wanted;
use anyhow::{Context as _, Result};
use firefly_context::{STATE_VARIABLE, Usage};
use firefly_proto::scheduler::JobSpec;
use firefly_types::JobId;
use scheduler_client::{Nodes, Predecessor, SpecArgs};
use scheduler_compat::hai::HaiJob;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The file. What is not said is as `ff run` has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JobFile {
    #[serde(default)]
    name: String,
    command: Vec<String>,
    #[serde(default)]
    working_directory: String,
    /// `4`, or `"2:8"`.
    #[serde(default)]
    nodes: Nodes,
    #[serde(default = "one")]
    ranks_per_node: u32,
    #[serde(default = "normal")]
    priority: i32,
    #[serde(default)]
    max_restarts: u32,
    #[serde(default = "ten_seconds")]
    grace_ms: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    group: String,
    #[serde(default, skip_serializing_if = "is_default")]
    gpus_per_node: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    gpu_type: String,
    #[serde(default, skip_serializing_if = "is_default")]
    cores_per_node: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    memory_per_node_bytes: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    tmp_per_node_bytes: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    exclusive: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    one_zone: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    suspendable: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    suspend_grace_ms: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    time_limit_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    progress_timeout_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    expected_ms: u64,
    /// `j3`, `j3:end` or `j3:fail`; also by name.
    #[serde(default, skip_serializing_if = "is_default")]
    after: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    array: u32,
    /// `0-99:4`; `array` is then not looked at.
    #[serde(default, skip_serializing_if = "is_default")]
    array_numbers: String,
    #[serde(default, skip_serializing_if = "is_default")]
    array_parallel: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    rank: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    hold: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    only_nodes: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    without_nodes: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    slurm: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    batch: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    begin_unix_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    append: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    warn_signal: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    warn_before_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    warn_script: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    output: String,
    #[serde(default, skip_serializing_if = "is_default")]
    error: String,
    #[serde(default)]
    env: BTreeMap<String, String>,
}

fn one() -> u32 {
    1
}

fn normal() -> i32 {
    10
}

fn ten_seconds() -> u32 {
    10_000
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What `ff job submit` submits: from its options, or from a file.
pub(super) fn to_submit(spec: &SpecArgs, file: Option<&PathBuf>, command: &[String]) -> Result<Wanted> {
    let Some(path) = file else {
        if command.is_empty() {
            return Err(
                Usage("nothing to submit: give a command after `--`, or a job file with -f".into()).into()
            );
        }
        return Wanted::read(spec, command.to_vec());
    };
    if let Some(job) = HaiJob::find(&[path.display().to_string()])? {
        return Ok(Wanted::Hai(Box::new(job)));
    }
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let wrong = |what: String| anyhow::anyhow!("{}: {}", path.display(), what.trim_end());
    let text = firefly_types::text::decode(&bytes).map_err(|e| wrong(e.to_string()))?;
    let file: JobFile = toml::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    // Whose job it is, is who submits it, not who wrote the file.
    let mine = spec.to_spec(file.command.clone())?;
    let file = file.into_spec().map_err(|e| Usage(format!("{}: {e}", path.display())))?;
    let name = if file.name.trim().is_empty() { mine.name } else { file.name };
    let spec = JobSpec { name, uid: mine.uid, gid: mine.gid, user: mine.user, umask: mine.umask, ..file };
    Ok(Wanted::Command(Box::new(spec)))
}

impl From<JobSpec> for JobFile {
    fn from(spec: JobSpec) -> Self {
        let after = spec.after.iter().map(|d| {
            let end = match d.any_end {
                true if d.failure => ":fail",
                true => ":end",
                false => "",
            };
            format!("{}{end}", if d.job.is_empty() { JobId(d.job_id).to_string() } else { d.job.clone() })
        });
        let nodes = Nodes::of(&spec);
        Self {
            after: after.collect(),
            name: spec.name,
            command: spec.command,
            working_directory: spec.working_directory,
            nodes,
            ranks_per_node: spec.ranks_per_node,
            priority: spec.priority,
            max_restarts: spec.max_restarts,
            grace_ms: spec.grace_ms,
            group: spec.group,
            gpus_per_node: spec.gpus_per_node,
            gpu_type: spec.gpu_type,
            cores_per_node: spec.cores_per_node,
            memory_per_node_bytes: spec.memory_per_node_bytes,
            tmp_per_node_bytes: spec.tmp_per_node_bytes,
            exclusive: spec.exclusive,
            one_zone: spec.one_zone,
            suspendable: spec.suspendable,
            suspend_grace_ms: spec.suspend_grace_ms,
            time_limit_ms: spec.time_limit_ms,
            progress_timeout_ms: spec.progress_timeout_ms,
            expected_ms: spec.expected_ms,
            array: spec.array,
            array_numbers: spec.array_numbers,
            array_parallel: spec.array_parallel,
            rank: spec.user_rank,
            hold: spec.hold,
            only_nodes: spec.only_nodes,
            without_nodes: spec.without_nodes,
            slurm: spec.slurm,
            batch: spec.batch,
            begin_unix_ms: spec.begin_unix_ms,
            append: spec.append,
            warn_signal: spec.warn_signal,
            warn_before_ms: spec.warn_before_ms,
            warn_script: spec.warn_script,
            output: spec.output,
            error: spec.error,
            env: spec.env.into_iter().filter(|(name, _)| name != STATE_VARIABLE).collect(),
        }
    }
}

impl JobFile {
    fn into_spec(self) -> Result<JobSpec, String> {
        let after: Result<Vec<_>, String> =
            self.after.iter().map(|a| a.parse::<Predecessor>().map(|p| p.0)).collect();
        let mut spec = JobSpec {
            after: after?,
            name: self.name,
            command: self.command,
            env: self.env.into_iter().collect(),
            working_directory: self.working_directory,
            nodes: 0,
            most_nodes: 0,
            ranks_per_node: self.ranks_per_node,
            priority: self.priority,
            max_restarts: self.max_restarts,
            grace_ms: self.grace_ms,
            group: self.group,
            gpus_per_node: self.gpus_per_node,
            gpu_type: self.gpu_type,
            cores_per_node: self.cores_per_node,
            memory_per_node_bytes: self.memory_per_node_bytes,
            tmp_per_node_bytes: self.tmp_per_node_bytes,
            exclusive: self.exclusive,
            one_zone: self.one_zone,
            suspendable: self.suspendable,
            suspend_grace_ms: self.suspend_grace_ms,
            time_limit_ms: self.time_limit_ms,
            progress_timeout_ms: self.progress_timeout_ms,
            expected_ms: self.expected_ms,
            array: self.array,
            array_numbers: self.array_numbers,
            array_parallel: self.array_parallel,
            user_rank: self.rank,
            hold: self.hold,
            output: self.output,
            umask: None,
            input: false,
            terminal: None,
            only_nodes: self.only_nodes,
            without_nodes: self.without_nodes,
            slurm: self.slurm,
            batch: self.batch,
            begin_unix_ms: self.begin_unix_ms,
            append: self.append,
            warn_signal: self.warn_signal,
            warn_before_ms: self.warn_before_ms,
            warn_script: self.warn_script,
            validates: false,
            error: self.error,
            // Whose it is, is known where it is submitted.
            uid: 0,
            gid: 0,
            user: String::new(),
        };
        self.nodes.apply(&mut spec);
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::Dependency;

    #[test]
    fn what_describe_prints_can_be_submitted_again() {
        let after =
            |job_id, any_end, job: &str| Dependency { job_id, any_end, failure: false, job: job.into() };
        let spec = JobSpec {
            name: "train \"big\"".into(),
            command: vec!["python".into(), "-c".into(), "print('a\nb')".into()],
            env: [("A".to_owned(), "x=1".to_owned())].into(),
            working_directory: "/data".into(),
            nodes: 4,
            most_nodes: 6,
            ranks_per_node: 8,
            priority: -3,
            max_restarts: 2,
            grace_ms: 5_000,
            group: "a100".into(),
            gpus_per_node: 1,
            gpu_type: "h100".into(),
            cores_per_node: 2,
            memory_per_node_bytes: 3,
            tmp_per_node_bytes: 10,
            exclusive: true,
            one_zone: true,
            suspendable: true,
            suspend_grace_ms: 4,
            time_limit_ms: 500,
            progress_timeout_ms: 60,
            expected_ms: 7,
            after: vec![
                after(3, false, "j3"),
                after(4, true, "j4"),
                Dependency { failure: true, ..after(5, true, "j5") },
            ],
            array: 8,
            array_numbers: "1-8".into(),
            array_parallel: 2,
            user_rank: -9,
            hold: true,
            output: "/o".into(),
            umask: None,
            input: false,
            terminal: None,
            only_nodes: vec!["n1".into()],
            without_nodes: vec!["n2".into()],
            slurm: true,
            batch: true,
            begin_unix_ms: 11,
            append: true,
            warn_signal: 10,
            warn_before_ms: 25,
            warn_script: true,
            validates: false,
            error: "/e".into(),
            uid: 0,
            gid: 0,
            user: String::new(),
        };
        let text = toml::to_string(&JobFile::from(spec.clone())).unwrap();
        let back: JobFile = toml::from_str(&text).unwrap();
        assert_eq!(back.into_spec().unwrap(), spec);
        let nodes = |text: &str| {
            let file: Result<JobFile, _> = toml::from_str(&format!("command = [\"x\"]\nnodes = {text}"));
            file.map(|f| f.nodes.to_string()).map_err(|e| e.to_string())
        };
        assert_eq!((nodes("3"), nodes("\"2:8\"")), (Ok("3".into()), Ok("2:8".into())));
        assert!(nodes("\"8:2\"").unwrap_err().contains("2:8"));
        assert!(nodes("[2, 8]").unwrap_err().contains("a range as text"));
        let short: JobFile = toml::from_str("command = [\"x\"]").unwrap();
        assert!(!toml::to_string(&short).unwrap().contains("gpus"), "what is not asked for is not shown");
        assert!(
            toml::from_str::<JobFile>("command = [\"x\"]\nprio = 1").is_err(),
            "an unknown key is an error"
        );
        let wrong = JobFile { after: vec!["j3:ok".into()], ..short };
        assert!(wrong.into_spec().unwrap_err().contains("only `end`"));
    }
}
