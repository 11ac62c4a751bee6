//! `srun --multi-prog`: a file that assigns a program to each task.

use super::script::words;
use anyhow::{Context as _, Result};
use firefly_context::Usage;
use std::fmt::Write as _;

/// Replaces a command of the form `FILE ARGUMENTS…` with one that runs each task's program.
pub(super) fn command(command: &[String]) -> Result<Vec<String>> {
    let (path, arguments) = command.split_first().context("missing file for --multi-prog")?;
    let text = super::script::read_bounded(path.as_ref())?;
    let text = firefly_types::text::decode(&text).map_err(|e| Usage(format!("{path}: {e}")))?;
    let script = dispatcher(&text).map_err(|e| Usage(format!("{path}: {e}")))?;
    Ok(["/bin/sh", "-c", &script, "srun"].into_iter().map(str::to_owned).chain(arguments.to_vec()).collect())
}

/// Translates lines of the form `TASKS PROGRAM ARGUMENTS…` into a shell script. The first line that matches a task wins.
pub(super) fn dispatcher(text: &str) -> Result<String, String> {
    let mut script = String::new();
    for (number, line) in (1..).zip(text.lines()) {
        let words = words(line, false).ok_or_else(|| format!("line {number}: unterminated quote"))?;
        let Some((tasks, program)) = words.split_first() else { continue };
        let ranges = ranges(tasks).filter(|_| !program.is_empty()).ok_or_else(|| {
            format!(
                "line {number}: expected task numbers and a program, such as `0-3,7 worker %t` or `* worker`"
            )
        })?;
        // A function, so that the script does not repeat the program for each range.
        let program: Vec<String> = program.iter().map(|word| quoted(word)).collect();
        let _ = writeln!(script, "run() {{ exec {} \"$@\"; }}", program.join(" "));
        let mut offset = 0_u64;
        for (first, last) in ranges {
            let _ = writeln!(
                script,
                "[ $((SLURM_PROCID < {first} || SLURM_PROCID > {last})) = 1 ] || \
                 {{ task_offset=$((SLURM_PROCID - {first} + {offset})); run \"$@\"; }}"
            );
            offset += u64::from(last - first) + 1;
        }
    }
    if script.is_empty() {
        return Err("the file names no program: add a line such as `* worker %t`".into());
    }
    Ok(script
        + "echo \"srun: the --multi-prog file has no program for task $SLURM_PROCID: add a line\" >&2; exit 1\n")
}

/// Parses `0-3,7` or `*` into inclusive ranges.
fn ranges(tasks: &str) -> Option<Vec<(u32, u32)>> {
    if tasks == "*" {
        return Some(vec![(0, u32::MAX)]);
    }
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
    };
    tasks.split(',').map(range).collect()
}

/// Quotes a word for the shell. `%t` is the task's number, and `%o` its position in the line's list.
fn quoted(word: &str) -> String {
    let word = word.replace('\'', r"'\''");
    format!("'{}'", word.replace("%t", "'\"$SLURM_PROCID\"'").replace("%o", "'\"$task_offset\"'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_task_runs_the_first_line_that_names_it() {
        let run = |text: &str, task: u32| {
            let mut shell = std::process::Command::new("/bin/sh");
            shell
                .args(["-c", &dispatcher(text).unwrap(), "srun", "extra"])
                .env("SLURM_PROCID", task.to_string());
            let output = shell.output().unwrap();
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        };
        let text = "# comment\n\n1,4-6 echo worker %t:%o\n0-1 echo \"it's $HOME `id`\"\n";
        assert_eq!(run(text, 0).unwrap(), "it's $HOME `id` extra\n");
        assert_eq!(run(text, 1).unwrap(), "worker 1:0 extra\n");
        assert_eq!(run(text, 5).unwrap(), "worker 5:2 extra\n");
        assert_eq!(run(text, 2), None);
        assert_eq!(run(&format!("{text}* echo rest"), 2).unwrap(), "rest extra\n");
    }

    #[test]
    fn an_invalid_line_is_named() {
        for line in ["0", "3-1 a", "x a", "0, a", "0 'a"] {
            assert!(dispatcher(&format!("1 a\n{line}")).unwrap_err().starts_with("line 2"), "{line}");
        }
        assert!(dispatcher("# nothing").is_err());
    }
}
