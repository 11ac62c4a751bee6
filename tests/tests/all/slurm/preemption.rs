//! Preemption of batch scripts whose steps save at a signal.

use super::{read, start, tool};
use firefly_tests::eventually;

/// Task 0 saves only after the script of task 1 has ended. SIGUSR1 only dumps the stacks.
const TRAINER: &str = r#"
import faulthandler, os, signal, sys, time
from pathlib import Path
if os.environ["FIREFLY_EPOCH"] != "1":
    sys.exit()
job, task, signals = os.environ["SLURM_JOB_ID"], os.environ["SLURM_PROCID"], []
faulthandler.register(signal.SIGUSR1)
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
Path(f"{job}.{task}.ready").touch()
while not signals:
    time.sleep(0.02)
while os.environ["SLURM_NTASKS"] == "2" and task == "0" and "process 1" not in Path(f"slurm-{job}.out").read_text():
    time.sleep(0.02)
time.sleep(0.3)
Path(f"{job}.{task}.saved").write_text(str(len(signals)))
"#;

#[test]
fn a_batch_script_does_not_continue_after_a_preempted_step() {
    let (cluster, work_dir) = start();
    let run = |line: &[&str]| tool(&cluster, &work_dir, line);
    std::fs::write(work_dir.join("train.py"), TRAINER).unwrap();
    let publish = "echo $FIREFLY_EPOCH >> $SLURM_JOB_ID.published";
    // This step occupies the script's node, so that the next one has no task there.
    let other = "srun -N1 -n1 sh -c 'touch busy; until [ -e 2.0.saved ]; do sleep 0.05; done' &
                 until [ -e busy ]; do sleep 0.05; done";
    for (job, step, tasks, published) in [
        ("1", format!("srun sh -c 'python3 -S train.py && {publish}'"), 2, "2\n2\n2\n"),
        ("2", format!("{other}; srun -N1 -n1 python3 -S train.py"), 1, "2\n"),
    ] {
        run(&["sbatch", "-N2", "--suspendable=100s", "--wrap", &format!("{step}; {publish}")]).ok();
        let files = |suffix: &'static str| (0..tasks).map(move |task| format!("{job}.{task}.{suffix}"));
        eventually("the tasks run", || files("ready").all(|name| work_dir.join(name).exists()));
        cluster.ff(&["job", "suspend", "--wait", job]).ok();
        files("saved").for_each(|name| assert_eq!(read(work_dir.join(&name)), "1", "{name}"));
        cluster.ff(&["job", "resume", job]).ok();
        cluster.ff(&["job", "wait", job]).ok();
        assert_eq!(read(work_dir.join(format!("{job}.published"))), published);
    }
}
