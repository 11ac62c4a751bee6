//! The hardware that a job requires of its nodes, and the rule that gives all of its ranks one GPU model.

use crate::node::{Node, NodeInfo};
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::{Core, planted};
use crate::text::counted;
use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A GPU has its nominal memory if it reports this much of it. Error correction takes up to a sixteenth, and the driver
/// some more: an L4 with 24 GiB reports 22 GiB.
const REPORTED_PERCENT: u64 = 90;

const MEMORY_TERM: &str = "gpumem:";
const MIXED_TERM: &str = "mixed-gpus";

/// A job's requirements. The default accepts any node.
///
/// They are sent and stored as one text, such as `a100|h100&gpumem:1024&(ib|roce)&mixed-gpus`. A single GPU type is the
/// simplest such text. So a scheduler that knows only those finds no node, instead of ignoring a requirement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Hardware {
    /// The acceptable GPU models or MIG profiles.
    pub gpu_types: Vec<String>,
    /// The minimum for each GPU.
    pub gpu_memory_bytes: u64,
    pub constraint: Constraint,
    /// Whether the nodes may have different GPU models.
    pub is_mixed: bool,
}

/// A node must have one feature of each list. Its features are its labels and the words of its GPU model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Constraint(Vec<Vec<String>>);

fn alternatives(text: &str) -> Vec<String> {
    text.split('|').map(|name| name.trim().to_owned()).collect()
}

fn in_parentheses(term: &str) -> Option<&str> {
    term.trim().strip_prefix('(')?.strip_suffix(')')
}

/// Whether a constraint can name this label.
fn is_label(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

/// Reads the syntax of Slurm's `--constraint`, without counts and brackets.
impl std::str::FromStr for Constraint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let terms = Vec::from_iter(text.split(['&', ',']).filter(|_| !text.is_empty()));
        let list = |term: &&str| match in_parentheses(term) {
            None if term.contains('|') && terms.len() > 1 => None,
            inner => Some(alternatives(inner.unwrap_or(term))).filter(|all| all.iter().all(|n| is_label(n))),
        };
        terms.iter().map(list).collect::<Option<_>>().map(Self).ok_or_else(|| {
            format!(
                "invalid constraint {text:?}: write a&b for both features, a|b for either, or a&(b|c); counts and \
                 brackets are not supported"
            )
        })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let term = |names: &Vec<String>| match names.len() > 1 && self.0.len() > 1 {
            true => format!("({})", names.join("|")),
            false => names.join("|"),
        };
        f.write_str(&Vec::from_iter(self.0.iter().map(term)).join("&"))
    }
}

impl From<String> for Hardware {
    fn from(text: String) -> Self {
        let mut hardware = Self::default();
        for term in text.split('&').filter(|term| !term.is_empty()) {
            if let Some(bytes) = term.strip_prefix(MEMORY_TERM).and_then(|bytes| bytes.parse().ok()) {
                hardware.gpu_memory_bytes = bytes;
            } else if let Some(names) = in_parentheses(term) {
                hardware.constraint.0.push(alternatives(names));
            } else if term == MIXED_TERM {
                hardware.is_mixed = true;
            } else {
                hardware.gpu_types.extend(alternatives(term));
            }
        }
        hardware
    }
}

impl From<Hardware> for String {
    fn from(hardware: Hardware) -> Self {
        let Hardware { gpu_types, gpu_memory_bytes, constraint, is_mixed } = hardware;
        let mut terms = Vec::from_iter((!gpu_types.is_empty()).then(|| gpu_types.join("|")));
        terms.extend((gpu_memory_bytes > 0).then(|| format!("{MEMORY_TERM}{gpu_memory_bytes}")));
        terms.extend(constraint.0.iter().map(|names| format!("({})", names.join("|"))));
        terms.extend(is_mixed.then(|| MIXED_TERM.to_owned()));
        terms.join("&")
    }
}

impl Hardware {
    /// Whether it can exclude a node.
    pub(crate) fn selects_nodes(&self) -> bool {
        !self.gpu_types.is_empty() || self.gpu_memory_bytes > 0 || !self.constraint.0.is_empty()
    }

    /// The first requirement that a node does not meet, as in "the GPU type h100".
    pub(crate) fn missing_on(&self, node: &NodeInfo) -> Option<String> {
        let has_type = |name: &String| is_model(name, &node.gpu_type);
        if !self.gpu_types.is_empty() && !self.gpu_types.iter().any(has_type) {
            return Some(format!("the GPU type {}", self.gpu_types.join(" or ")));
        }
        if node.gpu_memory_bytes < self.gpu_memory_bytes / 100 * REPORTED_PERCENT {
            return Some(format!("{} of memory on each GPU", ByteSize(self.gpu_memory_bytes)));
        }
        let has_feature = |name: &String| {
            node.labels.iter().any(|label| label.eq_ignore_ascii_case(name)) || has_type(name)
        };
        let missing = self.constraint.0.iter().find(|names| !names.iter().any(has_feature))?;
        Some(format!("the feature {}", missing.join(" or ")))
    }
}

/// Whether `wanted` equals one or more consecutive words of `model`, ignoring case and separators.
/// Whole words are compared, so that `a10` does not select an A100.
fn is_model(wanted: &str, model: &str) -> bool {
    let (wanted, model) = (words(wanted).concat(), words(model));
    (1..=model.len()).any(|length| model.windows(length).any(|run| run.concat() == wanted))
}

/// A dot is part of a word, as in the MIG profile `1g.10gb`.
fn words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '.');
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

/// The GPU models that a job's nodes may have. A gang runs at the pace of its slowest GPU, and fails on its smallest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GpuModels {
    Any,
    /// A mix only if no model has enough nodes.
    OneIfPossible,
    One,
}

impl JobSpec {
    pub(crate) fn gpu_models(&self) -> GpuModels {
        if self.largest() == 1 || self.gpus_per_node == 0 || self.hardware.is_mixed {
            GpuModels::Any
        } else if self.slurm || !self.only_nodes.is_empty() {
            // Slurm mixes models without being asked, and a list of nodes is a choice of them.
            GpuModels::OneIfPossible
        } else {
            GpuModels::One
        }
    }
}

impl Core {
    /// The nodes of a job's group that are large enough for it, whether or not they are in service.
    fn large_nodes<'a>(&'a self, spec: &'a JobSpec) -> impl Iterator<Item = &'a Node> {
        self.nodes.values().filter(|node| {
            node.record.info.group == spec.group && spec.request().fits(&node.record.info.amount())
        })
    }

    /// The GPU models of which a job must get a single one, each with its number of nodes. That with the least memory is
    /// first, so that the others stay free for jobs that need them. Empty: there is no such choice.
    pub(crate) fn gpu_choices<'a>(&'a self, spec: &'a JobSpec) -> Vec<(&'a str, u32)> {
        if spec.gpu_models() == GpuModels::Any
            || !self.census.has_several_gpu_models(&spec.group)
            || planted!(self, GpuModelsMixed)
        {
            return Vec::new();
        }
        let mut models = BTreeMap::new();
        for info in self.large_nodes(spec).filter(|node| spec.wants(node)).map(|node| &node.record.info) {
            models.entry(info.gpu_type.as_str()).or_insert((info.gpu_memory_bytes, 0)).1 += 1;
        }
        let mut models = Vec::from_iter(models);
        models.retain(|(_, (_, nodes))| *nodes >= spec.nodes || spec.gpu_models() == GpuModels::One);
        models.sort_by_key(|(_, (memory_bytes, _))| *memory_bytes);
        models.into_iter().map(|(model, (_, nodes))| (model, nodes)).collect()
    }

    /// Refuses hardware that too few nodes of the group have. While the cluster `grows`, one node is enough.
    pub(crate) fn has_hardware(&self, spec: &JobSpec, grows: bool) -> Result<(), Refusal> {
        let required = if grows { 1 } else { spec.nodes as usize };
        let infos = || self.large_nodes(spec).map(|node| &node.record.info);
        let refuse = |what: String, advice: &str| {
            let group = self.nodes.values().map(|n| &n.record.info).filter(|info| info.group == spec.group);
            let known = group.flat_map(|info| info.labels.iter().chain([&info.gpu_type]));
            let known = BTreeSet::from_iter(known.map(String::as_str).filter(|name| !name.is_empty()));
            let known = if known.is_empty() { "none".into() } else { Vec::from_iter(known).join(", ") };
            Err(Refusal::NoSuchNode(format!(
                "the job requests {} with {what}, but its group has too few with that and the requested resources; \
                 {advice} (GPU models and labels in this group: {known})",
                counted(spec.nodes, "node")
            )))
        };
        if spec.hardware.selects_nodes() {
            let missing = Vec::from_iter(infos().map(|info| spec.hardware.missing_on(info)));
            if missing.iter().filter(|missing| missing.is_none()).count() < required {
                let what = Vec::from_iter(BTreeSet::from_iter(missing.into_iter().flatten())).join(" and ");
                let what = if what.is_empty() { "this hardware".into() } else { what };
                return refuse(what, "change the request, or choose another group");
            }
        }
        let choices = Vec::from_iter(self.gpu_choices(spec).into_iter().map(|(_, nodes)| nodes));
        if !grows && choices.iter().sum::<u32>() >= spec.nodes && choices.iter().all(|n| *n < spec.nodes) {
            return refuse("one GPU model".into(), "request fewer nodes, or allow a mix with --mixed-gpus");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_tests::{bench, firm};
    use crate::unit_tests::Bench;
    use crate::{Event, JobState, Policy};
    use firefly_types::{JobId, NodeId};
    use proptest::prelude::*;

    /// The memory is what these GPUs report. Odd nodes have InfiniBand.
    fn lab(models: &[&str]) -> Bench {
        let mut b = bench(models.len() as u32, Policy::default());
        for (id, model) in (1..).zip(models) {
            let mib = if model.contains("H100") { 81_559 } else { 22_478 };
            let known = b.core.node(NodeId(id)).unwrap().record.info.clone();
            let labels = Vec::from_iter((id % 2 == 1).then(|| "IB".to_owned()));
            let info = NodeInfo { gpu_type: (*model).into(), gpu_memory_bytes: mib << 20, labels, ..known };
            b.step(Event::Hello { node: NodeId(id), info, inventory: Vec::new() });
        }
        b
    }

    fn job(nodes: u32, hardware: &str) -> JobSpec {
        JobSpec {
            hardware: hardware.to_owned().into(),
            gpus_per_node: 1,
            exclusive: true,
            ..firm(nodes, "ann", 0)
        }
    }

    fn nodes_of(b: &Bench, id: JobId) -> Vec<u32> {
        b.core.job(id).unwrap().attempt().into_iter().flat_map(|a| &a.seats).map(|seat| seat.node.0).collect()
    }

    #[test]
    fn a_type_matches_whole_words_of_the_model() {
        for (wanted, model, is_match) in [
            ("h100", "NVIDIA H100 80GB HBM3", true),
            ("nvidia_h100_80gb_hbm3", "NVIDIA H100 80GB HBM3", true),
            ("A100", "NVIDIA A100-SXM4-40GB", true),
            ("rtx4090", "NVIDIA GeForce RTX 4090", true),
            ("1g.10gb", "1g.10gb", true),
            ("a10", "NVIDIA A100-SXM4-40GB", false),
            ("h200", "NVIDIA GH200 480GB", false),
            ("3g.20gb", "1c.3g.20gb", false),
            ("-", "NVIDIA L4", false),
            ("h100", "", false),
        ] {
            assert_eq!(is_model(wanted, model), is_match, "{wanted}, {model}");
        }
    }

    #[test]
    fn a_job_gets_only_nodes_with_its_hardware() {
        let [small, large] = [24_u64, 80].map(|gib| format!("gpumem:{}", gib << 30));
        for (hardware, expected) in [
            ("h100", vec![2, 3]),
            ("l4|a10", vec![1, 4]),
            (small.as_str(), vec![1, 2, 3, 4]),
            (large.as_str(), vec![2, 3]),
            ("(ib)", vec![1, 3]),
            ("(ib)&(h100|a10)", vec![3]),
        ] {
            let mut b = lab(&["NVIDIA L4", "NVIDIA H100", "NVIDIA H100", "NVIDIA A10"]);
            let jobs = [(); 4].map(|()| b.submit_spec(job(1, hardware)));
            let used = BTreeSet::from_iter(jobs.iter().flat_map(|id| nodes_of(&b, *id)));
            assert_eq!(Vec::from_iter(used), expected, "{hardware}");
        }
    }

    #[test]
    fn a_gang_waits_for_one_model_unless_it_allows_a_mix() {
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4", "NVIDIA H100"]);
        let first = b.submit_spec(job(2, ""));
        assert_eq!(nodes_of(&b, first), [1, 3]);
        b.run(first);
        b.end(first, 0);
        let blocker = b.submit_spec(job(1, "h100"));
        b.run(blocker);
        let waiting = b.submit_spec(job(2, ""));
        assert_eq!(b.state(waiting), JobState::Pending);
        assert!(b.core.why(waiting, b.now).join("\n").contains("--mixed-gpus"));
        let mixed = b.submit_spec(JobSpec { priority: 1, ..job(2, "mixed-gpus") });
        assert!(nodes_of(&b, mixed).contains(&2));
    }

    #[test]
    fn a_gang_does_not_replace_a_node_that_is_out_of_service_with_another_model() {
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4", "NVIDIA H100"]);
        b.step(Event::Cordon { node: NodeId(1), cordon: true, reason: "fan".into() });
        let (gang, behind) = (b.submit_spec(job(2, "")), b.submit_spec(job(1, "h100")));
        assert_eq!([b.state(gang), b.state(behind)], [JobState::Pending, JobState::Starting]);
        assert!(b.core.why(gang, b.now).join("\n").contains("it needs 1 more"));
    }

    #[test]
    fn only_a_slurm_job_mixes_models_if_none_has_enough_nodes() {
        // The cluster has just started, so more nodes may come, and no job is refused.
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4"]);
        let jobs = [false, true].map(|slurm| b.submit_spec(JobSpec { slurm, ..job(2, "") }));
        assert_eq!(jobs.map(|id| b.state(id)), [JobState::Pending, JobState::Starting]);
    }

    #[test]
    fn an_elastic_job_takes_the_model_with_the_most_free_nodes() {
        let mut b = lab(&["NVIDIA L4", "NVIDIA H100", "NVIDIA H100"]);
        let elastic = b.submit_spec(JobSpec { most_nodes: 3, ..job(1, "") });
        b.wait(600);
        assert_eq!(nodes_of(&b, elastic), [2, 3]);
    }

    #[test]
    fn a_refusal_names_what_is_missing() {
        let b = lab(&["NVIDIA L4", "NVIDIA H100"]);
        let refusal =
            |spec| b.core.has_hardware(&spec, false).err().map(|e| e.to_string()).unwrap_or_default();
        for (spec, expected) in [
            (job(1, "b200"), "the GPU type b200"),
            (job(1, "(nvme)"), "IB, NVIDIA H100, NVIDIA L4"),
            (job(2, "gpumem:42949672960"), "of memory on each GPU"),
            (job(2, ""), "--mixed-gpus"),
        ] {
            assert!(refusal(spec.clone()).contains(expected), "{}", refusal(spec));
        }
        assert_eq!(refusal(job(2, "mixed-gpus")) + &refusal(JobSpec { slurm: true, ..job(2, "") }), "");
    }

    #[test]
    fn a_constraint_is_read_as_in_slurm_or_refused() {
        for (text, expected) in [("a,b", "a&b"), (" a | b ", "a|b"), ("a&(b|c)", "a&(b|c)"), ("", "")] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), expected);
        }
        for text in ["a&b|c", "[a|b]", "a*2", "a&", "(a&b)|c", "((a))"] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn requirements_survive_their_text(
            gpu_types in prop::collection::vec("[a-z0-9_.]{1,6}", 0..3),
            gpu_memory_bytes: u64,
            constraint in "[ab&|(), ]{0,8}",
            is_mixed: bool,
        ) {
            let constraint = constraint.parse().unwrap_or_default();
            let hardware = Hardware { gpu_types, gpu_memory_bytes, constraint, is_mixed };
            prop_assert_eq!(Hardware::from(String::from(hardware.clone())), hardware);
        }
    }
}
