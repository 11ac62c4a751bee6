//! docs/configuration.md, made of the comments on the structs that the configurations are read into, so that it says
//! what this release does. `FIREFLY_WRITE_DOCS=1 cargo test -p firefly-cli reference` writes it.

use std::fmt::Write;
use std::fs;
use std::path::Path;

const SERVE: &str = "cluster/node/src/config.rs";
const AGENT: &str = "agent/src/config.rs";
const POLICY: &str = "scheduler/core/src/policy.rs";

/// Where each table of the page comes from.
const TABLES: &[(&str, &str, &str)] = &[
    ("Top-level keys of a node's file", SERVE, "NodeConfig"),
    ("[manager]", SERVE, "ManagerSection"),
    ("[manager.settings]", "fs3/mgmtd/src/config.rs", "MgmtdSettings"),
    ("[manager.settings.timing]", "fs3/mgmtd/src/config.rs", "Timing"),
    ("[meta]", SERVE, "MetaSection"),
    ("[meta.settings]", "fs3/meta/src/serve.rs", "MetaSettings"),
    ("[storage]", SERVE, "StorageSection"),
    ("[[storage.disks]]", SERVE, "DiskSection"),
    ("[scheduler]", SERVE, "SchedulerSection"),
    ("[scheduler.policy]", POLICY, "Policy"),
    ("[scheduler.policy.groups.NAME]", POLICY, "GroupPolicy"),
    ("[scheduler.policy.teams.NAME]", POLICY, "Team"),
    ("[[scheduler.policy.demotions]]", POLICY, "Demotion"),
    ("[[scheduler.policy.quotas]]", POLICY, "Quota"),
    ("[manager.member], [meta.member], [scheduler.member]", "control/group/src/group.rs", "MemberSettings"),
    ("[agent]", SERVE, "AgentSection"),
    ("[agent.limits]", AGENT, "JobLimits"),
    ("[agent.checks]", AGENT, "CheckSettings"),
    ("[agent.simulation]", AGENT, "Simulation"),
    ("[net], in a node's file and in cluster.toml", "net/src/fabric.rs", "NetOptions"),
    ("[net.storage], [net.control], [net.collective]", "net/src/fabric.rs", "Class"),
    (
        "[metrics], in a node's file and in cluster.toml",
        "types/metrics/endpoint/src/lib.rs",
        "MetricsSettings",
    ),
    ("[etcd], in a node's file and in cluster.toml", "control/etcd/src/settings.rs", "EtcdSettings"),
    ("cluster.toml", "control/context/src/context.rs", "ClusterDescription"),
];

/// The fields of a struct with their comments, one paragraph each.
fn fields(source: &str, name: &str) -> Vec<(String, String)> {
    let (_, body) = source.split_once(&format!("pub struct {name} {{\n")).expect("the struct");
    let (body, _) = body.split_once("\n}").expect("its end");
    let mut found = Vec::new();
    let mut text = String::new();
    for line in body.lines().map(str::trim) {
        if let Some(more) = line.strip_prefix("///") {
            text += more;
        } else if let Some((field, _)) = line.strip_prefix("pub ").and_then(|rest| rest.split_once(':')) {
            found.push((field.to_owned(), plain(text.trim())));
            text.clear();
        }
    }
    found
}

/// Without links into the source, and fit for a cell of a table.
fn plain(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, link)) = rest.split_once("[`") {
        let (name, after) = link.split_once("`]").expect("the link's end");
        out += before;
        out += &format!("`{name}`");
        rest = after
            .strip_prefix('(')
            .and_then(|target| target.split_once(')'))
            .map_or(after, |(_, after)| after);
    }
    (out + rest).replace('|', "\\|")
}

#[test]
fn the_page_of_settings_is_what_the_structs_say() {
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut page = String::from(
        "# Configuration\n\n\
         `ff init` writes these files, and `ff serve --config FILE` reads a node's file. An unknown key is an\n\
         error. Relative paths start at the working directory of the process.\n",
    );
    for (title, file, name) in TABLES {
        write!(page, "\n## {title}\n\n| key | meaning |\n| --- | --- |\n").unwrap();
        let source = fs::read_to_string(project.join(file)).unwrap();
        for (field, text) in fields(&source, name) {
            assert!(!text.is_empty(), "{name}.{field} has no comment");
            writeln!(page, "| `{field}` | {text} |").unwrap();
        }
    }
    let path = project.join("docs/configuration.md");
    if std::env::var_os("FIREFLY_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap_or_default() == page, "run this test with FIREFLY_WRITE_DOCS=1");
}
