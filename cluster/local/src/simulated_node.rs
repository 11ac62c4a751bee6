//! The nodes of `ff up --node`, which have their own names and simulated GPUs.

use crate::cluster::LocalCluster;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_node::{NodeConfig, Simulation};
use firefly_types::NodeId;
use std::str::FromStr;

/// The scheduler assigns GPUs with a 64-bit mask.
const MAX_GPUS: u32 = 64;

/// One node, written as `NAME[,KEY=VALUE]...`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SimulatedNode {
    simulation: Simulation,
    group: String,
    labels: Vec<String>,
}

impl FromStr for SimulatedNode {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.split(',');
        let name = parts.next().unwrap_or_default();
        ensure!(
            name.starts_with(|first: char| first.is_ascii_alphabetic())
                && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-')
                && name.parse::<NodeId>().is_err(),
            "{name:?} is not a host name, or looks like a node ID; start with a name such as gpu1"
        );
        let mut node = Self::default();
        node.simulation.name = name.into();
        let mut gpus = None;
        for part in parts {
            match part.split_once('=').filter(|(_, value)| !value.is_empty()) {
                Some(("gpus", count)) => {
                    let count = count.parse().ok().filter(|count| *count <= MAX_GPUS);
                    gpus = Some(count.with_context(|| format!("gpus must be a number up to {MAX_GPUS}"))?);
                }
                Some(("gpu-type", model)) => node.simulation.gpu_type = model.into(),
                Some(("gpu-memory", size)) => node.simulation.gpu_memory = size.parse()?,
                Some(("group", group)) => node.group = group.into(),
                Some(("label", label)) => node.labels.push(label.into()),
                _ => bail!(
                    "cannot use {part:?}; write gpus=, gpu-type=, gpu-memory=, group= or label= and a value"
                ),
            }
        }
        let describes_gpu = node.simulation != Simulation { name: name.into(), ..Simulation::default() };
        node.simulation.gpus = gpus.unwrap_or(describes_gpu.into());
        Ok(node)
    }
}

impl SimulatedNode {
    /// Refuses a repeated name, because commands could not tell those nodes apart.
    pub fn check_names(nodes: &[Self]) -> Result<()> {
        let mut names = std::collections::BTreeSet::new();
        match nodes.iter().map(|node| &node.simulation.name).find(|name| !names.insert(*name)) {
            Some(name) => bail!("cannot create two nodes named {name}: give each --node its own name"),
            None => Ok(()),
        }
    }
}

impl LocalCluster {
    /// Makes the first agents act as these nodes, from their next start.
    pub fn simulate(&self, nodes: &[SimulatedNode]) -> Result<()> {
        for (id, node) in (1..).zip(nodes) {
            let name = format!("agent-{id}");
            let mut config = self.configuration(&name)?;
            let agent = config.agent.as_mut().with_context(|| format!("{name} has no [agent] section"))?;
            agent.simulation = Some(node.simulation.clone());
            (agent.group, agent.labels) = (node.group.clone(), node.labels.clone());
            self.write_configuration(&name, &config)?;
        }
        // With each group's size, the scheduler refuses a job that can never run, such as one without a group.
        for name in self.roles()?.into_iter().filter(|_| !nodes.is_empty()) {
            let mut config = self.configuration(&name)?;
            let Some(scheduler) = &mut config.scheduler else { continue };
            let groups = &mut scheduler.policy.groups;
            groups.clear();
            nodes.iter().for_each(|node| groups.entry(node.group.clone()).or_default().nodes += 1);
            self.write_configuration(&name, &config)?;
        }
        Ok(())
    }

    fn write_configuration(&self, name: &str, config: &NodeConfig) -> Result<()> {
        let path = self.config_path(name);
        std::fs::write(&path, toml::to_string_pretty(config)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_gpus_only_if_it_describes_them() {
        let gpus = |text: &str| text.parse::<SimulatedNode>().unwrap().simulation.gpus;
        assert_eq!(["a,label=ib", "a,gpu-type=L4", "a,gpus=8,gpu-type=L4"].map(gpus), [0, 1, 8]);
    }

    #[test]
    fn mistakes_are_refused() {
        for text in ["", "n2", "gpus=2", "a b", "a,gpus=65", "a,gpus", "a,gpu=2", "a,gpu-memory=80"] {
            assert!(text.parse::<SimulatedNode>().is_err(), "{text}");
        }
        let nodes = ["a", "b", "a,gpus=1"].map(|text| text.parse().unwrap());
        assert!(SimulatedNode::check_names(&nodes[..2]).is_ok());
        assert!(SimulatedNode::check_names(&nodes).is_err());
    }
}
