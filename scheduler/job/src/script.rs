//! A batch script in a job's command, and the private file from which it runs.
//!
//! The command has the form `INTERPRETER… -c TEXT [NAME] ARGUMENTS…`.
//! The agent runs the text from a file, so that it is not visible in the process list and knows its own path.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The parts of a batch job's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchCommand {
    /// The script. Its first line names the interpreter.
    pub text: String,
    /// The path of the submitted file. A Python script has none.
    pub name: Option<String>,
    pub arguments: Vec<String>,
}

/// The words of a script's `#!` line.
fn interpreter(text: &str) -> Vec<String> {
    let line = text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    line.split_whitespace().map(str::to_owned).collect()
}

/// The file name of an interpreter's program.
fn program(interpreter: &[String]) -> &str {
    let mut names = interpreter.iter().filter_map(|word| word.rsplit('/').next());
    names.find(|name| *name != "env" && !name.starts_with('-')).unwrap_or_default()
}

/// Whether the argument after `-c TEXT` is the script's name. For Python, it is the first argument.
fn takes_name(interpreter: &[String]) -> bool {
    !program(interpreter).starts_with("python")
}

impl BatchCommand {
    /// The job's command. `None` if the script names no interpreter.
    pub fn to_command(&self) -> Option<Vec<String>> {
        let mut command = Some(interpreter(&self.text)).filter(|words| !words.is_empty())?;
        let name = takes_name(&command).then(|| self.name.clone().unwrap_or_default());
        command.extend(["-c".to_owned(), self.text.clone()].into_iter().chain(name));
        command.extend(self.arguments.iter().cloned());
        Some(command)
    }

    /// The script in a job's command, if there is one.
    pub fn from_command(command: &[String]) -> Option<Self> {
        let at = command.windows(2).position(|pair| pair[0] == "-c" && pair[1].starts_with("#!"))?;
        let text = command[at + 1].clone();
        let mut rest = command[at + 2..].iter().cloned();
        let name = if takes_name(&command[..at]) { rest.next() } else { None };
        (interpreter(&text) == command[..at]).then(|| Self { text, name, arguments: rest.collect() })
    }

    /// The submitted file, if the script needs it in `$0`. Scripts find their directory that way.
    /// A script that uses `BASH_SOURCE` may compare the two, so it gets the copy in both.
    fn original_name(&self) -> Option<&String> {
        let is_shell = ["sh", "bash", "dash", "ksh", "zsh"].contains(&program(&interpreter(&self.text)));
        let uses_name = self.text.contains("$0") || self.text.contains("${0");
        let is_file = |name: &&String| name.starts_with('/') && !name.starts_with("/dev/");
        self.name
            .as_ref()
            .filter(is_file)
            .filter(|_| is_shell && uses_name && !self.text.contains("BASH_SOURCE"))
    }

    /// Writes the script to a file in `dir` that only `owner`, a UID and a GID, can read. Returns the command that
    /// runs it.
    pub fn install(&self, dir: &Path, owner: Option<(u32, u32)>) -> io::Result<Vec<String>> {
        let path = dir.join("slurm_script");
        let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o700).open(&path)?;
        file.write_all(self.text.as_bytes())?;
        // The job's umask may have removed the owner's rights.
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        if let Some((uid, gid)) = owner {
            std::os::unix::fs::fchown(&file, Some(uid), Some(gid))?;
        }
        // Naming the interpreter also works on a file system mounted with `noexec`.
        let path = path.display().to_string();
        let script = match self.original_name() {
            // zsh would change `$0` in a sourced file.
            Some(name) => {
                let run = format!("eval \"$(command -p cat '{}')\"", path.replace('\'', r"'\''"));
                vec!["-c".to_owned(), run, name.clone()]
            }
            None => vec![path],
        };
        Ok([interpreter(&self.text), script, self.arguments.clone()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_and_its_arguments_survive_the_command() {
        for line in ["/bin/bash -l", "/usr/bin/env python3", "/usr/bin/env -S uv run", "/usr/bin/perl -w"] {
            let name = (!line.contains("python")).then(|| "/job.sh".to_owned());
            let script = BatchCommand {
                text: format!("#!{line}\nx\n"),
                name,
                arguments: vec!["-c".into(), "#!a".into()],
            };
            assert_eq!(BatchCommand::from_command(&script.to_command().unwrap()), Some(script));
        }
        let command = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(BatchCommand::from_command(&command(&["/bin/sh", "-c", "echo"])), None);
        assert_eq!(BatchCommand::from_command(&command(&["/bin/sh", "-c", "#!/usr/bin/perl"])), None);
        assert_eq!(
            BatchCommand { text: "#!\n".into(), name: None, arguments: Vec::new() }.to_command(),
            None
        );
    }
}
