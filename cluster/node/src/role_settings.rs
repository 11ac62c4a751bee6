//! The settings in a node's configuration that belong to the cluster, and not to a machine.

use crate::config::NodeConfig;
use anyhow::{Context as _, Result};
use fs3_meta::MetaSettings;
use scheduler_server::Policy;
use serde::{Deserialize, Serialize};

/// The settings that a recovery carries over to new machines.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RoleSettings {
    pub meta: MetaSettings,
    #[serde(serialize_with = "crate::config::serialize_changed_values")]
    pub policy: Policy,
}

impl RoleSettings {
    /// Parses `role_settings` of `cluster.toml`.
    pub fn parse(text: &str) -> Result<Self> {
        firefly_types::migrate::configuration(text)
            .context("cannot read `role_settings`: install the release that wrote them")
    }

    /// Replaces the settings of the node's roles. The size of the unnamed node group stays that of the new cluster.
    pub fn apply(&self, config: &mut NodeConfig) {
        if let Some(meta) = &mut config.meta {
            meta.settings = MetaSettings { advertise: meta.settings.advertise.take(), ..self.meta.clone() };
        }
        if let Some(scheduler) = &mut config.scheduler {
            let unnamed = scheduler.policy.groups.remove_entry("");
            scheduler.policy = self.policy.clone();
            scheduler.policy.groups.remove("");
            scheduler.policy.groups.extend(unnamed);
        }
    }
}
