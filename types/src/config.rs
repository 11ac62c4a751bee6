//! The one configuration loader: a TOML file into a documented struct. Unknown keys are errors,
//! because an option without effect is a defect.

use crate::text::{self, NotText};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use std::path::Path;

/// Renamed configuration keys, as (former name, current name). Both names are accepted.
///
/// Each field has `#[serde(rename = FORMER, alias = CURRENT)]`, so Firefly still writes the former name. Release 0.2.0
/// must be able to read its files and stored policies after a rollback, and `--json` output must keep its fields.
pub const RENAMED_KEYS: &[(&str, &str)] = &[
    ("backup_keys", "backup_credentials_file"),
    ("reunite_ms", "replica_wait_ms"),
    ("coding_delay_s", "erasure_coding_delay_s"),
    ("small_files", "inline_data_limit"),
    ("page", "web_listen"),
    ("page_certificate", "web_cert_file"),
    ("page_key", "web_key_file"),
    ("restart_first_ms", "restart_initial_ms"),
    ("restart_most_ms", "restart_max_ms"),
    ("most_unstable", "max_unstable_attempts"),
    ("finished_kept_ms", "finished_retention_ms"),
    ("finished_jobs_kept", "max_finished_jobs"),
    ("passing_permille", "overtake_permille"),
    ("displace", "preemption"),
    ("most_avoided", "max_avoided_nodes"),
    ("tmp_room", "tmp_capacity"),
    ("tmp_folder", "tmp_dir"),
    ("off", "disabled"),
    ("every_ms", "interval_ms"),
    ("least_room", "min_free_space"),
    ("clock_off_ms", "max_clock_skew_ms"),
];

/// Why a configuration could not be loaded. The message names file, line and key.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}: {source}")]
    Read {
        /// Which file.
        path: String,
        source: std::io::Error,
    },
    /// The file holds something else than text.
    #[error("{path}: {source}")]
    NotText {
        /// Which file.
        path: String,
        /// Where and why.
        source: NotText,
    },
    /// The text is not what the struct wants.
    #[error("{path}: {source}")]
    Parse {
        /// Which file.
        path: String,
        /// Where and why.
        source: Box<toml::de::Error>,
    },
}

/// Loads `path` into `T`, which should carry `#[serde(deny_unknown_fields)]`.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let shown = || path.display().to_string();
    let bytes = std::fs::read(path).map_err(|source| ConfigError::Read { path: shown(), source })?;
    let text = text::decode(&bytes).map_err(|source| ConfigError::NotText { path: shown(), source })?;
    toml::from_str(&text)
        .map_err(|source| ConfigError::Parse { path: shown(), source: Box::new(explain_duplicate(source)) })
}

/// `base` with what `text`, a TOML table, says in place of its own values. Tables within are laid over each other too.
pub fn laid_over<T: Serialize + DeserializeOwned>(base: &T, text: &str) -> Result<T, toml::de::Error> {
    let over: toml::Table = toml::from_str(text)?;
    let mut all = toml::Table::try_from(base).map_err(toml::de::Error::custom)?;
    lay(&mut all, over);
    all.try_into().map_err(explain_duplicate)
}

/// Serde reports a key that is set under both of its names as a duplicate of the former name alone.
fn explain_duplicate(error: toml::de::Error) -> toml::de::Error {
    let is_duplicate = |former: &str| error.message().contains(&format!("duplicate field `{former}`"));
    match RENAMED_KEYS.iter().find(|(former, _)| is_duplicate(former)) {
        Some((former, current)) => toml::de::Error::custom(format!(
            "both `{current}` and its former name `{former}` are set; remove `{former}`"
        )),
        None => error,
    }
}

fn lay(under: &mut toml::Table, over: toml::Table) {
    // `under` was serialised, so it has the former names.
    for (former, _) in RENAMED_KEYS.iter().filter(|(_, current)| over.contains_key(*current)) {
        under.remove(*former);
    }
    for (key, value) in over {
        match (under.get_mut(&key), value) {
            (Some(toml::Value::Table(under)), toml::Value::Table(over)) => lay(under, over),
            (_, value) => _ = under.insert(key, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize, Debug)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        #[allow(dead_code, reason = "only parsed, to see the other key refused")]
        port: u16,
    }

    #[test]
    fn what_is_laid_over_replaces_values_and_is_checked() {
        #[derive(serde::Serialize, serde::Deserialize, Debug, PartialEq)]
        #[serde(deny_unknown_fields)]
        struct Outer {
            port: u16,
            names: Vec<String>,
            inner: std::collections::BTreeMap<String, u32>,
        }
        let inner = |b| [("a".to_owned(), 1), ("b".to_owned(), b)].into();
        let base = Outer { port: 1, names: vec!["x".into()], inner: inner(2) };
        let laid = laid_over(&base, "names = []\n[inner]\nb = 3\n").unwrap();
        assert_eq!(laid, Outer { port: 1, names: Vec::new(), inner: inner(3) });
        assert_eq!(laid_over(&base, "").unwrap(), base);
        for (wrong, told) in [("prot = 2", "prot"), ("port = -1", "-1"), ("port", "line 1")] {
            let error = laid_over(&base, wrong).unwrap_err().to_string();
            assert!(error.contains(told), "{error}");
        }
    }

    #[test]
    fn a_wrong_key_names_the_file_and_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, "port = 1\nprot = 2\n").unwrap();
        let message = load::<Sample>(&path).unwrap_err().to_string();
        assert!(
            message.contains("node.toml") && message.contains("line 2") && message.contains("prot"),
            "{message}"
        );
        assert!(load::<Sample>(&dir.path().join("absent")).unwrap_err().to_string().contains("absent"));
        std::fs::write(&path, b"\xff\xfep\0o\0r\0t\0=\x001\0\r\0\n\0").unwrap();
        assert!(load::<Sample>(&path).is_ok(), "some editors save UTF-16");
    }
}
