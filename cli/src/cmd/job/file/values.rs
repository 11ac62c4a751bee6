//! Values of a job file that can be written as on the command line.

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use std::fmt::Display;
use std::str::FromStr;

/// A string, a number or a boolean, as the text that it would be on the command line.
fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => Ok(text),
        toml::Value::Array(_) | toml::Value::Table(_) => {
            Err(D::Error::custom("expected a string or a number"))
        }
        other => Ok(other.to_string()),
    }
}

/// Parses a value as its option does.
pub(super) fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    text(deserializer)?.parse().map(Some).map_err(D::Error::custom)
}

pub(super) fn priority<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    scheduler_client::priority(&text(deserializer)?).map_err(D::Error::custom)
}

pub(super) fn signal<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    scheduler_client::preempt_signal(&text(deserializer)?).map(Some).map_err(D::Error::custom)
}

/// The released form of a key, or a string as on the command line.
#[derive(Clone, Debug, PartialEq, serde::Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a value as on the command line")]
pub(super) enum OrText<T> {
    Plain(T),
    Text(String),
}

impl<T: Default> Default for OrText<T> {
    fn default() -> Self {
        Self::Plain(T::default())
    }
}
