//! The options of a job that only some nodes support: images, entrypoints, ports, idle timeouts, code snapshots and pins.
//!
//! An agent ignores fields that it does not know, so such a job must never be placed on a node that lacks them.

use crate::event::Refusal;
use crate::node::NodeInfo;
use crate::spec::JobSpec;
use firefly_types::text::is_invisible;
use serde::{Deserialize, Serialize};

const MAX_PORTS: usize = 16;
const MAX_PINS: usize = 16;
const MAX_PORT_NAME_BYTES: usize = 32;
/// The size limit of a container's options and the code snapshot's path together.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// The container of a job. `Container` in `scheduler.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    pub image: String,
    pub digest: String,
    pub mounts: Vec<String>,
    pub workdir: String,
    pub keep_env: Vec<String>,
    pub read_only: bool,
    pub mount_home: bool,
    pub name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub entrypoint: bool,
}

/// A directory that a job reads from a snapshot. `Pin` in `scheduler.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pin {
    pub path: String,
    pub snapshot: String,
    pub snapshot_id: u64,
    pub inode: u64,
}

/// What a job requires of its nodes' agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Features {
    images: bool,
    entrypoint: bool,
    sessions: bool,
    pins: bool,
}

impl Features {
    pub(crate) fn of(spec: &JobSpec) -> Self {
        let sessions = !spec.ports.is_empty() || spec.idle_timeout_ms > 0 || !spec.snapshot.is_empty();
        let entrypoint = spec.container.as_ref().is_some_and(|container| container.entrypoint);
        Self { images: spec.container.is_some(), entrypoint, sessions, pins: !spec.pins.is_empty() }
    }

    /// Whether some nodes may be unsuitable.
    pub(crate) fn any(self) -> bool {
        self != Self::default()
    }

    /// What a node lacks, if anything.
    pub(crate) fn missing_on(self, node: &NodeInfo) -> Option<&'static str> {
        if self.images && !node.can_run_images {
            Some("images require an agent of release 0.3.0 that runs as root, crun or runc, and mkfs.ext4")
        } else if self.entrypoint && !node.has_entrypoints {
            Some("an image's entrypoint requires an agent of release 0.4.0")
        } else if self.pins && !node.has_pins {
            Some("--pin requires an agent of release 0.4.0")
        } else if self.sessions && !node.has_sessions {
            Some("ports, idle timeouts and code snapshots require an agent of release 0.3.0")
        } else {
            None
        }
    }
}

pub(crate) fn validate(spec: &JobSpec) -> Result<(), Refusal> {
    let refuse = |what: String| Err(Refusal::Invalid(what));
    let is_path = |path: &str| {
        path.starts_with('/')
            && !path.chars().any(is_invisible)
            && !path.split('/').any(|name| matches!(name, "." | ".."))
    };
    let is_valid = |pin: &Pin| is_path(&pin.path) && (pin.snapshot.is_empty() || is_path(&pin.snapshot));
    if spec.pins.len() > MAX_PINS || !spec.pins.iter().all(is_valid) {
        // `ff` of 0.5.0 submits a job with pins only if a trial request is refused with the first two words.
        return refuse(format!(
            "invalid pins: give at most {MAX_PINS} paths on fs3, without '.', '..' or control characters"
        ));
    }
    let mut texts = vec![&spec.snapshot];
    if let Some(container) = &spec.container {
        if container.digest.is_empty() {
            // `ff` of 0.5.0 submits a job with an entrypoint only if a trial request is refused with this addition.
            let effect = if container.entrypoint { ", so its entrypoint is unknown" } else { "" };
            return refuse(format!("the job's image has no digest{effect}: submit it with `ff run --image`"));
        }
        texts.extend([&container.image, &container.digest, &container.workdir, &container.name]);
        texts.extend(container.mounts.iter().chain(&container.keep_env));
    }
    if texts.iter().map(|text| text.len() + 1).sum::<usize>() > MAX_TEXT_BYTES {
        return refuse(format!("the container's options exceed the limit of {MAX_TEXT_BYTES} bytes"));
    }
    if let Some(text) = texts.iter().find(|text| text.chars().any(is_invisible)) {
        return refuse(format!("{text:?} contains a control character: remove it"));
    }
    if spec.snapshot.starts_with('/') || spec.snapshot.contains("..") {
        return refuse(format!(
            "invalid code snapshot {:?}: take one with `ff run --snapshot`",
            spec.snapshot
        ));
    }
    let is_name = |name: &String| {
        name.len() <= MAX_PORT_NAME_BYTES
            && name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
    };
    if spec.ports.len() > MAX_PORTS || !spec.ports.iter().all(is_name) {
        return refuse(format!(
            "invalid ports: give at most {MAX_PORTS} names such as `jupyter`, each of at most {MAX_PORT_NAME_BYTES} \
             lower-case letters, digits and underscores"
        ));
    }
    if spec.idle_timeout_ms > 0 && (spec.largest() > 1 || spec.ranks_per_node > 1 || spec.max_restarts > 0) {
        return refuse("an idle timeout requires a job with one rank and no --max-restarts".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_tests::{bench, gang};
    use crate::unit_tests::Bench;
    use crate::{Event, Policy};
    use firefly_types::NodeId;

    #[test]
    fn invalid_options_are_refused() {
        let plain =
            JobSpec { command: vec!["true".into()], nodes: 1, ranks_per_node: 1, ..JobSpec::default() };
        let with_mount = |mount: String| {
            let container =
                Container { digest: "sha256:0".into(), mounts: vec![mount], ..Container::default() };
            JobSpec { container: Some(Box::new(container)), ..plain.clone() }
        };
        assert_eq!(with_mount("/data".into()).validate(), Ok(()));
        for (spec, expected) in [
            (JobSpec { container: Some(Box::default()), ..plain.clone() }, "no digest"),
            (with_mount("/a\0".into()), "control character"),
            (with_mount("/".repeat(MAX_TEXT_BYTES)), "exceed the limit"),
            (JobSpec { ports: vec!["8888".into()], ..plain.clone() }, "invalid ports"),
            (JobSpec { ports: vec!["a=b".into()], ..plain.clone() }, "invalid ports"),
            (JobSpec { snapshot: "/root".into(), ..plain.clone() }, "invalid code snapshot"),
            (JobSpec { pins: vec![Pin::default()], ..plain.clone() }, "invalid pins"),
            (
                JobSpec { pins: vec![Pin { path: "/a/../b".into(), ..Pin::default() }], ..plain.clone() },
                "invalid pins",
            ),
            (JobSpec { idle_timeout_ms: 1, nodes: 2, ..plain.clone() }, "one rank"),
        ] {
            let error = spec.validate().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_job_with_an_image_waits_for_a_node_that_can_run_it_and_says_so() {
        let mut b = bench(2, Policy::default());
        let set_runtime = |b: &mut Bench, can_run_images| {
            let info = NodeInfo { can_run_images, ..b.core.node(NodeId(2)).unwrap().record.info.clone() };
            b.step(Event::Hello { node: NodeId(2), info, inventory: Vec::new() });
        };
        let container = Some(Box::new(Container { digest: "sha256:0".into(), ..Container::default() }));
        let spec = JobSpec { container, hold: true, ..gang(1, "a", 0) };
        assert!(b.core.check_submission(&spec, b.now).unwrap_err().to_string().contains("crun"));
        set_runtime(&mut b, true);
        let job = b.submit_spec(spec);
        set_runtime(&mut b, false);
        b.step(Event::Resume { job });
        let why = b.core.explain(job, b.now).unwrap();
        assert_eq!((why.binding, why.change), (crate::Binding::TooFewNodes, crate::Change::MoreNodes(1)));
        set_runtime(&mut b, true);
        assert_eq!(b.core.job(job).unwrap().attempt().unwrap().seats[0].node, NodeId(2));
    }

    #[test]
    fn a_job_with_a_pin_avoids_agents_that_would_ignore_it() {
        let mut b = bench(2, Policy::default());
        let spec = JobSpec { pins: vec![Pin { path: "/data".into(), ..Pin::default() }], ..gang(1, "a", 0) };
        assert!(b.core.check_submission(&spec, b.now).unwrap_err().to_string().contains("0.4.0"));
        let info = NodeInfo { has_pins: true, ..b.core.node(NodeId(2)).unwrap().record.info.clone() };
        b.step(Event::Hello { node: NodeId(2), info, inventory: Vec::new() });
        let job = b.submit_spec(spec);
        assert_eq!(b.core.job(job).unwrap().attempt().unwrap().seats[0].node, NodeId(2));
    }

    #[test]
    fn a_job_with_an_entrypoint_avoids_agents_that_would_ignore_it() {
        let mut b = bench(2, Policy::default());
        let upgrade = |b: &mut Bench, node, has_entrypoints| {
            let old = b.core.node(node).unwrap().record.info.clone();
            let info = NodeInfo { can_run_images: true, has_entrypoints, ..old };
            b.step(Event::Hello { node, info, inventory: Vec::new() });
        };
        let container = Container { digest: "sha256:0".into(), entrypoint: true, ..Container::default() };
        let spec = JobSpec { container: Some(Box::new(container)), ..gang(1, "a", 0) };
        upgrade(&mut b, NodeId(1), false);
        upgrade(&mut b, NodeId(2), false);
        assert!(b.core.check_submission(&spec, b.now).unwrap_err().to_string().contains("0.4.0"));
        upgrade(&mut b, NodeId(2), true);
        let job = b.submit_spec(spec);
        assert_eq!(b.core.job(job).unwrap().attempt().unwrap().seats[0].node, NodeId(2));
    }
}
