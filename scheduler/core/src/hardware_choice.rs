//! The choice among a group's hardware: one GPU model for all ranks of a job, and the refusal of what no node has.

use crate::hardware::GpuModels;
use crate::node::Node;
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::{Core, planted};
use crate::text::counted;
use std::collections::{BTreeMap, BTreeSet};

impl JobSpec {
    pub(crate) fn gpu_models(&self) -> GpuModels {
        if self.largest() == 1 || self.gpus_per_node + self.gpu_share == 0 || self.hardware.is_mixed {
            GpuModels::Any
        } else if self.slurm || !self.only_nodes.is_empty() {
            // Slurm mixes models without being asked, and a list of nodes is a choice of them.
            GpuModels::OneIfPossible
        } else {
            GpuModels::One
        }
    }
}

impl Core {
    /// Whether a submitted job shares its nodes, if it has several. One that names no GPU count gets all GPUs of its
    /// nodes, and so keeps them to itself.
    pub fn shares_nodes(&self, spec: &JobSpec) -> bool {
        let lacks_gpus = |group: &str| {
            self.census.nodes(group) > 0 && self.census.kinds(group).all(|(has, _)| has.gpus == 0)
        };
        let names_gpus = spec.is_shared || spec.gpus_per_node + spec.gpu_share > 0;
        spec.largest() > 1
            && !spec.exclusive
            && !spec.validates
            && (names_gpus || spec.group.split(',').all(lacks_gpus))
    }

    /// The nodes of a job's group that are large enough for it, whether or not they are in service.
    pub(crate) fn large_nodes<'a>(&'a self, spec: &'a JobSpec) -> impl Iterator<Item = &'a Node> {
        self.nodes.values().filter(|node| {
            node.record.info.group == spec.group && spec.request().fits(&node.record.info.amount())
        })
    }

    /// The GPU models of which a job must get a single one, each with its number of nodes. That with the least memory is
    /// first, so that the others stay free for jobs that need them. Empty: there is no such choice.
    pub(crate) fn gpu_choices<'a>(&'a self, spec: &'a JobSpec) -> Vec<(&'a str, u32)> {
        if spec.gpu_models() == GpuModels::Any
            || !self.census.has_several_gpu_models(&spec.group)
            || planted!(self, GpuModelsMixed)
        {
            return Vec::new();
        }
        let mut models = BTreeMap::new();
        for info in self.large_nodes(spec).filter(|node| spec.wants(node)).map(|node| &node.record.info) {
            models.entry(info.gpu_type.as_str()).or_insert((info.gpu_memory_bytes, 0)).1 += 1;
        }
        let mut models = Vec::from_iter(models);
        models.retain(|(_, (_, nodes))| *nodes >= spec.nodes || spec.gpu_models() == GpuModels::One);
        models.sort_by_key(|(_, (memory_bytes, _))| *memory_bytes);
        models.into_iter().map(|(model, (_, nodes))| (model, nodes)).collect()
    }

    /// Refuses hardware that too few nodes of the group have. While the cluster `grows`, one node is enough.
    pub(crate) fn has_hardware(&self, spec: &JobSpec, grows: bool) -> Result<(), Refusal> {
        let required = if grows { 1 } else { spec.nodes as usize };
        let infos = || self.large_nodes(spec).map(|node| &node.record.info);
        let refuse = |what: String, advice: &str| {
            let group = self.nodes.values().map(|n| &n.record.info).filter(|info| info.group == spec.group);
            let known = group.flat_map(|info| info.labels.iter().chain([&info.gpu_type]));
            let known = BTreeSet::from_iter(known.map(String::as_str).filter(|name| !name.is_empty()));
            let known = if known.is_empty() { "none".into() } else { Vec::from_iter(known).join(", ") };
            Err(Refusal::NoSuchNode(format!(
                "the job requests {} with {what}, but its group has too few with that and the requested resources; \
                 {advice} (GPU models and labels in this group: {known})",
                counted(spec.nodes, "node")
            )))
        };
        if spec.hardware.selects_nodes() {
            let missing = Vec::from_iter(infos().map(|info| spec.hardware.missing_on(info)));
            if missing.iter().filter(|missing| missing.is_none()).count() < required {
                let what = Vec::from_iter(BTreeSet::from_iter(missing.into_iter().flatten())).join(" and ");
                let what = if what.is_empty() { "this hardware".into() } else { what };
                return refuse(what, "change the request, or choose another group");
            }
        }
        let choices = Vec::from_iter(self.gpu_choices(spec).into_iter().map(|(_, nodes)| nodes));
        if !grows && choices.iter().sum::<u32>() >= spec.nodes && choices.iter().all(|n| *n < spec.nodes) {
            return refuse("one GPU model".into(), "request fewer nodes, or allow a mix with --mixed-gpus");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_tests::{bench, firm};
    use crate::unit_tests::Bench;
    use crate::{Event, JobState, NodeInfo, Policy};
    use firefly_types::NodeId;

    /// Odd nodes have InfiniBand.
    fn lab(models: &[&str]) -> Bench {
        let mut b = bench(models.len() as u32, Policy::default());
        for (id, model) in (1..).zip(models) {
            let gib = if model.contains("H100") { 80 } else { 24 };
            let known = b.core.node(NodeId(id)).unwrap().record.info.clone();
            let labels = Vec::from_iter((id % 2 == 1).then(|| "IB".to_owned()));
            let info = NodeInfo { gpu_type: (*model).into(), gpu_memory_bytes: gib << 30, labels, ..known };
            b.step(Event::Hello { node: NodeId(id), info, inventory: Vec::new() });
        }
        b
    }

    fn job(nodes: u32, hardware: &str) -> JobSpec {
        JobSpec {
            hardware: hardware.to_owned().into(),
            gpus_per_node: 1,
            exclusive: true,
            ..firm(nodes, "ann", 0)
        }
    }

    #[test]
    fn a_job_gets_only_nodes_with_its_hardware() {
        let [small, large] = [24_u64, 80].map(|gib| format!("gpumem:{}", gib << 30));
        for (hardware, expected) in [
            ("h100", vec![2, 3]),
            ("l4|a10", vec![1, 4]),
            (small.as_str(), vec![1, 2, 3, 4]),
            (large.as_str(), vec![2, 3]),
            ("(ib)", vec![1, 3]),
            ("(ib)&(h100|a10)", vec![3]),
        ] {
            let mut b = lab(&["NVIDIA L4", "NVIDIA H100", "NVIDIA H100", "NVIDIA A10"]);
            let jobs = [(); 4].map(|()| b.submit_spec(job(1, hardware)));
            let used = BTreeSet::from_iter(jobs.iter().flat_map(|id| b.nodes_of(*id)));
            assert_eq!(Vec::from_iter(used), expected, "{hardware}");
        }
    }

    #[test]
    fn a_gang_waits_for_one_model_unless_it_allows_a_mix() {
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4", "NVIDIA H100"]);
        let first = b.submit_spec(job(2, ""));
        assert_eq!(b.nodes_of(first), [1, 3]);
        b.run(first);
        b.end(first, 0);
        let blocker = b.submit_spec(job(1, "h100"));
        b.run(blocker);
        let waiting = b.submit_spec(job(2, ""));
        assert_eq!(b.state(waiting), JobState::Pending);
        let why = b.core.why(waiting, b.now).join("\n");
        assert!(why.contains("--mixed-gpus") && why.contains("it has only 0 GPUs free"), "{why}");
        let mixed = b.submit_spec(JobSpec { priority: 1, ..job(2, "mixed-gpus") });
        assert!(b.nodes_of(mixed).contains(&2));
    }

    #[test]
    fn a_gang_does_not_replace_a_node_that_is_out_of_service_with_another_model() {
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4", "NVIDIA H100"]);
        b.step(Event::Cordon { node: NodeId(1), cordon: true, reason: "fan".into() });
        let (gang, behind) = (b.submit_spec(job(2, "")), b.submit_spec(job(1, "h100")));
        assert_eq!([b.state(gang), b.state(behind)], [JobState::Pending, JobState::Starting]);
        assert!(b.core.why(gang, b.now).join("\n").contains("it needs 1 more"));
    }

    #[test]
    fn only_a_slurm_job_mixes_models_if_none_has_enough_nodes() {
        // The cluster has just started, so more nodes may come, and no job is refused.
        let mut b = lab(&["NVIDIA H100", "NVIDIA L4"]);
        let jobs = [false, true].map(|slurm| b.submit_spec(JobSpec { slurm, ..job(2, "") }));
        assert_eq!(jobs.map(|id| b.state(id)), [JobState::Pending, JobState::Starting]);
    }

    #[test]
    fn an_elastic_job_takes_the_model_with_the_most_free_nodes() {
        let mut b = lab(&["NVIDIA L4", "NVIDIA H100", "NVIDIA H100"]);
        let elastic = b.submit_spec(JobSpec { most_nodes: 3, ..job(1, "") });
        b.wait(600);
        assert_eq!(b.nodes_of(elastic), [2, 3]);
    }

    #[test]
    fn a_refusal_names_what_is_missing() {
        let b = lab(&["NVIDIA L4", "NVIDIA H100"]);
        let refusal =
            |spec| b.core.has_hardware(&spec, false).err().map(|e| e.to_string()).unwrap_or_default();
        for (spec, expected) in [
            (job(1, "b200"), "the GPU type b200"),
            (job(1, "(nvme)"), "IB, NVIDIA H100, NVIDIA L4"),
            (job(2, "gpumem:42949672960"), "of memory on each GPU"),
            (job(2, ""), "--mixed-gpus"),
        ] {
            assert!(refusal(spec.clone()).contains(expected), "{}", refusal(spec));
        }
        assert_eq!(refusal(job(2, "mixed-gpus")) + &refusal(JobSpec { slurm: true, ..job(2, "") }), "");
    }
}
