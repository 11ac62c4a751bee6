//! Access to running jobs: `ff job exec`, `forward` and `ssh`, and the idle timeout.

use crate::containers::script;
use crate::training::{await_log, status};
use crate::users::{create_token, token_command, with_token};
use firefly_tests::images::{Tree, is_supported, mounted_cluster};
use firefly_tests::{Cluster, eventually, ff, ran};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Command, Stdio};

fn await_running(cluster: &Cluster, job: &str) {
    eventually("the job runs", || status(cluster, job)["state"] == "running");
}

/// Starts `ff`, and returns it with the first line of its output.
fn start(cluster: &Cluster, args: &[&str]) -> (Child, String) {
    let mut command = Command::new(ff());
    command.arg("--state").arg(cluster.local.state()).args(args).stdin(Stdio::null()).stdout(Stdio::piped());
    let (mut child, mut line) = (command.spawn().unwrap(), String::new());
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (child, line.trim().to_owned())
}

/// A running `ff job forward`.
struct Forward {
    process: Child,
    address: String,
}

fn forward(cluster: &Cluster, job: &str, port: &str) -> Forward {
    let (process, line) = start(cluster, &["--json", "job", "forward", job, port]);
    let printed: serde_json::Value = serde_json::from_str(&line).unwrap();
    Forward { process, address: printed["address"].as_str().unwrap().to_owned() }
}

impl Drop for Forward {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn only_the_owner_enters_a_job_and_it_is_audited() {
    let cluster = Cluster::start();
    // SAFETY: no arguments, no memory.
    let ids = unsafe { format!("{}:{}", libc::geteuid(), libc::getegid()) };
    let [ann, bob] = ["ann", "bob"].map(|name| create_token(&cluster, &[name, "--uid", &ids]));
    let admin = create_token(&cluster, &["adam", "--uid", &ids, "--role", "admin"]);
    let user = |token: &str, args: &[&str]| with_token(&cluster, cluster.dir(), token, args);
    user(&ann, &["job", "submit", "--hold", "-n", "2", "-w", "/usr", "-e", "A=b", "sleep", "600"]).ok();
    user(&ann, &["job", "exec", "j1", "true"]).fails(255, "it is not running");
    user(&ann, &["job", "resume", "j1"]).ok();
    await_running(&cluster, "j1");
    let program = "echo $RANK $A $PWD; echo errors >&2; exit 7";
    let ran = user(&ann, &["job", "exec", "j1", "--rank", "1", "--", "sh", "-c", program]);
    assert_eq!((ran.code, &*ran.out, &*ran.err), (7, "1 b /usr\n", "errors\n"));
    let pid = &status(&cluster, "j1")["attempts"][0]["ranks"][0]["pid"];
    let cgroup = user(&ann, &["job", "exec", "j1", "cat", "/proc/self/cgroup"]).ok();
    assert_eq!(cgroup, std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap());
    user(&ann, &["job", "exec", "j1", "no-such-program"]).fails(127, "cannot run");
    user(&ann, &["job", "exec", "j1", "--rank", "2", "true"]).fails(255, "ranks 0 to 1");
    for other in [&bob, &admin] {
        user(other, &["job", "exec", "j1", "true"]).fails(255, "belongs to another user");
    }
    cluster.ff(&["job", "exec", "j1", "true"]).fails(255, "belongs to another user");
    let audit = cluster.ff(&["audit", "j1"]).ok();
    assert!(audit.contains("rank 1: exec sh") && !audit.contains("errors"), "{audit}");
}

#[test]
fn a_session_has_input_and_a_terminal_and_ends_with_its_client_or_its_job() {
    let cluster = Cluster::start();
    cluster.ff(&["job", "submit", "sleep", "600"]).ok();
    await_running(&cluster, "j1");
    let run = |text: &str| script(&cluster, cluster.dir(), text).ok();
    run("head -c 8000000 /dev/urandom > data; ff job exec j1 cat < data | cmp - data");
    let screen = run("script -qec 'stty rows 33 cols 99; ff job exec j1 stty size' /dev/null");
    assert!(screen.contains("33 99"), "{screen:?}");

    let sleeper = ["job", "exec", "j1", "--", "sh", "-c", "echo $$; exec sleep 600"];
    let (mut client, pid) = start(&cluster, &sleeper);
    client.kill().unwrap();
    client.wait().unwrap();
    eventually("the command ends with its client", || !std::fs::exists(format!("/proc/{pid}")).unwrap());
    let (mut client, pid) = start(&cluster, &sleeper);
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
    assert!(!client.wait().unwrap().success());
    assert!(!std::fs::exists(format!("/proc/{pid}")).unwrap());
}

#[test]
fn a_named_port_is_forwarded_across_a_restart() {
    let cluster = Cluster::start();
    let server = "import os, socket
server = socket.create_server(('127.0.0.1', int(os.environ['FIREFLY_PORT_ECHO'])))
print('listening in attempt', os.environ['FIREFLY_EPOCH'])
while True:
    with server.accept()[0] as client:
        client.sendall(client.makefile('rb').read() * 100_000)";
    cluster.ff(&["job", "submit", "--port", "echo", "python3", "-c", server]).ok();
    cluster.ff(&["job", "forward", "j1", "other"]).fails(1, "--port other");
    let forward = forward(&cluster, "j1", "echo");
    for attempt in 1..=2 {
        await_log(&cluster, "j1", &format!("listening in attempt {attempt}"));
        await_running(&cluster, "j1");
        let (mut stream, mut reply) = (TcpStream::connect(&forward.address).unwrap(), String::new());
        stream.write_all(b"request").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_string(&mut reply).unwrap();
        assert!(reply == "request".repeat(100_000), "{} bytes", reply.len());
        cluster.ff(&["job", "requeue", "j1"]).ok();
    }
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
}

#[test]
fn a_forward_reaches_only_the_jobs_own_listener() {
    let cluster = Cluster::start();
    // Rank 1 listens on IPv4, and its server has lost the job's environment.
    let server = "import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])), family=socket.getaddrinfo(sys.argv[1], 0)[0][0])
print('port', server.getsockname()[1], flush=True)
while True:
    with server.accept()[0] as client:
        client.sendall(sys.argv[1].encode())";
    let program = r#"[ $RANK = 0 ] || env -i "$(command -v python3)" -c "$0" 127.0.0.1 0; sleep 600"#;
    cluster.ff(&["job", "submit", "-r", "2", "sh", "-c", program, server]).ok();
    let log = await_log(&cluster, "j1", "port ");
    let port = log.split("port ").nth(1).unwrap().lines().next().unwrap();
    cluster.ff(&["job", "submit", "python3", "-c", server, "::1", port]).ok();
    cluster.ff(&["job", "submit", "sleep", "600"]).ok();
    await_log(&cluster, "j2", "port ");
    for (job, expected) in [("j1", "127.0.0.1"), ("j2", "::1"), ("j3", "")] {
        await_running(&cluster, job);
        let (forward, mut reply) = (forward(&cluster, job, port), String::new());
        TcpStream::connect(&forward.address).unwrap().read_to_string(&mut reply).unwrap();
        assert_eq!(reply, expected, "{job}");
    }
    cluster.ff(&["job", "stop", "--wait", "j1", "j2", "j3"]).ok();
}

#[test]
fn an_idle_job_is_ended() {
    let cluster = Cluster::start();
    cluster.ff(&["run", "--idle-timeout", "1s", "sleep", "600"]).fails(143, "without activity");
    cluster.ff(&["run", "--idle-timeout", "1s", "-n", "2", "true"]).fails(2, "one rank");
}

#[test]
fn ssh_scp_and_rsync_land_in_the_container() {
    if !is_supported() {
        return;
    }
    let (cluster, _) = mounted_cluster();
    Tree::new("1", &[]).import(&cluster, "train");
    let token = create_token(&cluster, &["nobody"]);
    let digest = script(&cluster, cluster.dir(), "ff --json image ls | grep -o 'sha256:[0-9a-f]*'").ok();
    let line = ["job", "submit", "--image", digest.trim(), "--secret-env", "KEY", "sleep", "600"];
    let mut submit = token_command(&cluster, cluster.dir(), &token, &line);
    submit.env("KEY", "a-secret-value");
    ran(submit).ok();
    await_running(&cluster, "j1");
    let text = format!(
        "export HOME=$PWD FIREFLY_TOKEN={token}; ff job ssh --config j1 > config
         ssh -F config j1.ff 'echo $(id -un) $ORIGIN $KEY'; ssh -F config j1.ff exit 3 || echo $?
         ssh -F config -tt j1.ff 'test -t 0 && printf terminal'
         head -c 3000000 /dev/urandom > data; scp -F config data j1.ff:/work/
         rsync -e 'ssh -F config' j1.ff:/work/data back; cmp data back"
    );
    assert_eq!(script(&cluster, cluster.dir(), &text).ok(), "nobody image a-secret-value\n3\nterminal");
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
}

/// Runs a cell in a notebook's kernel, and reads TensorBoard's status. The arguments are the two addresses.
const NOTEBOOK_CLIENT: &str = r#"
import json, sys, urllib.request, websocket
jupyter, tensorboard = sys.argv[1:]
print(urllib.request.urlopen(f"http://{jupyter}/lab?token=t").status)
kernel = json.load(urllib.request.urlopen(f"http://{jupyter}/api/kernels?token=t", b"{}"))["id"]
channel = websocket.create_connection(f"ws://{jupyter}/api/kernels/{kernel}/channels?token=t")
header = dict(msg_id="1", msg_type="execute_request", session="s", username="u", version="5.3")
content = dict(code="import os; print(os.environ['FIREFLY_JOB_NAME'])", silent=False)
channel.send(json.dumps(dict(header=header, parent_header={}, metadata={}, content=content, channel="shell")))
while (message := json.loads(channel.recv()))["msg_type"] != "stream":
    pass
print(message["content"]["text"].strip())
print(json.load(urllib.request.urlopen(f"http://{tensorboard}/data/logdir"))["logdir"])
"#;

#[test]
#[ignore = "slow: make test-all"]
fn slow_jupyterlab_and_tensorboard_work_through_a_forwarded_port() {
    let (cluster, bin) = (Cluster::start(), firefly_tests::project().join(".cache/notebooks/bin"));
    assert!(bin.exists(), "run `deploy/setup.sh notebooks`");
    let servers = [
        (
            "jupyter",
            "jupyter lab --allow-root --IdentityProvider.token=t --port $FIREFLY_PORT_JUPYTER",
            "is running at",
        ),
        ("tensorboard", "tensorboard --logdir runs --port $FIREFLY_PORT_TENSORBOARD", "CTRL+C"),
    ];
    let forwards = servers.map(|(name, command, ready)| {
        let submit =
            format!("ff job submit --name {name} --port {name} -e HOME=$PWD -- sh -c 'exec {command}'");
        script(&cluster, cluster.dir(), &format!("PATH={}:$PATH; {submit}", bin.display())).ok();
        await_log(&cluster, name, ready);
        forward(&cluster, name, name)
    });
    let mut client = Command::new(bin.join("python"));
    client
        .args(["-c", NOTEBOOK_CLIENT])
        .args(forwards.iter().map(|forward| &forward.address))
        .env("no_proxy", "*");
    assert_eq!(ran(client).ok(), "200\njupyter\nruns\n");
    cluster.ff(&["job", "stop", "--wait", "jupyter", "tensorboard"]).ok();
}
