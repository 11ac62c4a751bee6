//! A job as a file: what `ff job describe` prints and `ff job submit -f` reads.

mod values;

use crate::cmd::run::Wanted;
use anyhow::{Context as _, Result};
use firefly_context::{STATE_VARIABLE, Usage};
use firefly_proto::scheduler::{Container, JobSpec, Pin};
use firefly_types::{ByteSize, Span};
use scheduler_client::{Array, NEW_SNAPSHOT, Nodes, Predecessor, SpecArgs};
use scheduler_compat::hai::HaiJob;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use values::OrText;

/// The file. What is not said is as `ff run` has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JobFile {
    #[serde(default)]
    name: String,
    #[serde(default)]
    command: Vec<String>,
    #[serde(alias = "workdir", default)]
    working_directory: String,
    /// `4`, or `"2:8"`.
    #[serde(default)]
    nodes: Nodes,
    #[serde(alias = "ranks-per-node", default = "one")]
    ranks_per_node: u32,
    #[serde(default = "normal", deserialize_with = "values::priority")]
    priority: i32,
    #[serde(alias = "max-restarts", default)]
    max_restarts: u32,
    #[serde(default = "ten_seconds")]
    grace_ms: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    group: String,
    #[serde(alias = "gpus", default, skip_serializing_if = "is_default")]
    gpus_per_node: u32,
    #[serde(alias = "gpu-type", default, skip_serializing_if = "is_default")]
    gpu_type: String,
    #[serde(alias = "cores", default, skip_serializing_if = "is_default")]
    cores_per_node: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    memory_per_node_bytes: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    tmp_per_node_bytes: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    exclusive: bool,
    #[serde(alias = "one-zone", default, skip_serializing_if = "is_default")]
    one_zone: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    suspendable: OrText<bool>,
    #[serde(default, skip_serializing_if = "is_default")]
    suspend_grace_ms: u32,
    #[serde(
        alias = "preempt-signal",
        default,
        skip_serializing_if = "is_default",
        deserialize_with = "values::signal"
    )]
    preempt_signal: Option<u32>,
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
    array: OrText<u32>,
    /// `0-99:4`; `array` is then not looked at.
    #[serde(default, skip_serializing_if = "is_default")]
    array_numbers: String,
    #[serde(default, skip_serializing_if = "is_default")]
    array_parallel: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    rank: i32,
    #[serde(default, skip_serializing_if = "is_default")]
    hold: bool,
    #[serde(alias = "on", default, skip_serializing_if = "is_default")]
    only_nodes: Vec<String>,
    #[serde(alias = "not_on", alias = "not-on", default, skip_serializing_if = "is_default")]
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
    #[serde(default, skip_serializing_if = "is_default")]
    tasks: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    no_requeue: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    any_dependency: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    notify: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default", alias = "mail-user")]
    mail_user: String,
    /// Their values come from the environment of `ff job submit`.
    #[serde(default, skip_serializing_if = "is_default", alias = "secret-env")]
    secret_env: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default", alias = "port")]
    ports: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    idle_timeout_ms: u64,
    #[serde(default, skip_serializing_if = "is_default", alias = "on-hang")]
    on_hang: String,
    #[serde(default, skip_serializing_if = "is_default", alias = "on-node-loss")]
    on_node_loss: String,
    #[serde(default, skip_serializing_if = "is_default", alias = "max-same-step-failures")]
    max_same_step_failures: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    hang_timeout_ms: u64,
    #[serde(default, skip_serializing_if = "is_default", alias = "on-idle-gpus")]
    on_idle_gpus: String,
    #[serde(default, skip_serializing_if = "is_default")]
    idle_gpus_timeout_ms: u64,
    #[serde(default, skip_serializing_if = "is_default", alias = "no-probe")]
    no_probe: bool,
    #[serde(default, skip_serializing_if = "is_default", alias = "pin")]
    pins: Vec<OrText<Pin>>,
    /// `true` for a new code snapshot, or the path of an existing one.
    #[serde(default, skip_serializing_if = "is_default")]
    snapshot: Option<OrText<bool>>,
    // These three are short for keys of `container`.
    #[serde(default, skip_serializing)]
    image: Option<String>,
    #[serde(default, skip_serializing, alias = "mount")]
    mounts: Vec<String>,
    #[serde(default, skip_serializing)]
    entrypoint: bool,
    // These keys take units, and replace the keys that end in `_ms` and `_bytes`.
    #[serde(default, skip_serializing, deserialize_with = "values::parsed")]
    memory: Option<ByteSize>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed")]
    tmp: Option<ByteSize>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed", alias = "time-limit")]
    time_limit: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed", alias = "progress-timeout")]
    progress_timeout: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed")]
    expect: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed")]
    grace: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed", alias = "idle-timeout")]
    idle_timeout: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed", alias = "hang-timeout")]
    hang_timeout: Option<Span>,
    #[serde(default, skip_serializing, deserialize_with = "values::parsed", alias = "idle-gpus-timeout")]
    idle_gpus_timeout: Option<Span>,
    #[serde(default, skip_serializing_if = "is_default")]
    container: Option<Container>,
    #[serde(default, skip_serializing_if = "is_default")]
    labels: BTreeMap<String, String>,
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
pub(super) fn to_submit(spec: &mut SpecArgs, file: Option<&PathBuf>, command: &[String]) -> Result<Wanted> {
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
    let mut file: JobFile = toml::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    if !command.is_empty() {
        file.command = command.to_vec();
    }
    if file.command.is_empty() {
        return Err(wrong("missing field `command`: add it, or give a command after `--`".into()));
    }
    spec.no_snapshot |= !spec.snapshot && file.snapshot == Some(OrText::Plain(false));
    // Whose job it is, is who submits it, not who wrote the file.
    let mine = scheduler_client::plain(file.command.clone(), None)?;
    let mut file = file.into_spec().map_err(|e| Usage(format!("{}: {e}", path.display())))?;
    let webhook = (!file.notify.is_empty()).then_some(scheduler_server::WEBHOOK);
    for name in file.secret_env.iter().map(String::as_str).chain(webhook) {
        if let Ok(value) = std::env::var(name) {
            file.env.entry(name.to_owned()).or_insert(value);
        }
    }
    if !file.working_directory.is_empty() {
        file.working_directory = std::path::absolute(&file.working_directory)?.display().to_string();
    }
    let directory =
        if file.working_directory.is_empty() { &mine.working_directory } else { &file.working_directory };
    for path in [&mut file.output, &mut file.error]
        .into_iter()
        .filter(|path| !path.is_empty() && !path.starts_with('/'))
    {
        *path = format!("{}/{path}", directory.replace('%', "%%"));
    }
    let name = if file.name.trim().is_empty() { mine.name } else { file.name };
    let file = JobSpec { name, uid: mine.uid, gid: mine.gid, user: mine.user, umask: mine.umask, ..file };
    Ok(Wanted::Command(Box::new(spec.over(file)?)))
}

impl From<JobSpec> for JobFile {
    fn from(spec: JobSpec) -> Self {
        let after = spec.after.iter().map(|dependency| Predecessor(dependency.clone()).to_string());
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
            suspendable: OrText::Plain(spec.suspendable),
            suspend_grace_ms: spec.suspend_grace_ms,
            preempt_signal: spec.preempt_signal,
            time_limit_ms: spec.time_limit_ms,
            progress_timeout_ms: spec.progress_timeout_ms,
            expected_ms: spec.expected_ms,
            array: OrText::Plain(spec.array),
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
            tasks: spec.tasks,
            no_requeue: spec.no_requeue,
            any_dependency: spec.any_dependency,
            notify: spec.notify,
            mail_user: spec.mail_address,
            secret_env: spec.secret_env,
            labels: spec.labels.into_iter().collect(),
            memory: None,
            tmp: None,
            time_limit: None,
            progress_timeout: None,
            expect: None,
            grace: None,
            idle_timeout: None,
            ports: spec.ports,
            idle_timeout_ms: spec.idle_timeout_ms,
            on_hang: spec.on_hang,
            on_node_loss: spec.on_node_loss,
            max_same_step_failures: spec.max_same_step_failures,
            hang_timeout: None,
            hang_timeout_ms: spec.hang_timeout_ms,
            on_idle_gpus: spec.on_idle_gpus,
            idle_gpus_timeout: None,
            idle_gpus_timeout_ms: spec.idle_gpus_timeout_ms,
            no_probe: spec.no_probe,
            pins: spec.pins.into_iter().map(OrText::Plain).collect(),
            snapshot: (!spec.snapshot.is_empty()).then_some(OrText::Text(spec.snapshot)),
            image: None,
            mounts: Vec::new(),
            entrypoint: false,
            container: spec.container,
            env: spec.env.into_iter().filter(|(name, _)| name != STATE_VARIABLE).collect(),
        }
    }
}

impl JobFile {
    fn into_spec(self) -> Result<JobSpec, String> {
        let after: Result<Vec<_>, String> =
            self.after.iter().map(|a| a.parse::<Predecessor>().map(|p| p.0)).collect();
        let short_millis = |span: Span| u32::try_from(span.millis()).unwrap_or(u32::MAX);
        let (suspendable, suspend_grace_ms) = match &self.suspendable {
            OrText::Plain(suspendable) => (*suspendable, self.suspend_grace_ms),
            OrText::Text(time) => {
                (true, short_millis(time.parse().map_err(|e| format!("suspendable: {e}"))?))
            }
        };
        let mut container = match self.image {
            Some(image) => {
                Some(Container { image, digest: String::new(), ..self.container.unwrap_or_default() })
            }
            None => self.container,
        };
        if self.entrypoint {
            container.as_mut().ok_or("`entrypoint` requires `image`")?.entrypoint = true;
        }
        for mount in &self.mounts {
            let mount = mount.parse::<scheduler_job::Mount>()?.to_string();
            container.as_mut().ok_or("`mounts` requires `image`")?.mounts.push(mount);
        }
        let pin = |pin| match pin {
            OrText::Plain(pin) => pin,
            OrText::Text(path) => scheduler_client::requested_pin(path),
        };
        let mut spec = JobSpec {
            after: after?,
            container,
            ports: self.ports,
            idle_timeout_ms: self.idle_timeout.map_or(self.idle_timeout_ms, Span::millis),
            on_hang: self.on_hang,
            on_node_loss: self.on_node_loss,
            max_same_step_failures: self.max_same_step_failures,
            hang_timeout_ms: self.hang_timeout.map_or(self.hang_timeout_ms, Span::nonzero_millis),
            on_idle_gpus: self.on_idle_gpus,
            idle_gpus_timeout_ms: self
                .idle_gpus_timeout
                .map_or(self.idle_gpus_timeout_ms, Span::nonzero_millis),
            no_probe: self.no_probe,
            pins: self.pins.into_iter().map(pin).collect(),
            snapshot: match self.snapshot.unwrap_or_default() {
                OrText::Plain(false) => String::new(),
                OrText::Plain(true) => NEW_SNAPSHOT.into(),
                OrText::Text(path) => path,
            },
            tasks: self.tasks,
            no_requeue: self.no_requeue,
            any_dependency: self.any_dependency,
            notify: self.notify,
            mail_address: self.mail_user,
            secret_env: self.secret_env,
            labels: self.labels.into_iter().collect(),
            name: self.name,
            command: self.command,
            env: self.env.into_iter().collect(),
            working_directory: self.working_directory,
            nodes: 0,
            most_nodes: 0,
            ranks_per_node: self.ranks_per_node,
            priority: self.priority,
            max_restarts: self.max_restarts,
            grace_ms: self.grace.map_or(self.grace_ms, short_millis),
            group: self.group,
            gpus_per_node: self.gpus_per_node,
            gpu_type: self.gpu_type,
            cores_per_node: self.cores_per_node,
            memory_per_node_bytes: self.memory.map_or(self.memory_per_node_bytes, |size| size.0),
            tmp_per_node_bytes: self.tmp.map_or(self.tmp_per_node_bytes, |size| size.0),
            exclusive: self.exclusive,
            one_zone: self.one_zone,
            suspendable,
            suspend_grace_ms,
            preempt_signal: self.preempt_signal,
            time_limit_ms: self.time_limit.map_or(self.time_limit_ms, Span::millis),
            progress_timeout_ms: self.progress_timeout.map_or(self.progress_timeout_ms, Span::millis),
            expected_ms: self.expect.map_or(self.expected_ms, Span::millis),
            array: 0,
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
        match self.array {
            OrText::Plain(jobs) => spec.array = jobs,
            OrText::Text(text) => text.parse::<Array>()?.apply(&mut spec),
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::Dependency;

    #[test]
    fn a_file_takes_the_names_and_units_of_the_options_which_override_it() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            spec: SpecArgs,
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.toml");
        let read = |text: &str, line: &str| {
            std::fs::write(&path, text).unwrap();
            let mut line: Line = clap::Parser::parse_from(line.split(' '));
            match to_submit(&mut line.spec, Some(&path), &[]).map_err(|e| e.to_string())? {
                Wanted::Command(spec) => Ok::<_, String>(spec),
                _ => unreachable!(),
            }
        };
        let text = "command = ['x']\ntime-limit = '2h'\nmemory = '2GiB'\npriority = 'high'\ngpus = 2\n\
                    array = '0-9%2'\nsuspendable = '1m'\nmax_restarts = 3\nworkdir = '/w'\noutput = 'o'\n[env]\nA = '1'";
        let spec = read(text, "ff").unwrap();
        assert_eq!((spec.time_limit_ms, spec.memory_per_node_bytes, spec.priority), (7_200_000, 2 << 30, 30));
        assert_eq!(
            (spec.gpus_per_node, spec.array, spec.array_parallel, spec.suspend_grace_ms),
            (2, 10, 2, 60_000)
        );
        assert_eq!((spec.max_restarts, spec.output.as_str()), (3, "/w/o"));
        let spec = read(text, "ff --max-restarts 0 --name n -e B=2").unwrap();
        assert_eq!(
            (spec.max_restarts, spec.name.as_str(), spec.gpus_per_node, spec.env.len()),
            (0, "n", 2, 2)
        );
        assert!(read("command = ['x']\ntime_limit = 'soon'", "ff").unwrap_err().contains("line 2"));
    }

    #[test]
    fn what_describe_prints_can_be_submitted_again() {
        let after = |job_id, any_end, job: &str| Dependency {
            job_id,
            any_end,
            job: job.into(),
            ..Default::default()
        };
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
            preempt_signal: Some(0),
            time_limit_ms: 500,
            progress_timeout_ms: 60,
            expected_ms: 7,
            after: vec![
                after(3, false, "j3"),
                after(4, true, "j4"),
                Dependency { failure: true, ..after(5, true, "j5") },
                Dependency { start: true, delay_ms: 60_000, ..after(6, true, "j6") },
                Dependency { corresponding: true, ..after(7, false, "j7") },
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
            tasks: 31,
            no_requeue: true,
            any_dependency: true,
            notify: vec!["end".into()],
            mail_address: "a@example.org".into(),
            container: Some(Container {
                image: "i:1".into(),
                mounts: vec!["/a:/b".into()],
                ..Container::default()
            }),
            ports: vec!["jupyter".into()],
            idle_timeout_ms: 32,
            on_hang: "restart".into(),
            on_node_loss: "fence".into(),
            max_same_step_failures: 43,
            hang_timeout_ms: 41,
            on_idle_gpus: "stop".into(),
            idle_gpus_timeout_ms: 42,
            no_probe: true,
            pins: vec![Pin {
                path: "/a".into(),
                snapshot: "/a/.snapshots/s".into(),
                snapshot_id: 43,
                inode: 44,
            }],
            snapshot: ".firefly/snapshots/1".into(),
            secret_env: vec!["B".into()],
            labels: [("comment".to_owned(), "c".to_owned())].into(),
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
