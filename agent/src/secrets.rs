//! A rank's secret variables. They reach the shim in its environment, so that no file holds them.

use firefly_proto::scheduler::JobSpec;
use std::collections::BTreeMap;
use std::ffi::OsString;

/// The prefix of a secret variable's name in the shim's environment. Without it, a user's `LD_PRELOAD` would apply to
/// the shim.
const PREFIX: &str = "FIREFLY_SECRET_VARIABLE_";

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
}
