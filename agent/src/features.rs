//! The features that this node lacks, each with the cause. `ff node ls` lists them, and the log of a job that needs one
//! has a warning.

use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// A feature that depends on the node's kernel, programs or privileges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    MemoryLimit,
    CpuLimit,
    ProcessLimit,
    /// The device cgroup.
    DeviceFilter,
    /// The device number of each GPU, which the device filter needs to separate jobs that have GPUs.
    GpuIsolation,
    Containers,
    WritableImages,
    PrivateTmp,
}

impl Feature {
    /// The key in the protocol and in `ff --json node ls`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::MemoryLimit => "memory-limit",
            Self::CpuLimit => "cpu-limit",
            Self::ProcessLimit => "process-limit",
            Self::DeviceFilter => "device-filter",
            Self::GpuIsolation => "gpu-isolation",
            Self::Containers => "containers",
            Self::WritableImages => "writable-images",
            Self::PrivateTmp => "private-tmp",
        }
    }
}

/// The unavailable features. The agent registers again when they change.
#[derive(Debug, Default)]
pub(crate) struct Unavailable(Mutex<BTreeMap<Feature, String>>);

impl Unavailable {
    /// Records why a feature is unavailable. `None` means that it is available.
    pub(crate) fn set(&self, feature: Feature, cause: Option<String>) {
        match cause {
            Some(cause) => lock(&self.0).insert(feature, cause),
            None => lock(&self.0).remove(&feature),
        };
    }

    /// The causes by feature name, for the scheduler.
    pub(crate) fn by_name(&self) -> BTreeMap<String, String> {
        lock(&self.0).iter().map(|(feature, cause)| (feature.name().to_owned(), cause.clone())).collect()
    }

    /// The lines for the log of a job that needs these features: one for each cause.
    pub(crate) fn warnings(&self, needed: &[Feature]) -> Vec<String> {
        let all = lock(&self.0);
        let mut by_cause = BTreeMap::<&str, Vec<&str>>::new();
        for (feature, cause) in all.iter().filter(|(feature, _)| needed.contains(feature)) {
            by_cause.entry(cause).or_default().push(feature.name());
        }
        let line = |(cause, names): (&str, Vec<&str>)| {
            format!("ff: warning: unavailable on this node: {}: {cause}", names.join(", "))
        };
        by_cause.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_warned_only_of_the_features_that_it_needs() {
        let unavailable = Unavailable::default();
        for feature in [Feature::MemoryLimit, Feature::CpuLimit, Feature::ProcessLimit] {
            unavailable.set(feature, Some("no cgroups".into()));
        }
        unavailable.set(Feature::Containers, Some("no runtime".into()));
        unavailable.set(Feature::ProcessLimit, None);
        assert_eq!(
            unavailable.warnings(&[Feature::CpuLimit, Feature::MemoryLimit, Feature::ProcessLimit]),
            ["ff: warning: unavailable on this node: memory-limit, cpu-limit: no cgroups"]
        );
        let names = unavailable.by_name();
        assert_eq!(Vec::from_iter(names.keys()), ["containers", "cpu-limit", "memory-limit"]);
    }
}
