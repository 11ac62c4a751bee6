//! The results that `python -m firefly.acceptance` has stored for the hardware on which it passed.

use crate::ReduceError;
use serde_json::Value;
use std::path::PathBuf;

/// The site's results. A user's own file comes first.
const SITE_FILE: &str = "/etc/firefly/gpu-thresholds.json";
const KEYS: [&str; 6] = ["gpu", "ranks_per_node", "multi_node", "all_reduce", "reduce_scatter", "all_gather"];

/// The result for one kind of hardware.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The GPU's product name.
    pub gpu: String,
    /// The ranks on each node.
    pub ranks_per_node: u64,
    /// Whether the test ran on several nodes.
    pub multi_node: bool,
    /// For all-reduce, reduce-scatter and all-gather: the size from which ffreduce was faster than NCCL.
    pub min_bytes: [Option<u64>; 3],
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
    let entries: Vec<Value> =
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
    let entry = |entry: &Value| {
        let mut keys = entry.as_object().into_iter().flat_map(|fields| fields.keys());
        if let Some(key) = keys.find(|key| !KEYS.contains(&key.as_str())) {
            return Err(format!("unknown key {key:?}, expected one of {}", KEYS.join(", ")));
        }
        let invalid = |key: &str| format!("an entry has no valid {key:?}");
        let threshold = |key| match &entry[key] {
            Value::Null => Ok(None),
            value => value.as_u64().map(Some).ok_or_else(|| invalid(key)),
        };
        Ok(Accepted {
            gpu: entry["gpu"].as_str().ok_or_else(|| invalid("gpu"))?.into(),
            ranks_per_node: entry["ranks_per_node"].as_u64().ok_or_else(|| invalid("ranks_per_node"))?,
            multi_node: entry["multi_node"].as_bool().ok_or_else(|| invalid("multi_node"))?,
            min_bytes: [threshold("all_reduce")?, threshold("reduce_scatter")?, threshold("all_gather")?],
        })
    };
    entries.iter().map(entry).collect()
}

/// All stored results, the user's first.
pub fn results() -> Result<Vec<Accepted>, ReduceError> {
    let mut results = Vec::new();
    for file in files() {
        let entries = match std::fs::read_to_string(&file) {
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
                .starts_with("unknown key \"allreduce\"")
        );
        assert_eq!(parse(FILE).unwrap()[0].min_bytes, [Some(1 << 20), None, None]);
        assert_eq!(parse(&format!("\u{feff}{FILE}\r\n")), parse(FILE));
        assert_eq!(
            parse(&FILE.replace("1048576", "\"1M\"")).unwrap_err(),
            "an entry has no valid \"all_reduce\""
        );
    }

    proptest! {
        #[test]
        fn a_damaged_file_never_panics(at in 0..FILE.len(), inserted in ".{0,4}") {
            let _ = parse(&format!("{}{inserted}{}", &FILE[..at], &FILE[at + 1..]));
        }
    }
}
