//! The Slurm-compatible commands, invoked through their own names.

mod components;
mod control;
mod mpi;
mod options;
mod preemption;
mod scripts;

use firefly_proto::scheduler::{Receivers, SignalJobRequest};
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a Slurm command through its symbolic link to `ff`.
fn tool(cluster: &Cluster, work_dir: &Path, line: &[&str]) -> Ran {
    ran(tool_command(cluster, work_dir, line))
}

fn tool_command(cluster: &Cluster, work_dir: &Path, line: &[&str]) -> Command {
    let mut command = Command::new(cluster.dir().join("bin").join(line[0]));
    let path = format!("{}:{}", cluster.dir().join("bin").display(), std::env::var("PATH").unwrap());
    command
        .args(&line[1..])
        .env("FIREFLY_STATE", cluster.local.state())
        .env("PATH", path)
        .current_dir(work_dir);
    command
}

/// A file's text, or nothing if it does not exist yet.
fn read(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// A cluster with links for the Slurm commands, and a working directory.
fn start() -> (Cluster, PathBuf) {
    let cluster = Cluster::start();
    let (bin, work_dir) = (cluster.dir().join("bin"), cluster.dir().join("work"));
    std::fs::create_dir(&bin).unwrap();
    std::fs::create_dir(&work_dir).unwrap();
    for name in
        ["sbatch", "srun", "squeue", "scancel", "sinfo", "sacct", "scontrol", "sacctmgr", "sshare", "salloc"]
    {
        std::os::unix::fs::symlink(ff(), bin.join(name)).unwrap();
    }
    (cluster, work_dir)
}

#[test]
fn an_unchanged_slurm_script_is_submitted_watched_and_cancelled() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    // With Windows line endings.
    let script = "#!/bin/bash\r\n#SBATCH --job-name=train -N 2\r\n#SBATCH --ntasks-per-node=1\r\n\
                  #SBATCH --mail-type=END\r\n#SBATCH -t 5\r\n\r\nset -e\r\nsrun sh -c 'echo task $SLURM_PROCID of $SLURM_NTASKS'\r\n";
    std::fs::write(work_dir.join("job.sh"), script).unwrap();
    let submitted = run(&["sbatch", "--wait", "job.sh"]);
    assert!(submitted.err.contains("--mail-type"), "{}", submitted.err);
    assert_eq!(submitted.ok(), "Submitted batch job 1\n");
    let output = std::fs::read_to_string(work_dir.join("slurm-1.out")).unwrap();
    let mut lines: Vec<&str> = output.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["task 0 of 2", "task 1 of 2"]);
    let accounts =
        run(&["sacct", "-nXP", "-j", "1", "-o", "JobID,JobName,State,ExitCode,NNodes,MaxRSS"]).ok();
    assert!(accounts.starts_with("1|train|COMPLETED|0:0|2|") && !accounts.contains("|0K"), "{accounts}");

    // A node range gets all available nodes, and every process sees the actual count.
    let sizes = "echo $WORLD_SIZE $GROUP_WORLD_SIZE $SLURM_NNODES $SLURM_JOB_NUM_NODES $SLURM_NTASKS";
    assert_eq!(run(&["srun", "-N", "1-8", "sh", "-c", sizes]).ok(), "2 2 2 2 2\n".repeat(2));

    // An array, of which one job is cancelled, and then the rest.
    assert_eq!(run(&["sbatch", "--parsable", "-a", "0-2%2", "--wrap", "sleep 600"]).ok(), "3\n");
    let queue = |more: &[&str]| run(&[&["squeue", "-h", "-o", "%i %t %D"], more].concat()).ok();
    eventually("two run", || queue(&["-t", "R"]).lines().count() == 2);
    assert!(queue(&["-t", "PD"]).starts_with("3_2 PD 1"));
    run(&["scancel", "3_0"]).ok();
    eventually("the third runs", || queue(&["-j", "3_2"]).starts_with("3_2 R 1"));
    let titles = run(&["squeue"]).ok();
    assert!(titles.starts_with(
        "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)\n"
    ));
    assert!(run(&["sinfo"]).ok().contains("default"));
    run(&["scancel", "--me"]).ok();
    eventually("all are gone", || queue(&[]).is_empty());

    assert_eq!(run(&["srun", "-n", "2", "-l", "sh", "-c", "exit 4"]).code, 4);
    run(&["sbatch", "missing.sh"]).fails(1, "missing.sh");
    std::fs::write(work_dir.join("bad.sh"), "#!/bin/sh\n#SBATCH --nodse=2\ntrue\n").unwrap();
    run(&["sbatch", "bad.sh"]).fails(2, "--nodse");
}

#[test]
fn a_large_array_is_one_line_and_its_pending_jobs_can_be_cancelled() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line).ok();
    // Each job has the full environment, so that together they exceed the maximum reply size.
    let export = format!("--export=ALL,LONG={}", "x".repeat(40_000));
    run(&["sbatch", "-a", "0-1999%2", "-J", "sweep", &export, "--wrap", "sleep 600"]);
    let queue = |more: &[&str]| run(&[&["squeue", "-h", "-o", "%i %t"], more].concat());
    eventually("two run", || queue(&[]) == "1_0 R\n1_1 R\n1_[2-1999%2] PD\n");
    assert_eq!(queue(&["-r", "-j", "1_[5,7]"]), "1_5 PD\n1_7 PD\n");
    assert_eq!(run(&["sacct", "-nX", "-S", "now-1day"]).lines().count(), 2_000);
    assert_eq!(run(&["sacct", "-n", "-S", "now-2days", "-E", "now-1day"]), "");
    assert!(cluster.ff(&["--json", "job", "ls"]).ok().contains("j1[1999]"));

    run(&["scancel", "-u", "nobody", "1"]);
    run(&["scancel", "-t", "PENDING", "1"]);
    assert_eq!(queue(&[]), "1_0 R\n1_1 R\n");
    run(&["scancel", "-n", "sweep"]);
    eventually("all are gone", || queue(&[]).is_empty());
}

#[test]
fn chained_jobs_honour_begin_times_and_singleton_and_share_an_output_file() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line).ok();
    let script = "#!/bin/sh\n#SBATCH -d singleton --open-mode=append -o log -t 5 -w n[1-2] -N 1\n#SBATCH --job=chain -t 10\n\
                  echo begins $1; until [ -e go ]; do sleep 0.05; done; echo ends $1\n";
    std::fs::write(work_dir.join("job.sh"), script).unwrap();
    run(&["sbatch", "-J", "later", "--begin=now+1hour", "job.sh", "never"]);
    run(&["sbatch", "job.sh", "one"]);
    run(&["sbatch", "-t", "20", "job.sh", "two"]);
    let queue = || run(&["squeue", "-h", "-o", "%j %t %l %E"]);
    eventually("one runs", || queue().contains(" R "));
    assert_eq!(queue(), "later PD 10:00 (null)\nchain R 10:00 (null)\nchain PD 20:00 afterany:2\n");
    // The begin time survives a scheduler restart.
    cluster.local.kill_role("scheduler").unwrap();
    cluster.up();
    std::fs::write(work_dir.join("go"), "").unwrap();
    eventually("both have ended", || queue().lines().count() == 1);
    assert!(run(&["squeue", "--start"]).contains("(BeginTime)"));
    let log = std::fs::read_to_string(work_dir.join("log")).unwrap();
    assert_eq!(log, "begins one\nends one\nbegins two\nends two\n");

    std::os::unix::fs::symlink("/bin/sh", cluster.dir().join("bin/sh")).unwrap();
    run(&["sh", "-c", "printf '#!/bin/sh\\n#SBATCH -o piped\\necho read' | sbatch --wait"]);
    assert_eq!(std::fs::read_to_string(work_dir.join("piped")).unwrap(), "read\n");

    std::fs::write(work_dir.join("bad.sh"), "#!/bin/sh\n#SBATCH -J my job\ntrue\n").unwrap();
    tool(&cluster, &work_dir, &["sbatch", "bad.sh"]).fails(2, "\"job\" is not an option");
}

#[test]
fn an_afternotok_job_runs_only_after_a_failure() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line).ok();
    run(&["sbatch", "--wrap", "until [ -e go ]; do sleep 0.05; done; exit 3"]);
    run(&["sbatch", "-d", "afternotok:1", "--wrap", "true"]);
    run(&["sbatch", "-d", "afternotok:2", "--wrap", "true"]);
    assert_eq!(run(&["squeue", "-h", "-j", "3", "-o", "%E"]), "afternotok:2\n");
    std::fs::write(work_dir.join("go"), "").unwrap();
    eventually("all have ended", || run(&["squeue", "-h"]).is_empty());
    assert_eq!(run(&["sacct", "-nXP", "-o", "JobID,State"]), "1|FAILED\n2|COMPLETED\n3|CANCELLED\n");
}

/// The script runs once. Each `srun` in it starts four tasks, unless it asks for another number.
const SCRIPT: &str = r#"#!/bin/bash
#SBATCH -N 2 --ntasks-per-node=2 --job-name=steps
echo "script $SLURM_PROCID of $SLURM_NTASKS with $# argument"
export LR=3
srun sh -c 'echo "all $SLURM_PROCID $RANK $LOCAL_RANK $GROUP_RANK of $WORLD_SIZE $LR"; test -d "$FIREFLY_CONTROL"'
hosts=($(scontrol show hostnames $SLURM_JOB_NODELIST))
echo "captured $(srun -N 1 -n 1 -w ${hosts[0]} echo one of ${#hosts[@]})"
srun -n 1 sh -c 'echo $RANK of $WORLD_SIZE > a; until [ -e b ]; do sleep 0.05; done' &
srun --ntasks=1 sh -c 'echo $RANK of $WORLD_SIZE > b; until [ -e a ]; do sleep 0.05; done' &
wait
echo "side by side $(cat a b | sort -u)"
for n in 1 2 3 4 5 6 7 8; do srun -n 1 sh -c "echo $n >> many" & done; wait
echo "many $(sort -n many | tr '\n' ' ')"
srun sh -c 'exit $RANK'; echo "highest $?"
printf 'x\ny\n' | srun -n 2 -l cat | sort
srun -o step-%t.txt sh -c 'echo of $RANK'; cat step-3.txt
srun -n 5 true; echo "too many $?"
echo "in $(squeue -h -o %j) $(srun squeue -h -o %j | sort -u)"
srun sh -c 'if [ $RANK = 2 ]; then kill -9 $$; fi; sleep 600'; echo "killed $?"
srun -K1 sh -c 'trap "" TERM; if [ $RANK = 2 ]; then sleep 1; exit 5; fi; sleep 600'; echo "bad exit $?"
srun -K0 sh -c 'if [ $RANK = 2 ]; then exit 5; fi; sleep 1; exit 6'; echo "went on $?"
exit 7
"#;

#[test]
fn a_batch_script_runs_once_and_srun_in_it_runs_in_all_processes() {
    let (cluster, work_dir) = start();
    std::fs::write(work_dir.join("job.sh"), SCRIPT).unwrap();
    let mut command = Command::new(ff());
    command.args(["run", "./job.sh", "x"]).env("FIREFLY_STATE", cluster.local.state()).current_dir(&work_dir);
    let ran = ran(command);
    let printed = |what: &str| {
        let lines = ran.out.lines().filter(|line| line.starts_with(what));
        let mut lines: Vec<&str> = lines.map(|line| line[what.len()..].trim()).collect();
        lines.sort_unstable();
        lines
    };
    assert_eq!(ran.code, 7, "{ran:?}");
    assert_eq!(printed("script"), ["0 of 4 with 1 argument"], "{ran:?}");
    assert_eq!(printed("all"), ["0 0 0 0 of 4 3", "1 1 1 0 of 4 3", "2 2 0 1 of 4 3", "3 3 1 1 of 4 3"]);
    for (what, is) in [
        ("captured", "one of 2"),
        ("side by side", "0 of 1"),
        ("many", "1 2 3 4 5 6 7 8"),
        ("highest", "3"),
        ("of", "3"),
        ("too many", "2"),
        ("in", "steps steps"),
        ("killed", "137"),
        ("bad exit", "5"),
        ("went on", "6"),
    ] {
        assert_eq!(printed(what), [is], "{what}: {ran:?}");
    }
    assert_eq!((printed("0: "), printed("1: ")), (vec!["x", "y"], vec!["x", "y"]));
    assert!(ran.err.contains("process 2 on ") && ran.err.contains("signal 9"), "{}", ran.err);
}

#[test]
fn job_steps_get_suspend_requests_and_end_with_their_script() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    let state = |job: &str| cluster.ff(&["job", "status", job]).ok();
    // Every task sees the suspend request, and then the script exits.
    let save = r#"srun sh -c '
        if [ -n "$FIREFLY_RESUME_STEP" ]; then exit; fi
        touch up.$RANK; until [ -e $FIREFLY_CONTROL/suspend ]; do sleep 0.05; done
        echo saved 3 > $FIREFLY_CONTROL/say'"#;
    std::fs::write(work_dir.join("save.sh"), format!("#!/bin/sh\n#SBATCH -N 2\n{save}\n")).unwrap();
    let submitted = Command::new(ff())
        .args(["job", "submit", "--suspendable=60s", "./save.sh"])
        .env("FIREFLY_STATE", cluster.local.state())
        .current_dir(&work_dir)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&submitted.stdout), "j1\n", "{submitted:?}");
    eventually("both run", || work_dir.join("up.0").exists() && work_dir.join("up.1").exists());
    cluster.ff(&["job", "suspend", "--wait", "j1"]).ok();
    assert!(state("j1").contains("held"), "{}", state("j1"));
    cluster.ff(&["job", "resume", "j1"]).ok();
    eventually("the job resumes and succeeds", || state("j1").contains("succeeded"));

    // Tasks get SIGTERM and a grace period, both on cancellation and when the script exits.
    let trap = r#"srun sh -c 'trap "echo bye $RANK >> bye; exit" TERM; touch on.$RANK; while :; do sleep 0.05; done'"#;
    for (name, more) in
        [("stop.sh", ""), ("end.sh", " & until [ -e on.0 ] && [ -e on.1 ]; do sleep 0.05; done")]
    {
        for file in ["bye", "on.0", "on.1"] {
            let _ = std::fs::remove_file(work_dir.join(file));
        }
        std::fs::write(work_dir.join(name), format!("#!/bin/sh\n#SBATCH -N 2\n{trap}{more}\n")).unwrap();
        let job = run(&["sbatch", "--parsable", name]).ok().trim().to_owned();
        if more.is_empty() {
            eventually("both run", || work_dir.join("on.0").exists() && work_dir.join("on.1").exists());
            run(&["scancel", &job]).ok();
        }
        eventually("it has ended", || run(&["squeue", "-h"]).ok().is_empty());
        let mut bye: Vec<String> =
            std::fs::read_to_string(work_dir.join("bye")).unwrap().lines().map(str::to_owned).collect();
        bye.sort_unstable();
        assert_eq!(bye, ["bye 0", "bye 1"], "{name}: {}", state(&job));
        let wanted = if more.is_empty() { "stopped" } else { "succeeded" };
        assert!(state(&job).contains(wanted), "{}", state(&job));
    }
}

/// The script and each of its tasks record the signals that they receive.
const SIGNAL_SCRIPT: &str = r#"#!/bin/bash
#SBATCH -N 2
for s in USR1 USR2 HUP; do trap "echo script $s >> got" $s; done
srun bash -c 'for s in USR1 USR2 HUP; do trap "echo $RANK $s >> got" $s; done
    touch up.$RANK; until [ -e go ]; do sleep 0.05; done' &
until [ -e go ]; do sleep 0.05; done
"#;

fn received_signals(work_dir: &Path, count: usize) -> Vec<String> {
    let received = || std::fs::read_to_string(work_dir.join("got")).unwrap_or_default();
    eventually("the signals arrive", || received().lines().count() >= count);
    let mut lines: Vec<String> = received().lines().map(str::to_owned).collect();
    lines.sort_unstable();
    std::fs::remove_file(work_dir.join("got")).unwrap();
    lines
}

#[test]
fn scancel_signals_the_steps_the_script_or_both_without_ending_the_job() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("job.sh"), SIGNAL_SCRIPT).unwrap();
    run(&["sbatch", "job.sh"]).ok();
    run(&["sbatch", "--hold", "job.sh"]).ok();
    eventually("both run", || work_dir.join("up.0").exists() && work_dir.join("up.1").exists());
    let queue = || run(&["squeue", "-h", "-o", "%i %t"]).ok();
    eventually("the scheduler shows the job as running", || {
        cluster.ff(&["job", "ls"]).ok().contains("running")
    });
    run(&["scancel", "--signal=SIGUSR1", "--me"]).ok();
    assert_eq!(received_signals(&work_dir, 2), ["0 USR1", "1 USR1"]);
    run(&["scancel", "-b", "-s", "HUP", "1"]).ok();
    assert_eq!(received_signals(&work_dir, 1), ["script HUP"]);
    run(&["scancel", "-f", "-s", "12", "1"]).ok();
    assert_eq!(received_signals(&work_dir, 3), ["0 USR2", "1 USR2", "script USR2"]);
    // A retry after a lost reply is not delivered twice. The last signal proves that the retry has been
    // processed.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut scheduler = cluster.local.context().unwrap().scheduler().await.unwrap();
        for (signal, key, received) in [(10, 7, &["script USR1"][..]), (1, 7, &[]), (12, 8, &["script USR2"])]
        {
            let request =
                SignalJobRequest { job: "j1".into(), signal, receivers: Receivers::Script.into(), key };
            scheduler.signal_job(request).await.unwrap();
            assert!(received.is_empty() || received_signals(&work_dir, 1) == received);
        }
    });
    assert!(cluster.ff(&["audit", "j1"]).ok().contains("signal"));

    run(&["scancel", "-s", "USR1", "2"]).fails(1, "is not running");
    run(&["scancel", "-s", "USR3", "1"]).fails(2, "invalid signal");
    assert!(cluster.local.kill_role("agent-2").unwrap());
    eventually("the node is marked as lost", || cluster.ff(&["node", "ls"]).ok().contains("lost"));
    run(&["scancel", "-s", "USR1", "1"]).fails(1, "n2 of j1 is not connected");
    cluster.up();
    assert!(queue().contains("1 R") && !work_dir.join("got").exists(), "{}", queue());
    run(&["scancel", "-s", "KILL", "1", "2"]).ok();
    eventually("both are gone", || queue().is_empty());
}

#[test]
fn a_job_is_warned_before_its_time_limit() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    // The signals come 10 and 5 s after the start: by then the handlers are set, also on a busy machine.
    for (signal, received) in [("USR1@590", &["0 USR1", "1 USR1"][..]), ("B:USR2@595", &["script USR2"])] {
        std::fs::write(
            work_dir.join("job.sh"),
            SIGNAL_SCRIPT.replace("-N 2", &format!("-N 2 -t 10 --signal={signal}")),
        )
        .unwrap();
        let job = run(&["sbatch", "--parsable", "job.sh"]).ok();
        assert_eq!(received_signals(&work_dir, received.len()), received);
        run(&["scancel", job.trim()]).ok();
    }
    let printed = run(&["sbatch", "--signal=USR1", "--wrap", "true"]);
    assert!(printed.code == 0 && printed.err.contains("because the job has no time limit"), "{printed:?}");
}

#[test]
fn the_last_output_of_a_stopped_step_reaches_the_output_file() {
    let (cluster, work_dir) = start();
    // The reader is slow, so the output is still on its way when the command and the script have ended.
    let script = r#"#!/bin/bash
srun bash -c 'trap "head -c 6000000 /dev/zero; exit" TERM; touch trapping; sleep 600 & wait' |
    (trap '' TERM; until [ -e stopped ]; do sleep 0.1; done; python3 -c '
import os, time
print(sum(time.sleep(0.01) or len(part) for part in iter(lambda: os.read(0, 65536), b"")))')
"#;
    std::fs::write(work_dir.join("job.sh"), script).unwrap();
    tool(&cluster, &work_dir, &["sbatch", "-o", "out", "job.sh"]).ok();
    eventually("the step runs", || work_dir.join("trapping").exists());
    cluster.ff(&["job", "stop", "j1"]).ok();
    std::fs::write(work_dir.join("stopped"), "").unwrap();
    cluster.ff(&["job", "wait", "j1"]);
    let out = read(work_dir.join("out"));
    assert!(out.lines().any(|line| line == "6000000"), "{out}");
}
