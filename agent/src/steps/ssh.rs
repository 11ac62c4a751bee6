//! An OpenSSH server for one connection, which runs as the job's user and listens on no port.

use super::{LOGIN, session};
use scheduler_job::program::command_path;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const SERVERS: [&str; 3] = ["/usr/sbin/sshd", "/usr/bin/sshd", "/usr/local/sbin/sshd"];
const SFTP_SERVERS: [&str; 4] = [
    "/usr/lib/openssh/sftp-server",
    "/usr/libexec/openssh/sftp-server",
    "/usr/libexec/ssh/sftp-server",
    "/usr/lib/ssh/sftp-server",
];

pub(super) struct Server {
    program: &'static str,
    /// Holds the keys and the configuration.
    dir: PathBuf,
}

fn first_existing<const N: usize>(paths: [&'static str; N]) -> Option<&'static str> {
    paths.into_iter().find(|path| Path::new(path).exists())
}

impl Server {
    pub(super) fn prepare(public_key: &str) -> Result<Self, String> {
        let program = first_existing(SERVERS).ok_or(
            "the job has no sshd: install openssh-server in its image, or on the node if it has no image",
        )?;
        let status = std::env::var("FIREFLY_STATUS").map_err(|_| "FIREFLY_STATUS is not set")?;
        let server = Self { program, dir: format!("{status}/ssh.{}", std::process::id()).into() };
        server.write_files(public_key).map_err(|e| format!("cannot configure sshd: {e}"))?;
        Ok(server)
    }

    fn write_files(&self, public_key: &str) -> io::Result<()> {
        std::fs::DirBuilder::new().mode(0o700).create(&self.dir)?;
        std::fs::write(self.dir.join("authorized_keys"), public_key)?;
        let mut keygen = Command::new("ssh-keygen");
        keygen
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(self.dir.join("host_key"))
            .stdin(Stdio::null());
        let generated = keygen.output().map_err(|e| io::Error::other(format!("ssh-keygen: {e}")))?;
        if !generated.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&generated.stderr).trim().to_owned()));
        }
        // Debian's sshd needs this directory if it runs as root. For other users, this fails and does not matter.
        let _ = std::fs::create_dir_all("/run/sshd");
        let (dir, ff, session) = (self.dir.display(), command_path("ff"), std::process::id());
        let sftp = first_existing(SFTP_SERVERS).unwrap_or("sftp-server");
        let configuration = format!(
            "HostKey \"{dir}/host_key\"\nAuthorizedKeysFile \"{dir}/authorized_keys\"\nAuthenticationMethods publickey\n\
             StrictModes no\nPidFile none\nPrintMotd no\nSubsystem sftp {sftp}\n\
             ForceCommand exec {ff} steps {LOGIN} {session}\n"
        );
        std::fs::write(self.dir.join("config"), configuration)?;
        let checked = self.command().arg("-t").stdin(Stdio::null()).output()?;
        match checked.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&checked.stderr).trim().to_owned())),
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        command.arg("-f").arg(self.dir.join("config"));
        command
    }

    pub(super) fn run(self, connection: UnixStream) -> io::Result<i32> {
        connection.set_nonblocking(false)?;
        let connection = OwnedFd::from(connection);
        let mut command = self.command();
        command.args(["-i", "-E"]).arg(self.dir.with_file_name("sshd.log"));
        Ok(command.stdin(connection.try_clone()?).stdout(connection).status()?.code().unwrap_or(1))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The rest goes with the rank's directory.
        let _ = scheduler_job::remove_tree(&self.dir);
    }
}

/// Runs what an SSH client has asked for, in the environment and directory of the session process that `arguments`
/// names. sshd has discarded both, and a file would expose the job's secrets. Returns only after a failure.
pub(super) fn login(arguments: &[OsString]) -> io::Error {
    let session = Path::new("/proc").join(arguments.first().map_or(OsStr::new("self"), OsString::as_os_str));
    let environment = match std::fs::read(session.join("environ")) {
        Ok(environment) => environment,
        Err(error) => return io::Error::other(format!("cannot read the job's environment: {error}")),
    };
    let mut command = Command::new(session::shell());
    for variable in environment.split(|byte| *byte == 0) {
        let mut parts = variable.splitn(2, |byte| *byte == b'=');
        if let (Some(name), Some(value)) = (parts.next(), parts.next())
            && !name.starts_with(b"SSH_")
            && ![&b"TERM"[..], b"SHELL"].contains(&name)
        {
            command.env(OsStr::from_bytes(name), OsStr::from_bytes(value));
        }
    }
    if let Some(line) = std::env::var_os("SSH_ORIGINAL_COMMAND") {
        command.arg("-c").arg(line).env_remove("SSH_ORIGINAL_COMMAND");
    }
    command.current_dir(session.join("cwd")).exec()
}
