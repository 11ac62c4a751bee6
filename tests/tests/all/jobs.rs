//! Cluster administration with `ff job` and `ff node`.

use firefly_local::Shape;
use firefly_tests::member::Members;
use firefly_tests::{Cluster, eventually};
use firefly_types::testing::skip;
use serde_json::Value;

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let mut all = vec!["--json"];
    all.extend(args);
    serde_json::from_str(&cluster.ff(&all).ok()).expect("JSON")
}

#[test]
fn jobs_are_held_reordered_explained_suspended_and_run_again() {
    let cluster = Cluster::start();
    let ff = |args: &[&str]| cluster.ff(args).ok();
    // A held job, its description, and its reason in the list.
    let first = ff(&["job", "submit", "--hold", "-p", "high", "--name", "first", "--", "true"]);
    assert_eq!(first, "j1\n");
    let listed = json(&cluster, &["job", "ls"]);
    assert_eq!((&listed[0]["state"], &listed[0]["priority"]), (&"held".into(), &30.into()), "{listed:#}");
    assert!(ff(&["job", "ls"]).contains("release of its hold"));
    assert_eq!(json(&cluster, &["job", "why", "j1"])["change"]["kind"], "resume");
    ff(&["job", "priority", "first", "--rank=-2", "very-high"]);
    assert_eq!(json(&cluster, &["job", "status", "first"])["priority"], 40);
    // A dependent job waits, and shows its dependency.
    ff(&["job", "submit", "--after", "j1", "--", "true"]);
    assert_eq!(json(&cluster, &["job", "status", "j2"])["waits_for"], "the end of j1");
    ff(&["job", "resume", "j1"]);
    let state = |job: &str| json(&cluster, &["job", "status", job])["state"].clone();
    eventually("both ended", || state("j2") == "succeeded");

    // Suspended by a user, resumed, and rerun.
    let script = "if [ -n \"$FIREFLY_RESUME_STEP\" ]; then exit 0; fi
                  until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.05; done
                  echo saved 3 > $FIREFLY_CONTROL/say";
    ff(&["job", "submit", "--suspendable=30s", "--exclusive", "--", "sh", "-c", script]);
    eventually("the job runs", || state("j3") == "running");
    ff(&["job", "suspend", "--wait", "j3"]);
    let suspended = json(&cluster, &["job", "status", "j3"]);
    assert_eq!((&suspended["state"], &suspended["saved_step"]), (&"held".into(), &3.into()), "{suspended:#}");
    ff(&["job", "resume", "j3"]);
    eventually("the job resumes and succeeds", || state("j3") == "succeeded");
    assert_eq!(ff(&["job", "rerun", "j2"]), "j4\n");
    eventually("it runs again", || state("j4") == "succeeded");

    // Accounting covers all of these jobs.
    let accounts = json(&cluster, &["job", "acct", "--by", "user,job"]);
    let jobs: Vec<&Value> = accounts.as_array().into_iter().flatten().collect();
    assert_eq!(jobs.len(), 4, "{accounts:#}");
    assert!(jobs.iter().all(|a| a["rank_hours"].as_f64() > Some(0.0)), "{accounts:#}");
    let by_day = json(&cluster, &["job", "acct", "--by", "day", "--since", "1d"]);
    let hours = |of: &Value| of["rank_hours"].as_f64().unwrap_or_default();
    let sum = |all: &Value| all.as_array().into_iter().flatten().map(hours).sum::<f64>();
    assert!((sum(&by_day) / sum(&accounts) - 1.0).abs() < 1e-9, "{by_day:#} {accounts:#}");
    assert_eq!(
        json(&cluster, &["job", "acct", "--until", "2020-01-01", "--since", "2019-12-01"]),
        Value::Array(vec![])
    );
    cluster.ff(&["job", "acct", "--since", "1d", "--until", "2d"]).fails(1, "is after --until");

    // Invalid requests are rejected with a reason.
    cluster.ff(&["job", "suspend", "j3"]).fails(1, "is not running");
    cluster.ff(&["job", "resume", "j3"]).fails(1, "not held");
    cluster.ff(&["job", "submit", "--after", "j99", "--", "true"]).fails(1, "j99");
    cluster.ff(&["job", "submit", "-g", "h100", "--", "true"]).fails(1, "h100");
    cluster.ff(&["job", "submit", "--suspendable=2h", "--", "true"]).fails(2, "grace");
    cluster.ff(&["job", "submit", "-p", "urgent", "--", "true"]).fails(2, "very-high");

    // Replaying the event log gives the same decisions, and different ones under another policy.
    let log = event_log(&cluster);
    let again = json(&cluster, &["sim", "replay-log", &log]);
    assert_eq!((&again["different"], &again["then"]), (&0.into(), &again["now"]), "{again:#}");
    assert_eq!(again["then"]["jobs_started"], 4, "{again:#}");
    let policy = cluster.dir().join("policy.toml");
    std::fs::write(&policy, "borrow = false\n[[quotas]]\nnodes = 0\n").unwrap();
    let other = json(&cluster, &["sim", "replay-log", "--policy", policy.to_str().unwrap(), &log]);
    assert_eq!(other["then"], again["then"]);
    assert!(other["now"]["starts"].as_u64() < other["then"]["starts"].as_u64(), "{other:#}");
}

/// The only segment of the scheduler's event log.
#[test]
fn a_job_runs_only_on_a_node_with_its_labels() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    cluster.configure("agent-2", |config| {
        config.agent.as_mut().unwrap().labels = vec!["ib".into(), "nvme".into()]
    });
    cluster.up();
    eventually("both nodes have joined", || json(&cluster, &["node", "ls"])[1]["state"] == "ready");
    for submit in [["run", "--constraint", "ib&(nvme|ssd)"], ["srun", "-C", "ib,nvme"]] {
        assert_eq!(cluster.ff(&[&submit[..], &["printenv", "FIREFLY_NODE_ID"]].concat()).ok(), "2\n");
    }
    // A job file has the defaults of the command line.
    let file = cluster.dir().join("job.toml");
    std::fs::write(&file, "command = ['true']\nconstraint = 'ib'\nhold = true").unwrap();
    let job = cluster.ff(&["job", "submit", "-f", file.to_str().unwrap()]).ok();
    let directory = |job: &str| json(&cluster, &["job", "status", job])["working_directory"].clone();
    assert_eq!(directory(job.trim()), directory("j1"));
    assert!(cluster.ff(&["job", "describe", "j1"]).ok().contains("constraint = \"ib&(nvme|ssd)\""));
    assert_eq!(cluster.ff(&["sinfo", "-hN", "-o", "%f"]).ok(), "(null)\nib,nvme\n");
    let refused = cluster.ff(&["run", "--constraint", "roce", "true"]);
    assert!(refused.code != 0 && refused.err.contains("the feature roce"), "{refused:?}");
}

fn event_log(cluster: &Cluster) -> String {
    let events =
        std::fs::read_dir(cluster.dir().join("state/scheduler/events")).expect("the event log directory");
    let mut segments = events.map(|e| e.unwrap().path().display().to_string());
    let first = segments.next().expect("a segment");
    assert_eq!(segments.next(), None, "one start, one segment");
    first
}

#[test]
fn nodes_are_drained_and_maintained_and_the_policy_is_reloaded() {
    let cluster = Cluster::start();
    let state = |node: usize| json(&cluster, &["node", "ls"])[node]["state"].clone();
    // A suspendable job leaves a drained node and resumes on another.
    let script = "if [ $FIREFLY_EPOCH = 2 ]; then exit 0; fi
                  until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.05; done
                  echo received 1 > $FIREFLY_CONTROL/say";
    cluster.ff(&["job", "submit", "--suspendable", "--", "sh", "-c", script]).ok();
    let job = || json(&cluster, &["job", "status", "j1"]);
    eventually("the job runs", || job()["state"] == "running");
    let node = job()["attempts"][0]["ranks"][0]["node"].as_u64().unwrap();
    cluster.ff(&["node", "drain", "--wait", "--reason", "fan", &node.to_string()]).ok();
    eventually("the job succeeds on another node", || job()["state"] == "succeeded");
    assert_ne!(job()["attempts"][1]["ranks"][0]["node"], node);
    let at = usize::try_from(node).unwrap() - 1;
    assert_eq!(state(at), "cordoned");
    assert!(cluster.ff(&["node", "ls"]).ok().contains("fan"));
    cluster.ff(&["node", "remove", &node.to_string()]).fails(1, "stop its agent first");
    cluster.ff(&["node", "uncordon", &node.to_string()]).ok();
    assert_eq!(state(at), "ready");
    // Maintenance windows: current, future, removed and invalid.
    cluster.ff(&["node", "maintenance", "add", "n1", "--for", "1h", "--reason", "switch"]).ok();
    assert_eq!(state(0), "cordoned");
    cluster.ff(&["node", "maintenance", "add", "n2", "--in", "2d", "--for", "1h"]).ok();
    assert_eq!(
        (json(&cluster, &["node", "maintenance", "ls"]).as_array().unwrap().len(), state(1)),
        (2, "ready".into())
    );
    cluster.ff(&["node", "maintenance", "rm", "1"]).ok();
    assert_eq!(state(0), "ready");
    cluster.ff(&["node", "maintenance", "rm", "1"]).fails(1, "no maintenance window 1");
    cluster.ff(&["node", "maintenance", "add", "n9", "--for", "1h"]).fails(1, "n9");
    cluster.ff(&["node", "maintenance", "add", "n1", "--for", "0s"]).fails(1, "end must be after its start");

    // The policy is checked, rejected with the offending key, and reloaded without a restart.
    let path = cluster.local.state().join("conf/scheduler.toml");
    let before = std::fs::read_to_string(&path).unwrap();
    let name = path.to_str().unwrap();
    std::fs::write(&path, format!("{before}\n[scheduler.policy]\nquantum = 1\n")).unwrap();
    cluster.ff(&["job", "policy", "--check", name]).fails(1, "quantum");
    cluster.ff(&["job", "policy", "--reload"]).fails(1, "policy is unchanged");
    std::fs::write(&path, format!("{before}\n[scheduler.teams.vision]\n")).unwrap();
    cluster.ff(&["job", "policy", "--check", name]).fails(1, "teams");
    cluster.ff(&["job", "policy", "--reload"]).fails(1, "policy is unchanged");
    std::fs::write(&path, format!("{before}\n[scheduler.policy]\ngpu_prices = {{ h10 = 1 }}\n")).unwrap();
    assert!(cluster.ff(&["job", "policy", "--reload"]).err.contains("no node has the GPU type \"h10\""));
    std::fs::write(&path, format!("{before}\n[[scheduler.policy.quotas]]\nnodes = 0\ncores = 0\n[scheduler.policy.groups.a100]\nnodes = 4\n")).unwrap();
    cluster.ff(&["job", "policy", "--check", name]).ok();
    cluster.ff(&["job", "policy", "--reload"]).ok();
    assert_eq!(json(&cluster, &["job", "policy"])["quotas"][0]["nodes"], 0);
    cluster.ff(&["job", "submit", "-g", "a100", "-n", "5", "--", "true"]).fails(2, "has only 4");
}

#[test]
fn a_stalled_job_names_the_rank_that_the_others_wait_for() {
    let cluster = Cluster::start();
    let ff = firefly_tests::ff();
    let perf = ["reduce", "perf", "-b", "64K", "-e", "64K", "-n", "100000000"];
    let mut submit = vec!["job", "submit", "--nodes=2", "--", ff.to_str().unwrap()];
    submit.extend(perf);
    assert_eq!(cluster.ff(&submit).ok(), "j1\n");
    let status = || json(&cluster, &["job", "status", "j1"]);
    eventually("the job runs", || status()["state"] == "running");
    let why = || json(&cluster, &["job", "why", "j1"])["why"].to_string();
    assert!(!why().contains("waited"), "{}", why());

    // Rank 1 stalls, as it would if its machine or storage hung.
    let pid = status()["attempts"][0]["ranks"][1]["pid"].as_i64().expect("a process");
    // Wait for the rendezvous to finish. The ranks use CPU time only after it.
    let ticks = || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit(')').next().and_then(|s| s.split(' ').nth(12)?.parse::<u64>().ok()).unwrap_or(0)
    };
    eventually("it computes", || ticks() > 20);
    let pid = libc::pid_t::try_from(pid).unwrap();
    // SAFETY: a signal to a process of this test's own job.
    let signal = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    signal(libc::SIGSTOP);
    let reported = format!("for rank 1 (process {pid} on n2)");
    eventually("the stalled rank is reported", || why().contains(&reported));
    signal(libc::SIGCONT);
    eventually("the job makes progress again", || !why().contains("waited"));
    cluster.ff(&["job", "stop", "j1"]).ok();
}

#[test]
fn the_queue_survives_down_and_up_and_stopped_jobs_are_listed() {
    let cluster = Cluster::start();
    let ff = |args: &[&str]| cluster.ff(args).ok();
    let state = |job: &str| json(&cluster, &["job", "status", job])["state"].clone();
    let saves = "if [ -n \"$FIREFLY_RESUME_STEP\" ]; then exit 0; fi
                 until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.05; done
                 echo saved 3 > $FIREFLY_CONTROL/say; exit 0";
    ff(&["run", "-d", "--exclusive", "--name", "saver", "--suspendable", "--", "sh", "-c", saves]);
    ff(&["run", "-d", "--exclusive", "--name", "sleeper", "--", "sleep", "600"]);
    eventually("both run", || state("saver") == "running" && state("sleeper") == "running");
    ff(&["run", "-d", "--hold", "--name", "held", "--", "true"]);
    ff(&["run", "-d", "-n", "2", "--name", "next", "--", "true"]);
    let reported = ff(&["down"]);
    for line in [
        "j2 (sleeper) was stopped",
        "j1 (saver) was suspended: it resumes",
        "2 waiting jobs kept in the queue",
    ] {
        assert!(reported.contains(line), "{line:?} is not in: {reported}");
    }
    cluster.up();
    eventually("the rest is done", || state("next") == "succeeded" && state("saver") == "succeeded");
    assert_eq!((state("held"), state("sleeper")), ("held".into(), "stopped".into()));
}

#[test]
fn jobs_start_again_after_a_down_that_was_interrupted() {
    let cluster = Cluster::start();
    let state = |job: &str| json(&cluster, &["job", "status", job])["state"].clone();
    cluster.ff(&["run", "-d", "--suspendable=300s", "--", "sleep", "600"]).ok();
    eventually("the job runs", || state("j1") == "running");
    let mut down = std::process::Command::new(firefly_tests::ff());
    let mut down = down.arg("--state").arg(cluster.local.state()).arg("down").spawn().unwrap();
    eventually("it is asked to save", || state("j1") == "suspending");
    down.kill().unwrap();
    down.wait().unwrap();
    cluster.ff(&["run", "-d", "--", "true"]).ok();
    assert!(cluster.ff(&["job", "why", "j2"]).ok().contains("no job starts until `ff up`"));
    cluster.ff(&["up"]).ok();
    eventually("the next one has run", || state("j2") == "succeeded");
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
}

#[test]
fn the_output_file_is_complete_and_written_as_the_jobs_user() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    // A small limit, so that a long log is truncated.
    cluster.configure("scheduler", |c| {
        c.scheduler.as_mut().unwrap().log_per_job = Some("64KiB".parse().unwrap());
    });
    cluster.up();
    let out_dir = cluster.dir().join("out");
    std::fs::create_dir(&out_dir).unwrap();
    // A log is truncated at message boundaries, and keeps at least four messages (up to 1 MiB). This output
    // is twice that.
    let filler = "x".repeat(100);
    let count = "i=0; while [ $i -lt 20000 ]; do
        if [ $((i % 7)) = 0 ]; then echo $0 line $i >&2; else echo $0 line $i; fi; i=$((i+1)); done";
    let run = [
        "run",
        "-d",
        "-w",
        out_dir.to_str().unwrap(),
        "--name",
        "many",
        "-o",
        "%x-%A_%2a.out",
        "--array",
        "3-3",
    ];
    cluster.ff(&[&run[..], &["--", "sh", "-c", count, &filler]].concat()).ok();
    cluster.ff(&["job", "wait", "many"]).ok();
    let text = std::fs::read_to_string(out_dir.join("many-1_03.out")).unwrap();
    let out_of_order = (0..20_000).zip(text.lines()).find(|(i, line)| *line != format!("{filler} line {i}"));
    assert_eq!((out_of_order, text.lines().count()), (None, 20_000));
    let log = cluster.ff(&["job", "logs", "many"]);
    assert!(log.err.contains("the start of this log was truncated"), "{}", log.err);
    assert!(!log.out.contains("line 0\n") && log.out.contains("line 19999\n"));
    // The job fails if its user cannot write the file, although the agent runs as root.
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } == 0 {
        std::fs::set_permissions(cluster.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let submit = |file: &str| {
            let mut command = std::process::Command::new("setpriv");
            command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "--"]).arg(firefly_tests::ff());
            // Commands of another user need the cluster's secret.
            let theirs = cluster.dir().join("theirs");
            let _ = std::fs::create_dir(&theirs);
            for name in ["cluster.toml", "secret"] {
                std::fs::copy(cluster.local.state().join(name), theirs.join(name)).unwrap();
                std::os::unix::fs::chown(theirs.join(name), Some(65_534), Some(65_534)).unwrap();
            }
            command.arg("--state").arg(&theirs).env("USER", "nobody").current_dir("/");
            command.args(["run", "-o", file, "--", "echo", "mine"]);
            firefly_tests::ran(command)
        };
        submit(out_dir.join("no").to_str().unwrap()).fails(126, "Permission denied");
        assert!(!out_dir.join("no").exists());
        std::fs::set_permissions(&out_dir, std::fs::Permissions::from_mode(0o777)).unwrap();
        submit(out_dir.join("yes").to_str().unwrap()).ok();
        assert_eq!(std::fs::metadata(out_dir.join("yes")).unwrap().uid(), 65_534);
    } else {
        skip("only root can become another user");
    }
}

#[test]
fn jobs_start_although_the_binary_of_their_agents_was_replaced_or_is_gone() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let binary = cluster.dir().join("ff");
    std::fs::copy(firefly_tests::ff(), &binary).unwrap();
    cluster.local.start(&binary, |_| ()).unwrap();
    let run = || cluster.ff(&["run", "-n", "2", "--", "echo", "hi"]).ok();
    std::fs::remove_file(&binary).unwrap();
    assert_eq!(run().lines().count(), 2);
    std::fs::write(&binary, "another program").unwrap();
    assert_eq!(run().lines().count(), 2);
}

#[test]
fn run_reports_why_it_waits_and_returns_the_programs_exit_code() {
    let cluster = Cluster::start();
    let code = |args: &[&str]| cluster.ff(&[&["run"], args].concat()).code;
    assert_eq!(code(&["sh", "-c", "exit 7"]), 7);
    assert_eq!(code(&["-n", "2", "--", "sh", "-c", "if [ $RANK = 1 ]; then exit 9; fi; sleep 600"]), 9);
    assert_eq!(code(&["sh", "-c", "kill -9 $$"]), 137);
    assert_eq!(code(&["./no-such-program"]), 127);
    // A script and its options need no `--`. The job inherits the caller's umask.
    let script = cluster.dir().join("job.sh");
    std::fs::write(&script, "#!/bin/sh\numask; echo $FIREFLY_JOB_NAME \"$@\"\n").unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut masked = std::process::Command::new("sh");
    let line = format!("umask 027; exec \"$0\" --state \"$1\" run {} -n 2 -- x", script.display());
    masked.args(["-c", &line]).arg(firefly_tests::ff()).arg(cluster.local.state());
    assert_eq!(firefly_tests::ran(masked).ok(), "0027\njob.sh -n 2 -- x\n");
    // The owner is the calling user, whatever `$USER` says.
    let mut claims = std::process::Command::new(firefly_tests::ff());
    claims.env("FIREFLY_STATE", cluster.local.state()).env("USER", "ann").current_dir(cluster.dir());
    claims.args(["run", "--name", "whose", "-t", "600s", "job.sh"]);
    firefly_tests::ran(claims).ok();
    cluster.ff(&["run", "-t", "600", "job.sh"]).fails(2, "600m for minutes");
    assert_eq!(
        json(&cluster, &["job", "status", "whose"])["user"],
        json(&cluster, &["job", "status", "j1"])["user"]
    );
    // When the nodes are busy, `ff run` prints the reason for the wait.
    cluster
        .ff(&[
            "run",
            "-d",
            "-n",
            "2",
            "--name",
            "first",
            "--",
            "sh",
            "-c",
            "until [ -e $0 ]; do sleep 0.1; done",
            script.with_extension("go").to_str().unwrap(),
        ])
        .ok();
    eventually("the job runs", || json(&cluster, &["job", "status", "first"])["state"] == "running");
    let errors = cluster.dir().join("errors");
    let mut waits = std::process::Command::new(firefly_tests::ff());
    waits.env("FIREFLY_STATE", cluster.local.state()).args(["run", "-n", "2", "--exclusive", "--", "true"]);
    let mut waits = waits.stderr(std::fs::File::create(&errors).unwrap()).spawn().unwrap();
    let printed = || std::fs::read_to_string(&errors).unwrap();
    eventually("`ff run` reports that the job is waiting", || printed().contains("is waiting:"));
    std::fs::write(script.with_extension("go"), "").unwrap();
    assert!(waits.wait().unwrap().success());
    assert!(printed().contains("must finish first"), "{}", printed());
}

#[test]
fn a_job_reads_what_is_piped_into_run_and_has_a_terminal_if_asked() {
    let cluster = Cluster::start();
    let ff = firefly_tests::ff();
    let shell = |line: &str| {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", line]).arg(&ff).arg(cluster.local.state());
        firefly_tests::ran(command)
    };
    assert_eq!(shell("echo hello | \"$0\" --state \"$1\" run -- cat").ok(), "hello\n");
    // More input than all buffers hold, for a program that starts reading late.
    let line = "seq 1000000 | \"$0\" --state \"$1\" run -- sh -c 'sleep 1; md5sum'; seq 1000000 | md5sum";
    let sums = shell(line).ok();
    let sums: Vec<&str> = sums.lines().collect();
    assert_eq!((sums.len(), sums[0]), (2, sums[1]));
    // A program that reads only the beginning ends, and so does the command.
    assert_eq!(shell("seq 1000000 | \"$0\" --state \"$1\" run -- head -1").ok(), "1\n");
    // A terminal: `script` gives the command one of its own.
    let line = "echo 'tty; stty size; exit 3' | \"$0\" --state \"$1\" run --pty sh; echo code $?";
    let out = shell(line).out;
    assert!(out.contains("/dev/pts/") && out.contains("24 80") && out.contains("code 3"), "{out}");
}

#[test]
fn job_output_is_shown_while_the_job_runs() {
    use std::io::BufRead;
    let cluster = Cluster::start_shape(&Shape {
        port_base: 0,
        storage_servers: 1,
        replication: 1,
        agents: 1,
        control: 1,
    });
    let go = cluster.dir().join("go");
    let script = "for word in one two three; do echo $word; until [ -e $0-$word ]; do sleep 0.02; done; done";
    // Without the timeout, buffered output would block this test forever.
    let mut command = std::process::Command::new("timeout");
    command.arg("120").arg(firefly_tests::ff()).arg("--state").arg(cluster.local.state());
    command.args(["run", "--", "sh", "-c", script]).arg(&go);
    let mut run = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufReader::new(run.stdout.take().unwrap()).lines();
    for word in ["one", "two", "three"] {
        assert_eq!(lines.next().map(Result::unwrap).as_deref(), Some(word));
        std::fs::write(cluster.dir().join(format!("go-{word}")), "").unwrap();
    }
    assert!(run.wait().unwrap().success());
}

/// `ff up` makes the state directory accessible only to its owner.
#[test]
fn another_users_job_is_suspended_and_missing_access_is_reported() {
    use std::os::unix::fs::{PermissionsExt, chown};
    const NOBODY: u32 = 65_534;
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } != 0 {
        skip("only root can become another user");
        return;
    }
    let cluster = Cluster::start();
    let members = Members::of(&cluster);
    let (theirs, secret) = (members.dir(), members.secret());
    let mode = |path: &std::path::Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    chown(&secret, None, Some(NOBODY)).unwrap();
    mode(&secret, 0o640);
    let run = |state: &std::path::Path, args: &[&str]| members.ff_in(NOBODY, state, args);
    let save =
        "until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.05; done; echo saved 3 > $FIREFLY_CONTROL/say";
    run(theirs, &["job", "submit", "--suspendable=60s", "--", "sh", "-c", save]).ok();
    let job = |name: &str| json(&cluster, &["job", "status", name]);
    eventually("the job runs", || job("j1")["state"] == "running");
    run(theirs, &["job", "suspend", "--wait", "j1"]).ok();
    let saved = job("j1");
    assert_eq!((&saved["state"], &saved["saved_step"]), (&"held".into(), &3.into()), "{saved:#}");
    let fails = "echo '{\"message\": \"no data\"}' > $TORCHELASTIC_ERROR_FILE; exit 3";
    assert!(run(theirs, &["run", "--", "sh", "-c", fails]).err.contains("no data"));

    run(cluster.local.state(), &["job", "ls"]).fails(1, "ermission denied");
    mode(&secret, 0o600);
    run(theirs, &["job", "ls"]).fails(1, "secret: Permission denied");
    // A world-readable secret works, and only its owner gets a warning.
    mode(&secret, 0o644);
    assert_eq!(run(theirs, &["job", "ls"]).err, "");
    let mut owner = std::process::Command::new(firefly_tests::ff());
    owner.arg("--state").arg(theirs).args(["job", "ls"]);
    let owner = firefly_tests::ran(owner);
    assert!(owner.code == 0 && owner.err.contains("chmod 600"), "{owner:?}");
}
