//! A request to change a job's specification.

use crate::spec::{Dependency, JobSpec, Pin};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Changes to a job. `None` leaves a value unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobUpdate {
    /// 0 means unlimited.
    pub time_limit_ms: Option<u64>,
    pub name: Option<String>,
    pub begin_unix_ms: Option<u64>,
    pub array_parallel: Option<u32>,
    /// Added to the job's labels.
    pub labels: BTreeMap<String, String>,
    /// The new dependencies, and whether one of them is enough.
    pub dependencies: Option<(Vec<Dependency>, bool)>,
    /// The completed pins of a job of [`crate::Core::due_pins`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pins: Option<Vec<Pin>>,
    /// The time limit may be raised even if that delays another job.
    pub is_privileged: bool,
}

impl JobUpdate {
    pub(crate) fn applied_to(&self, spec: &JobSpec) -> JobSpec {
        let mut spec = spec.clone();
        spec.time_limit_ms = self.time_limit_ms.unwrap_or(spec.time_limit_ms);
        spec.name = self.name.clone().unwrap_or(spec.name);
        spec.begin_unix_ms = self.begin_unix_ms.unwrap_or(spec.begin_unix_ms);
        spec.array_parallel = self.array_parallel.map_or(spec.array_parallel, |limit| limit.min(spec.array));
        spec.pins = self.pins.clone().unwrap_or(spec.pins);
        spec.labels.extend(self.labels.clone());
        if let Some(dependencies) = &self.dependencies {
            (spec.after, spec.any_dependency) = dependencies.clone();
        }
        spec
    }
}
