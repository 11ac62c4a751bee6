//! What dies, comes back, and what goes on meanwhile.

use crate::support::{Cluster, PATIENCE, alive, kill, quick, running, script, until};
use firefly_proto::scheduler as wire;
use scheduler_job::variables;
use std::process::{Child, Command, Stdio};
use wire::JobState;

/// A job whose ranks say that they are up, wait for a file and end.
fn waits_for(go: &std::path::Path, nodes: u32) -> wire::JobSpec {
    script(
        nodes,
        1,
        &format!("echo up; until [ -e {} ]; do sleep 0.05; done; echo done by $RANK", go.display()),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_is_killed_costs_nothing() {
    let mut cluster = Cluster::start(quick(), &[1, 1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 2)).await;
    let up = cluster.wait(job, "both ranks run", running).await;
    let pid = up.attempts[0].ranks[1].pid;
    cluster.kill_agent(2);
    assert!(alive(pid), "the rank lives on without its agent");
    cluster.start_agent(2, 1, None);
    cluster.nodes_ready(2).await;
    assert!(alive(pid));
    std::fs::write(&go, "").unwrap();
    let done = cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(done.epoch, 1);
    assert_eq!(done.attempts[0].ranks[1].pid, pid, "the same process");
    let mut lines = cluster.lines(job).await;
    lines.sort();
    assert_eq!(lines, ["0: done by 0", "0: up", "1: done by 1", "1: up"], "each line once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_that_ends_while_its_agent_is_dead_is_reported_by_the_next() {
    let mut cluster = Cluster::start(quick(), &[1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 1)).await;
    let up = cluster.wait(job, "the rank runs", running).await;
    cluster.kill_agent(1);
    std::fs::write(&go, "").unwrap();
    let pid = up.attempts[0].ranks[0].pid;
    until("the rank has ended", async || (!alive(pid)).then_some(())).await;
    cluster.start_agent(1, 1, None);
    cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(cluster.lines(job).await, ["0: up", "0: done by 0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduler_that_is_restarted_adopts_the_job() {
    let mut cluster = Cluster::start(quick(), &[1, 1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 2)).await;
    let up = cluster.wait(job, "both ranks run", running).await;
    cluster.stop_scheduler().await;
    cluster.start_scheduler().await;
    cluster.nodes_ready(2).await;
    assert!(up.attempts[0].ranks.iter().all(|r| alive(r.pid)));
    std::fs::write(&go, "").unwrap();
    let done = cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(done.epoch, 1);
    let mut lines = cluster.lines(job).await;
    lines.sort();
    assert_eq!(lines, ["0: done by 0", "0: up", "1: done by 1", "1: up"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_ends_during_the_schedulers_outage_is_known_afterwards() {
    let mut cluster = Cluster::start(quick(), &[1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 1)).await;
    let up = cluster.wait(job, "the rank runs", running).await;
    cluster.stop_scheduler().await;
    std::fs::write(&go, "").unwrap();
    let pid = up.attempts[0].ranks[0].pid;
    until("the rank has ended", async || (!alive(pid)).then_some(())).await;
    cluster.start_scheduler().await;
    cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(cluster.lines(job).await, ["0: up", "0: done by 0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduler_that_has_lost_its_data_gives_no_jobs_number_again() {
    let mut cluster = Cluster::start(quick(), &[1]).await;
    let first = cluster.submit(script(1, 1, "echo old")).await;
    cluster.wait_state(first, JobState::Succeeded).await;
    cluster.stop_scheduler().await;
    std::fs::remove_dir_all(cluster.dir.path().join("scheduler")).unwrap();
    cluster.start_scheduler().await;
    cluster.nodes_ready(1).await;
    let next = cluster.submit(script(1, 1, "echo new")).await;
    assert!(next > first, "{next} comes after {first}");
    assert_eq!(cluster.lines(next).await, ["0: new"]);
}

/// Not a test by itself: the test below runs this in a process of its own, to kill it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduler_in_a_process_of_its_own() {
    let Ok(dir) = std::env::var("FIREFLY_TEST_SCHEDULER") else { return };
    let dir = std::path::PathBuf::from(dir);
    let secret = firefly_types::ClusterSecret::load(&dir.join("secret")).unwrap();
    let listen = std::env::var("FIREFLY_TEST_LISTEN").unwrap().parse().unwrap();
    let mut config = scheduler_server::SchedulerConfig::new(listen, dir.join("scheduler"), secret);
    config.policy = quick();
    let running = scheduler_server::serve(config, tokio_util::sync::CancellationToken::new()).await.unwrap();
    running.wait().await;
}

fn scheduler_process(cluster: &Cluster) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "outages::scheduler_in_a_process_of_its_own", "--nocapture"])
        .env("FIREFLY_TEST_SCHEDULER", cluster.dir.path())
        .env("FIREFLY_TEST_LISTEN", cluster.addr.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduler_that_is_killed_again_and_again_loses_nothing() {
    let mut cluster = Cluster::start(quick(), &[2, 2]).await;
    cluster.stop_scheduler().await;
    let mut process = scheduler_process(&cluster);
    cluster.nodes_ready(2).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 2)).await;
    let mut keys = Vec::new();
    for round in 0..4 {
        // A submit, and SIGKILL right after its answer: it must be there afterwards.
        let request = wire::SubmitRequest {
            spec: Some(script(1, 1, "echo small")),
            idempotency_key: format!("round {round}"),
        };
        let small = until("the submit is answered", async || {
            Some(cluster.client().await.submit(request.clone()).await.ok()?.into_inner().job_id)
        })
        .await;
        keys.push((request, small));
        process.kill().unwrap();
        process.wait().unwrap();
        process = scheduler_process(&cluster);
    }
    let up = cluster.wait(job, "both ranks run", running).await;
    assert_eq!(up.epoch, 1);
    std::fs::write(&go, "").unwrap();
    assert_eq!(cluster.wait_state(job, JobState::Succeeded).await.epoch, 1);
    for (request, id) in keys {
        let again = cluster.client().await.submit(request).await.unwrap().into_inner().job_id;
        assert_eq!(again, id, "one key, one job");
        assert_eq!(cluster.wait_state(id, JobState::Succeeded).await.epoch, 1);
        assert_eq!(cluster.lines(id).await, ["0: small"]);
    }
    process.kill().unwrap();
    process.wait().unwrap();
}

fn short_leases() -> scheduler_server::Policy {
    scheduler_server::Policy {
        // Three reports of an agent, so that a busy machine does not make a second node look lost.
        silent_after_ms: 1_500,
        agent_lease_ms: 3_000,
        orphan_lease_ms: 5_000,
        orphan_margin_ms: 1_000,
        ..quick()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_gone_loses_its_attempt_and_the_next_waits_for_the_orphan_lease() {
    let mut cluster = Cluster::start(short_leases(), &[1, 1]).await;
    // The second attempt proves that the first one was over before it.
    let mark = cluster.dir.path().join("first");
    let text = format!(
        "if [ $FIREFLY_EPOCH = 1 ]; then echo $$ > {0}.$RANK; exec sleep 1000; fi
         kill -0 $(cat {0}.1) 2>/dev/null && echo twice; echo second",
        mark.display()
    );
    let job = cluster.submit(script(2, 1, &text)).await;
    let up = cluster.wait(job, "both ranks run", running).await;
    cluster.kill_agent(2);
    cluster.start_agent(3, 1, None);
    let lost = cluster.wait(job, "the attempt has ended", |j| j.attempts[0].ended_unix_ms > 0).await;
    assert!(lost.attempts[0].end_reason.contains("n2 has not responded"), "{:?}", lost.attempts[0]);
    let why = cluster.client().await.why_job(wire::GetJobRequest { job: job.to_string() }).await.unwrap();
    let why = why.into_inner().lines.join("\n");
    assert!(why.contains("rank 1 of attempt 1 may still run on n2"), "{why}");
    let done = cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!((done.epoch, done.attempts[1].ranks[1].node_id), (2, 3));
    assert!(!alive(up.attempts[0].ranks[1].pid), "its shim ended it by the orphan lease");
    let lines = cluster.lines(job).await;
    assert!(!lines.iter().any(|l| l.contains("twice")), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_first_attempt_does_not_truncate_the_output_of_the_next() {
    let mut cluster = Cluster::start(short_leases(), &[]).await;
    let [go, output, error] = ["go", "out", "err"].map(|name| cluster.dir.path().join(name));
    cluster.start_agent(1, 1, Some(&go));
    let files = wire::JobSpec {
        output: output.display().to_string(),
        error: error.display().to_string(),
        ..script(1, 1, "echo result")
    };
    let job = cluster.submit(files).await;
    let shim_log = cluster.rank_dir(1, "j1.a1.r0").join("shim.log");
    until("the agent starts the shim", async || shim_log.exists().then_some(())).await;
    // The log is created just before the shim's process.
    let lease = || std::fs::read(cluster.agent_dir(1).join("lease")).ok();
    let before = lease();
    until("the next heartbeat", async || (lease() != before).then_some(())).await;
    cluster.kill_agent(1);
    cluster.start_agent(2, 1, None);
    cluster.wait_state(job, JobState::Succeeded).await;

    // The shim opens this file after the output file.
    std::fs::remove_file(&error).unwrap();
    std::fs::write(&go, "").unwrap();
    until("the old shim has opened its files", async || error.exists().then_some(())).await;
    assert_eq!(std::fs::read_to_string(&output).unwrap(), "result\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shim_that_is_killed_takes_its_rank_along_and_is_named() {
    let cluster = Cluster::start(quick(), &[1]).await;
    let job = cluster.submit(script(1, 1, "sleep 1000 & sleep 1000")).await;
    let up = cluster.wait(job, "the rank runs", running).await;
    let status = std::fs::read_to_string(cluster.rank_dir(1, "j1.a1.r0").join("status.json")).unwrap();
    let shim = status.split_once("\"shim\":{\"pid\":").unwrap().1;
    let shim: u32 = shim[..shim.find(',').unwrap()].parse().unwrap();
    kill(shim);
    let again = cluster.wait(job, "it runs again, although it allows no restart", |job| job.epoch == 2).await;
    let reason = &again.attempts[0].end_reason;
    assert!(reason.contains("rank 0 on n1 ended: its shim was killed"), "{reason}");
    let pid = up.attempts[0].ranks[0].pid;
    until("nothing of the rank is left", async || (!alive(pid)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_of_the_machine_is_no_end_of_the_job() {
    let cluster = Cluster::start(quick(), &[1]).await;
    let ready = cluster.dir.path().join("ready");
    // As a trainer does that saves when it gets SIGTERM.
    let text = format!(
        "[ $FIREFLY_EPOCH = 2 ] && exit; trap 'exit 0' TERM; touch {}; sleep 1000 & wait",
        ready.display()
    );
    let job = cluster.submit(script(1, 1, &text)).await;
    until("the rank runs", async || ready.exists().then_some(())).await;
    let status = std::fs::read_to_string(cluster.rank_dir(1, "j1.a1.r0").join("status.json")).unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let shim = status["shim"]["pid"].to_string();
    assert!(std::process::Command::new("sh").args(["-c", "kill $0", &shim]).status().unwrap().success());
    let done = cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(done.epoch, 2, "{done:?}");
    assert!(done.attempts[0].end_reason.contains("its shim received SIGTERM"), "{done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_that_fails_while_its_machine_is_shut_down_runs_again() {
    let cluster = Cluster::start(quick(), &[1]).await;
    let bin = cluster.dir.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    // The rank writes it: a program that a thread of this test has open for writing cannot be run.
    let text = format!(
        "cd {}; [ $FIREFLY_EPOCH = 1 ] && state=stopping || state=running; \
         printf '#!/bin/sh\\necho %s' $state > systemctl; chmod +x systemctl; exit 3",
        bin.display()
    );
    let job = cluster.submit(script(1, 1, &text)).await;
    let done = cluster.wait_state(job, JobState::Failed).await;
    assert_eq!(done.epoch, 2, "{done:?}");
    assert!(done.attempts[0].end_reason.contains("its machine was being shut down"), "{done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_agent_per_folder() {
    let cluster = Cluster::start(quick(), &[1]).await;
    let config = firefly_agent::AgentConfig::new(
        firefly_types::NodeId(7),
        cluster.addr.to_string(),
        cluster.agent_dir(1),
        cluster.secret.clone(),
    );
    let result = firefly_agent::serve(config, tokio_util::sync::CancellationToken::new()).await;
    let error = result.expect_err("the folder is taken");
    assert_eq!(error.kind(), firefly_types::ErrorKind::Busy);
    let _ = PATIENCE;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_the_machine_is_no_failure_of_the_job() {
    let mut cluster = Cluster::start(quick(), &[1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 1)).await;
    cluster.wait(job, "the rank runs", running).await;
    cluster.kill_agent(1);
    // Nothing is left but files, and they are of another start.
    let dir = cluster.rank_dir(1, &format!("j{job}.a1.r0"));
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let status: serde_json::Value = serde_json::from_str(&read("status.json")).unwrap();
    kill(u32::try_from(status["shim"]["pid"].as_u64().unwrap()).unwrap());
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let prepare = read("prepare.json");
    assert!(prepare.contains(boot.trim()));
    std::fs::write(dir.join("prepare.json"), prepare.replace(boot.trim(), "another")).unwrap();
    std::fs::write(&go, "").unwrap();
    cluster.start_agent(1, 1, None);
    let done = cluster.wait_state(job, JobState::Succeeded).await;
    assert_eq!(done.epoch, 2, "although it allows no restart: {done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_a_power_cut_has_emptied_do_not_stop_the_agent() {
    let mut cluster = Cluster::start(quick(), &[2]).await;
    let go = cluster.dir.path().join("go");
    let mut jobs = Vec::new();
    for name in ["status.json", "prepare.json"] {
        let job = cluster.submit(waits_for(&go, 1)).await;
        cluster.wait(job, "the rank runs", running).await;
        jobs.push((job, name));
    }
    cluster.kill_agent(1);
    for (job, name) in &jobs {
        let dir = cluster.rank_dir(1, &format!("j{job}.a1.r0"));
        let status = std::fs::read_to_string(dir.join("status.json")).unwrap();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        kill(u32::try_from(status["shim"]["pid"].as_u64().unwrap()).unwrap());
        // The shim is gone once its lock is free.
        std::fs::File::open(dir.join("lock")).unwrap().lock().unwrap();
        std::fs::write(dir.join(name), "").unwrap();
    }
    std::fs::write(&go, "").unwrap();
    cluster.start_agent(1, 2, None);
    for (job, name) in jobs {
        assert_eq!(cluster.wait_state(job, JobState::Succeeded).await.epoch, 2, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_agent_with_the_number_of_one_that_lives_is_refused() {
    let mut cluster = Cluster::start(quick(), &[1]).await;
    let go = cluster.dir.path().join("go");
    let job = cluster.submit(waits_for(&go, 1)).await;
    cluster.wait(job, "the rank runs", running).await;
    let attach = async |cluster: &Cluster| {
        let channel = tonic::transport::Channel::from_shared(format!("http://{}", cluster.addr)).unwrap();
        let token = firefly_control::AddToken::new(&cluster.secret);
        let mut gateway =
            wire::agent_gateway_client::AgentGatewayClient::with_interceptor(channel.connect_lazy(), token);
        let hello =
            wire::AgentHello { node_id: 1, host: "other".into(), incarnation: 1, ..Default::default() };
        let report = wire::AgentReport { report: Some(wire::agent_report::Report::Hello(hello)) };
        gateway.attach(tokio_stream::once(report)).await
    };
    let refused = attach(&cluster).await.unwrap_err();
    assert!(refused.message().contains("n1 is already in use by a running agent"), "{refused:?}");
    std::fs::write(&go, "").unwrap();
    assert_eq!(cluster.wait_state(job, JobState::Succeeded).await.epoch, 1);
    // Once the first has gone, it may be the node.
    cluster.kill_agent(1);
    attach(&cluster).await.unwrap();
}

#[test]
fn a_batch_job_ends_after_its_node_has_lost_its_address() {
    if !Command::new("unshare").args(["--net", "ss"]).output().is_ok_and(|output| output.status.success()) {
        return firefly_types::testing::skip("needs root and iproute2 for a network namespace");
    }
    let setup = r#"ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec "$@""#;
    // The host connects to the hub while the script starts.
    let batch_script = "until ss -Htni 'dport = 7400' | grep -qE 'data_segs_out:[2-9]'; do sleep 0.05; done
        ip address delete 192.0.2.1/32 dev lo && exit 7";
    let settings = r#"{"rank":0,"layout":{"nodes":1,"ranks_per_node":1,"tasks":1},"cores_per_node":1,
        "grace_ms":0,"master_address":"192.0.2.1","exported":[]}"#;
    let status = Command::new("timeout")
        .args(["--signal=KILL", &PATIENCE.as_secs().to_string(), "unshare", "--net", "sh", "-c", setup, "sh"])
        .args([env!("CARGO_BIN_EXE_firefly-agent"), "steps", "sh", "-c", batch_script])
        .env(variables::STEPS, "192.0.2.1:7400")
        .env(variables::SETTINGS, settings)
        .env(variables::JOB_SECRET, firefly_types::ClusterSecret::generate().to_hex())
        .status();
    assert_eq!(status.unwrap().code(), Some(7));
}
