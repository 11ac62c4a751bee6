//! `ff job exec`, `forward` and `ssh`: access to a running job.

use anyhow::{Context as _, Result, ensure};
use firefly_context::{Context, Global};
use firefly_proto::scheduler::JobSpec;
use scheduler_client::{enter, label};
use scheduler_job::steps::session_client;
use std::io::{IsTerminal, Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The exit code of `ff job exec` if the command's own is unknown, as for ssh.
const EXIT_NO_SESSION: u8 = 255;
/// The end of the host names that stand for jobs.
const SSH_SUFFIX: &str = ".ff";
const SSH_CONFIG_FILE: &str = "firefly.conf";
const BUFFER_BYTES: usize = 64 << 10;

/// Run a command or a shell in a running job of yours
///
/// The command has the job's user, environment, working directory, image, GPUs and limits. It gets a terminal if
/// standard input and output are terminals. It ends with the job, or when this command is killed.
///
/// Exit code: the command's, or 255 if the job cannot be entered or the connection breaks.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Examples:\n  ff job exec j3\n  ff job exec j3 --rank 5 -- nvidia-smi")]
pub struct ExecArgs {
    /// Job ID or name
    job: String,
    /// The rank to enter
    #[arg(long, default_value_t = 0)]
    rank: u32,
    /// Command to run, without a shell [default: a shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Forward a port on this machine to a port in a running job of yours, until Ctrl-C
///
/// The port listens on the loopback address, where every user of this machine can connect. It keeps working when the
/// job restarts. Only a server that belongs to the job gets the connections.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Examples:\n  ff job forward j3 jupyter --local 8888\n  ff job forward j3 6006")]
pub struct ForwardArgs {
    /// Job ID or name
    job: String,
    /// A name from the job's --port option, or a port number
    port: String,
    /// The rank whose port to use
    #[arg(long, default_value_t = 0)]
    rank: u32,
    /// The port on this machine [default: a free one]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    local: u16,
}

/// Connect ssh, scp, rsync or VS Code to a running job of yours, as their ProxyCommand
///
/// Run `ff job ssh --config > ~/.ssh/firefly.conf` once, and make `Include firefly.conf` the first line of ~/.ssh/config.
/// Then `ssh j3.ff` enters rank 0 of j3, and `ssh j3.r5.ff` rank 5.
/// The job's image, or its node if it has none, needs the package openssh-server.
#[derive(clap::Args, Clone, Debug)]
pub struct SshArgs {
    /// Job ID or name, or a host name such as j3.ff
    #[arg(required_unless_present = "config")]
    job: Option<String>,
    /// Print the entry for ~/.ssh/config. It applies to all jobs; JOB only supplies your user name in the cluster
    #[arg(long)]
    config: bool,
}

pub(super) async fn exec(context: &Context, args: ExecArgs) -> Result<ExitCode> {
    // Arguments may be secret, so the audit log gets only the program.
    let purpose = format!("exec {}", args.command.first().map_or("a shell", String::as_str));
    let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let run = async {
        let stream = enter(context, &args.job, args.rank, &purpose).await?;
        anyhow::Ok(session_client::execute(stream, args.command, has_terminal).await?)
    };
    Ok(ExitCode::from(match run.await {
        Ok(code) => u8::try_from(code).unwrap_or(1),
        Err(error) => {
            eprintln!("ff: {}", firefly_console::out::with_causes(&error));
            EXIT_NO_SESSION
        }
    }))
}

async fn find(context: &Context, job: &str) -> Result<(String, JobSpec)> {
    let job = super::get(&mut context.scheduler().await?, job).await?;
    Ok((label(&job), job.spec.unwrap_or_default()))
}

pub(super) async fn forward(context: &Context, args: ForwardArgs) -> Result<()> {
    // By id from here on, so that a newer job with the same name does not get the connections.
    let (job, spec) = find(context, &args.job).await?;
    ensure!(
        args.port.parse::<u16>().is_ok() || spec.ports.contains(&args.port),
        "{job} has no port {:?}: give a number, or submit the job with `--port {}`",
        args.port,
        args.port
    );
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.local)).await;
    let listener = listener
        .and_then(firefly_types::listen::with_max_backlog)
        .with_context(|| format!("cannot listen on port {}: choose another with --local", args.local))?;
    let address = listener.local_addr()?;
    if context.json {
        println!("{}", serde_json::json!({ "job": job, "port": args.port, "address": address.to_string() }));
    } else {
        println!("forwarding http://{address} to port {} of {job}; Ctrl-C stops it", args.port);
    }
    let args = ForwardArgs { job, ..args };
    loop {
        let (local, context, args) = (listener.accept().await?.0, context.clone(), args.clone());
        tokio::spawn(async move {
            if let Err(error) = forward_connection(&context, &args, local).await {
                eprintln!("ff: {}", firefly_console::out::with_causes(&error));
            }
        });
    }
}

async fn forward_connection(context: &Context, args: &ForwardArgs, mut local: TcpStream) -> Result<()> {
    let mut remote = enter(context, &args.job, args.rank, &format!("forward {}", args.port)).await?;
    session_client::connect(&mut remote, &args.port).await?;
    local.set_nodelay(true)?;
    // Browsers reset connections all the time.
    let _ = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
    Ok(())
}

/// The key that identifies this user's ssh to the server in a job. It is created on first use.
fn ssh_key(global: &Global) -> Result<PathBuf> {
    let home = std::env::home_dir().map_or_else(|| global.state_dir(), |home| Ok(home.join(".ssh")))?;
    let key = home.join("firefly_jobs");
    if !key.exists() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&home)?;
        let mut keygen = Command::new("ssh-keygen");
        keygen
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(&key)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let status = keygen.status().context("cannot run ssh-keygen: install the package openssh-client")?;
        ensure!(status.success(), "cannot create the key {}", key.display());
    }
    Ok(key)
}

/// The job and the rank in a host name such as `j3.ff` or `train.r5.ff`.
fn job_and_rank(host: &str) -> (&str, u32) {
    let Some(name) = host.strip_suffix(SSH_SUFFIX) else { return (host, 0) };
    name.rsplit_once(".r").and_then(|(job, rank)| Some((job, rank.parse().ok()?))).unwrap_or((name, 0))
}

async fn print_ssh_config(context: &Context, job: Option<&str>, key: &std::path::Path) -> Result<()> {
    let user = match job {
        Some(job) => find(context, job).await?.1.user,
        None => scheduler_files::user_of(context).await?,
    };
    let quoted = |path: &std::path::Path| {
        format!("'{}'", path.display().to_string().replace('\'', r"'\''").replace('%', "%%"))
    };
    let (ff, state) = (quoted(&std::env::current_exe()?), quoted(&context.state));
    let word = |text: &str| format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""));
    let identity = word(&key.display().to_string().replace('%', "%%"));
    let user =
        if user.chars().all(|c| c.is_alphanumeric() || "._-".contains(c)) { user } else { word(&user) };
    ensure!(
        ![&ff, &state, &identity, &user].iter().any(|text| text.contains(char::is_control)),
        "cannot write the ssh configuration: a path or the user name contains a control character; rename it"
    );
    // Each connection has a new host key. The scheduler has already authenticated the job.
    let entry = format!(
        "Host *{SSH_SUFFIX}\n    User {user}\n    ProxyCommand {ff} --state {state} job ssh %h\n    IdentityFile {identity}\n    \
         IdentitiesOnly yes\n    StrictHostKeyChecking no\n    UserKnownHostsFile /dev/null\n    LogLevel ERROR"
    );
    println!("{entry}");
    let existing = firefly_context::input::read_text(&key.with_file_name("config")).unwrap_or_default();
    let overridden = overridden_options(&existing, &entry);
    if !overridden.is_empty() && !existing.contains(SSH_CONFIG_FILE) {
        eprintln!(
            "ff: ~/.ssh/config already sets {} for these hosts, and ssh uses the first value. Do not append this \
             entry: save it as ~/.ssh/{SSH_CONFIG_FILE}, and make `Include {SSH_CONFIG_FILE}` the first line of \
             ~/.ssh/config",
            overridden.join(", ")
        );
    }
    Ok(())
}

/// The options of `entry` that have no effect if it follows the configuration `existing`.
fn overridden_options(existing: &str, entry: &str) -> Vec<&'static str> {
    let effective = |configuration: &str| {
        let mut ssh = Command::new("ssh");
        ssh.args(["-G", "-F", "/dev/stdin", &format!("j1{SSH_SUFFIX}")]);
        let mut ssh = ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        writeln!(ssh.stdin.take()?, "{configuration}").ok()?;
        let output = ssh.wait_with_output().ok().filter(|output| output.status.success())?;
        String::from_utf8(output.stdout).ok()
    };
    let Some((alone, appended)) = effective(entry).zip(effective(&format!("{existing}\n{entry}"))) else {
        return Vec::new();
    };
    let differs = |option: &&str| {
        let is_option =
            |line: &&str| line.split(' ').next().is_some_and(|name| name.eq_ignore_ascii_case(option));
        alone.lines().find(is_option) != appended.lines().find(is_option)
    };
    ["User", "ProxyCommand", "StrictHostKeyChecking", "UserKnownHostsFile"]
        .into_iter()
        .filter(differs)
        .collect()
}

pub(super) async fn ssh(context: &Context, args: SshArgs, global: &Global) -> Result<()> {
    let key = ssh_key(global)?;
    let Some(host) = args.job.as_ref().filter(|_| !args.config) else {
        return print_ssh_config(context, args.job.as_deref(), &key).await;
    };
    ensure!(!std::io::stdin().is_terminal(), "this command is for ssh to run: see `ff job ssh --help`");
    let (public_key, (job, rank)) = (key.with_extension("pub"), job_and_rank(host));
    let public_key = firefly_context::input::read_text(&public_key)?;
    let mut stream = enter(context, job, rank, "ssh").await?;
    session_client::start_ssh(&mut stream, &public_key).await?;
    let ((mut from_job, mut to_job), runtime) = (tokio::io::split(stream), tokio::runtime::Handle::current());
    // A blocking read cannot be cancelled, so it runs on a detached thread.
    std::thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer)
            && runtime.block_on(to_job.write_all(&buffer[..length])).is_ok()
        {}
        runtime.block_on(to_job.shutdown())
    });
    let (mut buffer, mut stdout) = (vec![0; BUFFER_BYTES], std::io::stdout());
    while let Ok(length @ 1..) = from_job.read(&mut buffer).await
        && stdout.write_all(&buffer[..length]).and_then(|()| stdout.flush()).is_ok()
    {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_ssh_options_are_reported_only_if_they_override_the_entry() {
        if Command::new("ssh").arg("-V").output().is_err() {
            return firefly_types::testing::skip("ssh is not installed");
        }
        let overridden = |existing| overridden_options(existing, "Host *.ff\n User ann\n ProxyCommand ff");
        assert_eq!(overridden("Host *\n User laptop\n ProxyJump gateway"), ["User", "ProxyCommand"]);
        assert!(overridden("Host other\n User laptop\nHost *\n User ann\n Compression yes").is_empty());
    }

    #[test]
    fn a_host_name_selects_a_job_and_a_rank() {
        let parsed = ["j3", "j3.ff", "j3.r5.ff", "train.run.ff"].map(job_and_rank);
        assert_eq!(parsed, [("j3", 0), ("j3", 0), ("j3", 5), ("train.run", 0)]);
    }
}
