//! A rank's secret variables. They reach the shim in its environment, so that no file holds them, and they are masked
//! in the job log.

use firefly_proto::scheduler::JobSpec;
use std::collections::BTreeMap;
use std::ffi::OsString;

/// The prefix of a secret variable's name in the shim's environment. Without it, a user's `LD_PRELOAD` would apply to
/// the shim.
const PREFIX: &str = "FIREFLY_SECRET_VARIABLE_";
/// Shorter values would mask ordinary output.
const MIN_MASKED_BYTES: usize = 8;

#[derive(Default)]
pub(crate) struct Secrets(pub(crate) BTreeMap<String, String>);

impl Secrets {
    /// Removes the secret variables from a job's environment.
    pub(crate) fn take(spec: &mut JobSpec) -> Self {
        Self(spec.secret_env.iter().filter_map(|name| spec.env.remove_entry(name)).collect())
    }

    /// The variables to add to the shim's environment.
    pub(crate) fn for_shim(&self) -> impl Iterator<Item = (String, &String)> {
        self.0.iter().map(|(name, value)| (format!("{PREFIX}{name}"), value))
    }

    /// The secret variables of this shim.
    pub(crate) fn of_shim() -> Self {
        let secret = |(name, value): (OsString, OsString)| {
            Some((name.to_str()?.strip_prefix(PREFIX)?.to_owned(), value.into_string().ok()?))
        };
        Self(std::env::vars_os().filter_map(secret).collect())
    }

    /// Replaces secret values in a line of output with `***`.
    pub(crate) fn mask(&self, line: &mut Vec<u8>) {
        let values =
            self.0.values().flat_map(|value| value.lines()).filter(|value| value.len() >= MIN_MASKED_BYTES);
        for value in values {
            let mut from = 0;
            while let Some(at) = memchr::memmem::find(&line[from..], value.as_bytes()) {
                line.splice(from + at..from + at + value.len(), *b"***");
                from += at + 3;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_masked_line_by_line() {
        let values = [("A", "first line\nsecond line"), ("B", "1")];
        let secrets = Secrets(values.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        let mut line = b"1: second line\xff second line".to_vec();
        secrets.mask(&mut line);
        assert_eq!(line, b"1: ***\xff ***");
    }
}
