//! `ff run job.sh`: a file of the working folder, named as people name it to `sbatch`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Of a `#!` line the kernel reads no more.
const FIRST_LINE: u64 = 256;

/// The command so that a node can start it. Programs of the search `path` go before files of `folder`, as in a shell.
pub(super) fn as_command(mut command: Vec<String>, folder: &Path, path: &OsStr) -> Vec<String> {
    let Some(name) = command.first_mut() else { return command };
    let file = folder.join(&*name);
    let is_bare = !name.contains('/');
    if !file.is_file() || (is_bare && std::env::split_paths(path).any(|dir| is_program(&dir.join(&*name)))) {
        return command;
    }
    if is_bare {
        name.insert_str(0, "./");
    }
    let interpreter = if is_program(&file) { None } else { interpreter(&file) };
    interpreter.unwrap_or_default().into_iter().chain(command).collect()
}

fn is_program(file: &Path) -> bool {
    file.metadata().is_ok_and(|about| about.is_file() && about.permissions().mode() & 0o111 != 0)
}

fn interpreter(file: &Path) -> Option<Vec<String>> {
    let line = BufReader::new(File::open(file).ok()?.take(FIRST_LINE)).lines().next()?.ok()?;
    Some(line.strip_prefix("#!")?.split_whitespace().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_needs_neither_a_dot_nor_the_right_to_be_run() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text, mode) in
            [("a.sh", "#!/bin/sh", 0o755), ("b.py", "#!/usr/bin/env python3\n", 0o644), ("sh", "", 0o755)]
        {
            std::fs::write(folder.path().join(name), text).unwrap();
            std::fs::set_permissions(folder.path().join(name), std::fs::Permissions::from_mode(mode))
                .unwrap();
        }
        let run = |line: &str| {
            as_command(line.split(' ').map(Into::into).collect(), folder.path(), "/bin".as_ref()).join(" ")
        };
        assert_eq!(run("a.sh x"), "./a.sh x");
        assert_eq!([run("b.py x"), run("./b.py x")], ["/usr/bin/env python3 ./b.py x"; 2]);
        assert_eq!([run("sh x"), run("missing x")], ["sh x", "missing x"]);
    }
}
