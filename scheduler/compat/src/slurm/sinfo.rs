//! `sinfo`: nodes in Slurm's columns.

use super::clusters::Clusters;
use super::columns::{Columns, Field, legend};
use super::hosts::{self, Hosts, Names, all_nodes};
use super::jobs::partition;
use super::json;
use anyhow::Result;
use clap::Parser;
use firefly_context::Global;
use firefly_proto::scheduler::Node;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Show partitions (node groups) and node states
#[derive(Parser, Debug)]
#[command(name = "sinfo", disable_help_flag = true, after_help = format!("Columns: {}", legend(FIELDS)))]
pub(super) struct Sinfo {
    /// One line for each node
    #[arg(short = 'N', long = "Node", alias = "node")]
    each: bool,
    /// More columns
    #[arg(short = 'l', long)]
    long: bool,
    /// One line per partition, with allocated, idle, other and total node counts
    #[arg(short = 's', long)]
    summarize: bool,
    /// List drained and down nodes with the reason
    #[arg(short = 'R', long)]
    list_reasons: bool,
    /// Only these partitions (node groups)
    #[arg(short = 'p', long, value_delimiter = ',')]
    partition: Vec<String>,
    /// Only these nodes
    #[arg(short = 'n', long)]
    nodes: Option<Hosts>,
    /// Only nodes in these states
    #[arg(short = 't', long, value_delimiter = ',', ignore_case = true)]
    #[arg(value_parser = ["idle", "mix", "mixed", "alloc", "allocated", "drain", "drained", "drng", "draining", "down", "resv", "reserved"])]
    states: Vec<String>,
    /// Do not print the header
    #[arg(short = 'h', long)]
    noheader: bool,
    /// Output format, as % codes with widths: "%20N %.4c %G"
    #[arg(short = 'o', long, env = "SINFO_FORMAT")]
    format: Option<String>,
    /// Output format, as column names: NodeList:20,Gres,GresUsed
    #[arg(short = 'O', long = "Format", value_name = "NAMES")]
    by_names: Option<String>,
    /// No effect: there are no hidden partitions
    #[arg(short = 'a', long, hide = true)]
    all: bool,
    /// No effect: nodes that differ are never grouped
    #[arg(short = 'e', long, hide = true)]
    exact: bool,
    /// Print the nodes as JSON in the format of Slurm's data parser v0.0.40
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    clusters: Clusters,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// A node and its name. Nodes share a line if they are equal in all columns except the aggregates.
type Named = (Node, String);

/// The format codes of the aggregate columns.
const AGGREGATES: &str = "DNFAC";

const FIELDS: &[Field<[Named]>] = &[
    Field::new('P', "Partition", "PARTITION", |n| {
        format!("{}{}", group(n), if n[0].0.group.is_empty() { "*" } else { "" })
    }),
    Field::new('R', "PartitionName", "PARTITION", group),
    Field::new('a', "Available", "AVAIL", |_| "up".to_owned()),
    Field::new('l', "Time", "TIMELIMIT", |_| "infinite".to_owned()),
    Field::new('t', "StateCompact", "STATE", |n| state(&n[0].0).0.to_owned()),
    Field::new('T', "StateLong", "STATE", |n| state(&n[0].0).1.to_owned()),
    Field::new('D', "Nodes", "NODES", |n| n.len().to_string()),
    Field::new('N', "NodeList", "NODELIST", |n| hosts::list(n.iter().map(|(_, name)| name.as_str()))),
    Field::new('n', "NodeHost", "HOSTNAMES", |n| n[0].1.clone()),
    Field::new('o', "NodeAddr", "NODE_ADDR", |n| n[0].0.address.clone()),
    Field::new('F', "NodeAIOT", "NODES(A/I/O/T)", |n| shares(n, 4, node_usage)),
    Field::new('A', "NodeAI", "NODES(A/I)", |n| shares(n, 2, node_usage)),
    Field::new('C', "CPUsState", "CPUS(A/I/O/T)", |n| shares(n, 4, |node| (node.slots_used, node.slots))),
    Field::new('c', "CPUs", "CPUS", |n| n[0].0.cores.to_string()),
    Field::new('m', "Memory", "MEMORY", |n| (n[0].0.memory_bytes >> 20).to_string()),
    Field::new('d', "Disk", "TMP_DISK", |n| (n[0].0.tmp_bytes >> 20).to_string()),
    Field::new('G', "Gres", "GRES", |n| gres(&n[0].0).unwrap_or_else(|| "(null)".to_owned())),
    Field::new('+', "GresUsed", "GRES_USED", |n| gpus(&n[0].0, n[0].0.gpus_used)),
    Field::new('f', "Features", "AVAIL_FEATURES", |n| features(&n[0].0)),
    Field::new('E', "Reason", "REASON", |n| reason(&n[0].0)),
];

fn group(nodes: &[Named]) -> String {
    partition(&nodes[0].0.group).to_owned()
}

/// The short and long name of the node's state.
fn state(node: &Node) -> (&'static str, &'static str) {
    match node.state.as_str() {
        "cordoned" if node.jobs.is_empty() => ("drain", "drained"),
        "cordoned" => ("drng", "draining"),
        "lost" => ("down*", "down*"),
        _ if node.slots_used == 0 && !node.reserved_for.is_empty() => ("resv", "reserved"),
        _ if node.slots_used == 0 => ("idle", "idle"),
        _ if node.slots_used >= node.slots => ("alloc", "allocated"),
        _ => ("mix", "mixed"),
    }
}

fn is_schedulable(node: &Node) -> bool {
    !["cordoned", "lost"].contains(&node.state.as_str())
}

fn reason(node: &Node) -> String {
    match node.reason.as_str() {
        "" if node.state == "lost" => "Not responding",
        "" => "none",
        reason => reason,
    }
    .to_owned()
}

fn node_usage(node: &Node) -> (u32, u32) {
    (node.slots_used.min(1), 1)
}

/// The first `count` of the sums allocated, idle, other and total. `part` returns a node's usage and capacity.
fn shares(nodes: &[Named], count: usize, part: fn(&Node) -> (u32, u32)) -> String {
    let mut sums = [0_u64; 4];
    for (node, _) in nodes {
        let (used, all) = part(node);
        sums[0] += u64::from(used);
        sums[if is_schedulable(node) { 1 } else { 2 }] += u64::from(all.saturating_sub(used));
        sums[3] += u64::from(all);
    }
    sums.map(|sum| sum.to_string())[..count].join("/")
}

pub(super) async fn sinfo(args: Sinfo, global: &Global) -> Result<ExitCode> {
    let nodes = all_nodes(&mut global.open()?.scheduler().await?).await?;
    args.clusters.warn("sinfo");
    if args.json {
        let names = Names::new(&nodes);
        let selected = nodes.iter().filter(|node| args.selects(node, &names));
        json::print("nodes", selected.map(|node| json::node(node, &names)));
        return Ok(ExitCode::SUCCESS);
    }
    if !args.noheader {
        args.clusters.print_heading();
    }
    lines(&args, nodes)?.iter().for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

impl Sinfo {
    fn selects(&self, node: &Node, names: &Names) -> bool {
        let (short, long) = state(node);
        // `drain` is both those that are drained and those that are draining.
        let is_in =
            |state: &String| short.eq_ignore_ascii_case(state) || long.starts_with(&state.to_lowercase());
        (self.partition.is_empty() || self.partition.iter().any(|one| one == partition(&node.group)))
            && (self.states.is_empty() || self.states.iter().any(is_in))
            && self.nodes.as_ref().is_none_or(|hosts| names.is_in(node.node_id, hosts))
            && !(self.list_reasons && is_schedulable(node))
    }
}

/// The node's base state and its flags, as `scontrol` shows them.
pub(super) fn state_flags(node: &Node) -> Vec<&'static str> {
    let base = match node.slots_used {
        _ if node.state == "lost" => return vec!["DOWN", "NOT_RESPONDING"],
        0 => "IDLE",
        used if used >= node.slots => "ALLOCATED",
        _ => "MIXED",
    };
    let flags = [
        (node.state == "cordoned").then_some("DRAIN"),
        (!node.reserved_for.is_empty()).then_some("RESERVED"),
    ];
    [base].into_iter().chain(flags.into_iter().flatten()).collect()
}

/// The allocated CPUs. A task that requests none counts as one.
pub(super) fn cores_used(node: &Node) -> u32 {
    node.cores_used.max(node.slots_used).min(node.cores)
}

/// The node's GPU model as one word, which `--gres` and `--constraint` accept.
fn gpu_type(node: &Node) -> Option<String> {
    Some(node.gpu_type.to_lowercase().replace(' ', "_")).filter(|model| !model.is_empty())
}

/// A number of the node's GPUs, as `gpu:TYPE:N` or `gpu:N`.
pub(super) fn gpus(node: &Node, count: u32) -> String {
    gpu_type(node).map_or_else(|| format!("gpu:{count}"), |model| format!("gpu:{model}:{count}"))
}

/// The node's labels and its GPU model.
pub(super) fn features(node: &Node) -> String {
    let all = Vec::from_iter(node.labels.iter().cloned().chain(gpu_type(node)));
    if all.is_empty() { "(null)".into() } else { all.join(",") }
}

/// The node's generic resources. `None` if it has none.
pub(super) fn gres(node: &Node) -> Option<String> {
    (node.gpus > 0).then(|| gpus(node, node.gpus))
}

fn lines(args: &Sinfo, nodes: Vec<Node>) -> Result<Vec<String>> {
    let default_format = match args {
        Sinfo { list_reasons: true, .. } => "%#E %6t %N",
        Sinfo { summarize: true, .. } => "%#P %.5a %.10l %.16F %N",
        Sinfo { each: true, long: true, .. } => "%#N %.6D %#P %.11T %.4c %.8m %.8d %#G %E",
        Sinfo { each: true, .. } => "%#N %.7D %.#P %6t",
        Sinfo { long: true, .. } => "%#P %.5a %.10l %.6D %.11T %N",
        _ => "%#P %.5a %.10l %.6D %.6t %N",
    };
    let columns =
        Columns::new(args.by_names.as_deref(), args.format.as_deref().unwrap_or(default_format), FIELDS)?;
    let names = Names::new(&nodes);
    let mut lines: BTreeMap<_, Vec<Named>> = BTreeMap::new();
    for node in nodes.into_iter().filter(|node| args.selects(node, &names)) {
        let (apart, name) = (args.each.then_some(node.node_id), names.of(node.node_id));
        let single = [(node, name)];
        let own: Vec<String> =
            columns.fields().filter(|f| !AGGREGATES.contains(f.code)).map(|f| (f.text)(&single)).collect();
        lines.entry((apart, own)).or_default().extend(single);
    }
    Ok(columns.lines(lines.values().map(Vec::as_slice), !args.noheader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gres_columns_name_the_gpu_type() {
        let node = Node { gpus: 8, gpus_used: 3, gpu_type: "NVIDIA L4".into(), ..Node::default() };
        let args = Sinfo::parse_from(["sinfo", "-hO", "Gres:16,GresUsed"]);
        assert_eq!(lines(&args, vec![node]).unwrap(), ["gpu:nvidia_l4:8 gpu:nvidia_l4:3"]);
    }

    #[test]
    fn equal_nodes_share_a_line() {
        let node = |(node_id, state, slots_used): (u32, &str, u32)| Node {
            node_id,
            host: format!("gpu{node_id:02}"),
            state: state.into(),
            reason: if state == "cordoned" { "fan".into() } else { String::new() },
            slots: 8,
            slots_used,
            gpus: 8,
            gpus_used: slots_used,
            ..Node::default()
        };
        let nodes =
            [(1, "ready", 0), (2, "ready", 0), (3, "ready", 3), (4, "cordoned", 0), (5, "lost", 0)].map(node);
        let output = |line: &str| lines(&Sinfo::parse_from(line.split(' ')), nodes.to_vec()).unwrap();
        assert_eq!(
            output("sinfo -t idle,MIXED"),
            [
                "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST",
                "default*     up   infinite      2   idle gpu[01-02]",
                "default*     up   infinite      1    mix gpu03",
            ]
        );
        assert_eq!(output("sinfo -h -p default -o %F|%C|%G"), ["1/2/2/5|3/21/16/40|gpu:8"]);
        assert_eq!(output("sinfo -hR"), ["Not responding down*  gpu05", "fan            drain  gpu04"]);
        assert_eq!(output("sinfo -hN -n gpu[02-03] -O NodeList:6,GresUsed"), ["gpu02 gpu:0", "gpu03 gpu:3"]);
        assert_eq!(
            ["sinfo -s", "sinfo -l", "sinfo -N", "sinfo -Nl"].map(|line| output(line).len()),
            [2, 5, 6, 6]
        );
    }
}
