//! The hardware that a job requires of its nodes.

use crate::node::NodeInfo;
use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::fmt;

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
        if node.gpu_memory_bytes < self.gpu_memory_bytes {
            return Some(format!("{} of memory on each GPU", ByteSize(self.gpu_memory_bytes)));
        }
        let has_feature = |name: &String| {
            node.labels.iter().any(|label| label.eq_ignore_ascii_case(name)) || has_type(name)
        };
        let missing = self.constraint.0.iter().find(|names| !names.iter().any(has_feature))?;
        Some(format!("the feature {}", missing.join(" or ")))
    }
}

/// Whether `model` has the words of `wanted`, which may also be written as one, ignoring case and separators.
/// Whole words are compared, so that `a10` does not select an A100.
pub fn is_model(wanted: &str, model: &str) -> bool {
    let (wanted, model) = (words(wanted), words(model));
    let has_run =
        |text: &String| (1..=model.len()).any(|n| model.windows(n).any(|run| run.concat() == *text));
    !wanted.is_empty() && (wanted.iter().all(has_run) || has_run(&wanted.concat()))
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_type_matches_whole_words_of_the_model() {
        for (wanted, model, is_match) in [
            ("h100", "NVIDIA H100 80GB HBM3", true),
            ("nvidia_h100_80gb_hbm3", "NVIDIA H100 80GB HBM3", true),
            ("A100", "NVIDIA A100-SXM4-40GB", true),
            ("a100-80gb", "NVIDIA A100-SXM4-80GB", true),
            ("a100-80gb", "NVIDIA A100-SXM4-40GB", false),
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
