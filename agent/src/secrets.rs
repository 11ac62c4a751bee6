//! A rank's secret variables. They reach the shim in its environment, so that no file holds them.

use crate::files::Prepare;
use crate::sys::{self, Process};
use firefly_proto::scheduler::JobSpec;
use scheduler_job::Masker;
use scheduler_job::variables::{JOB_SECRET, SECRET_NAMES};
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

    /// The secret variables of a shim that is still alive.
    pub(crate) fn of_running_shim(shim: Process) -> Option<Self> {
        let environment = firefly_types::procfs::read(&format!("/proc/{}/environ", shim.pid)).ok()?;
        let secrets = environment.split('\0').filter_map(|entry| entry.strip_prefix(PREFIX)?.split_once('='));
        let secrets = secrets.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        // The file of a process that is exiting is empty.
        (!environment.is_empty() && sys::exists(shim)).then_some(Self(secrets))
    }

    /// The masker for text that the agent takes from the rank.
    pub(crate) fn masker(&self, prepare: &Prepare) -> Masker {
        let mut env = prepare.env.clone();
        env.extend(self.0.clone());
        env.insert(JOB_SECRET.into(), prepare.job_secret.clone());
        env.insert(SECRET_NAMES.into(), prepare.secret_names.join(","));
        Masker::for_text(&env)
    }
}
