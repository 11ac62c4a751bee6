//! How batch scripts and their steps run, and what they find in their environment.

use super::{read, start, tool, tool_command};
use firefly_tests::{eventually, ran};

const GUARDED: &str = r#"#!/bin/bash
# marker-in-the-text
main() { echo "ran $1 $(stat -c %a "$0") $(cat /proc/$$/cmdline /proc/$PPID/cmdline | grep -ac 'marker-in-the-tex[t]')"; }
#SBATCH -N 2
if [[ "${BASH_SOURCE[0]}" == "$0" ]]; then main "$@"; fi
"#;

#[test]
fn a_script_runs_from_a_private_file_with_any_interpreter() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("job.sh"), GUARDED).unwrap();
    let submitted = run(&["sbatch", "-W", "job.sh", "x"]);
    assert!(submitted.err.contains("line 4: ignoring #SBATCH lines"), "{submitted:?}");
    assert_eq!(read(work_dir.join("slurm-1.out")), "ran x 700 0\n");

    std::fs::write(
        work_dir.join("job.awk"),
        "#!/usr/bin/env -S awk -f\n#SBATCH\u{a0}-J awk -o %x\nBEGIN { print 6 * 7 }\n",
    )
    .unwrap();
    let mut command = tool_command(&cluster, &work_dir, &["sbatch", "-W", "job.awk"]);
    command.env("SBATCH_JOB_NAME", "from-env");
    ran(command).ok();
    assert_eq!(read(work_dir.join("from-env")), "42\n");

    std::fs::write(work_dir.join("bad.sh"), "#!/bin/sh\n\n#SBATCH --nodse=2\n").unwrap();
    run(&["sbatch", "bad.sh"]).fails(2, "bad.sh: line 3");
}

#[test]
fn a_script_finds_its_directory_by_its_name_and_stays_private() {
    let (cluster, work_dir) = start();
    std::fs::create_dir(work_dir.join("it's")).unwrap();
    std::fs::write(work_dir.join("it's/settings"), "found\n").unwrap();
    let script = "#!/bin/sh -e\n# marker-in-the-text\ncat \"$(dirname \"$0\")/settings\"\n\
                  echo $1 $(cat /proc/$$/cmdline /proc/$PPID/cmdline | grep -ac 'marker-in-the-tex[t]')\nexit 3\n";
    std::fs::write(work_dir.join("it's/job.sh"), script).unwrap();
    assert_eq!(tool(&cluster, &work_dir, &["sbatch", "-W", "it's/job.sh", "x"]).code, 3);
    assert_eq!(read(work_dir.join("slurm-1.out")), "found\nx 0\n");
}

#[test]
fn multi_prog_gives_each_task_its_program() {
    let (cluster, work_dir) = start();
    std::fs::write(work_dir.join("programs"), "0 echo server\n* echo worker %t\n").unwrap();
    let script = "srun --multi-prog programs x | sort";
    tool(&cluster, &work_dir, &["sbatch", "-W", "-N2", "--wrap", script]).ok();
    assert_eq!(read(work_dir.join("slurm-1.out")), "server x\nworker 1 x\n");
    let output = tool(&cluster, &work_dir, &["srun", "-N2", "--multi-prog", "programs"]).ok();
    assert!(output.contains("server\n") && output.contains("worker 1\n"), "{output}");
}

const ENVIRONMENT: &str = r#"#!/bin/bash
#SBATCH -N 2 -n 3 -D sub -o ../out --open-mode=append
echo "script ${TORCHELASTIC_RUN_ID-unset} $RANK $MASTER_PORT $SLURM_TASKS_PER_NODE $(basename $SLURM_SUBMIT_DIR)"
srun sh -c 'echo task $SLURM_PROCID $RANK $SLURM_NODEID $WORLD_SIZE $MASTER_PORT' | sort
WORLD_SIZE=16 srun -n 1 sh -c 'echo kept $WORLD_SIZE'
SUBMITIT_EXECUTOR=slurm srun -n 1 sh -c 'echo submitit ${RANK-unset} ${MASTER_ADDR-unset}'
srun -n 1 -o step echo one; srun -n 1 -o step echo two; cat step
"#;

#[test]
fn an_uneven_job_keeps_what_its_user_exports() {
    let (cluster, work_dir) = start();
    std::fs::create_dir(work_dir.join("sub")).unwrap();
    std::fs::write(work_dir.join("job.sh"), ENVIRONMENT).unwrap();
    let mut command = tool_command(&cluster, &work_dir, &["sbatch", "-W", "job.sh"]);
    command.env("MASTER_PORT", "29777");
    ran(command).ok();
    assert_eq!(
        read(work_dir.join("out")),
        "script unset 0 29777 2,1 work\ntask 0 0 0 3 29777\ntask 1 1 0 3 29777\ntask 2 2 1 3 29777\nkept 16\n\
         submitit unset unset\none\ntwo\n"
    );
    let printed =
        tool(&cluster, &work_dir, &["srun", "-l", "-N2", "-n3", "sh", "-c", "echo $RANK of $SLURM_NTASKS"])
            .ok();
    let mut lines: Vec<&str> = printed.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["0: 0 of 3", "1: 1 of 3", "2: 2 of 3"]);
}

const LIMITS: &str = r#"#!/bin/bash
#SBATCH -n 1 -c 2 -o out
srun -t 0:01 -p name sleep 600; echo "time $?"
srun --mem=8M sh -c 'x=$(head -c 50000000 /dev/zero | tr "\0" x); sleep 600; echo $x'; echo "memory $?"
srun -c 1 sh -c 'touch a; until [ -e b ]; do sleep 0.05; done; echo cores $SLURM_CPUS_PER_TASK' &
srun -c 1 sh -c 'touch b; until [ -e a ]; do sleep 0.05; done'; wait
srun -c 3 true; echo "too many $?"
"#;

#[test]
fn a_step_has_its_own_time_memory_and_cores() {
    let (cluster, work_dir) = start();
    std::fs::write(work_dir.join("job.sh"), LIMITS).unwrap();
    tool(&cluster, &work_dir, &["sbatch", "-W", "job.sh"]).ok();
    let output = read(work_dir.join("out"));
    for expected in [
        "options: --partition",
        "DUE TO TIME LIMIT",
        "time 143",
        "out of memory",
        "memory 137",
        "cores 1",
        "too many 2",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn a_job_that_exceeds_its_memory_says_so() {
    let (cluster, work_dir) = start();
    if cluster.ff(&["node", "ls"]).ok().contains("not enforced") {
        return firefly_types::testing::skip("the agent cannot use cgroups");
    }
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    assert_ne!(
        run(&["sbatch", "-W", "--mem=64M", "--wrap", "head -c 500000000 /dev/zero | tail -n 1"]).code,
        0
    );
    assert_eq!(run(&["sacct", "-nXP", "-o", "State"]).ok(), "OUT_OF_MEMORY\n");
    assert!(read(work_dir.join("slurm-1.out")).contains("oom-kill"));
}

/// Needs time to save after SIGTERM, and records every SIGTERM that it gets.
const TRAINER: &str = r#"trap 'echo term >> $1' TERM
touch $1; until [ -s $1 ]; do sleep 0.05; done
sleep 1; echo saved >> $1
"#;

#[test]
fn the_grace_period_covers_a_program_behind_a_shell() {
    let (cluster, work_dir) = start();
    std::fs::write(work_dir.join("train.sh"), TRAINER).unwrap();
    for (name, line) in [
        ("script", "bash train.sh script; true"),
        ("step", "srun sh -c 'bash train.sh step; true'"),
        ("daemon", "setsid bash train.sh daemon; true"),
    ] {
        let job = tool(&cluster, &work_dir, &["sbatch", "--parsable", "--wrap", line]).ok();
        eventually("it runs", || work_dir.join(name).exists());
        cluster.ff(&["job", "stop", "--wait", job.trim()]).ok();
        assert_eq!(read(work_dir.join(name)), "term\nsaved\n", "{name}");
    }
}
