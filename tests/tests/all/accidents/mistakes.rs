//! The mistakes. Each also checks what its own user sees.

use super::Site;
use crate::training::status;
use firefly_proto::scheduler::StopJobRequest;
use firefly_tests::eventually;
use firefly_tests::images::sh;
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::process::{Child, Stdio};

pub(super) struct Sizes {
    /// The agent's disk.
    pub(super) disk_mib: u32,
    levels: u32,
    files: u32,
    output_mib: u32,
    /// Arrays of 10,000 jobs.
    pub(super) arrays: u32,
    connections: u32,
    log_readers: u32,
}

impl Sizes {
    /// Just enough to break a node without limits.
    pub(super) const QUICK: Self = Self {
        disk_mib: 512,
        levels: 40_000,
        files: 5_000,
        output_mib: 4,
        arrays: 0,
        connections: 8,
        log_readers: 2,
    };
    /// Ten times what people reach.
    pub(super) const LARGE: Self = Self {
        disk_mib: 8_192,
        levels: 1_000_000,
        files: 2_000_000,
        output_mib: 1_000,
        arrays: 100,
        connections: 800,
        log_readers: 200,
    };
}

type Mistake = fn(&Site, &Sizes);

pub(super) const MISTAKES: [(&str, Mistake); 9] = [
    ("a deep tree", deep_tree),
    ("many files", many_files),
    ("a full writable layer", full_layer),
    ("FIFOs instead of files", fifos),
    ("a long reason", long_reason),
    ("a printed environment", printed_environment),
    ("endless output with interrupted readers", endless_output),
    ("idle connections", idle_connections),
    ("a submission loop", submission_loop),
];

/// A process that is killed at the end of its scope.
struct Background(Child);

impl Background {
    fn start(site: &Site, args: &[&str]) -> Self {
        let mut command = site.command(&site.culprit, args);
        Self(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
    }

    fn first_line(&mut self) -> String {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        line
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn stop(site: &Site, job: &str) {
    site.as_culprit(&["job", "stop", job]).ok();
    eventually("the job has stopped", || status(&site.cluster, job)["state"] == "stopped");
}

/// Runs a Perl program in each directory that the node must delete after the job. It may hit a limit there.
fn litter(site: &Site, program: &str) {
    let program = format!(
        "for my $top (@ENV{{qw(FIREFLY_STATUS FIREFLY_TRACE FIREFLY_SHADOW)}}, '/tmp') {{
             mkdir $top; chdir $top or die \"$top: $!\"; {program} }}
         print 'littered'"
    );
    assert_eq!(
        site.as_culprit(&["run", "-w", "/", "--tmp", "64MiB", "--", "perl", "-le", &program]).ok(),
        "littered\n"
    );
}

fn deep_tree(site: &Site, sizes: &Sizes) {
    litter(site, &format!("for (1..{}) {{ mkdir 'd' and chdir 'd' or last }} chmod 0, '.'", sizes.levels));
}

fn many_files(site: &Site, sizes: &Sizes) {
    litter(site, &format!("for (1..{}) {{ open my $file, '>', $_ or last }}", sizes.files));
}

fn full_layer(site: &Site, _: &Sizes) {
    let program = "cat /dev/zero > /cache; cat /dev/zero > $FIREFLY_STATUS/zeros; echo full; sleep 600";
    let images: Value = serde_json::from_str(&site.cluster.ff(&["--json", "image", "ls"]).ok()).unwrap();
    let job = site.start_job(
        &site.culprit,
        &["--image", images[0]["digest"].as_str().unwrap(), "--", "sh", "-c", program],
    );
    let log = || site.as_culprit(&["job", "logs", &job]);
    eventually("the layer is full", || log().out.contains("full"));
    let log = log();
    assert_eq!((log.out + &log.err).matches("No space left on device").count(), 2);
    site.work();
    stop(site, &job);
}

/// Three start failures in a row would cordon a node that got the blame.
fn fifos(site: &Site, _: &Sizes) {
    sh(&site.shared, "mkfifo -m 666 pipe").ok();
    let submit =
        || site.as_culprit(&["job", "submit", "--max-restarts", "0", "--output", "pipe", "true"]).ok();
    for job in [submit(), submit(), submit()] {
        eventually("the job fails", || status(&site.cluster, job.trim())["state"] == "failed");
    }
    let program = "mkfifo $TORCHELASTIC_ERROR_FILE; exit 3";
    assert_eq!(site.as_culprit(&["run", "--max-restarts", "0", "--", "sh", "-c", program]).code, 3);
}

fn long_reason(site: &Site, _: &Sizes) {
    let job = site.start_job(&site.culprit, &["sleep", "600"]);
    // No command line is this long.
    let request = StopJobRequest { job: job.clone(), reason: "x".repeat(3 << 20) };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        site.cluster.local.context().unwrap().scheduler().await.unwrap().stop_job(request).await.unwrap();
    });
    eventually("the job has stopped", || status(&site.cluster, &job)["state"] == "stopped");
    assert!(status(&site.cluster, &job)["reason"].as_str().unwrap().len() < 2_000);
}

fn printed_environment(site: &Site, _: &Sizes) {
    let program = "umask 077; printenv FIREFLY_JOB_TOKEN FIREFLY_JOB_SECRET > credentials; env; echo printed";
    site.as_culprit(&["sbatch", "--wait", "--export=NONE", "-o", "env.out", "--wrap", program]).ok();
    let read = |name: &str| fs::read_to_string(site.shared.join(name)).unwrap();
    let (credentials, output) = (read("credentials"), read("env.out"));
    assert!(output.ends_with("printed\n") && credentials.lines().count() == 2, "{output}");
    assert!(!credentials.lines().any(|secret| output.contains(secret)), "{output}");
}

fn endless_output(site: &Site, sizes: &Sizes) {
    let program =
        format!("yes {} | head -c {}M; touch printed; sleep 600", "x".repeat(200), sizes.output_mib);
    let job = site.start_job(&site.culprit, &["--", "sh", "-c", &program]);
    for _ in 0..sizes.log_readers {
        assert!(Background::start(site, &["job", "logs", "-f", &job]).first_line().contains("xxx"));
    }
    eventually("the job has printed everything", || site.shared.join("printed").exists());
    stop(site, &job);
}

fn idle_connections(site: &Site, sizes: &Sizes) {
    let server =
        "$s = IO::Socket::INET->new(LocalAddr => \"127.0.0.1:$ENV{FIREFLY_PORT_WEB}\", Listen => 1000);
        open my $file, '>', 'listening'; while ($c = $s->accept) { print $c 'x'; push @open, $c }";
    let job = site.start_job(
        &site.culprit,
        &["--grace", "1s", "--port", "web", "--", "perl", "-MIO::Socket::INET", "-e", server],
    );
    eventually("the server listens", || site.shared.join("listening").exists());
    let mut forward = Background::start(site, &["--json", "job", "forward", &job, "web"]);
    let printed: Value = serde_json::from_str(&forward.first_line()).unwrap();
    let connect = |_| {
        let mut stream = TcpStream::connect(printed["address"].as_str().unwrap()).unwrap();
        // A connection above the user's limit is closed.
        matches!(stream.read(&mut [0]), Ok(1)).then_some(stream)
    };
    let mut unread = Background::start(site, &["job", "exec", &job, "yes"]);
    assert_eq!(unread.first_line(), "y\n");
    let open: Vec<TcpStream> = (0..sizes.connections).filter_map(connect).collect();
    assert!(open.len() >= Sizes::QUICK.connections as usize);
    site.work();
    stop(site, &job);
}

fn submission_loop(site: &Site, sizes: &Sizes) {
    let large = format!("LARGE={}", "x".repeat(20_000));
    let array = if sizes.arrays == 0 { "0-499" } else { "0-9999" };
    let mut arrays = Vec::new();
    for _ in 0..sizes.arrays.max(1) {
        let ran = site.as_culprit(&["job", "submit", "--hold", "--array", array, "-e", &large, "true"]);
        if ran.code != 0 {
            assert!(
                arrays.len() >= 10 && ran.err.contains("limit"),
                "after {} arrays: {}",
                arrays.len(),
                ran.err
            );
            break;
        }
        arrays.push(ran.out);
    }
    site.work();
    for array in arrays {
        site.as_culprit(&["job", "stop", array.trim().split('[').next().unwrap()]).ok();
    }
}
