//! Programs that save at a signal, below launchers and above data loader workers.

use crate::support::{Cluster, quick, script, until};
use firefly_proto::scheduler as wire;
use std::path::Path;
use wire::JobState;

/// Like accelerate, it kills its child as soon as it gets a signal.
const LAUNCHER: &str = r#"
import signal, subprocess, sys
child = subprocess.Popen([sys.executable, *sys.argv[1:]], start_new_session=True)
signal.signal(signal.SIGTERM, lambda *_: child.kill())
sys.exit(child.wait())
"#;

/// Like PyTorch, it fails if its worker has died. It saves once the file `go` exists.
const TRAINER: &str = r#"
import os, signal, sys, time
from pathlib import Path
name = os.environ["FIREFLY_JOB_ID"] + "." + os.environ["RANK"]
if os.environ["FIREFLY_EPOCH"] != "1":
    sys.exit()
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
worker = os.fork()
if worker == 0:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    Path("/proc/self/comm").write_text("pt_data_worker")
    Path(name + ".ready").touch()
    signal.pause()
while not signals:
    time.sleep(0.02)
Path(name + ".signalled").touch()
while not os.path.exists("go"):
    time.sleep(0.02)
print("saving", flush=True)
if os.waitpid(worker, os.WNOHANG)[0] == 0 and len(signals) == 1:
    Path(name + ".saved").touch()
os.kill(worker, signal.SIGKILL)
sys.exit(int(sys.argv[1]))
"#;

fn job(dir: &Path, ranks: u32, text: &str) -> wire::JobSpec {
    let working_directory = dir.display().to_string();
    let spec = script(1, ranks, text);
    wire::JobSpec {
        suspendable: true,
        suspend_grace_ms: 100_000,
        grace_ms: 100_000,
        working_directory,
        ..spec
    }
}

async fn files(dir: &Path, job: u64, ranks: u32, suffix: &str) {
    let exist = || (0..ranks).all(|rank| dir.join(format!("{job}.{rank}.{suffix}")).exists());
    until(suffix, async || exist().then_some(())).await;
}

async fn suspend(cluster: &Cluster, job: u64) {
    let request = wire::HoldJobRequest { job: job.to_string(), reason: "lunch".into() };
    cluster.client().await.suspend_job(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trainer_saves_before_its_launcher_and_workers_exit() {
    let cluster = Cluster::start(quick(), &[2]).await;
    let dir = cluster.dir.path();
    std::fs::write(dir.join("accelerate"), LAUNCHER).unwrap();
    std::fs::write(dir.join("train.py"), TRAINER).unwrap();
    for (is_stopped, command) in [
        (false, "python3 -S accelerate train.py 0; true"),
        (false, "python3 -S train.py $RANK"),
        (true, "python3 -S accelerate train.py 0; true"),
        (true, "python3 -S train.py 0; true"),
        (true, "python3 -S train.py 0 2>&1 | cat | tee log.$RANK"),
    ] {
        let id = cluster.submit(job(dir, 2, command)).await;
        files(dir, id, 2, "ready").await;
        if is_stopped {
            let request = wire::StopJobRequest { job: id.to_string(), reason: String::new() };
            cluster.client().await.stop_job(request).await.unwrap();
        } else {
            suspend(&cluster, id).await;
        }
        files(dir, id, 2, "signalled").await;
        std::fs::write(dir.join("go"), "").unwrap();
        let ended = cluster.wait_state(id, if is_stopped { JobState::Stopped } else { JobState::Held }).await;
        files(dir, id, 2, "saved").await;
        std::fs::remove_file(dir.join("go")).unwrap();
        if !is_stopped {
            assert!(ended.attempts[0].end_reason.starts_with("lunch; after SIGTERM"), "{ended:?}");
            cluster.client().await.resume_job(wire::GetJobRequest { job: id.to_string() }).await.unwrap();
            assert_eq!(cluster.wait_state(id, JobState::Succeeded).await.epoch, 2);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_in_which_one_rank_polls_gets_a_signal_only_on_request() {
    let cluster = Cluster::start(quick(), &[2]).await;
    let dir = cluster.dir.path();
    // Rank 1 sees the request without using the variable. The step shows that rank 0 has been heard.
    let text = r#"name=$FIREFLY_JOB_ID.$RANK
        trap 'touch $name.signalled' TERM
        control=${FIREFLY_STATUS%/*}/control
        if [ $RANK = 0 ]; then control=$FIREFLY_CONTROL; echo step 1 > $control/say; fi
        touch $name.ready
        until [ -e $control/suspend ]; do sleep 0.02; done
        cp $control/suspend $name.request; touch $name.asked
        until [ -e $FIREFLY_JOB_ID.go ]; do sleep 0.02; done
        exit 85"#;
    for preempt_signal in [None, Some(15)] {
        let id = cluster.submit(wire::JobSpec { preempt_signal, ..job(dir, 2, text) }).await;
        files(dir, id, 2, "ready").await;
        until("its step is known", async || cluster.job(id).await.filter(|job| job.attempts[0].step == 1))
            .await;
        suspend(&cluster, id).await;
        files(dir, id, 2, "asked").await;
        if preempt_signal.is_some() {
            files(dir, id, 2, "signalled").await;
        }
        let request = std::fs::read_to_string(dir.join(format!("{id}.1.request")));
        assert_eq!(request.unwrap().contains("may_signal"), preempt_signal.is_some());
        std::fs::write(dir.join(format!("{id}.go")), "").unwrap();
        let held = cluster.wait_state(id, JobState::Held).await;
        assert_eq!(held.attempts[0].suspend.as_ref().unwrap().signal, preempt_signal.unwrap_or(0));
    }
}

/// It prints more than a pipe holds while it saves, unless it gets `short`. With the argument `poll`, it uses `firefly.job`.
const SAVER: &str = r#"
import os, signal, sys, time
from pathlib import Path
name, signals = os.environ["FIREFLY_JOB_ID"] + ".0", []
if os.environ["FIREFLY_EPOCH"] != "1":
    sys.exit()
if sys.argv[1:] == ["poll"]:
    from firefly.job import should_suspend
else:
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    should_suspend = lambda: signals
should_suspend()
Path(name + ".ready").touch()
while not should_suspend():
    time.sleep(0.02)
print("." * (1 if "short" in sys.argv else 100_000), "saved", flush=True)
if len(signals) < 2 and not os.path.exists(name + ".cleaned"):
    Path(name + ".saved").touch()
"#;

const PIPELINE_FILES: &[(&str, &str)] = &[
    (
        "events.py",
        "import asyncio, os, sys\nasync def main():\n \
         asyncio.get_running_loop().add_signal_handler(15, lambda: child.terminate())\n \
         child = await asyncio.create_subprocess_exec(*sys.argv[1:])\n \
         await child.wait()\n os.system('sh publish')\nasyncio.run(main())",
    ),
    (
        "capture.py",
        "import signal, subprocess, sys\nsignal.signal(signal.SIGTERM, lambda *_: child.terminate())\n\
         child = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)\nchild.stdout.read()\n\
         subprocess.run(['sh', 'publish'])",
    ),
    (
        "ignore.py",
        "import signal, subprocess, sys\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n\
         subprocess.run(sys.argv[1:], capture_output=True)\nsubprocess.run(['sh', 'publish'])",
    ),
    ("stage.py", "import os, sys\nsys.stdin.read()\nos.system('sh publish')"),
    (
        "forward.py",
        "import signal, subprocess, sys\nsignal.signal(signal.SIGTERM, lambda *_: child.terminate())\n\
         child = subprocess.Popen(sys.argv[1:])\nchild.wait()\nsubprocess.run(['sh', 'publish'])",
    ),
    (
        "poll",
        "[ $FIREFLY_EPOCH = 1 ] || exit 0; name=$FIREFLY_JOB_ID.0
         until [ -e $FIREFLY_CONTROL/suspend ]; do touch $name.ready; sleep 0.02; done; sleep 1; touch $name.saved; exit 85",
    ),
    ("train.py", SAVER),
    ("publish", "echo $FIREFLY_EPOCH >> $FIREFLY_JOB_ID.published"),
    ("inner.sh", "trap 'sleep 0.3; touch $FIREFLY_JOB_ID.0.cleaned' EXIT; python3 -S train.py; . ./publish"),
    ("Makefile", "all:\n\tpython3 -S train.py\n\tsh publish\n"),
    (
        "driver.py",
        "import subprocess, sys\nsubprocess.run(sys.argv[1:], stdout=subprocess.PIPE)\nsubprocess.run(['sh', 'publish'])",
    ),
    ("trap.sh", "trap 'touch $FIREFLY_JOB_ID.0.cleaned; exit' TERM; python3 -S train.py; . ./publish"),
    (
        "continues.sh",
        "trap 'sleep 0.3; touch $FIREFLY_JOB_ID.0.cleaned' TERM; python3 -S train.py; . ./publish",
    ),
    (
        "waits.sh",
        "clean() { touch $FIREFLY_JOB_ID.0.cleaned; }; trap clean TERM; python3 -S train.py & wait; . ./publish",
    ),
    ("forwards.bash", "trap 'wait $p' TERM\npython3 -S train.py & p=$!\nwait $p\n. ./publish"),
    ("exit.bash", "trap '[ $? = 0 ] && . ./publish' EXIT\npython3 -S train.py"),
    (
        "twice.bash",
        "trap : TERM; trap '[ -e $FIREFLY_JOB_ID.0.saved ] || . ./publish' EXIT; python3 -S train.py & wait; wait",
    ),
];

async fn start_pipelines(cluster: &Cluster, commands: &[&str]) -> Vec<u64> {
    let dir = cluster.dir.path();
    PIPELINE_FILES.iter().for_each(|(name, text)| std::fs::write(dir.join(name), text).unwrap());
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../python");
    let env = [("PYTHONPATH", package), ("PYTHONDONTWRITEBYTECODE", "1")].map(|(a, b)| (a.into(), b.into()));
    let mut jobs = Vec::new();
    for command in commands {
        let id = cluster.submit(wire::JobSpec { env: env.clone().into(), ..job(dir, 1, command) }).await;
        files(dir, id, 1, "ready").await;
        jobs.push(id);
    }
    jobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_runs_after_a_preempted_program() {
    let commands = [
        "python3 -S train.py && . ./publish",
        "python3 -S train.py & wait; . ./publish",
        "log=$(python3 -S train.py); . ./publish",
        "python3 -S train.py | tail -c 6 > $FIREFLY_EPOCH.tail; . ./publish",
        "{ python3 -S train.py; . ./publish; } | cat",
        "timeout 1000 python3 -S train.py; . ./publish",
        "bash inner.sh; true",
        "exec sh trap.sh",
        "exec python3 -S forward.py python3 -S train.py",
        "python3 -S train.py | { tail -c 6; . ./publish; }",
        "sh poll; . ./publish",
        "sh poll | cat && . ./publish",
        "exec bash continues.sh",
        "bash waits.sh; true",
        "trap 'echo trapped' TERM; python3 -S train.py; . ./publish",
        "trap '' TERM; python3 -S train.py; . ./publish",
        "exec make",
        "exec python3 -S driver.py python3 -S train.py",
        "exec python3 -S driver.py sh -c 'python3 -S train.py; true'",
        "python3 -S train.py poll && . ./publish",
        "exec python3 -S capture.py python3 -S train.py",
        "exec python3 -S ignore.py python3 -S train.py",
        "python3 -S train.py | python3 -S stage.py",
        "exec python3 -S events.py python3 -S train.py",
        "timeout 1000 python3 -S train.py | cat | python3 -S stage.py",
        "exec bash forwards.bash",
        "exec bash exit.bash",
    ];
    let cluster = Cluster::start(quick(), &[27]).await;
    let dir = cluster.dir.path();
    let jobs = start_pipelines(&cluster, &commands).await;
    for id in &jobs {
        suspend(&cluster, *id).await;
    }
    let mut wrong = Vec::new();
    for (id, command) in jobs.into_iter().zip(commands) {
        let held = cluster.wait_state(id, JobState::Held).await;
        let exists = |suffix: &str| dir.join(format!("{id}.0.{suffix}")).exists();
        let facts = (exists("saved"), exists("cleaned") == command.contains(".sh"));
        cluster.client().await.resume_job(wire::GetJobRequest { job: id.to_string() }).await.unwrap();
        cluster.wait_state(id, JobState::Succeeded).await;
        let published = std::fs::read_to_string(dir.join(format!("{id}.published"))).unwrap();
        let reason = &held.attempts[0].end_reason;
        let result = if command.starts_with("sh poll") { "code 85" } else { "every rank exited with code 0" };
        // GNU make exits with "wait: No child processes" if its child ends before make handles the signal.
        let is_makes_race = command == "exec make" && reason.ends_with("exited with code 2");
        if facts != (true, true) || published != "2\n" || !(reason.ends_with(result) || is_makes_race) {
            wrong.push(format!("{command}: {facts:?} {published:?} {reason}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(std::fs::read_to_string(dir.join("1.tail")).unwrap(), "saved\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_runs_after_a_stopped_program() {
    let cluster = Cluster::start(quick(), &[18]).await;
    let dir = cluster.dir.path();
    let commands = [
        "exec make",
        "python3 -S train.py && . ./publish",
        "exec python3 -S forward.py python3 -S train.py",
        "exec python3 -S capture.py python3 -S train.py",
        "exec python3 -S ignore.py python3 -S train.py",
        "exec python3 -S driver.py python3 -S train.py",
        "python3 -S train.py | python3 -S stage.py",
        "exec bash continues.sh",
        "log=$(python3 -S train.py short); . ./publish",
        "exec bash forwards.bash",
        "exec sh forwards.bash",
        "trap '' TERM; python3 -S train.py && . ./publish",
        "exec bash exit.bash",
        "exec bash inner.sh",
        "exec sh trap.sh",
        "timeout 1000 python3 -S train.py; . ./publish",
        "setsid python3 -S train.py; . ./publish",
        "exec bash twice.bash",
    ];
    let jobs = start_pipelines(&cluster, &commands).await;
    for id in &jobs {
        let request = wire::StopJobRequest { job: id.to_string(), reason: String::new() };
        cluster.client().await.stop_job(request).await.unwrap();
    }
    for (id, command) in jobs.into_iter().zip(commands) {
        cluster.wait_state(id, JobState::Stopped).await;
        let exists = |suffix: &str| dir.join(format!("{id}.{suffix}")).exists();
        assert_eq!((exists("0.saved"), exists("published")), (true, false), "{command}");
        assert_eq!(exists("0.cleaned"), command.contains(".sh"), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_script_runs_its_term_trap_at_once_and_its_exit_trap_sees_a_failure() {
    let cluster = Cluster::start(quick(), &[3]).await;
    let dir = cluster.dir.path();
    let ready = "touch $FIREFLY_JOB_ID.0.ready";
    let note = "echo $? > $FIREFLY_JOB_ID.status";
    let ignoring = "import os, signal, sys, time\nsignal.signal(signal.SIGTERM, lambda *_: None)\n\
                    os.system(sys.argv[1])\ntime.sleep(1000)";
    std::fs::write(dir.join("ignoring.py"), ignoring).unwrap();
    let commands = [
        format!("exec bash -c 'trap \"{}\" EXIT; sleep 1000 & {ready}; wait'", note.replace("$?", "\\$?")),
        // The script continues after its trap, as under Slurm, but sees that its program was killed.
        format!("trap : TERM; sh -c '{ready}; exec sleep 1000'; {note}"),
        // Only the trap can end this program before the grace period is over.
        format!("trap '{note}; kill -KILL $!; exit' TERM; python3 -S ignoring.py '{ready}' & wait"),
    ];
    for id in start_pipelines(&cluster, &commands.each_ref().map(String::as_str)).await {
        let request = wire::StopJobRequest { job: id.to_string(), reason: String::new() };
        cluster.client().await.stop_job(request).await.unwrap();
        cluster.wait_state(id, JobState::Stopped).await;
        assert_ne!(std::fs::read_to_string(dir.join(format!("{id}.status"))).unwrap(), "0\n");
    }
}
