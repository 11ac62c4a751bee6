//! The one configuration loader: a TOML file into a documented struct. Unknown keys are errors,
//! because an option without effect is a defect.

use crate::migrate;
use crate::text::{self, NotText};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use std::path::Path;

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
    migrate::configuration(&text)
        .map_err(|source| ConfigError::Parse { path: shown(), source: Box::new(source) })
}

/// `base` with what `text`, a TOML table, says in place of its own values. Tables within are laid over each other too.
pub fn laid_over<T: Serialize + DeserializeOwned>(base: &T, text: &str) -> Result<T, toml::de::Error> {
    let over: toml::Table = migrate::configuration(text)?;
    let mut all = toml::Table::try_from(base).map_err(toml::de::Error::custom)?;
    lay(&mut all, over);
    all.try_into()
}

fn lay(under: &mut toml::Table, over: toml::Table) {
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
