//! A job as a file: what `ff job describe` prints and `ff job submit -f` reads.

mod roles;

use crate::cmd::run::Wanted;
use anyhow::{Result, anyhow, bail};
use clap::{ArgAction, Args, FromArgMatches};
use firefly_context::{STATE_VARIABLE, Usage, input};
use firefly_proto::scheduler::{Container, JobSpec, Pin};
use firefly_types::migrate;
use scheduler_client::{NEW_SNAPSHOT, SpecArgs};
use scheduler_compat::hai::HaiJob;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::Value;

/// A job file. The named fields are those that no option can express, so a new option needs none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobFile {
    #[serde(skip_serializing_if = "is_default", deserialize_with = "command_words")]
    command: Vec<String>,
    /// The one of the `roles` whose exit ends the job.
    #[serde(skip_serializing_if = "is_default")]
    main: String,
    /// The options of `ff job submit`, by their long names.
    #[serde(flatten)]
    options: toml::Table,
    #[serde(skip_serializing_if = "is_default")]
    slurm: bool,
    #[serde(skip_serializing_if = "is_default")]
    batch: bool,
    #[serde(skip_serializing_if = "is_default")]
    begin_unix_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    append: bool,
    #[serde(skip_serializing_if = "is_default")]
    warn_signal: u32,
    #[serde(skip_serializing_if = "is_default")]
    warn_before_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    warn_script: bool,
    #[serde(skip_serializing_if = "is_default")]
    tasks: u32,
    #[serde(skip_serializing_if = "is_default")]
    no_requeue: bool,
    #[serde(skip_serializing_if = "is_default")]
    any_dependency: bool,
    /// `true` for a new code snapshot, or the path of an existing one to copy.
    #[serde(skip_serializing_if = "is_default")]
    snapshot: Option<OrText<bool>>,
    #[serde(skip_serializing_if = "is_default")]
    pin: Vec<OrText<Pin>>,
    /// The container with the digest of its image. The options `image`, `entrypoint` and `mount` change it.
    #[serde(skip_serializing_if = "is_default")]
    container: Option<Container>,
    #[serde(skip_serializing_if = "is_default")]
    labels: BTreeMap<String, String>,
    env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    roles: BTreeMap<String, JobFile>,
}

/// A value of its own type, or a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a value as on the command line")]
enum OrText<T> {
    Plain(T),
    Text(String),
}

fn command_words<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Vec<String>, D::Error> {
    let advice = r#"`command` must be a list of strings, such as ["python", "train.py", "--epochs", "3"]"#;
    Vec::deserialize(value).map_err(|_| serde::de::Error::custom(advice))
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
    let text = input::read_toml(path)?;
    let wrong = |what: String| anyhow!("{}: {}", path.display(), what.trim_end());
    let mut roles = JobFile::parse(&text).map_err(|e| wrong(format!("{e:#}")))?.into_iter();
    let Some((name, mut file, options)) = roles.next() else {
        bail!("internal error: the job file has no role")
    };
    if !command.is_empty() {
        file.command = command.to_vec();
    }
    if file.command.is_empty() {
        return Err(wrong("missing field `command`: add it, or give a command after `--`".into()));
    }
    spec.no_snapshot |=
        !spec.snapshot && (options.no_snapshot || file.snapshot == Some(OrText::Plain(false)));
    let mut job = complete(spec, path, file, &options)?;
    for (role, file, options) in roles {
        job.roles.push(JobSpec { role, ..complete(spec, path, file, &options)? });
        job.role.clone_from(&name);
    }
    Ok(Wanted::Command(Box::new(job)))
}

/// The specification of a file or of one of its roles, with its owner and overridden by the command line `spec`.
fn complete(spec: &SpecArgs, path: &Path, file: JobFile, options: &SpecArgs) -> Result<JobSpec> {
    // Whose job it is, is who submits it, not who wrote the file.
    let mine = scheduler_client::plain(file.command.clone(), None)?;
    let mut file = file.into_spec(options).map_err(|e| Usage(format!("{}: {e}", path.display())))?;
    let webhook = (!file.notify.is_empty()).then_some(scheduler_server::WEBHOOK);
    for name in file.secret_env.iter().map(String::as_str).chain(webhook) {
        if let Some(value) = scheduler_job::variables::value(name) {
            file.env.entry(name.to_owned()).or_insert(value);
        }
    }
    if file.working_directory.is_empty() {
        file.working_directory = mine.working_directory;
    }
    let file = JobSpec { uid: mine.uid, gid: mine.gid, user: mine.user, umask: mine.umask, ..file };
    let mut job = spec.over(file)?;
    // In a Slurm job, `--export` has already chosen the variables.
    if !job.slurm {
        scheduler_client::inherit_environment(&mut job);
    }
    Ok(job)
}

/// The words that set the option `key` on a command line. Fails if `parser` refuses them.
fn option_words(parser: &mut clap::Command, key: &str, value: &Value) -> Result<Vec<String>> {
    let Some(option) = parser.get_arguments().find(|option| option.get_long() == Some(key)) else {
        let known =
            ["command", "roles"].into_iter().chain(parser.get_arguments().filter_map(clap::Arg::get_long));
        // The first letter must agree, because `cpus` is no misspelling of `gpus`.
        let known = known.filter(|known| key.get(..1) == known.get(..1));
        if let Some(near) = scheduler_compat::intended_key(key, known) {
            bail!("unknown key `{key}`: use `{near}`");
        }
        bail!("unknown key `{key}`: use the long name of an option of `ff job submit`");
    };
    let is_switch = option.get_num_args().is_some_and(|count| count.min_values() == 0);
    let values = match value {
        Value::Array(values) if matches!(option.get_action(), ArgAction::Append) => values.as_slice(),
        value => std::slice::from_ref(value),
    };
    let mut words = Vec::new();
    for value in values {
        match value {
            Value::Boolean(is_set) if is_switch => words.extend(is_set.then(|| format!("--{key}"))),
            Value::String(text) => words.extend((!text.is_empty()).then(|| format!("--{key}={text}"))),
            Value::Integer(_) | Value::Float(_) => words.push(format!("--{key}={value}")),
            _ => bail!("invalid value for `{key}`: write it as a string, as on the command line"),
        }
    }
    if let Err(error) = parser.try_get_matches_from_mut(&words) {
        bail!("{}", error.to_string().trim_start_matches("error: "));
    }
    Ok(words)
}

impl From<JobSpec> for JobFile {
    fn from(spec: JobSpec) -> Self {
        if !spec.roles.is_empty() {
            return Self::of_roles(spec);
        }
        Self {
            main: String::new(),
            roles: BTreeMap::new(),
            options: SpecArgs::export(&spec),
            command: spec.command,
            slurm: spec.slurm,
            batch: spec.batch,
            begin_unix_ms: spec.begin_unix_ms,
            append: spec.append,
            warn_signal: spec.warn_signal,
            warn_before_ms: spec.warn_before_ms,
            warn_script: spec.warn_script,
            tasks: spec.tasks,
            no_requeue: spec.no_requeue,
            any_dependency: spec.any_dependency,
            snapshot: (!spec.snapshot.is_empty()).then_some(OrText::Text(spec.snapshot)),
            pin: spec
                .pins
                .into_iter()
                .map(|pin| OrText::Plain(scheduler_client::repeated_pin(pin, false)))
                .collect(),
            container: spec.container,
            labels: spec
                .labels
                .into_iter()
                .filter(|(name, _)| name != scheduler_client::OutputMode::LABEL)
                .collect(),
            env: spec.env.into_iter().filter(|(name, _)| name != STATE_VARIABLE).collect(),
        }
    }
}

impl JobFile {
    /// Parses the file into its roles, each with its name and options. A file without roles is the only one.
    pub(crate) fn parse(text: &str) -> Result<Vec<(String, Self, SpecArgs)>> {
        let (file, lines) = migrate::job_file::<Self>(text)?;
        let options =
            file.parse_options(lines.into_iter().map(|(key, line)| (key, format!("line {line}: "))))?;
        if file.roles.is_empty() && file.main.is_empty() {
            return Ok(vec![(String::new(), file, options)]);
        }
        file.split_roles()
    }

    /// Parses these keys with the parser of the command line. Each comes with the start of its error message.
    fn parse_options(&self, keys: impl Iterator<Item = (String, String)>) -> Result<SpecArgs> {
        let parser = clap::Command::new("ff job submit").no_binary_name(true).disable_help_flag(true);
        let mut parser = SpecArgs::augment_args(parser);
        parser.build();
        let mut words = Vec::new();
        for (key, place) in keys {
            let Some(value) = self.options.get(&key) else { continue };
            words.extend(option_words(&mut parser, &key, value).map_err(|error| anyhow!("{place}{error}"))?);
        }
        Ok(SpecArgs::from_arg_matches(&parser.try_get_matches_from(words)?)?)
    }

    /// The specification, without its owner.
    fn into_spec(self, options: &SpecArgs) -> Result<JobSpec> {
        let env = self.env.into_iter().collect();
        let mut spec =
            JobSpec { command: self.command, env, container: self.container, ..JobSpec::default() };
        options.apply_as_file(&mut spec)?;
        let pin = |pin| match pin {
            OrText::Plain(pin) => pin,
            OrText::Text(path) => scheduler_client::requested_pin(path),
        };
        Ok(JobSpec {
            slurm: self.slurm,
            batch: self.batch,
            begin_unix_ms: self.begin_unix_ms,
            append: self.append,
            warn_signal: self.warn_signal,
            warn_before_ms: self.warn_before_ms,
            warn_script: self.warn_script,
            tasks: self.tasks,
            no_requeue: self.no_requeue,
            any_dependency: self.any_dependency,
            snapshot: match self.snapshot {
                None | Some(OrText::Plain(false)) => String::new(),
                Some(OrText::Plain(true)) => NEW_SNAPSHOT.into(),
                Some(OrText::Text(path)) => path,
            },
            pins: self.pin.into_iter().map(pin).collect(),
            labels: self.labels.into_iter().collect(),
            ..spec
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::Dependency;

    fn load(text: &str) -> Result<JobSpec, String> {
        let spec = JobFile::parse(text).and_then(|mut roles| {
            let (_, file, options) = roles.remove(0);
            file.into_spec(&options)
        });
        spec.map_err(|error| error.to_string())
    }

    fn describe(spec: &JobSpec) -> String {
        toml::to_string(&JobFile::from(spec.clone())).unwrap()
    }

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
        assert_eq!((spec.max_restarts, spec.name.as_str(), spec.gpus_per_node), (0, "n", 2));
        assert_eq!([&spec.env["A"], &spec.env["B"]], ["1", "2"]);
        let at_home = read("command = ['x']\nworkdir = '~'\noutput = '~/o'\nerror = '~e'", "ff").unwrap();
        let home = std::env::var("HOME").unwrap();
        assert_eq!([at_home.output, at_home.error], [format!("{home}/o"), format!("{home}/~e")]);
        let routed = read(text, "ff --nccl-route verify").unwrap();
        assert_eq!(routed.env[scheduler_job::nccl::ROUTE_VARIABLE], "verify");
        assert!(read("command = ['x']\ntime_limit = 'soon'", "ff").unwrap_err().contains("line 2"));
    }

    #[test]
    fn roles_take_the_keys_at_the_top_as_defaults_and_are_described_again() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            let path = dir.path().join("job.toml");
            std::fs::write(&path, text).unwrap();
            let mut options = JobFile::default().parse_options(std::iter::empty()).unwrap();
            match to_submit(&mut options, Some(&path), &[]).map_err(|e| e.to_string())? {
                Wanted::Command(spec) => Ok::<_, String>(*spec),
                _ => unreachable!(),
            }
        };
        let roles = "[roles.trainer]\ncommand = ['t']\n[roles.rollout]\ncommand = ['r']\ngpus = 0.5\n\
                     max_restarts = 3\nenv.B = '3'\n";
        let job = read(&format!(
            "main = 'trainer'\ngpus = 2\ntime-limit = '1h'\nenv.A = '1'\nenv.B = '2'\n{roles}"
        ))
        .unwrap();
        let facts =
            |s: &JobSpec| (s.role.clone(), s.gpus(), s.max_restarts, s.env["A"].clone() + &s.env["B"]);
        assert_eq!(facts(&job), ("trainer".into(), 2.0, 0, "12".into()));
        assert_eq!(Vec::from_iter(job.roles.iter().map(facts)), [("rollout".into(), 0.5, 3, "13".into())]);
        let again = read(&describe(&job)).unwrap();
        assert_eq!((facts(&again), facts(&again.roles[0])), (facts(&job), facts(&job.roles[0])));
        assert_eq!(again.time_limit_ms, 3_600_000);
        for (text, told) in [
            (roles.to_owned(), "`main` must name the role"),
            (format!("{roles}main = 'trainer'"), "`main` is in the table of the role `rollout`"),
            (format!("main = 'trainr'\n{roles}"), "`main` names `trainr`, which is not a role"),
            (
                format!("main = 'trainer'\n{roles}time-limit = '1h'"),
                "`rollout`: `time-limit` applies to all roles",
            ),
            (format!("main = 'trainer'\n{roles}gpu = 1"), "`rollout`: unknown key `gpu`: use `gpus`"),
            (format!("main = 'trainer'\n{roles}memroy = '1G'"), "unknown key `memroy`: use `memory`"),
            (format!("main = 'trainer'\n{roles}cpus = 4"), "unknown key `cpus`: use the long name"),
            (
                format!("main = 'trainer'\n{roles}[roles.reward]\ncommand = 'echo hi'"),
                "must be a list of strings, such as",
            ),
            (format!("main = 'trainer'\n{roles}[roles.reward]"), "`reward`: missing field `command`"),
        ] {
            assert!(read(&text).unwrap_err().contains(told), "{text}: {:?}", read(&text));
        }
    }

    /// A job that sets every field of a file.
    fn complete_job() -> JobSpec {
        let after = |job_id, any_end, job: &str| Dependency {
            job_id,
            any_end,
            job: job.into(),
            ..Default::default()
        };
        JobSpec {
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
            hardware: "a100|h100&gpumem:1024&(ib|roce)&(nvme)&mixed-gpus".into(),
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
            role: String::new(),
            roles: Vec::new(),
            gpu_share: 0,
            is_shared: false,
            reservation: String::new(),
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
        }
    }

    #[test]
    fn what_describe_prints_can_be_submitted_again() {
        let spec = complete_job();
        let text = describe(&spec);
        assert_eq!(load(&text), Ok(spec.clone()));
        assert_eq!(
            migrate::job_file(&text).map(|(job, _)| job),
            text.parse::<toml::Table>(),
            "it has a former key"
        );
        let rounded = JobSpec { time_limit_ms: 7_200_000, memory_per_node_bytes: 3 << 29, ..spec.clone() };
        for line in ["time-limit = \"2h\"", "memory = \"1536MiB\"", "array = \"1-8%2\"", "gpus = 1"] {
            assert!(describe(&rounded).lines().any(|printed| printed == line), "{line}");
        }
        for edge in [
            JobSpec { grace_ms: 0, suspend_grace_ms: 0, priority: 0, name: "-x".into(), ..spec.clone() },
            JobSpec { array: 1, array_numbers: "5".into(), array_parallel: 0, ..spec.clone() },
            JobSpec { array_numbers: String::new(), most_nodes: 0, ..spec.clone() },
        ] {
            assert_eq!(load(&describe(&edge)), Ok(edge));
        }
        let nodes = |text: &str| {
            let spec = load(&format!("command = [\"x\"]\nnodes = {text}"));
            spec.map(|spec| scheduler_client::Nodes::of(&spec).to_string())
        };
        assert_eq!((nodes("3"), nodes("\"2:8\"")), (Ok("3".into()), Ok("2:8".into())));
        assert!(nodes("\"8:2\"").unwrap_err().contains("2:8"));
        assert!(nodes("[2, 8]").unwrap_err().contains("as a string"));
        let short = load("command = [\"x\"]").unwrap();
        assert!(!describe(&short).contains("gpus"), "what is not asked for is not shown");
        assert!(load("command = [\"x\"]\nprio = 1").unwrap_err().contains("line 2: unknown key `prio`"));
        assert!(load("after = [\"j3:ok\"]").unwrap_err().contains("only `end`"));
        assert!(load("\ntasks = \"many\"").unwrap_err().contains("line 2"));
    }

    #[test]
    fn a_file_with_the_former_keys_gives_the_same_job() {
        let expected = JobSpec { hardware: "h100".into(), ..complete_job() };
        assert_eq!(load(include_str!("former-keys.toml")), Ok(expected));
    }

    /// An option without a binding would be accepted in a file, and then dropped.
    #[test]
    fn every_option_is_exported_or_has_its_own_place_in_the_file() {
        let own_place =
            ["env", "nccl-route", "image", "entrypoint", "mount", "snapshot", "no-snapshot", "pin"];
        let exported = SpecArgs::export(&complete_job());
        let parser = SpecArgs::augment_args(clap::Command::new("ff"));
        for name in parser.get_arguments().filter_map(clap::Arg::get_long) {
            assert_ne!(exported.contains_key(name), own_place.contains(&name), "--{name}");
        }
    }
}
