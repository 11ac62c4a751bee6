//! The results that `python -m firefly.acceptance` has stored for the hardware on which it passed.

use crate::ReduceError;
use firefly_types::text;
use std::path::PathBuf;

/// The site's results. A user's own file comes first.
const SITE_FILE: &str = "/etc/firefly/gpu-thresholds.json";

/// The result for one kind of hardware.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Accepted {
    /// The GPU's product name.
    pub gpu: String,
    /// The ranks on each node.
    pub ranks_per_node: u64,
    /// Whether the test ran on several nodes.
    pub multi_node: bool,
    /// The number of nodes. Results of 0.5.0 lack this field and the next three.
    #[serde(default)]
    pub nodes: u64,
    /// The transports between the ranks, as [`crate::Communicator::transports`] names them.
    #[serde(default)]
    pub transport: String,
    /// The value of `CUDA_DEVICE_MAX_CONNECTIONS`, or its default.
    #[serde(default)]
    pub queues: String,
    /// The largest size that was measured.
    #[serde(default)]
    pub max_bytes: u64,
    all_reduce: Option<u64>,
    reduce_scatter: Option<u64>,
    all_gather: Option<u64>,
}

impl Accepted {
    /// For all-reduce, reduce-scatter and all-gather: the size from which ffreduce was faster than NCCL.
    pub fn min_bytes(&self) -> [Option<u64>; 3] {
        [self.all_reduce, self.reduce_scatter, self.all_gather]
    }
}

fn files() -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    if let Some(file) = variable("FIREFLY_GPU_THRESHOLDS") {
        return vec![file];
    }
    let own = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    own.map(|directory| directory.join("firefly/gpu-thresholds.json"))
        .into_iter()
        .chain([SITE_FILE.into()])
        .collect()
}

fn parse(text: &str) -> Result<Vec<Accepted>, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// All stored results, the user's first.
pub fn results() -> Result<Vec<Accepted>, ReduceError> {
    let mut results = Vec::new();
    for file in files() {
        let entries = match text::read(&file) {
            Ok(text) => parse(&text),
            // `HOME` may be another user's, or no directory.
            Err(_) if !file.exists() => continue,
            Err(error) => Err(error.to_string()),
        };
        results.extend(entries.map_err(|cause| {
            let file = file.display();
            ReduceError::invalid(format!(
                "cannot read {file}: {cause}; correct it, or run `python -m firefly.acceptance`"
            ))
        })?);
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE: &str = r#"[{"gpu": "L4", "ranks_per_node": 4, "multi_node": true, "all_reduce": 1048576, "all_gather": null}]"#;

    #[test]
    fn a_collective_without_a_threshold_stays_on_nccl() {
        assert!(
            parse(&FILE.replace("all_reduce", "allreduce"))
                .unwrap_err()
                .starts_with("unknown field `allreduce`")
        );
        assert_eq!(parse(FILE).unwrap()[0].min_bytes(), [Some(1 << 20), None, None]);
        let saved = text::decode(format!("\u{feff}{FILE}\r\n").as_bytes()).unwrap();
        assert_eq!(parse(&saved), parse(FILE));
        let error = parse(&FILE.replace("1048576", "\"1M\"")).unwrap_err();
        assert!(error.contains("\"1M\"") && error.contains("line 1 column"), "{error}");
        assert!(parse(&FILE.replace("\"gpu\": \"L4\",", "")).unwrap_err().starts_with("missing field `gpu`"));
    }

    proptest! {
        #[test]
        fn a_damaged_file_never_panics(at in 0..FILE.len(), inserted in ".{0,4}") {
            let _ = parse(&format!("{}{inserted}{}", &FILE[..at], &FILE[at + 1..]));
        }
    }
}
