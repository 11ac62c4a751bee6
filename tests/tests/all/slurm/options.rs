//! The options and input variables of `srun`, and what a job's record says about its steps.

use super::{read, start, tool, tool_command};
use firefly_tests::ran;

const SCRIPT: &str = r#"#!/bin/bash
#SBATCH -N 2 -n 4 --exclusive -o out
echo "unset ${SLURM_CPUS_PER_TASK-unset}"
echo "inherited $(SLURM_NTASKS=2 srun -N 1 printenv SLURM_NODEID | xargs)"
echo "per node $(unset SLURM_NTASKS SLURM_NPROCS; SLURM_NTASKS_PER_NODE=1 srun echo task | wc -l)"
echo "label $(SLURM_LABELIO=1 srun -n 1 echo a)"
echo "export $(A=1 SLURM_EXPORT_ENV=NONE srun -n 1 sh -c 'echo ${A-unset}')"
hosts=($(scontrol show hostnames))
scontrol show node ${hosts[0]} >/dev/null && echo "other $(srun -n 1 -x ${hosts[0]} printenv SLURMD_NODENAME)" ${hosts[1]}
echo "listed $(srun -n 2 -w ${hosts[1]} printenv SLURM_NNODES | xargs)"
srun -n 2 --wait=1 sh -c '[ $SLURM_PROCID = 0 ] || sleep 600'; echo "wait $?"
srun -n $((2 * SLURM_CPUS_ON_NODE)) -c 1 sh -c 'touch busy; until [ -e done ]; do sleep 0.05; done' &
until [ -e busy ]; do sleep 0.05; done
srun -n 1 --immediate true; echo "immediate $?"
SLURM_OVERLAP=1 srun -n 1 touch done; wait
srun -n 1 true : -n 1 true; echo "components $?"
srun -n 2 sh -c '[ $SLURM_PROCID = 0 ] && exit 77; sleep 600'; echo "bad exit $?"
echo "cores $((2 * SLURM_CPUS_ON_NODE))"
"#;

#[test]
fn steps_follow_their_variables_and_their_worst_result_is_recorded() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("job.sh"), SCRIPT).unwrap();
    let mut command = tool_command(&cluster, &work_dir, &["sbatch", "-W", "job.sh"]);
    command.env("SLURM_KILL_BAD_EXIT", "1");
    ran(command).ok();
    let output = read(work_dir.join("out"));
    for expected in [
        "unset unset",
        "inherited 0 0",
        "per node 2",
        "label 0: a",
        "export unset",
        "other n2 n2",
        "listed 2 2",
        "wait 143",
        "immediate 1",
        "components 2",
        "bad exit 77",
    ] {
        assert!(output.lines().any(|line| line == expected), "{expected}: {output}");
    }
    let cores = output.lines().find_map(|line| line.strip_prefix("cores ")).unwrap();
    let record = run(&["sacct", "-nXP", "-o", "State,DerivedExitCode,AllocCPUS,ReqCPUS"]).ok();
    assert_eq!(record, format!("COMPLETED|77:0|{cores}|4\n"));
    let steps = run(&["sacct", "-nP", "-o", "JobID,State,ExitCode"]).ok();
    assert!(
        steps.contains("\n1.batch|COMPLETED|0:0\n1.0|COMPLETED|0:0\n") && steps.contains("|FAILED|77:0\n"),
        "{steps}"
    );
    // The reason names the first failure, which is that of --wait.
    assert!(cluster.ff(&["job", "why", "j1"]).ok().contains("its step 6 failed with code 143"));

    assert_eq!(run(&["sbatch", "-W", "-N2", "--exclusive", "--wrap", "true"]).code, 0);
    assert_eq!(run(&["sacct", "-nXP", "-j2", "-o", "AllocCPUS,ReqCPUS"]).ok(), format!("{cores}|2\n"));
    let straggler = run(&["srun", "-n2", "--wait=1", "sh", "-c", "[ $SLURM_PROCID = 0 ] || sleep 600"]);
    assert_eq!(straggler.code, 143, "{straggler:?}");
    run(&["sbatch", "--deadline=now", "--wrap", "true"]).fails(2, "--deadline is not supported");
    run(&["sbatch", "--reservation=night", "--wrap", "true"]).fails(2, "no reservation");
}
