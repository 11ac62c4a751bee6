//! Matching of a requested GPU type against the model name that a node reports.

/// Whether `wanted` equals one or more consecutive words of `model`, ignoring case and separators.
/// Whole words are compared, so that `a10` does not select an A100.
pub(crate) fn matches(wanted: &str, model: &str) -> bool {
    let (wanted, model) = (words(wanted).concat(), words(model));
    (1..=model.len()).any(|length| model.windows(length).any(|run| run.concat() == wanted))
}

/// A dot is part of a word, as in the MIG profile `1g.10gb`.
fn words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '.');
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_tests::{bench, gang};
    use crate::{Event, JobSpec, JobState, NodeInfo, Policy};
    use firefly_types::NodeId;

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
            assert_eq!(matches(wanted, model), is_match, "{wanted}, {model}");
        }
    }

    #[test]
    fn a_job_waits_for_a_node_with_its_gpu_type() {
        let mut b = bench(3, Policy::default());
        for (node, model) in [(NodeId(1), "NVIDIA A100"), (NodeId(2), "NVIDIA H100")] {
            let known = b.core.node(node).unwrap().record.info.clone();
            let info = NodeInfo { gpus: 8, gpu_type: model.into(), ..known };
            b.step(Event::Hello { node, info, inventory: Vec::new() });
        }
        let typed =
            |gpu_type: &str| JobSpec { gpu_type: gpu_type.into(), exclusive: true, ..gang(1, "a", 0) };
        let [first, second] = ["h100"; 2].map(|gpu_type| b.submit_spec(typed(gpu_type)));
        assert_eq!(b.core.job(first).unwrap().attempt().unwrap().seats[0].node, NodeId(2));
        assert_eq!(b.state(second), JobState::Pending, "the idle nodes have other types");
        let refusal = b.core.has_gpu_type(&typed("b200"), false).unwrap_err().to_string();
        assert!(refusal.contains("\"b200\"") && refusal.contains("NVIDIA A100, NVIDIA H100"), "{refusal}");
    }
}
