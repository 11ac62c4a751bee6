//! Tests of jobs with containers, pins, ports and code snapshots.

use crate::policy_tests::{bench, gang};
use crate::spec::MAX_CONTAINER_BYTES;
use crate::unit_tests::{Bench, exit, spec};
use crate::{After, Container, Core, Dependency, Event, JobSpec, JobState, JobUpdate, NodeInfo, Pin, Policy};
use firefly_types::NodeId;
use std::time::Duration;

#[test]
fn invalid_options_are_refused() {
    let plain = JobSpec { command: vec!["true".into()], nodes: 1, ranks_per_node: 1, ..JobSpec::default() };
    let with_mount = |mount: String| {
        let container = Container { digest: "sha256:0".into(), mounts: vec![mount], ..Container::default() };
        JobSpec { container: Some(Box::new(container)), ..plain.clone() }
    };
    assert_eq!(with_mount("/data".into()).validate(), Ok(()));
    for (spec, expected) in [
        (JobSpec { container: Some(Box::default()), ..plain.clone() }, "no digest"),
        (with_mount("/a\0".into()), "control character"),
        (with_mount("/".repeat(MAX_CONTAINER_BYTES)), "exceed the limit"),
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
fn a_job_gets_its_snapshots_after_its_dependencies_and_starts_only_then() {
    let mut b = Bench::with(Policy::default(), &[8]);
    let first = b.submit_spec(spec(1, 1, 0, 0));
    let (pin, after) =
        (Pin { path: "/d".into(), ..Pin::default() }, vec![Dependency::on(first, After::Success)]);
    let job = b.submit_spec(JobSpec { pins: vec![pin.clone()], after, ..spec(1, 1, 0, 0) });
    let pins = Some(vec![Pin { snapshot: "/d/.snapshots/s".into(), ..pin }]);
    let update = Event::Update { job, update: Box::new(JobUpdate { pins, ..JobUpdate::default() }) };
    b.step(update.clone());
    assert_eq!(
        (b.core.due_pins(b.now).count(), b.core.job(job).unwrap().spec.pins[0].is_taken()),
        (0, false)
    );
    b.run(first);
    b.say(first, 0, exit(0));
    assert_eq!(b.state(job), JobState::Pending);
    let restored = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
    assert_eq!(Vec::from_iter(restored.due_pins(b.now).map(|job| job.id)), [job]);
    b.step(update);
    assert_eq!((b.state(job), b.core.due_pins(b.now).count()), (JobState::Starting, 0));
}

#[test]
fn only_requeuing_an_ended_job_accepts_new_code() {
    let mut b = Bench::with(Policy::default(), &[8]);
    let job = b.submit_spec(spec(1, 1, 0, 0));
    let since = |b: &Bench| b.core.job(job).unwrap().code_in_use_since_ms();
    let requeue = || Event::Requeue { job, reason: String::new(), hold: false };
    let await_start = |b: &mut Bench| {
        (0..5).for_each(|_| drop(b.pass(Duration::from_secs(1), &[1])));
        assert_eq!(b.state(job), JobState::Starting);
    };
    let started = b.now.unix_ms;
    assert_eq!(since(&b), None);
    b.run(job);
    b.step(requeue());
    b.say(job, 0, exit(143));
    await_start(&mut b);
    assert_eq!(since(&b), Some(started));
    b.run(job);
    b.say(job, 0, exit(126));
    b.step(requeue());
    await_start(&mut b);
    assert_eq!(since(&b), None);
}
