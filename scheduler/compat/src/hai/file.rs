//! Parser for HAI job files of version 2. It also lists the fields that Firefly ignores.

use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// Remaining fields, whose values are not needed.
type Others = BTreeMap<String, IgnoredAny>;

// Every value is read as text, so that `"2"` is a valid node count and `1.10` stays intact in a variable.
#[derive(Deserialize)]
struct File {
    version: Option<String>,
    name: Option<String>,
    priority: Option<String>,
    task_type: Option<String>,
    spec: Option<Spec>,
    resource: Option<Resource>,
    services: Option<Vec<IgnoredAny>>,
    options: Option<Options>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Default, Deserialize)]
struct Spec {
    workspace: Option<String>,
    entrypoint: Option<String>,
    parameters: Option<String>,
    environments: Option<BTreeMap<String, Option<String>>>,
    entrypoint_executable: Option<bool>,
    git_remote_repo: Option<String>,
    git_target_revision: Option<String>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Default, Deserialize)]
struct Resource {
    image: Option<String>,
    group: Option<String>,
    node_count: Option<String>,
    is_spot: Option<IgnoredAny>,
    gpu: Option<String>,
    cpu: Option<String>,
    memory: Option<String>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Default, Deserialize)]
struct Options {
    whole_life_state: Option<String>,
    // The site decides which file systems a node has, and tags do not affect a job.
    #[serde(rename = "mount_code")]
    _mount_code: Option<IgnoredAny>,
    #[serde(rename = "tags")]
    _tags: Option<IgnoredAny>,
    #[serde(flatten)]
    others: Others,
}

const FIELDS: [&str; 8] =
    ["version", "name", "priority", "task_type", "spec", "resource", "services", "options"];
const SPEC_FIELDS: [&str; 7] = [
    "workspace",
    "entrypoint",
    "parameters",
    "environments",
    "entrypoint_executable",
    "git_remote_repo",
    "git_target_revision",
];
const RESOURCE_FIELDS: [&str; 7] = ["image", "group", "node_count", "is_spot", "gpu", "cpu", "memory"];

/// The job that a file describes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) name: String,
    /// `None` if the file leaves the choice to HAI.
    pub(super) priority: Option<i32>,
    pub(super) workspace: String,
    pub(super) entrypoint: String,
    /// Unquoted shell text, as in HAI.
    pub(super) parameters: String,
    /// The values are shell text too.
    pub(super) environments: Vec<(String, String)>,
    pub(super) is_program: bool,
    pub(super) nodes: u32,
    pub(super) image: Option<String>,
    /// Empty: HAI's default.
    pub(super) group: String,
    /// A job that requests GPUs or cores shares its node.
    pub(super) gpus: u32,
    pub(super) cores: u32,
    pub(super) life_state: u64,
    /// The ignored fields, each with its reason.
    pub(super) ignored: Vec<String>,
}

/// Reads a file. An error names the field or the line.
pub(super) fn parse(text: &str) -> Result<Request, String> {
    // Text copied from a web page may contain non-breaking spaces, which are not whitespace in YAML.
    let text = &text.replace('\u{a0}', " ");
    let file: File = serde_saphyr::from_str(text).map_err(|e| describe_error(text, &e))?;
    let version = file.version.as_deref().map(str::trim);
    if version != Some("2") {
        return Err(match version {
            None | Some("") => "not a HAI job file: `version: 2` is missing".into(),
            Some(other) => format!("HAI job file version {other:?} is not supported; only version 2 is"),
        });
    }
    let mut ignored = Vec::new();
    unknown("", &file.others, &FIELDS, &mut ignored)?;
    if let Some(kind) = non_empty(file.task_type).filter(|kind| kind != "training") {
        return Err(format!("task_type {kind:?} is not supported; only \"training\" is"));
    }
    let spec = file.spec.ok_or("spec is missing: add it with an entrypoint")?;
    let resource = file.resource.unwrap_or_default();
    let options = file.options.unwrap_or_default();
    unknown("spec.", &spec.others, &SPEC_FIELDS, &mut ignored)?;
    unknown("resource.", &resource.others, &RESOURCE_FIELDS, &mut ignored)?;
    ignored.extend(
        non_empty(spec.git_target_revision)
            .map(|_| "spec.git_target_revision (check it out in the workspace first)".to_owned()),
    );
    if let Some(repository) = non_empty(spec.git_remote_repo) {
        return Err(format!(
            "spec.git_remote_repo is not supported: clone {repository} to a directory that all nodes can \
             access, and set spec.workspace to it"
        ));
    }
    let workspace = non_empty(spec.workspace).unwrap_or_default();
    if workspace.contains("://") {
        return Err(format!(
            "spec.workspace: {workspace} is in HAI's own storage; copy it to a directory that all nodes can \
             access"
        ));
    }
    let image = non_empty(resource.image).filter(|image| !image.eq_ignore_ascii_case("default"));
    let group = non_empty(resource.group).filter(|group| !group.eq_ignore_ascii_case("default"));
    let group = group.unwrap_or_default();
    let (group, zone) = group.split_once('#').unwrap_or((&group, ""));
    if !zone.is_empty() {
        ignored.push(format!("#{zone} in resource.group (select nodes with `--on`)"));
    }
    if number("resource.memory", resource.memory.as_deref())?.is_some_and(|memory| memory > 0) {
        ignored.push("resource.memory (pass it with a unit: --memory 64GiB)".into());
    }
    if resource.is_spot.is_some() {
        ignored.push("resource.is_spot (every HAI job can be preempted)".into());
    }
    if file.services.is_some_and(|services| !services.is_empty()) {
        ignored.push("services (start them in the job itself)".into());
    }
    ignored.extend(options.others.keys().map(|name| match name.as_str() {
        "py_venv" => "options.py_venv (the job uses your active Python environment)".to_owned(),
        "override_node_resource" => "options.override_node_resource (the job gets whole nodes)".to_owned(),
        name => format!("options.{name} (not supported)"),
    }));
    let nodes = number("resource.node_count", resource.node_count.as_deref())?.unwrap_or(1);
    if nodes == 0 {
        return Err("resource.node_count: a job needs at least 1 node".into());
    }
    let entrypoint =
        non_empty(spec.entrypoint).ok_or("spec.entrypoint is missing: set it to the program to run")?;
    let program = entrypoint.rsplit('/').next().unwrap_or(&entrypoint).to_owned();
    Ok(Request {
        name: non_empty(file.name).unwrap_or(program),
        priority: match non_empty(file.priority).as_deref() {
            None | Some("-1") => None,
            Some(text) => {
                Some(scheduler_client::priority(text).map_err(|e| format!("priority: {text:?}: {e}"))?)
            }
        },
        workspace,
        entrypoint,
        parameters: non_empty(spec.parameters).unwrap_or_default(),
        environments: variables(spec.environments.unwrap_or_default())?,
        is_program: spec.entrypoint_executable.unwrap_or_default(),
        nodes,
        image,
        group: group.to_owned(),
        gpus: number("resource.gpu", resource.gpu.as_deref())?.unwrap_or(0),
        cores: number("resource.cpu", resource.cpu.as_deref())?.unwrap_or(0),
        life_state: number("options.whole_life_state", options.whole_life_state.as_deref())?
            .unwrap_or(0)
            .into(),
        ignored,
    })
}

/// The trimmed text, unless it is empty.
fn non_empty(text: Option<String>) -> Option<String> {
    text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Ignores unknown fields as HAI does, but rejects probable misspellings of known ones.
fn unknown(prefix: &str, others: &Others, known: &[&str], ignored: &mut Vec<String>) -> Result<(), String> {
    for name in others.keys() {
        if let Some(meant) = crate::intended_key(name, known.iter().copied()) {
            return Err(format!("unknown field {prefix}{name}: did you mean {prefix}{meant}?"));
        }
        ignored.push(format!("{prefix}{name} (unknown field)"));
    }
    Ok(())
}

fn number(field: &str, text: Option<&str>) -> Result<Option<u32>, String> {
    let Some(text) = text.map(str::trim).filter(|text| !text.is_empty()) else { return Ok(None) };
    let whole = text.strip_suffix(".0").unwrap_or(text);
    whole.parse().map(Some).map_err(|_| format!("{field}: {text:?} is not a non-negative integer"))
}

fn variables(entries: BTreeMap<String, Option<String>>) -> Result<Vec<(String, String)>, String> {
    let is_name = |name: &str| {
        let plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        plain && !name.is_empty() && !name.as_bytes()[0].is_ascii_digit()
    };
    let mut all = Vec::new();
    for (name, value) in entries {
        if !is_name(&name) {
            return Err(format!("spec.environments: {name:?} is not a valid variable name"));
        }
        all.push((name, value.unwrap_or_default()));
    }
    Ok(all)
}

/// The parser's error in one line. The usual cause is a tab, which the parser does not mention.
fn describe_error(text: &str, error: &serde_saphyr::Error) -> String {
    let error = error.without_snippet();
    let begins_with_tab =
        |line: &str| line.trim_start_matches(' ').starts_with('\t') && !line.trim().is_empty();
    match text.lines().position(begins_with_tab) {
        Some(line) => format!("line {}: YAML is indented with spaces, but this line uses a tab", line + 1),
        None => error.to_string().trim_end().replace('\n', " "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "version: 2
name: llm
priority: 30
spec:
  workspace: /data/llm   # the code
  entrypoint: train.py
  parameters: --config 'a b.yml' --lr 1e-3
  environments:
    A: 1.10
    B: 'x y'
resource:
  image: registry/hfai/ubuntu:1
  group: jd_a100#A
  node_count: 4
services:
- name: custom
  port: 8123
options:
  whole_life_state: 7
  py_venv: 202111
  mount_code: 2
";

    #[test]
    fn a_file_is_parsed_and_ignored_fields_are_listed() {
        let got = parse(TEXT).unwrap();
        let ignored = got.ignored.join("\n");
        let request = Request {
            name: "llm".into(),
            priority: Some(30),
            workspace: "/data/llm".into(),
            entrypoint: "train.py".into(),
            parameters: "--config 'a b.yml' --lr 1e-3".into(),
            environments: vec![("A".into(), "1.10".into()), ("B".into(), "x y".into())],
            nodes: 4,
            image: Some("registry/hfai/ubuntu:1".into()),
            group: "jd_a100".into(),
            life_state: 7,
            ignored: got.ignored.clone(),
            ..Request::default()
        };
        assert_eq!(got, request);
        for expected in ["#A", "services", "options.py_venv"] {
            assert!(ignored.contains(expected), "{expected} is not in: {ignored}");
        }
        assert_eq!(got.ignored.len(), 3, "{ignored}");
        // Numbers as text, and what is empty.
        let same = TEXT.replace("node_count: 4", "node_count: \"4\"").replace("version: 2", "version: '2'");
        assert_eq!(parse(&same), Ok(request));
        let short = "{version:\u{a0}2, priority: -1, spec: {entrypoint: b/a.sh, parameters: }, resource: {node_count: 1}}";
        let short = parse(short).unwrap();
        assert_eq!(
            (short.priority, short.nodes, short.ignored.len(), short.name.as_str()),
            (None, 1, 0, "a.sh")
        );
    }

    #[test]
    fn invalid_files_are_rejected_with_the_field_or_line() {
        for (from, to, expected) in [
            ("version: 2", "version: 1", "version \"1\""),
            ("version: 2\n", "", "version: 2"),
            ("node_count: 4", "node_count: four", "\"four\""),
            ("node_count: 4", "node_count: 0", "at least 1"),
            ("node_count: 4", "node_counts: 4", "did you mean resource.node_count?"),
            ("node_count: 4", "ode_count: 4", "did you mean resource.node_count?"),
            ("priority: 30", "priority: urgent", "very-high"),
            ("  entrypoint", "\tentrypoint", "line 6: YAML is indented with spaces"),
            ("/data/llm ", "oss://bucket/llm ", "HAI's own storage"),
            ("    A: 1", "    A-B: 1", "\"A-B\""),
            ("  entrypoint: train.py\n", "", "spec.entrypoint"),
            ("name: llm", "name: llm\ntask_type: jupyter", "jupyter"),
            ("name: llm", "name: llm\nname: b", "line 3"),
        ] {
            assert!(TEXT.contains(from));
            let error = parse(&TEXT.replacen(from, to, 1)).unwrap_err();
            assert!(error.contains(expected) && !error.contains('\n'), "{to}: {error}");
        }
        let more = parse(&TEXT.replace("name: llm", "name: llm\ncolour: red")).unwrap();
        assert!(more.ignored.contains(&"colour (unknown field)".to_owned()), "{:?}", more.ignored);
    }

    proptest! {
        #[test]
        fn the_parser_never_panics(cut in 0..TEXT.len(), with in "[\\PC\n\t]{0,12}", until in 0..40usize) {
            let end = (cut + until).min(TEXT.len());
            if let Ok(got) = parse(&format!("{}{with}{}", &TEXT[..cut], &TEXT[end..])) {
                prop_assert!(got.nodes > 0 && !got.name.is_empty() && !got.entrypoint.is_empty());
            }
        }
    }
}
