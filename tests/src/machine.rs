//! A machine of a cluster that `ff init` has configured.

use crate::{Ran, ran};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The `ff serve` process of one machine.
pub struct Machine {
    root: PathBuf,
    program: PathBuf,
    process: Option<Child>,
}

impl Machine {
    /// Installs the generated files as the manual describes, under a private root directory, and starts the
    /// machine's roles.
    pub fn start(address: &str, generated: &Path, root: &Path, program: &Path) -> Self {
        let own = |path: &str| format!("{}{path}", root.display());
        fs::create_dir_all(own("/etc/firefly")).unwrap();
        fs::copy(generated.join("secret"), own("/etc/firefly/secret")).unwrap();
        let text = fs::read_to_string(generated.join(format!("{address}.toml"))).unwrap();
        let text = ["/etc/firefly", "/var/lib/firefly"]
            .iter()
            .fold(text, |text, path| text.replace(path, &own(path)));
        let mut machine = Self { root: root.to_owned(), program: program.to_owned(), process: None };
        fs::write(machine.config(), text).unwrap();
        machine.boot();
        machine
    }

    /// Its configuration file.
    pub fn config(&self) -> PathBuf {
        self.root.join("etc/firefly/node.toml")
    }

    /// Starts the process.
    pub fn boot(&mut self) {
        let log = fs::File::options().append(true).create(true).open(self.root.join("log")).unwrap();
        let mut command = Command::new(&self.program);
        command.args(["serve", "--config"]).arg(self.config());
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        assert!(self.process.replace(command.spawn().unwrap()).is_none(), "it is running already");
    }

    /// Kills the process.
    pub fn crash(&mut self) {
        self.end(libc::SIGKILL);
    }

    fn end(&mut self, signal: i32) {
        if let Some(mut process) = self.process.take() {
            // SAFETY: kill takes no pointers; the child is not reaped yet.
            unsafe { libc::kill(process.id() as i32, signal) };
            let _ = process.wait();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.root.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "log of {}:\n{}",
                self.root.display(),
                lines[lines.len().saturating_sub(60)..].join("\n")
            );
        }
        self.end(libc::SIGTERM);
    }
}

/// Runs a command of `program` on the cluster that `state` describes.
pub fn run(program: &Path, state: &Path, args: &[&str]) -> Ran {
    let mut command = Command::new(program);
    command.arg("--state").arg(state).args(args);
    ran(command)
}
