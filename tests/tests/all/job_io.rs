//! The input and output of `ff run` and `srun` are exact, and a detached job's output is kept whole.

use crate::containers::script;
use crate::training::wait_and_explain;
use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, eventually};
use std::os::unix::fs::MetadataExt;

/// Waits for a file, in a script.
const AWAIT: &str = "await() { until [ -s $1 ]; do sleep 0.05; done; }";

fn shape(control: u32) -> Shape {
    Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 2, control }
}

fn run(cluster: &Cluster, text: &str) -> Ran {
    script(cluster, cluster.dir(), &format!("set -o pipefail; {AWAIT}; {text}"))
}

fn read(cluster: &Cluster, name: &str) -> String {
    std::fs::read_to_string(cluster.dir().join(name)).unwrap_or_default()
}

/// Sends random bytes through a job and back, to a reader that pauses.
fn round_trip(megabytes: u32) {
    let cluster = Cluster::start_shape(&shape(1));
    run(&cluster, &format!("head -c {megabytes}M /dev/urandom > data")).ok();
    for tool in ["run", "srun"] {
        // The job must still be writing when the reader has paused, because the data exceed all buffers.
        let reader = "await started; sleep 1; [ ! -e finished ] && cmp - data";
        let job = "echo > started; cat; touch finished";
        run(&cluster, &format!("ff {tool} sh -c '{job}' < data | {{ {reader}; }}; rm started finished")).ok();
    }
}

#[test]
fn random_bytes_pass_through_a_job_unchanged() {
    round_trip(40);
}

#[test]
#[ignore = "copies 8 GB; make test-slow runs it"]
fn slow_two_gigabytes_pass_through_a_job_unchanged() {
    round_trip(2048);
}

#[test]
fn lines_of_several_ranks_stay_whole_and_srun_copies_its_input() {
    let cluster = Cluster::start_shape(&shape(1));
    assert_eq!(run(&cluster, r"ff run printf 'a,b\r\n1%%\r2%%'").ok(), "a,b\r\n1%\r2%");
    // Each rank pauses within its last line.
    let program = "x=$(head -c 100000 /dev/zero | tr '\\0' $RANK)
                   for i in 1 2 3 4; do echo $x$x; done; printf $x; sleep 1.2; echo $x";
    std::fs::write(cluster.dir().join("lines.sh"), program).unwrap();
    let commands = "ff srun -N 2 sh lines.sh > plain; ff srun -l -N 2 sh lines.sh > labelled
                    ff run -n 2 -o file sh lines.sh > prefixed; ff sbatch -W -N 2 -o step --wrap 'srun sh lines.sh'";
    run(&cluster, commands).ok();
    for (name, prefix) in
        [("plain", ""), ("labelled", "#: "), ("prefixed", "r# | "), ("file", ""), ("step", "")]
    {
        let text = read(&cluster, name);
        for rank in ["0", "1"] {
            let line = prefix.replace('#', rank) + &rank.repeat(200_000);
            assert_eq!(text.lines().filter(|found| *found == line).count(), 5, "{name}, rank {rank}");
        }
    }
    assert_eq!(run(&cluster, "seq 3 | ff srun -n 2 wc -l").ok(), "3\n3\n");
    // A task that has exited does not hold up the others, and neither does a rank without a task.
    let one_exits = "seq 1000000 | ff srun -N 2 -n 3 sh -c '[ $SLURM_PROCID = 0 ] || wc -l'";
    assert_eq!(run(&cluster, one_exits).ok(), "1000000\n1000000\n");
}

#[test]
fn the_output_of_an_array_is_exact() {
    let cluster = Cluster::start_shape(&shape(1));
    // The log would split the long line, and drop what precedes a carriage return.
    let text = r"{ head -c 12M /dev/zero | tr '\0' x; printf '\na\rb\r\n'; } > data
                 ff run --array 5%2 cat data > out
                 for index in 0 1 2 3 4; do grep -a ^.$index out | cut -c 5- | cmp - data; done
                 [ $(wc -l < out) = 10 ]; ff run --array 1 echo one";
    assert_eq!(run(&cluster, text).ok(), "[0] one\n");
    run(&cluster, "ff run -n 2 -r 257 true").fails(2, "cannot relay the output of 514 ranks");
}

#[test]
fn variables_that_are_not_utf_8_reach_jobs_and_steps_unchanged() {
    let cluster = Cluster::start_shape(&shape(1));
    let text = r"export RAW=$'caf\xe9' MY_TOKEN=$'password\xff'; printenv RAW MY_TOKEN > expected
                 ff run sh -c 'printenv RAW MY_TOKEN > run'; ff sbatch -QW --wrap 'srun printenv RAW MY_TOKEN > step'
                 cmp expected run; cmp expected step; ff run printenv RAW MY_TOKEN | cmp - expected; ff job logs j3 | tail -1";
    assert_eq!(run(&cluster, text).ok(), "***\n");
}

#[test]
fn a_secret_reaches_its_submitter_but_no_log_or_file() {
    let cluster = Cluster::start_shape(&shape(1));
    let text = r#"export DB_PASSWORD=postgres
        for tool in run srun; do echo 'user postgres' | ff $tool tee /dev/stderr 2>&1 | grep user; done
        ff job logs j1 2>&1 | grep user
        ff job wait $(ff job submit sh -c 'echo user $DB_PASSWORD') >&2; cat ff-3.out"#;
    assert_eq!(run(&cluster, text).ok(), "user postgres\n".repeat(4) + &"user ***\n".repeat(3));
}

#[test]
fn a_command_fails_if_its_input_or_output_is_incomplete() {
    let cluster = Cluster::start_shape(&shape(1));
    assert_eq!(run(&cluster, "ff srun yes | head -1 || echo $?").ok(), "y\n141\n");
    assert!(run(&cluster, "! ff job wait j1").ok().contains("stopped"));
    assert_eq!(run(&cluster, "ff run yes | head -1 || echo $?").ok(), "y\n141\n");
    assert!(run(&cluster, "ff job status j2").ok().contains("nobody reads its output"));
    run(&cluster, "seq 3 | ff run -d wc -l").fails(2, "cannot pass standard input");
    assert_eq!(
        run(&cluster, "seq 2 | while read n; do ff run -d true; done; : | ff run -d true").ok(),
        "j3\nj4\nj5\n"
    );
    run(&cluster, "ff run echo lost > /dev/full").fails(1, "cannot write to standard output");
    run(&cluster, "ff srun -o /dev/full echo lost").fails(74, "cannot write to /dev/full");
    run(&cluster, "ff srun cat < /").fails(1, "cannot read standard input");
    let restarts = "seq 3 | ff run --max-restarts 1 sh -c 'wc -l; [ $FIREFLY_EPOCH = 2 ]'";
    run(&cluster, restarts).fails(1, "restarted without its input");
    run(&cluster, "ff sbatch --wait -o missing/out --wrap true").fails(126, "missing/out: No such file");
    // The job's log says that the end of the input is not the real one.
    let killed =
        "mkfifo fifo; ff run --name cut sh -c 'head -1 > got; cat' < fifo & exec 3> fifo; echo one >&3
                  await got; kill -9 $!; ff job logs -f cut 2>&1";
    assert!(run(&cluster, killed).ok().contains("standard input was closed early, after 4 bytes"));
}

#[test]
fn output_is_exact_across_a_failover_and_a_restart_of_the_agents() {
    let cluster = Cluster::start_shape(&shape(3));
    run(&cluster, "head -c 40M /dev/urandom > data").ok();
    let reader = "{ dd bs=1M count=4 iflag=fullblock; echo > reading; await go; cat; } | cmp - data";
    std::thread::scope(|scope| {
        let copy = scope.spawn(|| run(&cluster, &format!("ff srun cat < data | {reader}")));
        eventually("the copy has begun", || cluster.dir().join("reading").exists() || copy.is_finished());
        for role in [&crate::control::leader(&cluster, "scheduler"), "agent-1", "agent-2"] {
            cluster.local.kill_role(role).unwrap();
            cluster.local.start_role(&firefly_tests::ff(), role).unwrap();
        }
        std::fs::write(cluster.dir().join("go"), "\n").unwrap();
        copy.join().unwrap().ok();
    });
}

#[test]
fn input_and_output_continue_after_a_rolling_restart() {
    let cluster = Cluster::start_shape(&shape(1));
    let text = "{ echo one; await restarted; echo two; } | timeout 100 ff run cat > out &
                await out; ff up --restart >&2; echo > restarted; wait $!; cat out";
    assert_eq!(run(&cluster, text).ok(), "one\ntwo\n");
}

#[test]
fn a_job_waits_for_the_filters_of_its_output() {
    let cluster = Cluster::start_shape(&shape(1));
    let text =
        "echo | ff run bash -c 'sleep 600 <&0 & exec > >({ sleep 1; gzip; } | gunzip); echo hello' 2> err
                ! grep warning err";
    assert_eq!(run(&cluster, text).ok(), "hello\n");
}

#[test]
fn a_detached_jobs_output_is_kept_whole_in_a_private_file() {
    let cluster = Cluster::laid_out(&shape(1));
    cluster.configure("scheduler", |c| {
        c.scheduler.as_mut().unwrap().log_per_job = Some("64KiB".parse().unwrap())
    });
    cluster.up();
    let detached = "head -c 5M /dev/urandom > data; ff job wait $(ff job submit cat data); cmp ff-1.out data
                    ff job wait $(ff run -d --array 2 sh -c 'echo $FIREFLY_ARRAY_INDEX >&2')";
    run(&cluster, detached).ok();
    assert_eq!(std::fs::metadata(cluster.dir().join("ff-1.out")).unwrap().mode() & 0o777, 0o600);
    assert_eq!([read(&cluster, "ff-2_0.out"), read(&cluster, "ff-2_1.out")], ["0\n", "1\n"]);
    // No file is left by a silent job, an attached one, or one that names its own. A rerun is detached.
    let others = "ff job wait $(ff run -d true); ff run echo five; ff job wait $(ff run -d -o own echo six)
                  ff job wait $(ff job rerun j5)";
    run(&cluster, others).ok();
    assert_eq!(run(&cluster, "ls ff-?.out; cat ff-7.out").ok(), "ff-1.out\nff-7.out\nfive\n");
}

#[test]
fn a_job_fails_if_its_default_file_loses_output() {
    if !firefly_tests::images::is_supported() {
        return;
    }
    let (cluster, _mount) = firefly_tests::images::mounted_cluster();
    let full = "mkdir small; mount -t tmpfs -o size=64k small small; trap 'umount -l small' EXIT
                ff job submit -w small -- head -c 1M /dev/zero";
    run(&cluster, &format!("{full}; {}", wait_and_explain("j1")))
        .fails(74, "ff-1.out: No space left on device");

    // This user can create the file nowhere. The log keeps a little output, but not any amount.
    let token = crate::users::create_token(&cluster, &["nobody"]);
    let print = |size: &str| {
        let line = ["job", "submit", "-w", "/", "--", "head", "-c", size, "/dev/zero"];
        let job =
            firefly_tests::ran(crate::users::token_command(&cluster, cluster.dir(), &token, &line)).ok();
        run(&cluster, &wait_and_explain(job.trim()))
    };
    print("100").ok();
    print("2M").fails(74, "cannot write to /ff-3.out");
}

#[test]
fn a_rerun_keeps_the_output_of_the_first_run() {
    let cluster = Cluster::start_shape(&shape(1));
    let text = "ff job wait $(ff job submit -o log -- printenv FIREFLY_JOB_ID) >&2; ff job wait $(ff job rerun j1) >&2";
    assert_eq!(run(&cluster, &format!("{text}; cat log")).ok(), "1\n2\n");
}

#[test]
#[ignore = "waits for the timeout of an output file; make test-slow runs it"]
fn slow_a_job_fails_if_its_output_file_stays_blocked() {
    let cluster = Cluster::start_shape(&shape(1));
    let text = "mkfifo pipe; exec 3<> pipe; ff job submit -o pipe -- head -c 1M /dev/zero";
    run(&cluster, &format!("{text}; {}", wait_and_explain("j1"))).fails(74, "writing to it is blocked");
}

#[test]
#[ignore = "waits until the ranks give up on their commands; make test-slow runs it"]
fn slow_a_file_takes_over_from_a_command_that_has_died_or_stopped() {
    let cluster = Cluster::start_shape(&shape(1));
    let job = "echo first; until [ -e go ]; do sleep 0.05; done; cat data";
    let commands = format!(
        "head -c 20M /dev/urandom > data
         ff run sh -c '{job}' > one & dies=$!; await one
         ff run sh -c '{job}' > two & stops=$!; await two
         sleep 1; kill -KILL $dies; kill -STOP $stops; touch go
         ff job wait j1; ff job wait j2; cmp ff-1.out data; cmp ff-2.out data
         kill -CONT $stops; wait $stops"
    );
    run(&cluster, &commands).fails(1, "did not receive all of its output; its last part is in ff-2.out");
}
