//! Token authentication and authorisation of users without the cluster secret.

use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Runs `ff` as a user who has only a token.
pub(crate) fn with_token(cluster: &Cluster, home: &Path, token: &str, args: &[&str]) -> Ran {
    ran(token_command(cluster, home, token, args))
}

pub(crate) fn token_command(cluster: &Cluster, home: &Path, token: &str, args: &[&str]) -> Command {
    let mut command = Command::new(ff());
    let schedulers = cluster.local.context().expect("the cluster").cluster.scheduler;
    command.env_remove("FIREFLY_STATE").env_remove("XDG_STATE_HOME").env("HOME", home).current_dir("/");
    command.env("FIREFLY_TOKEN", token).env("FIREFLY_SCHEDULER", schedulers).args(args);
    command
}

pub(crate) fn create_token(cluster: &Cluster, args: &[&str]) -> String {
    let printed = cluster.ff(&[&["--json", "token", "create"], args].concat()).ok();
    serde_json::from_str::<Value>(&printed).unwrap()["token"].as_str().unwrap().to_owned()
}

/// Whether any regular file below `dir` contains the text.
pub(crate) fn is_stored(dir: &Path, text: &str) -> bool {
    Command::new("grep").args(["-rqF", "-D", "skip", text]).arg(dir).status().unwrap().success()
}

#[test]
fn a_job_acts_for_its_owner_only_while_it_runs() {
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } != 0 {
        return firefly_types::testing::skip("only root can run a job as another user");
    }
    let cluster = Cluster::start();
    let shared = tempfile::tempdir().unwrap();
    std::fs::set_permissions(shared.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    let token = create_token(&cluster, &["nobody"]);
    let user = |token: &str, args: &[&str]| with_token(&cluster, shared.path(), token, args);
    cluster.ff(&["job", "submit", "--hold", "--", "true"]).ok();
    let script = "sbatch --wrap 'id -un > successor'; scancel 1; echo $FIREFLY_JOB_TOKEN > t; mv t token; \
                  until [ -e go ]; do sleep 0.05; done";
    let directory = shared.path().to_str().unwrap();
    user(&token, &["sbatch", "--export=NONE", "-D", directory, "--wrap", script]).ok();
    let read = |name: &str| std::fs::read_to_string(shared.path().join(name)).unwrap_or_default();
    eventually("the job has submitted another", || {
        read("successor") == "nobody\n" && !read("token").is_empty()
    });
    eventually("it was refused", || read("slurm-2.out").contains("belongs to another user"));

    let job_token = read("token");
    assert!(!is_stored(cluster.local.state(), job_token.trim()));
    cluster.local.kill_role("scheduler").unwrap();
    cluster.up();
    user(&job_token, &["job", "status", "j2"]).ok();
    user(&job_token, &["dashboard"]).fails(1, "a job token covers only jobs");
    user(&job_token.replacen("fft_0", "fft_1", 1), &["job", "ls"]).fails(1, "this token is invalid");
    assert!(cluster.ff(&["audit", "j3"]).ok().contains("job token"));
    std::fs::write(shared.path().join("go"), "").unwrap();
    cluster.ff(&["job", "wait", "j2"]).ok();
    user(&job_token, &["job", "ls"]).fails(1, "its attempt has ended");
}

#[test]
fn users_see_the_queue_but_not_each_others_commands_environments_or_secrets() {
    let cluster = Cluster::start();
    let home = tempfile::tempdir().unwrap();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let [ann, bob] = ["ann", "bob"].map(|name| create_token(&cluster, &[name, "--uid", &ids]));
    let operator = create_token(&cluster, &["olga", "--uid", &ids, "--role", "operator"]);
    let user = |token: &str, args: &[&str]| with_token(&cluster, home.path(), token, args);
    let program = "echo $PLAIN $KEY; [ $(printf %s $KEY | tr -d -) = verysecretvalue ]";
    let line = [
        "job",
        "submit",
        "--hold",
        "--name",
        "anns",
        "-e",
        "PLAIN=visible",
        "--secret-env",
        "KEY",
        "sh",
        "-c",
        program,
    ];
    let mut command = token_command(&cluster, home.path(), &ann, &line);
    command.env("KEY", "very-secret-value");
    ran(command).ok();

    let listed =
        user(&bob, &["--json", "job", "ls"]).ok() + &user(&bob, &["scontrol", "show", "job", "1"]).ok();
    assert!(listed.contains("anns") && !listed.contains("printf"), "{listed}");
    user(&bob, &["job", "describe", "j1"]).fails(1, "belongs to another user");
    let described = user(&ann, &["job", "describe", "j1"]).ok();
    assert!(described.contains("visible") && !described.contains("very-secret"), "{described}");
    assert!(!user(&operator, &["job", "describe", "j1"]).ok().contains("visible"));
    assert!(!cluster.ff(&["job", "describe", "j1"]).ok().contains("visible"));
    user(&operator, &["srun", "--jobid=1", "true"]).fails(1, "belongs to another user");
    user(&operator, &["job", "rerun", "j1"]).fails(1, "belongs to another user");

    // The owner's rerun, and the administrator's, get all variables back.
    user(&ann, &["job", "resume", "j1"]).ok();
    user(&ann, &["job", "rerun", "j1"]).ok();
    cluster.ff(&["job", "rerun", "j1"]).ok();
    for job in ["j1", "j2", "j3"] {
        user(&ann, &["job", "wait", job]).ok();
        assert_eq!(user(&ann, &["job", "logs", job]).ok(), "visible ***\n");
    }
    assert!(
        is_stored(cluster.local.state(), "visible") && !is_stored(cluster.local.state(), "very-secret-value")
    );

    user(&bob, &["job", "submit", "-p", "extreme", "true"]).fails(1, "exceeds your limit of 40");
    user(&bob, &["job", "submit", "--hold", "--name", "bobs", "true"]).ok();
    user(&bob, &["job", "priority", "bobs", "50"]).fails(1, "exceeds your limit");
    cluster.configure("scheduler", |config| {
        let policy = &mut config.scheduler.as_mut().unwrap().policy;
        (policy.private_queue, policy.user_priorities) = (true, [("bob".to_owned(), 50)].into());
    });
    assert!(user(&ann, &["squeue"]).ok().contains("bobs"));
    cluster.ff(&["job", "policy", "--reload"]).ok();
    assert!(!user(&ann, &["squeue"]).ok().contains("bobs"));
    user(&bob, &["job", "priority", "bobs", "50"]).ok();
    let mut command =
        token_command(&cluster, home.path(), &bob, &["job", "submit", "--notify", "end", "true"]);
    command.env("FIREFLY_WEBHOOK", "http://127.0.0.1:1/");
    ran(command).fails(1, "webhook_origins");
}

#[test]
fn a_user_with_a_token_works_remotely_and_across_a_failover() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
    cluster.ff(&["up"]).ok();
    std::fs::set_permissions(cluster.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let home = tempfile::tempdir().unwrap();
    let create = |args: &[&str]| {
        let printed = cluster.ff(&[&["--json", "token", "create"], args].concat()).ok();
        let made: Value = serde_json::from_str(&printed).unwrap();
        (made["id"].to_string(), made["token"].as_str().unwrap().to_owned())
    };
    cluster.ff(&["token", "create", "no-such-user"]).fails(1, "--uid");
    cluster.ff(&["token", "create", "nobody", "--expires", "0s"]).fails(1, "lifetime must be more than zero");
    let (id, token) = create(&["nobody", "--expires", "1h"]);
    let user = |args: &[&str]| with_token(&cluster, home.path(), &token, args);

    // The job runs as `nobody`, and does not receive the token.
    // SAFETY: no arguments, no memory.
    if unsafe { libc::geteuid() } == 0 {
        let printed = user(&["run", "--", "sh", "-c", "id -un; env"]).ok();
        assert!(printed.starts_with("nobody\n") && !printed.contains("fft_"), "{printed}");
    } else {
        firefly_types::testing::skip("only root can run a job as another user");
    }
    let roots = cluster.ff(&["job", "submit", "--hold", "--name", "roots", "--", "true"]).ok();
    user(&["job", "submit", "--hold", "--name", "own", "--", "true"]).ok();
    let listed = user(&["job", "ls"]).ok();
    assert!(listed.contains("own") && listed.contains("roots"), "{listed}");
    // `--me` means the token's user, not the local one.
    assert_eq!(user(&["squeue", "--me", "-h", "-o", "%j"]).ok(), "own\n");
    user(&["job", "stop", roots.trim()]).fails(1, "belongs to another user");
    user(&["node", "cordon", "n1"]).fails(1, "the operator role");
    user(&["token", "ls"]).fails(1, "the admin role");
    user(&["fs", "ls", "/"]).ok();
    // `ff up` waits for the chains only for a limited time.
    eventually("every chain serves", || cluster.is_whole());
    assert!(user(&["status"]).ok().contains("compute nodes: "));
    user(&["fs", "key", "ls"]).fails(1, "requires the cluster secret");
    with_token(&cluster, home.path(), "hush", &["job", "ls"]).fails(1, "invalid user token");
    with_token(&cluster, home.path(), "fft_00", &["job", "ls"]).fails(1, "this token is invalid");

    // After a failover, an operator uses a token file next to the address file.
    let (_, operator) = create(&["root", "--role", "operator"]);
    assert!(cluster.local.kill_role("scheduler").unwrap());
    eventually("the new leader accepts the token", || user(&["job", "hold", "own"]).code == 0);
    let directory = home.path().join("cluster");
    std::fs::create_dir(&directory).unwrap();
    std::fs::copy(cluster.local.state().join("cluster.toml"), directory.join("cluster.toml")).unwrap();
    std::fs::write(directory.join("token"), format!("{operator}\n")).unwrap();
    let mut command = Command::new(ff());
    command.arg("--state").arg(&directory).args(["job", "stop", "own", "--reason", "wrong data"]);
    ran(command).ok();

    // The audit log, and revocation.
    let acts: Value = serde_json::from_str(&cluster.ff(&["--json", "audit", "nobody"]).ok()).unwrap();
    let newest = &acts[0];
    assert_eq!(
        (&newest["did"], &newest["user"], &newest["detail"]),
        (&"stop".into(), &"root".into(), &"wrong data".into())
    );
    assert!(user(&["audit"]).ok().contains("wrong data"), "users see what others did to their jobs");
    cluster.ff(&["token", "revoke", &id]).ok();
    user(&["job", "ls"]).fails(1, "this token was revoked");
    assert!(!cluster.ff(&["token", "ls"]).ok().contains("nobody"));
}

#[test]
fn top_shows_a_user_their_own_jobs_beside_those_of_others() {
    let cluster = Cluster::start();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let token = |name, role| create_token(&cluster, &[name, "--uid", &ids, "--role", role]);
    let (ann, bob, operator) = (token("ann", "user"), token("bob", "user"), token("olga", "operator"));
    let user = |token: &str, args: &[&str]| with_token(&cluster, cluster.dir(), token, args).ok();
    for token in [&ann, &bob] {
        let job = user(token, &["job", "submit", "sleep", "600"]);
        user(token, &["job", "wait", "--running", job.trim()]);
    }
    for (token, expected) in [(&ann, [true, false]), (&operator, [true, true])] {
        let shown = user(token, &["job", "top"]);
        assert_eq!(["ann", "bob"].map(|name| shown.contains(name)), expected, "{shown}");
    }
}

/// The commands on one job that its owner may run in this order, starting with a running job.
const OWN_JOB_COMMANDS: &str = "job status JOB; job why JOB; job logs JOB; job results JOB; job trace JOB -o trace.json; \
    job stacks JOB; job describe JOB; job wait --running JOB; job top JOB; job acct -j JOB; job exec JOB -- true; \
    job update JOB --name renamed; job priority JOB --rank 1; job hold JOB; job resume JOB; job suspend JOB; \
    job requeue JOB; job rerun JOB; scontrol hold NUMBER; scontrol release NUMBER; job stop JOB";
const LISTINGS: &str = "job ls --all; job top; job acct --by user,job; job losses; node ls; audit; status; \
    dashboard; image ls; fs ls /; fs df; squeue -o %all; squeue --start; sinfo; sacct --allusers --long; sshare; \
    scontrol show job; scontrol show node; sacctmgr show user";

#[test]
fn every_command_serves_a_user_beside_the_jobs_of_another() {
    let cluster = Cluster::start();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let [ann, bob] = ["ann", "bob"].map(|name| create_token(&cluster, &[name, "--uid", &ids]));
    let run = |token: &str, line: &str| {
        let mut command =
            token_command(&cluster, cluster.dir(), token, &Vec::from_iter(line.split_whitespace()));
        command.current_dir(cluster.dir());
        ran(command)
    };
    let [own, foreign] = [(&ann, "600"), (&bob, "654321")].map(|(token, seconds)| {
        let job = run(token, &format!("job submit --suspendable=1s --grace=0 -- sleep {seconds}")).ok();
        run(token, &format!("job wait --running {job}")).ok();
        job.trim().to_owned()
    });
    run(&bob, "job submit -n 2 --exclusive -- sleep 654321").ok();
    let about = |job: &str, line: &str| line.replace("JOB", job).replace("NUMBER", &job[1..]);

    let before = run(&bob, &format!("job describe {foreign}")).ok();
    for line in LISTINGS.split(';') {
        let printed = run(&ann, line).ok();
        assert!(!printed.contains("654321"), "`{line}` shows another user's command: {printed}");
    }
    for line in OWN_JOB_COMMANDS.split(';') {
        let refused = run(&ann, &about(&foreign, line));
        assert_ne!(refused.code, 0, "`{line}` was accepted for another user's job");
        assert!(refused.err.contains("another user"), "`{line}`: {}", refused.err);
    }
    assert_eq!(run(&bob, &format!("job describe {foreign}")).ok(), before);
    assert_eq!(run(&ann, &format!("squeue -h -o %T -j {}", &foreign[1..])).ok(), "RUNNING\n");
    for line in OWN_JOB_COMMANDS.split(';') {
        run(&ann, &about(&own, line)).ok();
    }
    run(&ann, "scancel --me").ok();
    assert_eq!(run(&ann, "squeue -h -u bob -o %T").ok(), "RUNNING\nPENDING\n");
    run(&bob, "scancel --me").ok();
    for line in ["run -- echo done", "srun echo done", "salloc echo done", "sbatch --wait --wrap true"] {
        run(&ann, line).ok();
    }
}
