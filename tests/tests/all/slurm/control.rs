//! `scontrol`, and the queries of workflow managers.

use super::{read, start, tool, tool_command};
use firefly_tests::eventually;
use serde_json::Value;

/// Saves and requeues itself when it is warned, as submitit and Lightning do.
const REQUEUES: &str = r#"#!/bin/bash
#SBATCH -a 0-1 -t 10 --signal=B:USR1@60
trap 'scontrol requeue $SLURM_JOB_ID; exit 0' USR1
echo "$SLURM_JOB_ID $SLURM_RESTART_COUNT" >> runs.$SLURM_ARRAY_TASK_ID
[ $SLURM_RESTART_COUNT = 1 ] && exit
until [ -e go ]; do sleep 0.05; done
"#;

#[test]
fn a_job_requeues_itself_when_a_shortened_time_limit_brings_its_warning() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("job.sh"), REQUEUES).unwrap();
    run(&["sbatch", "job.sh"]).ok();
    run(&["sbatch", "-d", "afterok:1", "--wrap", "true"]).ok();
    eventually("both run", || work_dir.join("runs.0").exists() && work_dir.join("runs.1").exists());
    run(&["scontrol", "update", "JobId=1_0", "TimeLimit=1:01"]).ok();
    let states = || run(&["sacct", "-nXP", "--clusters", "all", "-o", "JobID,State,Restarts"]).ok();
    eventually("the first has run again", || states() == "1_0|COMPLETED|1\n1_1|RUNNING|0\n3|PENDING|0\n");
    assert_eq!(read(work_dir.join("runs.0")), "1 0\n1 1\n");

    run(&["scontrol", "requeuehold", "1_1"]).ok();
    eventually("it is held", || run(&["squeue", "-h", "-j", "1_1", "-o", "%r"]).ok() == "JobHeldUser\n");
    cluster.local.kill_role("scheduler").unwrap();
    cluster.up();
    run(&["scontrol", "release", "1_1"]).ok();
    assert_eq!(cluster.ff(&["job", "wait", "j1[1]", "j3"]).code, 0);
    // Only this job is sure to get the notice: the first may exit before its agent stops it.
    assert!(read(work_dir.join("slurm-1_1.out")).contains("DUE TO JOB REQUEUE"));

    // A finished job runs again too, unless it has opted out.
    cluster.ff(&["job", "requeue", "j3"]).ok();
    eventually("it has run again", || states().ends_with("3|COMPLETED|1\n"));
    run(&["sbatch", "--no-requeue", "-H", "--wrap", "true"]).ok();
    run(&["scontrol", "requeue", "4"]).fails(1, "--no-requeue");
    cluster.ff(&["job", "wait", "j4", "--timeout", "0.1s"]).fails(124, "timed out");
    cluster.ff(&["job", "update", "j4", "-t", "90"]).fails(2, "90m");
}

#[test]
fn a_queued_job_is_expected_at_the_time_limit_of_the_job_ahead() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    for _ in 0..2 {
        run(&["sbatch", "-N2", "--exclusive", "-t", "2-0", "--wrap", "sleep 600"]).ok();
    }
    eventually("the first runs", || run(&["squeue", "-h", "-j", "1", "-o", "%t"]).ok() == "R\n");
    // Both times advance while the job starts, so they may fall into different minutes.
    eventually("the forecast is the first job's end", || {
        let end = run(&["squeue", "-h", "-j", "1", "-o", "%.16e"]).ok();
        end.starts_with("20") && run(&["squeue", "-h", "--start", "-o", "%.16S"]).ok() == end
    });
}

#[test]
fn queries_of_workflow_managers_are_answered() {
    let (cluster, work_dir) = start();
    let run = |line: &str| tool(&cluster, &work_dir, &line.split(' ').collect::<Vec<_>>());
    std::fs::write(work_dir.join("job.sh"), "#!/bin/sh\nsleep 600\n").unwrap();
    assert!(run("sbatch --test-only job.sh").err.starts_with("sbatch: Job 1 to start at 20"));
    assert!(run("sbatch --test-only -H job.sh").err.contains("would be accepted"));
    run("sbatch --test-only -c 100000 job.sh").fails(2, "no node has");
    assert_eq!(
        run("sbatch --parsable -M firefly -A lab --comment=rule -t 10 -o %x-%j job.sh").ok(),
        "1;firefly\n"
    );
    // No state in between, which submitit would take for the end.
    eventually("it runs", || match run("sacct -nXP -j 1 -o State,Account").ok().as_str() {
        "RUNNING|lab\n" => true,
        "PENDING|lab\n" => false,
        other => panic!("{other}"),
    });
    run("scontrol update JobId=1 TimeLimit=+5 JobName=other").ok();
    let shown = run("scontrol show job -o 1").ok();
    let script = format!("Command={}", work_dir.join("job.sh").display());
    for field in ["JobName=other", "JobState=RUNNING", "TimeLimit=00:15:00", "Comment=rule", &script] {
        assert!(shown.split([' ', '\n']).any(|word| word == field), "{field}: {shown}");
    }
    run("squeue -j 99").fails(1, "Invalid job id specified");
    run("scontrol show job 99").fails(1, "Invalid job id specified");
    let queue: Value = serde_json::from_str(&run("squeue --json").ok()).unwrap();
    assert_eq!(
        (&queue["jobs"][0]["job_state"][0], &queue["jobs"][0]["time_limit"]["number"]),
        (&"RUNNING".into(), &15.into())
    );
    assert_eq!(run("scontrol write batch_script 1 -").ok(), "#!/bin/sh\nsleep 600\n");

    run("scontrol update NodeName=n2 State=DRAIN Reason=fan").ok();
    assert!(run("scontrol show -o node=n2").ok().contains("+DRAIN"));
    run("scontrol update NodeName=n2 State=RESUME").ok();
    assert_eq!(run("scontrol show node -o").ok().lines().filter(|line| !line.contains("DRAIN")).count(), 2);
    assert!(run("scontrol show partitions -o").ok().contains("Default=YES"));
    assert!(
        run("scontrol show config").ok().contains("MinJobAge")
            && run("scontrol ping").ok().ends_with("is UP\n")
    );
    assert_eq!(
        run("sacctmgr -n -s list user root format=account%256").ok() + &run("sshare -U --noheader").ok(),
        ""
    );
    run("sacctmgr add user ann").fails(2, "not supported");

    run("sbatch -d after:1 --wrap true -W").ok();
    run("scancel 1.0").fails(1, "step 1.0 is not running");
    run("scancel --clusters=all 1").ok();
    eventually("its output says why it ended", || read(work_dir.join("job.sh-1")).contains("*** JOB 1 ON"));
    assert_eq!(
        tool(&cluster, &work_dir, &["sbatch", "-W", "-a", "0-2", "--wrap", "exit $SLURM_ARRAY_TASK_ID"]).code,
        2
    );
}

#[test]
fn a_job_ends_with_its_srun() {
    let (cluster, work_dir) = start();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGKILL] {
        let script = format!("touch up.{signal}; sleep 600");
        let mut srun = tool_command(&cluster, &work_dir, &["srun", "sh", "-c", &script]).spawn().unwrap();
        eventually("it runs", || work_dir.join(format!("up.{signal}")).exists());
        // SAFETY: `kill` takes no pointers, and the process is a child that has not been reaped.
        unsafe { libc::kill(srun.id().cast_signed(), signal) };
        assert!(!srun.wait().unwrap().success());
        eventually("the job has ended", || tool(&cluster, &work_dir, &["squeue", "-h"]).ok().is_empty());
    }
}

#[test]
fn the_owner_runs_lists_and_signals_steps_from_outside() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    let script = "srun -J train sh -c 'touch up.$RANK; exec sleep 600'; echo step $? > ended; sleep 600";
    run(&["sbatch", "-N2", "--export=LR=3", "--wrap", script]).ok();
    eventually("the step runs", || work_dir.join("up.0").exists() && work_dir.join("up.1").exists());
    assert_eq!(run(&["squeue", "-hs", "-o", "%i %j %A"]).ok(), "1.batch batch 1\n1.0 train 2\n");

    let inside = ["srun", "--jobid=1", "--overlap", "-n1"];
    assert_eq!(
        run(&[&inside[..], &["sh", "-c", "echo $SLURM_JOB_ID $LR $WORLD_SIZE"]].concat()).ok(),
        "1 3 1\n"
    );
    let printed = run(&[&inside[..], &["--pty", "sh", "-c", "test -t 0 && stty size; exit 4"]].concat());
    assert_eq!((printed.code, printed.out.as_str()), (4, "24 80\r\n"), "{printed:?}");
    // As with an SSH proxy command: binary data, larger than every buffer on the way.
    let data: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
    std::fs::write(work_dir.join("data"), &data).unwrap();
    let copied =
        tool_command(&cluster, &work_dir, &[&inside[..], &["-i", "data", "cat"]].concat()).output().unwrap();
    assert!(copied.status.success() && copied.stdout == data, "{}", String::from_utf8_lossy(&copied.stderr));
    assert!(cluster.ff(&["audit", "j1"]).ok().contains("access steps"));

    run(&["scancel", "1.0"]).ok();
    eventually("only the step has ended", || read(work_dir.join("ended")) == "step 137\n");
    run(&["scancel", "1"]).ok();
    cluster.ff(&["job", "wait", "j1"]).fails(1, "");
    run(&[&inside[..], &["true"]].concat()).fails(1, "it is not running");

    let allocated =
        run(&["salloc", "-N2", "sh", "-c", "srun sh -c 'echo $SLURM_JOB_ID $SLURM_NODEID' | sort; exit 3"]);
    assert_eq!((allocated.code, allocated.out.as_str()), (3, "2 0\n2 1\n"), "{allocated:?}");
    assert_eq!(run(&["sacct", "-nXP", "-j", "2", "-o", "State"]).ok(), "COMPLETED\n");
    // The output of a job of its own passes through the job log.
    let copied = tool_command(&cluster, &work_dir, &["srun", "-i", "data", "cat"]).output().unwrap();
    assert!(copied.status.success() && copied.stdout == data, "{}", String::from_utf8_lossy(&copied.stderr));
}
