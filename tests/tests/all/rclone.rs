//! The rclone commands of docs/library.md, on a mount.

use crate::transfer::{assert_same_tree, contents, make_tree, small_cluster};
use firefly_tests::servers::{S3, ports, program};
use firefly_tests::{Ran, eventually, ran};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

struct Rclone {
    program: PathBuf,
    home: PathBuf,
}

impl Rclone {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env_clear().env("HOME", &self.home).env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    /// Runs a command for which `s3:` is the given endpoint.
    fn run(&self, (provider, endpoint): (&str, &str), secret: &str, args: &[&str]) -> Ran {
        let mut command = self.command();
        let settings = [
            ("TYPE", "s3"),
            ("PROVIDER", provider),
            ("ENDPOINT", endpoint),
            ("ACCESS_KEY_ID", S3::KEYS.0),
            ("SECRET_ACCESS_KEY", secret),
        ];
        command.envs(settings.map(|(name, value)| (format!("RCLONE_CONFIG_S3_{name}"), value))).args(args);
        ran(command)
    }
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
#[ignore = "slow"]
fn slow_rclone_exports_to_a_bucket_and_imports_from_it() {
    let Some(program) = program("rclone") else { return };
    let mut cluster = small_cluster();
    let Some(server) = S3::start(&cluster.dir().join("s3")) else { return };
    let (here, there) = (cluster.mount(), cluster.mount());
    let (rclone, endpoint) = (Rclone { program, home: cluster.dir().to_owned() }, server.endpoint());
    let run = |args: &[&str]| rclone.run(("SeaweedFS", &endpoint), S3::KEYS.1, args).ok();
    let (exported, imported) = (here.join("exported"), here.join("imported"));
    make_tree(&exported, 30);
    run(&["copy", "--transfers=16", text(&exported), "s3:backups/set"]);
    // The low cutoff makes rclone write one file in parallel parts, as it does for large ones.
    run(&[
        "copy",
        "--transfers=16",
        "--multi-thread-cutoff=1M",
        "--multi-thread-chunk-size=1M",
        "s3:backups/set",
        text(&imported),
    ]);
    run(&["check", "s3:backups/set", text(&imported)]);
    assert_same_tree(&exported, &there.join("imported"));
}

#[test]
fn rclone_serves_a_mount_as_an_s3_endpoint() {
    let Some(program) = program("rclone") else { return };
    let mut cluster = small_cluster();
    let (here, there) = (cluster.mount(), cluster.mount());
    let rclone = Rclone { program, home: cluster.dir().to_owned() };
    fs::create_dir_all(here.join("buckets/data")).unwrap();
    let ([port], (key, secret)) = (ports(), S3::KEYS);
    let address = format!("127.0.0.1:{port}");
    let mut serve = rclone.command();
    serve.args(["serve", "s3", "--dir-cache-time=1s", "--addr", &address]).arg(here.join("buckets"));
    serve.env("RCLONE_AUTH_KEY", format!("\"{key},{secret}\"")).stdin(Stdio::null());
    let _server = Server(serve.spawn().unwrap());
    eventually("rclone listens", || TcpStream::connect(&address).is_ok());
    let endpoint = format!("http://{address}");
    let run = |secret, args: &[&str]| rclone.run(("Rclone", &endpoint), secret, args);

    let source = cluster.dir().join("source");
    make_tree(&source, 30);
    run(secret, &["copy", text(&source), "s3:data/set"]).ok();
    assert_same_tree(&source, &there.join("buckets/data/set"));
    // Another node changes what the endpoint has listed.
    run(secret, &["check", text(&source), "s3:data/set"]).ok();
    fs::write(there.join("buckets/data/set/d1/sub/f1"), contents(100, 5000)).unwrap();
    fs::remove_file(there.join("buckets/data/set/d2/sub/f2")).unwrap();
    let changed = there.join("buckets/data/set");
    eventually("the endpoint shows the changes", || {
        run(secret, &["check", "--download", "s3:data/set", text(&changed)]).code == 0
    });
    let modified = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
    let (object, back) = ("s3:data/set/d1/sub/f1", cluster.dir().join("back"));
    run(secret, &["copyto", object, text(&back)]).ok();
    assert_eq!(fs::read(&back).unwrap(), contents(100, 5000));
    assert_eq!(modified(&back), modified(&source.join("d1/sub/f1")), "the manual lists this limit");
    let refused = run("wrong", &["ls", "--low-level-retries=1", "s3:data"]);
    assert!(refused.code != 0 && refused.err.contains("SignatureDoesNotMatch"), "{refused:?}");
}
