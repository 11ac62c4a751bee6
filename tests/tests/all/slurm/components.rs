//! Heterogeneous jobs and steps.

use super::{read, start, tool};

const SCRIPT: &str = r#"#!/bin/bash
#SBATCH -J pair -n 1 -o out
#SBATCH hetjob
#SBATCH -N 2 -n 2
echo "queue $(squeue -h -j $SLURM_JOB_ID -o %i:%j:%D | xargs)"
echo "second $(srun --het-group=1 printenv WORLD_SIZE | xargs)"
echo "exported $(MASTER_ADDR=chosen srun --het-group=1 -N 1 -n 1 printenv MASTER_ADDR)"
echo "both $(srun --het-group=0,1 sh -c 'echo $RANK/$WORLD_SIZE' | sort | xargs)"
echo "rendezvous $(srun --het-group=0,1 sh -c 'echo $MASTER_ADDR:$MASTER_PORT' | sort -u | wc -l)"
srun -K sleep 600 : sh -c 'exit 7'; echo "failure $?"
srun --mpi=pmix true : true; echo "mpi $?"
"#;

#[test]
fn a_step_runs_in_one_component_or_in_several() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("job.sh"), SCRIPT).unwrap();
    run(&["sbatch", "-W", "job.sh"]).ok();
    let output = read(work_dir.join("out"));
    for expected in [
        "queue 1+0:pair:1 1+1:pair:2",
        "second 2 2",
        "exported chosen",
        "both 0/3 1/3 2/3",
        "rendezvous 1",
        "failure 7",
        "mpi 2",
    ] {
        assert!(output.lines().any(|line| line == expected), "{expected}: {output}");
    }
    let steps = run(&["sacct", "-nP", "-j", "1", "-o", "JobID"]).ok();
    assert!(steps.contains("1+0.batch") && !steps.contains("1+1.batch"), "{steps}");
    let printed = run(&["srun", "-l", "-n1", "echo", "trainer", ":", "-n1", "echo", "rollout"]).ok();
    assert_eq!(
        Vec::from_iter(std::collections::BTreeSet::from_iter(printed.lines())),
        ["0: trainer", "1: rollout"]
    );

    // An offset must never select the unrelated job with the next ID.
    for _ in 0..2 {
        run(&["sbatch", "--hold", "--wrap", "true"]).ok();
    }
    run(&["scancel", "5+1"]).fails(1, "no job");
    assert_eq!(run(&["squeue", "-h", "-o", "%i"]).ok(), "5\n6\n");
}
