//! Notifications by webhook and by the site's mail command.

use firefly_tests::{Cluster, WAIT_TIMEOUT, eventually, ff, ran};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::mpsc;

/// Serves a webhook. Returns its URL and the bodies that it receives.
pub(crate) fn webhook() -> (String, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook-key", listener.local_addr().unwrap());
    let (bodies, received) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let headers = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let length = headers
                .filter_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok())
                .last();
            let mut body = vec![0; length.unwrap()];
            stream.read_exact(&mut body).unwrap();
            stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").unwrap();
            if bodies.send(serde_json::from_slice(&body).unwrap()).is_err() {
                return;
            }
        }
    });
    (url, received)
}

#[test]
fn a_job_is_announced_by_webhook_and_by_mail_and_never_waits_for_either() {
    let cluster = Cluster::start();
    let run = |url: &str, args: &[&str]| {
        let mut command = Command::new(ff());
        command
            .env("FIREFLY_STATE", cluster.local.state())
            .env("FIREFLY_WEBHOOK", url)
            .current_dir(cluster.dir());
        command.args(args);
        ran(command)
    };
    assert!(cluster.ff(&["run", "--notify", "end", "true"]).err.contains("no `mail_command`"));
    let mailbox = cluster.dir().join("mailbox");
    let script = format!("(printf '[%s]' \"$@\"; echo; cat) >> {}", mailbox.display());
    cluster.configure("scheduler", |config| {
        config.scheduler.as_mut().unwrap().policy.mail_command =
            vec!["sh".into(), "-c".into(), script, "mail".into()];
    });
    cluster.ff(&["job", "policy", "--reload"]).ok();

    let (url, received) = webhook();
    let next = || {
        let body = received.recv_timeout(WAIT_TIMEOUT).unwrap();
        ([&body["event"], &body["job"]].map(|value| value.as_str().unwrap()).join(" "), body)
    };
    let name = "<!here> $(id) \"x\"";
    let line = [
        "run",
        "--name",
        name,
        "--notify",
        "start,end",
        "--mail-user",
        "a@example.org",
        "sh",
        "-c",
        "exit 3",
    ];
    assert_eq!(run(&url, &line).code, 3);
    assert_eq!(next().0, "start j2");
    let (event, body) = next();
    assert_eq!((event.as_str(), &body["name"], &body["exit_code"]), ("fail j2", &name.into(), &3.into()));
    let text = body["text"].as_str().unwrap();
    assert!(!text.contains('<') && text.contains("exited with code 3"), "{text}");
    let subject = format!("[-s][Job j2 ({name}) failed][a@example.org]");
    eventually("the mail arrives", || {
        std::fs::read_to_string(&mailbox).unwrap_or_default().contains(&subject)
    });
    assert!(!cluster.ff(&["job", "describe", "j2"]).ok().contains("hook-key"));
    run(&url, &["run", "--notify", "end", "--mail-user=-oQ/tmp", "true"]).fails(2, "invalid mail address");

    // An array is announced once, and a success is no failure.
    run(&url, &["sbatch", "-W", "--mail-type=FAIL", "--wrap", "true"]).ok();
    run(&url, &["sbatch", "-W", "--mail-type=ALL", "-a", "0-2", "--wrap", "true"]).ok();
    assert_eq!([next().0, next().0], ["start j4", "end j4"]);

    // This server never answers. The job ends while its first notification is still in flight.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", silent.local_addr().unwrap());
    let finished = run(&url, &["run", "--notify", "start,end", "true"]);
    assert!(finished.code == 0 && !finished.err.contains("cannot send"), "{finished:?}");
}
