//! `srun --mpi`. `tests/slurm/cases/mpi.sh` compares it with Slurm, on nodes with networks of their own.

use super::{read, start, tool};
use firefly_tests::{project, ran};
use std::process::Command;

const SCRIPT: &str = r#"#!/bin/bash
#SBATCH -N 2 --ntasks-per-node=2 -o out
export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,vader,tcp OMPI_MCA_btl_tcp_if_include=lo SLURM_MPI_TYPE=pmix
servers() { ls $FIREFLY_TRACE | grep -c '^pmix'; }
srun ./program | sort
for fault in abort exit skip; do srun ./program $fault >/dev/null; echo "$fault: $?"; done
FIREFLY_PMIX_LIBRARY=./missing.so srun true; echo "no library: $?"
echo "left after the steps: $(servers)"

srun ./program wait >waiting & until [ $(grep -c waiting waiting) = 4 ]; do sleep 0.1; done
echo "during a step: $(servers)"
kill -KILL $!; until [ $(servers) = 0 ]; do sleep 0.1; done
"#;

#[test]
#[ignore = "needs Open MPI, and starts it five times"]
fn slow_mpi_programs_start_on_two_nodes_and_end_together() {
    let (cluster, work_dir) = start();
    let mut compile = Command::new("sh");
    let commands = "cc -fsyntax-only $(pkg-config --cflags pmix) abi.c && mpicc -o $0/program program.c";
    compile.args(["-c", commands]).arg(&work_dir).current_dir(project().join("tests/slurm/mpi"));
    ran(compile).ok();
    std::fs::write(work_dir.join("job.sh"), SCRIPT).unwrap();
    let submitted = tool(&cluster, &work_dir, &["sbatch", "--wait", "--time=5", "job.sh"]);
    let output = read(work_dir.join("out"));
    assert_eq!(submitted.code, 0, "{output}");
    for expected in [
        "rank 0 of 4, 2 on its node, sum 6\nrank 1 of 4, 2 on its node, sum 6\nrank 2 of 4, 2 on its node, sum 6\n",
        "aborted with code 7; terminating the other processes",
        "abort: 7\n",
        "exited without calling MPI_Finalize",
        "exit: 143\n",
        "exited without calling MPI_Init",
        "skip: 143\n",
        "cannot load the PMIx library",
        "no library: 1\n",
        "left after the steps: 0\nduring a step: 1\n",
    ] {
        assert!(output.contains(expected), "{expected}\n{output}");
    }
}

/// The second step runs with a server or with a warning, depending on the machine.
#[test]
fn programs_without_mpi_run_under_any_of_slurms_mpi_types() {
    let (cluster, work_dir) = start();
    let steps = "srun --mpi=pmi2 echo first && srun --mpi=pmix echo second";
    let submitted = tool(&cluster, &work_dir, &["sbatch", "--wait", "-o", "out", "--wrap", steps]);
    let output = read(work_dir.join("out"));
    assert_eq!(submitted.code, 0, "{output}");
    assert!(
        output.contains("pmi2 is ignored") && output.contains("first\n") && output.ends_with("second\n"),
        "{output}"
    );
}

#[test]
fn mpi_types_are_listed_and_an_unknown_one_is_refused() {
    let srun = |arguments: &[&str]| {
        let mut command = Command::new(firefly_tests::ff());
        command.arg("srun").args(arguments);
        ran(command)
    };
    assert!(srun(&["--mpi=list"]).ok().contains("\tpmix"));
    srun(&["--mpi=unknown", "true"]).fails(2, "use pmix for Open MPI");
    srun(&["--mpi=none"]).fails(2, "missing command");
}
