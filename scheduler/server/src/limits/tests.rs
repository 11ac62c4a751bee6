//! Tests of the limits: that no field lacks one, and how a running scheduler applies them.

use super::Limited;
use super::fields::{MAX_REASON_BYTES, TABLE};
use super::layer::METHODS;
use crate::{Policy, Running, SchedulerConfig, serve};
use firefly_control::{Authenticated, Link, list_jobs};
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_types::ClusterSecret;
use prost::Message;
use std::collections::BTreeMap;
use tokio_util::sync::CancellationToken;
use tonic::Code;

const CONTRACT: &str = concat!(
    include_str!("../../../../proto/proto/firefly/scheduler.proto"),
    include_str!("../../../../proto/proto/firefly/scheduler_activity.proto"),
);

/// A field of a message in the contract.
struct Field {
    /// The name of its `oneof`, if it is in one.
    name: String,
    kind: String,
    is_list: bool,
}

/// The methods with their request types, and the messages with their fields.
fn parse(contract: &str) -> (BTreeMap<String, String>, BTreeMap<String, Vec<Field>>) {
    let code: Vec<&str> = contract.lines().map(|line| line.split("//").next().unwrap()).collect();
    let code = code.join(" ").replace(['(', ')', '<', '>', ','], " ");
    let (mut methods, mut messages) = (BTreeMap::new(), BTreeMap::<String, Vec<Field>>::new());
    let mut blocks: Vec<Vec<&str>> = Vec::new();
    for statement in code.split_inclusive(['{', '}', ';']) {
        let words: Vec<&str> = statement.trim_end_matches(['{', '}', ';']).split_whitespace().collect();
        match (statement.chars().last(), &words[..], blocks.first().map(Vec::as_slice)) {
            (Some('{'), ..) => blocks.push(words),
            (Some('}'), ..) => drop(blocks.pop()),
            (_, ["rpc", name, "stream", request, ..] | ["rpc", name, request, ..], _) => {
                methods.insert((*name).to_owned(), (*request).to_owned());
            }
            (_, [.., kind, name, "=", _], Some(["message", message])) => {
                let name = blocks.get(1).map_or(name, |oneof| &oneof[1]);
                let is_list = matches!(words[0], "repeated" | "map");
                let field = Field { name: (*name).to_owned(), kind: (*kind).to_owned(), is_list };
                messages.entry((*message).to_owned()).or_default().push(field);
            }
            _ => {}
        }
    }
    (methods, messages)
}

/// Adds the fields of `message` that can grow and have no limit to `missing`. Returns whether it can grow.
fn find_unlimited(message: &str, messages: &BTreeMap<String, Vec<Field>>, missing: &mut Vec<String>) -> bool {
    let limited = TABLE.iter().find(|(name, _)| *name == message).map_or(&[][..], |(_, fields)| fields);
    let mut can_grow = matches!(message, "string" | "bytes");
    for field in messages.get(message).into_iter().flatten() {
        // A job's roles are jobs themselves.
        if field.kind == message || find_unlimited(&field.kind, messages, missing) || field.is_list {
            can_grow = true;
            missing.extend((!limited.contains(&&*field.name)).then(|| format!("{message}.{}", field.name)));
        }
    }
    can_grow
}

fn unlimited(contract: &str) -> Vec<String> {
    let (methods, messages) = parse(contract);
    let mut missing = Vec::new();
    for (method, request) in methods {
        missing.extend((!METHODS.iter().any(|(name, ..)| *name == method)).then_some(method));
        find_unlimited(&request, &messages, &mut missing);
    }
    missing.sort();
    missing.dedup();
    missing
}

#[test]
fn every_string_list_and_map_of_a_request_has_a_limit() {
    assert_eq!(unlimited(CONTRACT), [""; 0], "add these to limits/fields.rs or limits/layer.rs");
    // The control: new fields and methods are found, however deeply they are nested.
    let extended = CONTRACT
        .replace("message Terminal {", "message Terminal { optional string title = 9;")
        .replace(
            "message Stall {",
            "message Stall { repeated uint32 peers = 90; map<uint32, uint32> hops = 91;",
        )
        .replace("service Scheduler {", "service Scheduler { rpc Push(stream Ping) returns (Pong);");
    let found =
        ["InputChunk.terminal", "JobSpec.terminal", "Push", "Stall.hops", "Stall.peers", "Terminal.title"];
    assert_eq!(unlimited(&extended), found);
}

/// The filter decodes and encodes each message, so a wrong type would drop fields.
#[test]
fn each_method_is_filtered_as_its_own_request_type() {
    for (method, request) in parse(CONTRACT).0 {
        assert!(
            include_str!("layer.rs").contains(&format!("(\"{method}\", limited::<wire::{request}>,")),
            "{method}"
        );
    }
}

#[test]
fn text_from_a_job_is_truncated_so_that_its_agent_stays_connected() {
    let long = "€".repeat(100_000);
    let stall = wire::Stall {
        group: long.clone(),
        operation: long.clone(),
        waiting_for: vec![1; 9_999],
        ..Default::default()
    };
    let (detail, saved_path) = (long.clone(), long);
    let rank = wire::RankReport {
        detail,
        saved_path,
        saved_step: Some(3),
        stall: Some(stall),
        ..Default::default()
    };
    let mut hello = wire::AgentHello { running: vec![rank], ..Default::default() };
    hello.limit().unwrap();
    assert!(hello.encoded_len() < 2_000 && hello.running[0].detail.ends_with("€…"));
    assert_eq!(hello.running[0].saved_step, None, "a part of a path is no checkpoint");
}

struct Scheduler {
    client: SchedulerClient<Authenticated>,
    running: Running,
    stop: CancellationToken,
    dir: tempfile::TempDir,
}

impl Scheduler {
    async fn start(policy: Policy) -> Self {
        let (dir, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let secret = ClusterSecret::from_bytes([7; 32]);
        let mut config =
            SchedulerConfig::new("127.0.0.1:0".parse().unwrap(), dir.path().into(), secret.clone());
        (config.policy, config.event_log_bytes) = (policy, 0);
        let running = serve(config, stop.clone()).await.unwrap();
        let client = Link::open(&running.addr.to_string(), &secret).unwrap().scheduler();
        Self { client, running, stop, dir }
    }

    async fn submit(&mut self, spec: wire::JobSpec) -> Result<u64, tonic::Status> {
        let request = wire::SubmitRequest { spec: Some(spec), ..Default::default() };
        Ok(self.client.submit(request).await?.into_inner().job_id)
    }

    async fn end(self) {
        self.stop.cancel();
        drop(self.client);
        self.running.wait().await;
    }
}

fn held(user: &str, array: u32) -> wire::JobSpec {
    let command = vec!["true".into()];
    wire::JobSpec {
        user: user.into(),
        command,
        nodes: 1,
        ranks_per_node: 1,
        hold: true,
        array,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_requests_are_refused_or_truncated_and_the_scheduler_continues() {
    let mut s = Scheduler::start(Policy { max_jobs_per_user: 4, ..Policy::default() }).await;
    for (spec, expected) in [
        (
            wire::JobSpec { only_nodes: vec!["n1".into(); 20_000], ..held("bob", 0) },
            "`spec.only_nodes` has 20000 entries",
        ),
        (wire::JobSpec { without_nodes: vec!["n".repeat(200); 9_000], ..held("bob", 0) }, "limit is 524288"),
        (held("bob", 5), "the limit is 4; stop some, or ask an administrator to raise `max_jobs_per_user`"),
    ] {
        let refusal = s.submit(spec).await.unwrap_err();
        assert!(refusal.message().contains(expected), "{refusal}");
    }
    let job = s.submit(held("bob", 4)).await.unwrap().to_string();
    let label = |number: u32| wire::UpdateJobRequest {
        job: job.clone(),
        labels: [(number.to_string(), "x".repeat(10_000))].into(),
        ..Default::default()
    };
    s.client.update_job(label(1)).await.unwrap();
    assert!(s.client.update_job(label(2)).await.unwrap_err().message().contains("the limit is 16384"));
    // Streamed messages are checked too.
    let chunk = wire::InputChunk { job: job.clone(), data: vec![0; 2 << 20], ..Default::default() };
    let refusal =
        s.client.input(tokio_stream::iter([chunk])).await.unwrap().into_inner().message().await.unwrap_err();
    assert!(refusal.message().contains("`data` has 2097152 bytes"), "{refusal}");
    let stopped =
        s.client.stop_job(wire::StopJobRequest { job, reason: "\u{1}".repeat(3 << 20) }).await.unwrap();
    assert_eq!(stopped.into_inner().reason.len(), MAX_REASON_BYTES);
    s.submit(held("ann", 0)).await.unwrap();
    s.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_limited_by_kind_until_their_clients_leave() {
    let mut s =
        Scheduler::start(Policy { max_streams_per_user: 1, max_sessions_per_user: 1, ..Policy::default() })
            .await;
    let job = s.submit(held("", 0)).await.unwrap().to_string();
    let follow = wire::LogsRequest { job: job.clone(), follow: true, ..Default::default() };
    let watch = wire::WatchJobRequest { job, known_version: 0 };
    let open = (
        s.client.logs(follow.clone()).await.unwrap(),
        s.client.watch_job(watch.clone()).await.unwrap(),
        s.client.relay_steps(tokio_stream::pending()).await.unwrap(),
    );
    for (refusal, setting) in [
        (
            s.client.logs(follow.clone()).await.unwrap_err(),
            "1 log readers; close some, or ask an administrator to raise `max_streams_per_user`",
        ),
        (s.client.watch_job(watch).await.unwrap_err(), "`max_streams_per_user`"),
        (s.client.enter_job(tokio_stream::pending()).await.unwrap_err(), "`max_sessions_per_user`"),
    ] {
        assert!(
            refusal.code() == Code::ResourceExhausted && refusal.message().contains(setting),
            "{refusal}"
        );
    }
    drop(open);
    while let Err(refusal) = s.client.logs(follow.clone()).await {
        assert_eq!(refusal.code(), Code::ResourceExhausted);
    }
    s.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_is_complete_across_pages_and_repeats_no_specification() {
    let mut s = Scheduler::start(Policy::default()).await;
    let large = |array| wire::JobSpec { command: vec!["x".repeat(60_000)], ..held("bob", array) };
    s.submit(held("ann", 0)).await.unwrap();
    for priority in 0..40 {
        s.submit(wire::JobSpec { priority, ..large(0) }).await.unwrap();
    }
    let array = s.submit(large(1_100)).await.unwrap();
    let last = s.submit(held("ann", 2)).await.unwrap();
    let brief = wire::ListJobsRequest { brief: true, ..Default::default() };
    let first = s
        .client
        .list_jobs(wire::ListJobsRequest { page_start: Some(0), ..brief.clone() })
        .await
        .unwrap()
        .into_inner();
    assert!(first.encoded_len() < 3 << 20 && first.next_page_start.is_some());
    let mut seen = Vec::new();
    let visit =
        |job: wire::Job, spec: &std::sync::Arc<wire::JobSpec>| seen.push((job.job_id, spec.user == "ann"));
    firefly_control::visit_jobs(&mut s.client, brief.clone(), visit).await.unwrap();
    assert_eq!(seen, (1..=last + 1).map(|id| (id, id == 1 || id >= last)).collect::<Vec<_>>());
    let ids = |jobs: Vec<wire::Job>| jobs.iter().map(|job| job.job_id).collect::<Vec<_>>();
    let summary = wire::ListJobsRequest { arrays: true, ..brief.clone() };
    let expected: Vec<u64> = (1..=array).chain([last]).collect();
    assert_eq!(ids(list_jobs(&mut s.client, summary.clone(), |_| true).await.unwrap()), expected);
    let some = wire::ListJobsRequest { job_ids: vec![last + 1, 1, last, 1], ..brief.clone() };
    assert_eq!(ids(list_jobs(&mut s.client, some, |_| true).await.unwrap()), [1, last, last + 1]);
    let merged = wire::ListJobsRequest { merge_waiting: true, job_ids: vec![array, last], ..brief.clone() };
    let merged = list_jobs(&mut s.client, merged, |_| true).await.unwrap();
    let indices: Vec<_> = merged.into_iter().map(|job| (job.job_id, job.merged_indices)).collect();
    assert_eq!(indices, [(array, (1..1_100).collect()), (last, vec![1])]);
    // A request without a page gets everything at once, if the reply fits.
    assert_eq!(ids(s.client.list_jobs(summary).await.unwrap().into_inner().jobs), expected);
    assert!(s.client.list_jobs(brief).await.unwrap_err().message().contains("`page_start`"));

    // Jobs of a large array that never started get no log files.
    s.client.stop_job(wire::StopJobRequest { job: array.to_string(), reason: String::new() }).await.unwrap();
    assert_eq!(std::fs::read_dir(s.dir.path().join("logs")).unwrap().count(), 0);
    s.end().await;
}
