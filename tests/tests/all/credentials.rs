//! The reach of a job's credentials: the output that could show them, and the jobs that its token covers.

use crate::containers::script;
use crate::training::status;
use crate::users::{create_token, token_command, with_token};
use firefly_control::AddToken;
use firefly_proto::scheduler::CloseRequest;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_tests::{Cluster, eventually, ran};
use tonic::transport::Channel;

const KEY: &str = r#"it's "a" \password"#;

/// Prints the environment in the usual ways, and waits for the file `go`.
const DUMP: &str = r#"#!/bin/bash
echo "$FIREFLY_JOB_SECRET $FIREFLY_JOB_TOKEN" > values
env; export -p; (set -x; : "$KEY" "$FIREFLY_JOB_TOKEN")
python3 -c 'import json, os; print(os.environ, json.dumps(dict(os.environ)))' >&2
for half in ${FIREFLY_JOB_SECRET::31} ${FIREFLY_JOB_SECRET:31}; do printf $half; sleep 0.1; done; echo
srun -l -o step-%t.out sh -c 'printenv | sort'
srun -n 1 printenv KEY > piped
echo "$FIREFLY_JOB_SECRET" > $FIREFLY_CONTROL/say
echo "{\"message\": \"refused $FIREFLY_JOB_SECRET\"}" > error.json
touch ready; until [ -e go ]; do sleep 0.05; done
cp error.json $TORCHELASTIC_ERROR_FILE; exit 1
"#;

#[test]
fn no_output_shows_a_jobs_credentials() {
    let cluster = Cluster::start();
    let dir = cluster.dir();
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let run = |text: &str| {
        let setup = r#"export KEY="$(cat key)" FIREFLY_SECRET_ENV=KEY; PATH=$PWD/bin:$PATH"#;
        script(&cluster, dir, &format!("{setup}; {text}")).ok()
    };
    std::fs::write(dir.join("key"), KEY).unwrap();
    std::fs::write(dir.join("dump.sh"), DUMP).unwrap();
    run("ff sbatch -N 2 -o job.out -e job.err dump.sh");
    eventually("the script has printed everything", || dir.join("ready").exists());
    let interactive = run("ff job exec j1 env; script -qec 'ff job exec j1 env' /dev/null");
    run("ff srun --jobid=1 --overlap -n 1 -o remote.out env; touch go; ff job wait j1 || true");

    let values = read("values");
    let (secret, token) = values.trim().split_once(' ').unwrap();
    let credentials = [&secret[..31], &secret[31..], &token[44..108]];
    assert!(interactive.matches("FIREFLY_JOB_TOKEN=***").count() == 2, "{interactive}");
    assert!(credentials.iter().all(|value| !interactive.contains(value)), "{interactive}");
    let log = cluster.ff(&["job", "logs", "j1"]);
    let files = ["job.out", "job.err", "step-0.out", "step-1.out", "remote.out"].map(read);
    for text in files.into_iter().chain([log.out + &log.err, status(&cluster, "j1").to_string()]) {
        assert!(text.contains("***") && !text.contains("password"), "{text}");
        assert!(credentials.iter().all(|value| !text.contains(value)), "{text}");
    }
    assert_eq!(read("piped").trim_end(), KEY, "a step's data must not change");

    // Without a batch script, `srun` runs the command itself.
    let task = "srun -o task.out sh -c 'env; echo errors >&2; exit 3'; echo \\$?";
    let printed = run(&format!("mkdir bin; ln -s $(type -P ff) bin/srun; ff srun sh -c \"{task}\""));
    let output = read("task.out");
    assert_eq!(printed, "3\n");
    assert!(
        ["\nKEY=***\n", "FIREFLY_JOB_SECRET=***\n", "\nerrors\n"]
            .iter()
            .all(|line| format!("\n{output}").contains(line))
    );
}

#[test]
fn only_the_jobs_of_one_user_share_a_reduce_secret() {
    let cluster = Cluster::start();
    let dir = cluster.dir();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let [ann, bob] = ["ann", "bob"].map(|name| create_token(&cluster, &[name, "--uid", &ids]));
    let secret_of = |token: &str, inherited: &str| {
        let program = "printenv FIREFLY_REDUCE_SECRET | tee value";
        let line = ["run", "-w", dir.to_str().unwrap(), "sh", "-c", program];
        let mut command = token_command(&cluster, dir, token, &line);
        command.env("FIREFLY_REDUCE_SECRET", inherited);
        assert_eq!(ran(command).ok().trim(), "*".repeat(64));
        std::fs::read_to_string(dir.join("value")).unwrap().trim().to_owned()
    };
    let first = secret_of(&ann, "");
    assert_eq!(secret_of(&ann, ""), first);
    assert_ne!(secret_of(&bob, &first), first);
}

#[test]
fn a_job_token_reaches_only_its_own_jobs_and_ends_with_the_user_token() {
    let cluster = Cluster::start();
    let dir = cluster.dir();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let admin = create_token(&cluster, &["adam", "--uid", &ids, "--role", "admin"]);
    let user = |token: &str, args: &[&str]| with_token(&cluster, dir, token, args);
    let ann = user(&admin, &["token", "create", "ann", "--uid", &ids]).ok();
    let program = "echo $FIREFLY_JOB_TOKEN > t$FIREFLY_JOB_ID; mv t$FIREFLY_JOB_ID token$FIREFLY_JOB_ID; exec sleep 600";
    let submit = |token: &str, options: &[&str]| {
        let line =
            [&["job", "submit", "-w", dir.to_str().unwrap()], options, &["sh", "-c", program]].concat();
        let mut command = token_command(&cluster, dir, token, &line);
        command.env("KEY", KEY);
        ran(command).ok();
    };
    let token_of = |job: u32| {
        let file = dir.join(format!("token{job}"));
        eventually("the job runs", || {
            file.exists() && status(&cluster, &format!("j{job}"))["state"] == "running"
        });
        std::fs::read_to_string(file).unwrap()
    };
    submit(&ann, &["--name", "unrelated", "--secret-env", "KEY", "-e", "PLAIN=visible"]);
    submit(&ann, &["--array", "0-1%1"]);
    let first = token_of(2);
    submit(&first, &["-e", "PLAIN=visible"]);
    let child = token_of(4);
    submit(&child, &["--hold", "--after", "j1"]);
    cluster.local.kill_role("scheduler").unwrap();
    cluster.up();

    for (code, line) in [
        (255, "job exec j1 true"),
        (1, "srun --jobid=1 true"),
        (1, "job rerun j1"),
        (1, "job logs j1"),
        (1, "job hold j1"),
        (1, "scancel 1"),
        (1, "scontrol requeue 1"),
    ] {
        user(&first, &line.split(' ').collect::<Vec<_>>()).fails(code, "the token of j2 covers only");
    }
    user(&child, &["scancel", "2"]).fails(1, "the token of j4 covers only");
    assert!(user(&first, &["squeue"]).ok().contains("unrelate"));
    let described = user(&first, &["job", "describe", "j1"]).ok();
    assert!(!described.contains("visible") && !described.contains("sleep"), "{described}");
    assert!(user(&first, &["job", "describe", "j4"]).ok().contains("visible"));
    user(&first, &["scancel", "2_1", "5"]).ok();
    eventually("it can enter the job that it submitted", || {
        user(&first, &["job", "exec", "j4", "true"]).code == 0
    });

    std::fs::remove_file(dir.join("token2")).unwrap();
    user(&first, &["scontrol", "requeue", "2_0"]).ok();
    let second = token_of(2);
    user(&second, &["job", "logs", "j4"]).ok();

    let revoked = cluster.ff(&["token", "revoke", "1"]);
    assert!(revoked.err.contains("adam created stay active: 2"), "{revoked:?}");
    user(&second, &["squeue"]).ok();
    cluster.ff(&["token", "revoke", "2"]).ok();
    for token in [&second, &child] {
        user(token, &["squeue"]).fails(1, "the user token that submitted the job was revoked");
    }

    // The reply to `Close` lists running jobs. Only their owner may see their variables.
    let admin = create_token(&cluster, &["adam", "--uid", &ids, "--role", "admin"]);
    let address = format!("http://{}", cluster.local.context().unwrap().cluster.scheduler);
    let closed = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = Channel::from_shared(address).unwrap().connect_lazy();
        let mut scheduler = SchedulerClient::with_interceptor(channel, AddToken::person(&admin).unwrap());
        scheduler.close(CloseRequest::default()).await.unwrap().into_inner()
    });
    assert!(!closed.ended.is_empty() && !format!("{closed:?}").contains("visible"), "{closed:?}");
}
