//! Tests of authentication and the web UI over gRPC and HTTP, against a running scheduler.

use crate::actor::{Command, Session};
use crate::auth::{Role, may, rpcs};
use crate::convert;
use crate::{Certificate, Page, Policy, Running, SchedulerConfig, serve};
use firefly_control::{AddToken, Sender};
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_types::{ClusterSecret, JobId, NodeId};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use scheduler_core::{Event, JobSpec};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

type Client = SchedulerClient<InterceptedService<Channel, AddToken>>;

const SESSION: &str = "Firefly-Session";

struct Bench {
    secret: ClusterSecret,
    running: Running,
    page: Page,
    stop: CancellationToken,
}

impl Bench {
    async fn start(dir: &Path, policy: Policy) -> Self {
        let secret = ClusterSecret::from_bytes([7; 32]);
        let (any, stop) = ("127.0.0.1:0".parse().unwrap(), CancellationToken::new());
        let page = Page::open(None, any, Certificate::Own(dir.join("page.pem")), stop.clone()).await.unwrap();
        let mut config = SchedulerConfig::new(any, dir.into(), secret.clone());
        (config.policy, config.page) = (policy, Some(page.clone()));
        let health = wire::GetHealthReply { damaged_files: vec!["/ann/secret".into()], ..Default::default() };
        config.health = Some(crate::HealthSource(std::sync::Arc::new(move |_| Some(health.clone()))));
        let running = serve(config, stop.clone()).await.unwrap();
        Self { secret, running, page, stop }
    }

    async fn end(self) {
        self.stop.cancel();
        self.running.wait().await;
    }

    fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.running.addr)).unwrap().connect_lazy()
    }

    fn member(&self) -> Client {
        SchedulerClient::with_interceptor(self.channel(), AddToken::member(&self.secret))
    }

    fn person(&self, token: &str) -> Client {
        SchedulerClient::with_interceptor(self.channel(), AddToken::person(token).unwrap())
    }

    async fn token(&self, user: &str, role: Role) -> (u32, String) {
        let request = wire::CreateTokenRequest {
            user: user.into(),
            role: role.to_wire().into(),
            lasts_ms: 3_600_000,
            runs_as: Some(wire::RunsAs { uid: 1001, gid: 1002 }),
        };
        let made = self.member().create_token(request).await.unwrap().into_inner();
        (made.token.unwrap().id, made.secret)
    }

    /// Sends a request as a browser would. Returns the status, headers and body.
    async fn http(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, String, Value) {
        let host = self.page.address()["http://".len()..].to_owned();
        let mut stream = TcpStream::connect(&host).await.unwrap();
        let mut request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n");
        for (name, value) in headers {
            request += &format!("{name}: {value}\r\n");
        }
        request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, head.to_lowercase(), serde_json::from_str(body).unwrap_or_default())
    }

    /// Logs in, and returns the session token.
    async fn log_in(&self, token: &str) -> String {
        let (status, head, body) = self.post("/api/session", "", &format!("{{\"token\":\"{token}\"}}")).await;
        assert_eq!(status, 200, "{head}");
        assert!(!head.contains("set-cookie"), "a cookie would reach the host's other ports: {head}");
        body["session"].as_str().unwrap().to_owned()
    }

    async fn post(&self, path: &str, session: &str, body: &str) -> (u16, String, Value) {
        self.http("POST", path, &[("Origin", &self.page.address()), (SESSION, session)], body).await
    }

    async fn get(&self, path: &str, session: &str) -> (u16, Value) {
        let (status, _, body) = self.http("GET", path, &[(SESSION, session)], "").await;
        (status, body)
    }
}

fn job(name: &str, user: &str) -> wire::JobSpec {
    wire::JobSpec {
        name: name.into(),
        user: user.into(),
        command: vec!["true".into()],
        nodes: 1,
        ranks_per_node: 1,
        ..Default::default()
    }
}

async fn submit(client: &mut Client, spec: wire::JobSpec, key: &str) -> u64 {
    let request = wire::SubmitRequest { spec: Some(spec), idempotency_key: key.into() };
    client.submit(request).await.unwrap().into_inner().job_id
}

fn by_id(job: u64) -> wire::GetJobRequest {
    wire::GetJobRequest { job: job.to_string() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_holds_one_job_of_her_own_array_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let (_, token) = bench.token("olga", Role::Operator).await;
    let own = submit(&mut bench.person(&token), wire::JobSpec { array: 3, ..job("sweep", "") }, "").await;
    submit(&mut bench.member(), wire::JobSpec { array: 3, ..job("sweep", "bob") }, "").await;
    let session = bench.log_in(&token).await;
    assert_eq!(bench.post("/api/jobs/sweep%5B1%5D/hold", &session, "{}").await.0, 200);
    let (_, queue) = bench.get("/api/queue", &session).await;
    let row = &queue["others"][0];
    assert_eq!((&row["job"], &row["state"]), (&format!("j{own}[1]").into(), &"held".into()), "{queue}");
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_has_the_limits_of_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy { max_streams_per_user: 1, ..Policy::default() }).await;
    let [(_, ann), (_, bob)] = [bench.token("ann", Role::User).await, bench.token("bob", Role::User).await];
    let (session, mut readers) = (bench.log_in(&ann).await, Vec::new());
    for token in [&ann, &bob] {
        let job = submit(&mut bench.person(token), job("train", ""), "").await.to_string();
        let follow = wire::LogsRequest { job, follow: true, ..Default::default() };
        readers.push(bench.person(token).logs(follow).await.expect("each user has their own limit"));
    }
    let (_, refusal) = bench.get("/api/jobs/j1/output", &session).await;
    assert!(refusal["error"].as_str().unwrap().contains("`max_streams_per_user`"), "{refusal}");
    let long = "x".repeat(10_000);
    assert_eq!(bench.get(&format!("/api/jobs?find={long}"), &session).await.0, 400);
    assert_eq!(bench.post("/api/jobs/j1/stop", &session, &format!("{{\"reason\":\"{long}\"}}")).await.0, 200);
    assert_eq!(bench.member().get_job(by_id(1)).await.unwrap().into_inner().reason.len(), 1_024);
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_enforces_the_permission_table() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    for role in Role::ALL {
        let (_, token) = bench.token("ann", role).await;
        for path in rpcs() {
            let service = InterceptedService::new(bench.channel(), AddToken::person(&token).unwrap());
            let mut client = tonic::client::Grpc::new(service);
            client.ready().await.unwrap();
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            // The request is empty, so an authorised caller gets some other error.
            let asked = client.unary(tonic::Request::new(()), path.parse().unwrap(), codec).await;
            let code = asked.map_or_else(|status| status.code(), |_| Code::Ok);
            assert_eq!(
                code == Code::PermissionDenied,
                may(Some(role), &path).is_some(),
                "{role:?} {path}: {code:?}"
            );
            assert_ne!(code, Code::Unauthenticated, "{path}");
        }
    }
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_belong_to_the_tokens_user_and_revocation_is_immediate() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let (id, token) = bench.token("ann", Role::User).await;
    let (mut member, mut ann) = (bench.member(), bench.person(&token));
    let roots = submit(&mut member, job("train", "root"), "same").await;
    let own = submit(&mut ann, wire::JobSpec { hold: true, ..job("train", "root") }, "same").await;
    assert_ne!(own, roots, "a key is not shared between people");
    let found = ann.get_job(wire::GetJobRequest { job: "train".into() }).await.unwrap().into_inner();
    let spec = found.spec.unwrap();
    assert_eq!((found.job_id, spec.user.as_str(), spec.uid, spec.gid), (own, "ann", 1001, 1002));
    // No call can read or change another user's job.
    let stop = |job: u64| wire::StopJobRequest { job: job.to_string(), reason: "no".into() };
    assert_eq!(ann.stop_job(stop(roots)).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(ann.why_job(by_id(roots)).await.unwrap_err().code(), Code::PermissionDenied);
    let logs = wire::LogsRequest { job: roots.to_string(), ..Default::default() };
    assert_eq!(ann.logs(logs).await.unwrap_err().code(), Code::PermissionDenied);
    let after = vec![wire::Dependency { job: roots.to_string(), ..Default::default() }];
    let request =
        wire::SubmitRequest { spec: Some(wire::JobSpec { after, ..job("x", "") }), ..Default::default() };
    assert_eq!(ann.submit(request).await.unwrap_err().code(), Code::PermissionDenied);
    let listed =
        ann.list_jobs(wire::ListJobsRequest { all: true, ..Default::default() }).await.unwrap().into_inner();
    let visible =
        |job: &wire::Job| (job.job_id, job.redacted, !job.spec.as_ref().unwrap().command.is_empty());
    assert_eq!(
        listed.jobs.iter().map(visible).collect::<Vec<_>>(),
        [(roots, true, false), (own, false, true)]
    );
    let others = wire::AccountsRequest { user: "root".into(), ..Default::default() };
    assert_eq!(ann.accounts(others).await.unwrap_err().code(), Code::PermissionDenied);
    let others = wire::LossesRequest { user: "root".into(), ..Default::default() };
    assert_eq!(ann.losses(others).await.unwrap_err().code(), Code::PermissionDenied);

    let unwanted = submit(&mut ann, job("unwanted", ""), "").await;
    let request = wire::StopJobRequest { job: unwanted.to_string(), reason: String::new() };
    assert_eq!(ann.stop_job(request).await.unwrap().into_inner().reason, "stopped by ann");

    // The token survives a restart, and the audit log records each action.
    bench.end().await;
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let (mut member, mut ann) = (bench.member(), bench.person(&token));
    ann.resume_job(by_id(own)).await.unwrap();
    let request = wire::AuditRequest { about: format!("j{own}"), ..Default::default() };
    let acts = member.audit(request.clone()).await.unwrap().into_inner().acts;
    let entries: Vec<_> =
        acts.iter().map(|act| (act.did.as_str(), act.user.as_str(), act.token, act.from.as_str())).collect();
    assert_eq!(entries, [("resume", "ann", id, "127.0.0.1"), ("submit", "ann", id, "127.0.0.1")]);
    assert_eq!(ann.audit(request).await.unwrap().into_inner().acts.len(), 2);
    let all = ann.audit(wire::AuditRequest::default()).await.unwrap().into_inner().acts;
    assert!(all.iter().all(|act| act.owner == "ann" || act.user == "ann"), "{all:?}");

    // Revoking a token ends its open streams.
    let watch = wire::WatchJobRequest { job: own.to_string(), known_version: 0 };
    let mut watched = ann.watch_job(watch).await.unwrap().into_inner();
    watched.message().await.unwrap();
    member.revoke_token(wire::RevokeTokenRequest { id }).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(30), async {
        loop {
            if let Err(status) = watched.message().await {
                break status;
            }
        }
    });
    assert_eq!(ended.await.unwrap().code(), Code::Unauthenticated);
    assert_eq!(ann.get_job(by_id(own)).await.unwrap_err().message(), "this token was revoked");
    bench.end().await;
    // The token itself is never stored on disk.
    let mut directories = vec![dir.path().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let bytes = std::fs::read(&path).unwrap();
                assert!(
                    !bytes.windows(token.len()).any(|part| part == token.as_bytes()),
                    "{}",
                    path.display()
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_requires_a_login_and_its_own_origin() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    // Only the static files are public.
    let (status, head, _) = bench.http("GET", "/jobs/j1", &[], "").await;
    assert!(
        status == 200 && head.contains("text/html") && head.contains("default-src 'none'; script-src 'self'"),
        "{head}"
    );
    let etag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
    assert_eq!(bench.http("GET", "/page/app.js", &[("If-None-Match", etag)], "").await.0, 304);
    assert_eq!(bench.http("GET", "/page/../Cargo.toml", &[], "").await.0, 404);
    for path in [
        "/api/me",
        "/api/overview",
        "/api/health",
        "/api/jobs",
        "/api/jobs/j1",
        "/api/jobs/j1/output",
        "/api/jobs/j1/output.txt",
        "/api/jobs/j1/metrics",
        "/api/jobs/j1/results",
        "/api/jobs/j1/stacks",
        "/api/queue",
        "/api/nodes",
        "/api/accounts",
        "/api/audit",
    ] {
        for session in ["", "x", "fft_00"] {
            assert_eq!(bench.get(path, session).await.0, 401, "{path}");
        }
    }
    assert_eq!(bench.get("/api/none", "").await.0, 404);

    let (id, token) = bench.token("ann", Role::User).await;
    let session = bench.log_in(&token).await;
    assert!(!session.contains(&token), "the browser keeps a token of its own");
    assert_eq!(bench.get("/api/me", &session).await.1["user"], "ann");
    // A user token is not accepted as a session token, because the two expire separately.
    assert_eq!(bench.get("/api/me", &token).await.0, 401);

    let markup = "<img src=x onerror=alert(1)>";
    let (mut ann, mut member) = (bench.person(&token), bench.member());
    let own = submit(&mut ann, wire::JobSpec { hold: true, ..job(markup, "") }, "").await;
    let others = submit(&mut member, job("secret", "bob"), "").await;
    let (_, list) = bench.get("/api/jobs?find=IMG%20ann", &session).await;
    assert_eq!((&list["jobs"][0]["name"], &list["found"]), (&markup.into(), &1.into()), "{list}");
    let (status, refused) = bench.get(&format!("/api/jobs/j{others}"), &session).await;
    assert!(status == 403 && !refused.to_string().contains("secret"), "{refused}");

    let (_, queue) = bench.get("/api/queue", &session).await;
    let entry = &queue["groups"][0]["jobs"][0][1];
    assert_eq!((&entry["user"], &entry["redacted"]), (&"bob".into(), &true.into()), "{queue}");

    let resume = format!("/api/jobs/j{own}/resume");
    for origin in [vec![], vec![("Origin", "http://evil.example")], vec![("Origin", "null")]] {
        let headers = [&[(SESSION, session.as_str())], &origin[..]].concat();
        assert_eq!(bench.http("POST", &resume, &headers, "{}").await.0, 403, "{origin:?}");
    }
    assert_eq!(bench.post(&resume, "", "{}").await.0, 401);
    assert_eq!(bench.post(&resume, &session, "{}").await.0, 200);
    assert_eq!(bench.post(&resume, &session, "{}").await.0, 409, "it is not held any more");
    assert_eq!(bench.post(&resume, &session, "no JSON").await.0, 400);
    assert_eq!(bench.post("/api/nodes/n1/cordon", &session, "{}").await.0, 403);
    assert_eq!(bench.post(&format!("/api/jobs/j{own}/dance"), &session, "{}").await.0, 404);
    let (_, job) = bench.get(&format!("/api/jobs/j{own}"), &session).await;
    assert!(job["explained"]["lines"].as_array().is_some_and(|lines| !lines.is_empty()), "{job:#}");
    let (status, log) = bench.get(&format!("/api/jobs/j{own}/output"), &session).await;
    assert_eq!((status, &log["from"]), (200, &Value::Null), "{log}");

    // A link from `ff dashboard` works once. Revoking a token ends the sessions opened with it.
    let entry = ann.open_page(wire::OpenPageRequest { enter: true }).await.unwrap().into_inner().entry;
    let entry = entry.strip_prefix("/#").unwrap();
    let stray = bench.person(entry).get_job(by_id(own)).await.unwrap_err();
    assert_eq!(stray.message(), "this token is only valid for the web UI");
    let second = bench.log_in(entry).await;
    assert_eq!(bench.get("/api/me", &second).await.1["role"], "user");
    assert_eq!(bench.post("/api/session", "", &format!("{{\"token\":\"{entry}\"}}")).await.0, 401);
    member.revoke_token(wire::RevokeTokenRequest { id }).await.unwrap();
    assert_eq!((bench.get("/api/me", &second).await.0, bench.get("/api/me", &session).await.0), (401, 401));

    // The cluster secret grants the admin role. Logging out ends the session.
    let entry = member.open_page(wire::OpenPageRequest { enter: true }).await.unwrap().into_inner().entry;
    let admin = bench.log_in(&entry[2..]).await;
    assert_eq!(bench.get("/api/me", &admin).await.1["role"], "admin");
    let own = bench.page.address();
    assert_eq!(bench.http("DELETE", "/api/session", &[("Origin", &own), (SESSION, &admin)], "").await.0, 200);
    assert_eq!(bench.get("/api/me", &admin).await.0, 401);
    // A follower reports that it is not the leader.
    bench.page.show(None);
    let (status, said) = bench.get("/api/me", &admin).await;
    assert!(status == 503 && said["error"].as_str().unwrap().contains("is not the leader"), "{said}");
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_owner_can_run_a_job_again() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let id = submit(&mut bench.member(), job("train", "ann"), "").await;
    for (user, role, code) in
        [("bob", Role::Admin, 403), ("bob", Role::Operator, 403), ("ann", Role::User, 200)]
    {
        let session = bench.log_in(&bench.token(user, role).await.1).await;
        assert_eq!(bench.get(&format!("/api/jobs/j{id}"), &session).await.1["can_rerun"], code == 200);
        let (status, _, body) = bench.post(&format!("/api/jobs/j{id}/again"), &session, "{}").await;
        assert_eq!(status, code, "{role:?}: {body}");
    }
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_jobs_page_has_its_image_ports_and_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let digest = format!("sha256:{}", "a".repeat(64));
    let container = wire::Container { image: "box:1".into(), digest: digest.clone(), ..Default::default() };
    let spec = wire::JobSpec { container: Some(container), ports: vec!["web".into()], ..job("a", "ann") };
    submit(&mut bench.member(), spec, "").await;
    let session = bench.log_in(&bench.token("olga", Role::Operator).await.1).await;
    let (_, shown) = bench.get("/api/jobs/j1", &session).await;
    let facts = ["image", "image_digest", "ports", "attempt"].map(|name| shown[name].clone());
    assert_eq!(Value::from_iter(facts), serde_json::json!(["box:1", digest, ["web"], 0]));
    assert_eq!(bench.get("/api/jobs", &session).await.1["jobs"][0]["image"], "box:1");
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_list_is_filtered_and_sorted_before_it_is_paginated() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let mut member = bench.member();
    for (name, user) in [("b", "ann"), ("c", "bob"), ("a", "ann")] {
        submit(&mut member, job(name, user), "").await;
    }
    member.stop_job(wire::StopJobRequest { job: "c".into(), reason: String::new() }).await.unwrap();
    let session = bench.log_in(&bench.token("ann", Role::Operator).await.1).await;
    for (query, expected) in [
        ("", "ab"),
        ("state=all", "acb"),
        ("state=ended", "c"),
        ("state=failed", ""),
        ("state=all&mine=1", "ab"),
        ("state=all&sort=name", "abc"),
        ("state=all&sort=-name&from=1", "ba"),
        ("state=all&sort=-user&hours=1", "cab"),
        ("state=all&hours=0", ""),
        ("state=all&sort=none&hours=18446744073709551615", "bca"),
    ] {
        let (_, list) = bench.get(&format!("/api/jobs?{query}"), &session).await;
        let names = list["jobs"].as_array().unwrap().iter().map(|job| job["name"].as_str().unwrap());
        assert_eq!(names.collect::<String>(), expected, "{query}");
    }
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_overtake_submissions_and_watchers_do_not_poll() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let actor = bench.page.site().unwrap().actor.clone();
    const CROWD: usize = 2_000;
    for _ in 0..CROWD {
        let spec =
            JobSpec { command: vec!["true".into()], nodes: 1, ranks_per_node: 1, ..JobSpec::default() };
        let (reply, _) = tokio::sync::oneshot::channel();
        let event = Event::Submit { spec, key: String::new() };
        actor.send(Command::Event(event, None, reply)).await.unwrap();
    }
    let there = actor.query(|view| view.core.jobs().count()).await.unwrap();
    assert!(there < CROWD, "it has waited for all of them");
    while actor.query(|view| view.core.jobs().count()).await.unwrap() < CROWD {}
    let mut member = bench.member();
    let watch = wire::WatchJobRequest { job: "j1".into(), known_version: 0 };
    let mut watched = member.watch_job(watch).await.unwrap().into_inner();
    watched.message().await.unwrap();
    let before = *actor.changed.borrow();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let turns = *actor.changed.borrow() - before;
    assert!(turns < 20, "nothing happens but time, and the watcher has looked {turns} times");
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_results_of_an_array_are_fetched_concurrently_as_one_stream() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy { max_streams_per_user: 1, ..Policy::default() }).await;
    let site = bench.page.site().unwrap();
    let session = Session { node: NodeId(1), number: 1, close: CancellationToken::new() };
    let hello =
        wire::AgentHello { node_id: 1, cores: 8, memory_bytes: 1 << 40, slots: 8, ..Default::default() };
    let (info, (orders, mut inbox)) = (convert::info_from(&hello), mpsc::channel(64));
    site.actor
        .send(Command::Attach { session, info, inventory: Vec::new(), last: JobId(0), orders })
        .await
        .unwrap();
    let (_, token) = bench.token("ann", Role::User).await;
    submit(&mut bench.member(), wire::JobSpec { array: 3, ..job("sweep", "ann") }, "").await;
    let mut next_order = async || inbox.recv().await.unwrap().unwrap().order;
    for _ in 0..3 {
        while !matches!(next_order().await, Some(wire::agent_order::Order::Prepare(_))) {}
    }

    // The node replies only when it has all requests, so serial requests would time out.
    let node = async {
        let mut requests = Vec::new();
        while requests.len() < 3 {
            if let Some(wire::agent_order::Order::Trace(order)) = next_order().await {
                requests.push(order.request);
            }
        }
        for request in requests.into_iter().rev() {
            let event = wire::TraceEvent { name: "step 7".into(), ..Default::default() };
            let lanes = vec![wire::TraceLane { name: "steps".into(), pid: 1, events: vec![event] }];
            site.service.traces.answered(wire::RankTrace { request, lanes, ..Default::default() });
        }
    };
    let session = bench.log_in(&token).await;
    let ((_, results), ()) = tokio::join!(bench.get("/api/jobs/sweep/results", &session), node);
    for index in 0..3 {
        assert_eq!(results[index]["job"], format!("j1[{index}]"), "{results}");
        assert_eq!(results[index]["step"], 7, "{results}");
    }
    bench.end().await;
}

/// A fake node that acknowledges every order.
async fn fake_node(
    actor: crate::actor::Handle,
    session: Session,
    mut orders: mpsc::Receiver<Result<wire::AgentOrder, tonic::Status>>,
) {
    use wire::agent_order::Order;
    while let Some(Ok(order)) = orders.recv().await {
        let (job_id, epoch, rank, state) = match order.order {
            Some(Order::Prepare(it)) => (it.job_id, it.epoch, it.rank, "prepared"),
            Some(Order::Start(it)) => (it.job_id, it.epoch, it.rank, "running"),
            Some(Order::Stop(it)) => (it.job_id, it.epoch, it.rank, "exited"),
            _ => continue,
        };
        let report = wire::RankReport {
            job_id,
            epoch,
            rank,
            state: state.into(),
            master_port: 20_000,
            signal: (state == "exited").then_some(15),
            ..Default::default()
        };
        let Some((report, said)) = convert::report_from(report) else { continue };
        if actor.send(Command::Report(session.clone(), report, said)).await.is_err() {
            return;
        }
    }
}

/// Fills the scheduler with nodes, and with jobs of many users.
async fn fill(bench: &Bench, nodes: u32, jobs: u32) {
    let actor = bench.page.site().unwrap().actor.clone();
    for id in 1..=nodes {
        let hello = wire::AgentHello {
            node_id: id,
            host: format!("gpu{id:05}"),
            cores: 128,
            memory_bytes: 1 << 40,
            gpus: 8,
            slots: 8,
            group: if id % 5 == 0 { "h100" } else { "a100" }.into(),
            zone: if id % 2 == 0 { "east" } else { "west" }.into(),
            leaf: format!("l{:03}", id / 128),
            ..Default::default()
        };
        let session = Session { node: NodeId(id), number: id.into(), close: CancellationToken::new() };
        let (orders, inbox) = mpsc::channel(4_096);
        tokio::spawn(fake_node(actor.clone(), session.clone(), inbox));
        let info = convert::info_from(&hello);
        actor
            .send(Command::Attach { session, info, inventory: Vec::new(), last: JobId(0), orders })
            .await
            .unwrap();
    }
    let names = ["pretrain-7b", "eval", "ablation", "finetune", "tokenize", "reward-model", "sweep"];
    let users = ["ann", "bob", "chen", "dara", "eli", "fay", "gus", "hana"];
    let submits = (0..jobs).map(|i| {
        let spec = JobSpec {
            name: format!("{}-{i}", names[i as usize % names.len()]),
            user: users[(i / 3) as usize % users.len()].into(),
            command: vec!["python".into(), "train.py".into()],
            // A few are large.
            nodes: if i % 97 == 5 { 64.min(nodes / 4).max(1) } else { 1 + i % 4 },
            ranks_per_node: 8,
            gpus_per_node: 8,
            exclusive: true,
            group: if i % 6 == 0 { "h100" } else { "a100" }.into(),
            priority: 10,
            suspendable: i % 2 == 0,
            ..JobSpec::default()
        };
        let actor = actor.clone();
        async move { actor.event(Event::Submit { spec, key: String::new() }, None).await.unwrap() }
    });
    // Concurrent submissions share a commit.
    let mut submits: Vec<_> = submits.collect();
    while !submits.is_empty() {
        let next = submits.split_off(submits.len().saturating_sub(2_000));
        futures::future::join_all(next).await;
    }
}

/// Measures each page's first load with 10,000 nodes and 50,000 jobs. For `make page-test`, it
/// writes a login link to the file `FIREFLY_PAGE_LINK` and serves until that file is removed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a minute of work; `make page-test` runs it"]
async fn a_large_site_is_shown_in_small_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let size = |name: &str, usual| std::env::var(name).ok().and_then(|n| n.parse().ok()).unwrap_or(usual);
    let policy = Policy { silent_after_ms: 0, ..Policy::default() };
    let bench = Bench::start(dir.path(), policy).await;
    let began = Instant::now();
    fill(&bench, size("FIREFLY_PAGE_NODES", 10_000), size("FIREFLY_PAGE_JOBS", 50_000)).await;
    println!("filled in {:.1} s", began.elapsed().as_secs_f64());
    let entry = bench.member().open_page(wire::OpenPageRequest { enter: true }).await.unwrap().into_inner();
    let session = bench.log_in(&entry.entry[2..]).await;
    let mut costs = BTreeMap::new();
    for path in [
        "/api/overview",
        "/api/jobs",
        "/api/jobs?find=ann%20eval&state=all",
        "/api/jobs?sort=name&state=all",
        "/api/queue",
        "/api/nodes",
        "/api/accounts",
    ] {
        let began = Instant::now();
        let (status, _, body) = bench.http("GET", path, &[(SESSION, &session)], "").await;
        assert_eq!(status, 200, "{body}");
        costs.insert(path, (began.elapsed(), body.to_string().len()));
    }
    println!("{costs:#?}");
    assert!(costs.values().all(|(_, bytes)| *bytes < 100_000), "half of what the first view may have");
    if let Some(file) = std::env::var_os("FIREFLY_PAGE_LINK") {
        let entry =
            bench.member().open_page(wire::OpenPageRequest { enter: true }).await.unwrap().into_inner();
        std::fs::write(&file, entry.address + &entry.entry).unwrap();
        while Path::new(&file).exists() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    bench.end().await;
}

#[tokio::test]
async fn remote_browsers_are_redirected_to_https() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let routes = super::routes::all(bench.page.clone());
    for (address, is_encrypted, proxy, code) in [
        ("10.0.0.2:5000", false, "", 308),
        ("10.0.0.2:5000", false, "http", 308),
        ("10.0.0.2:5000", false, "https", 200),
        ("10.0.0.2:5000", true, "", 200),
        ("[::ffff:127.0.0.1]:5000", false, "", 200),
    ] {
        let request = axum::http::Request::get("/jobs?mine").header("host", "head:7501");
        let request = request.header("x-forwarded-proto", proxy);
        let mut request = request.body(axum::body::Body::empty()).unwrap();
        request.extensions_mut().insert(Sender { address: address.parse().ok(), is_encrypted });
        let answer = tower::ServiceExt::oneshot(routes.clone(), request).await.unwrap();
        assert_eq!(answer.status(), code, "{address} {is_encrypted} {proxy}");
        let to = answer.headers().get("location").map(|to| to.to_str().unwrap());
        assert_eq!(to, (code == 308).then_some("https://head:7501/jobs?mine"));
    }
    bench.end().await;
}

#[tokio::test]
async fn the_page_speaks_tls_with_its_own_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    let mut known = rustls::RootCertStore::empty();
    known.add(CertificateDer::from_pem_file(dir.path().join("page.pem")).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(firefly_tls::provider());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(known);
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let stream = TcpStream::connect(bench.page.0.at).await.unwrap();
    let mut stream = tls.connect("localhost".try_into().unwrap(), stream).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("<title>"), "{answer}");
    bench.end().await;
}

#[tokio::test]
async fn only_administrators_see_the_paths_of_damaged_files() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::start(dir.path(), Policy::default()).await;
    for role in Role::ALL {
        let (_, token) = bench.token(role.name(), role).await;
        let (_, health) = bench.get("/api/health", &bench.log_in(&token).await).await;
        assert_eq!(health.to_string().contains("/ann/secret"), role == Role::Admin, "{health}");
        let reply = bench.person(&token).get_health(wire::GetHealthRequest {}).await.unwrap();
        assert!(reply.into_inner().damaged_files.is_empty());
    }
    bench.end().await;
}
