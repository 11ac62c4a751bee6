//! Support for `ff run job.sh`: a script in the working directory, named as for `sbatch`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The kernel's limit on a `#!` line.
const MAX_SHEBANG_BYTES: u64 = 256;

/// Rewrites the command so that a node can execute it. As in a shell, programs in `path` take precedence over files in
/// `dir`.
pub(super) fn as_command(mut command: Vec<String>, dir: &Path, path: &OsStr) -> Vec<String> {
    let Some(name) = command.first_mut() else { return command };
    let file = dir.join(&*name);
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
    file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

fn interpreter(file: &Path) -> Option<Vec<String>> {
    let line = BufReader::new(File::open(file).ok()?.take(MAX_SHEBANG_BYTES)).lines().next()?.ok()?;
    Some(line.strip_prefix("#!")?.split_whitespace().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_needs_no_path_prefix_or_execute_permission() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text, mode) in
            [("a.sh", "#!/bin/sh", 0o755), ("b.py", "#!/usr/bin/env python3\n", 0o644), ("sh", "", 0o755)]
        {
            std::fs::write(dir.path().join(name), text).unwrap();
            std::fs::set_permissions(dir.path().join(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let run = |line: &str| {
            as_command(line.split(' ').map(Into::into).collect(), dir.path(), "/bin".as_ref()).join(" ")
        };
        assert_eq!(run("a.sh x"), "./a.sh x");
        assert_eq!([run("b.py x"), run("./b.py x")], ["/usr/bin/env python3 ./b.py x"; 2]);
        assert_eq!([run("sh x"), run("missing x")], ["sh x", "missing x"]);
    }
}
