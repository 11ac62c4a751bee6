//! Giving way, with real processes: the handshake, its deadline, and what survives in the middle.

use crate::support::{Cluster, quick, running, script, until};
use firefly_proto::scheduler as wire;
use firefly_types::trace::Recorder;
use scheduler_server::Policy;
use std::path::Path;
use std::time::Duration;
use wire::JobState;

/// Priority whose jobs have no quota: they use idle nodes and give way on demand.
const FILLER: i32 = 0;

fn time_shared() -> Policy {
    let quota = |priority, nodes| serde_json::json!({ "priority": priority, "nodes": nodes });
    let quotas = serde_json::json!([quota(FILLER, 0)]);
    Policy { quotas: serde_json::from_value(quotas).unwrap(), ..quick() }
}

fn suspendable(spec: wire::JobSpec) -> wire::JobSpec {
    wire::JobSpec { suspendable: true, priority: FILLER, ..spec }
}

/// Counts steps until it is asked to give way; then says so, waits for the file `go`, saves and
/// exits. Ends by itself when it goes on from a checkpoint.
fn trainer(dir: &Path) -> String {
    format!(
        r#"say() {{ echo "$@" > $FIREFLY_CONTROL/say; }}
           echo "attempt $FIREFLY_EPOCH from ${{FIREFLY_RESUME_STEP:-nothing}} ${{FIREFLY_RESUME_FROM:-nowhere}}"
           if [ -n "$FIREFLY_RESUME_STEP" ]; then exit 0; fi
           step=0
           until [ -e $FIREFLY_CONTROL/suspend ]; do step=$((step + 1)); say step $step; sleep 0.02; done
           say received 41
           until [ -e {0}/go ]; do sleep 0.02; done
           say saved 42 "{0}/my checkpoint"
           exit 0"#,
        dir.display()
    )
}

fn asked(job: &wire::Job) -> Option<&wire::SuspendStatus> {
    job.attempts.last()?.suspend.as_ref()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_opportunistic_job_gives_way_to_a_gang_and_goes_on_whatever_dies_meanwhile() {
    let mut cluster = Cluster::start(time_shared(), &[1, 1]).await;
    let dir = cluster.dir.path().to_owned();
    let filler = cluster.submit(suspendable(script(2, 1, &trainer(&dir)))).await;
    let up = cluster.wait(filler, "it fills the cluster", running).await;
    assert!(up.attempts[0].opportunistic);
    until("its steps are known", async || cluster.job(filler).await.filter(|j| j.attempts[0].step > 0)).await;

    let gang = wire::JobSpec {
        priority: 30,
        ..script(2, 1, &format!("until [ -e {}/end ]; do sleep 0.02; done", dir.display()))
    };
    let gang = cluster.submit(gang).await;
    let seen = async || cluster.job(filler).await.filter(|j| asked(j).is_some_and(|s| s.received));
    let giving = until("the request is seen", seen).await;
    assert_eq!(giving.state(), JobState::Suspending);
    let waiting = cluster.job(gang).await.unwrap();
    assert_eq!(waiting.waits_for, format!("nodes of j{filler}"), "{waiting:?}");

    // In the middle of the handshake the scheduler goes, an agent is killed, and both come back.
    cluster.stop_scheduler().await;
    cluster.kill_agent(2);
    cluster.start_scheduler().await;
    cluster.start_agent(2, 1, None);
    cluster.nodes_ready(2).await;
    let after = cluster.job(filler).await.unwrap();
    assert_eq!((after.state(), after.epoch), (JobState::Suspending, 1));
    assert!(asked(&after).unwrap().received, "what was said is still known");

    std::fs::write(dir.join("go"), "").unwrap();
    cluster.wait(gang, "the gang runs", running).await;
    let saved = cluster.job(filler).await.unwrap();
    let checkpoint = dir.join("my checkpoint").display().to_string();
    assert_eq!((saved.state(), saved.suspensions), (JobState::Pending, 1), "{saved:?}");
    assert_eq!((saved.saved_step, &saved.saved_path), (42, &checkpoint));

    std::fs::write(dir.join("end"), "").unwrap();
    cluster.wait_state(gang, JobState::Succeeded).await;
    let done = cluster.wait_state(filler, JobState::Succeeded).await;
    assert_eq!(done.epoch, 2);
    let lines = cluster.lines(filler).await;
    for line in ["attempt 1 from nothing nowhere", &format!("attempt 2 from 42 {checkpoint}")] {
        assert_eq!(lines.iter().filter(|l| l.ends_with(line)).count(), 2, "{line}: {lines:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_does_not_save_in_time_is_ended_and_goes_on_from_the_last_checkpoint() {
    let cluster = Cluster::start(quick(), &[1]).await;
    // It sees no request, and says goodbye to SIGTERM.
    let text = "trap 'echo term; exit 1' TERM; echo saved 7 > $FIREFLY_CONTROL/say
                if [ $FIREFLY_EPOCH = 2 ]; then echo from $FIREFLY_RESUME_STEP; exit 0; fi
                while :; do sleep 0.02; done";
    let spec = wire::JobSpec { suspend_grace_ms: 300, ..suspendable(script(1, 1, text)) };
    let id = cluster.submit(spec).await;
    until("it has saved", async || cluster.job(id).await.filter(|j| j.saved_step == 7)).await;
    let request = wire::HoldJobRequest { job: id.to_string(), reason: "lunch".into() };
    cluster.client().await.suspend_job(request).await.unwrap();
    let held = cluster.wait_state(id, JobState::Held).await;
    assert!(
        held.attempts[0]
            .end_reason
            .contains("the grace period of 300 ms expired: the job did not acknowledge the request"),
        "{held:?}"
    );
    assert_eq!(held.attempts[0].ranks[0].signal, None, "SIGTERM came before SIGKILL");
    cluster.client().await.resume_job(wire::GetJobRequest { job: id.to_string() }).await.unwrap();
    let done = cluster.wait_state(id, JobState::Succeeded).await;
    assert_eq!((done.epoch, done.suspensions), (2, 1));
    let lines = cluster.lines(id).await;
    for line in ["0: term", "0: from 7"] {
        assert!(lines.contains(&line.to_owned()), "{line}: {lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_of_another_user_is_heard_and_nobody_else_is() {
    if !rustix::process::geteuid().is_root() {
        firefly_types::testing::skip("needs root to change the user");
        return;
    }
    let cluster = Cluster::start(quick(), &[2]).await;
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    std::fs::set_permissions(cluster.dir.path(), open).unwrap();
    let nobody =
        |text: &str| wire::JobSpec { user: "nobody".into(), uid: 65_534, gid: 65_534, ..script(1, 1, text) };
    let own = cluster
        .submit(nobody(
            "echo saved 5 /x > $FIREFLY_CONTROL/say; touch $FIREFLY_CONTROL/suspend || sleep 1000",
        ))
        .await;
    until("it is heard", async || cluster.job(own).await.filter(|j| j.saved_step == 5)).await;
    let fifo = cluster.rank_dir(1, &format!("j{own}.a1.r0")).join("control/say");
    // The control: the same write by another user.
    let stranger = format!("echo saved 9 > {} || echo refused", fifo.display());
    let spec = wire::JobSpec { user: "daemon".into(), uid: 1, gid: 1, ..script(1, 1, &stranger) };
    let other = cluster.submit(spec).await;
    assert!(cluster.lines(other).await.contains(&"0: refused".to_owned()));
    assert_eq!(cluster.job(own).await.unwrap().saved_step, 5);
    let request = wire::StopJobRequest { job: own.to_string(), reason: String::new() };
    cluster.client().await.stop_job(request).await.unwrap();
    cluster.wait_state(own, JobState::Stopped).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_rank_leaves_for_all_and_what_it_did_is_still_known() {
    let cluster = Cluster::start(quick(), &[1, 1]).await;
    let lane = cluster.dir.path().join("lane");
    std::fs::create_dir(&lane).unwrap();
    Recorder::create(&lane, "steps").unwrap().ended("step 3", Duration::from_secs(1), 7);
    let text = format!(
        "if [ $RANK = 0 ]; then
             cp {}/* $FIREFLY_TRACE/
             until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.02; done
             echo saved 3 > $FIREFLY_CONTROL/say; echo leave 3 > $FIREFLY_CONTROL/say
         fi
         sleep 1000",
        lane.display()
    );
    let id = cluster.submit(suspendable(script(2, 1, &text))).await;
    cluster.wait(id, "it runs", running).await;
    let request = wire::HoldJobRequest { job: id.to_string(), reason: "lunch".into() };
    cluster.client().await.suspend_job(request).await.unwrap();
    let held = cluster.wait_state(id, JobState::Held).await;
    assert_eq!((held.suspensions, held.saved_step, held.attempts[0].end_reason.as_str()), (1, 3, "lunch"));

    let request = wire::TraceRequest { job: id.to_string(), ..Default::default() };
    let mut answers = cluster.client().await.trace(request).await.unwrap().into_inner();
    let mut events = 0;
    for _ in 0..2 {
        let told = answers.message().await.unwrap().expect("one for each rank");
        assert_eq!((told.missing.as_str(), told.node_id), ("", told.rank + 1), "{told:?}");
        for event in told.lanes.iter().filter(|lane| lane.name == "steps").flat_map(|lane| &lane.events) {
            assert_eq!((event.name.as_str(), event.duration_ns, event.bytes), ("step 3", 1_000_000_000, 7));
            let end_ms = (event.begin_unix_ns + event.duration_ns) / 1_000_000;
            assert!(end_ms.abs_diff(held.submitted_unix_ms) < 5_000, "on the scheduler's clock: {end_ms}");
            events += 1;
        }
    }
    assert_eq!((events, answers.message().await.unwrap()), (1, None));
}
