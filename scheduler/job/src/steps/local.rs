//! A step with output files in a job without a batch script. Its `srun` runs the command itself, and masks the output.

use super::client::Signals;
use crate::masking::Masker;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, watch};

/// How long to wait for output from a finished command's background processes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a command, and returns its exit code as a shell would. Without a file for errors, they go with the output.
pub async fn run_with_files(
    mut command: Command,
    output: Option<File>,
    errors: Option<File>,
) -> io::Result<i32> {
    let (mut signals, (ended, has_ended)) = (Signals::new(mpsc::channel(1).1)?, watch::channel(false));
    let mut copies = Vec::new();
    for (file, is_output) in [(output, true), (errors, false)] {
        let Some(file) = file else { continue };
        let (reader, writer) = io::pipe()?;
        if is_output {
            command.stdout(writer.try_clone()?);
        }
        command.stderr(writer);
        let reader = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        copies.push(tokio::spawn(copy_masked(reader, file, has_ended.clone())));
    }
    // In this process's group, it would get the job's signals twice. In another, it could not read a terminal.
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    let mut child = tokio::process::Command::from(command).spawn()?;
    let leader = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut is_terminating = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            number = signals.next() => {
                is_terminating |= number == libc::SIGTERM;
                if let Some((leader, signal)) = leader.zip(Signal::from_named_raw(number)) {
                    // The command may have just exited.
                    let _ = kill_process_group(leader, signal).or_else(|_| kill_process(leader, signal));
                }
            }
        }
    };
    // A shell dies of SIGTERM at once, while the program behind it may still be saving.
    ended.send_replace(!is_terminating);
    for copy in copies {
        copy.await?.map_err(|e| io::Error::new(e.kind(), format!("cannot write its output file: {e}")))?;
    }
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1))
}

async fn copy_masked(
    mut pipe: pipe::Receiver,
    mut file: File,
    mut has_ended: watch::Receiver<bool>,
) -> io::Result<()> {
    let (mut masker, mut buffer) = (Masker::for_text(&crate::variables::of_process()), vec![0; 64 << 10]);
    loop {
        let silence = async {
            let _ = has_ended.wait_for(|has_ended| *has_ended).await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        let length = tokio::select! {
            biased;
            length = pipe.read(&mut buffer) => length?,
            () = silence => 0,
        };
        if length == 0 {
            return file.write_all(&masker.finish());
        }
        file.write_all(&masker.push(&buffer[..length]))?;
    }
}
