//! Batch scripts: their `#SBATCH` lines, and how they are run.

use anyhow::{Context as _, Result};
use firefly_context::Usage;
use firefly_types::text::decode;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The size limit of a script, far above the limit on a job's command.
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// A script's contents at submission. Later changes to the file have no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Script {
    /// Options of its `#SBATCH` lines.
    pub(super) options: Vec<String>,
    /// The interpreter, its options and the script's text.
    pub(super) command: Vec<String>,
}

impl Script {
    pub(super) fn read(path: &Path, arguments: &[String]) -> Result<Self> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_SCRIPT_BYTES).read_to_end(&mut bytes));
        read.with_context(|| format!("cannot read {}", path.display()))?;
        let absolute = std::path::absolute(path)?.display().to_string();
        Self::parse(&bytes, &absolute, arguments)
            .map_err(|e| Usage(format!("{}: {e}", path.display())).into())
    }

    /// Parses a script. Accepts a byte-order mark, UTF-16 and DOS line endings.
    pub(super) fn parse(bytes: &[u8], name: &str, arguments: &[String]) -> Result<Self, String> {
        if bytes.starts_with(b"\x7fELF") {
            return Err("this is a program, not a script: start it with `srun` or `ff run`".into());
        }
        let text = decode(bytes).map_err(|e| e.to_string())?;
        let text = text.trim_start_matches(['\n', ' ', '\t']);
        let first = text.lines().next().unwrap_or_default();
        let interpreter = first
            .strip_prefix("#!")
            .ok_or("a batch script must begin with an interpreter line, such as #!/bin/bash")?;
        let mut command: Vec<String> = interpreter.split_whitespace().map(str::to_owned).collect();
        let base = |word: &String| word.rsplit('/').next().unwrap_or(word).to_owned();
        let program = command.iter().map(base).find(|word| word != "env" && !word.starts_with('-'));
        let program = program.unwrap_or_default();
        let shell = ["sh", "bash", "zsh", "ksh", "dash"].contains(&program.as_str());
        if !shell && !program.starts_with("python") {
            return Err(format!("unsupported interpreter {program:?}: use a shell or Python"));
        }
        command.extend(["-c".to_owned(), text.to_owned()]);
        // A shell's next argument is the script's own name.
        command.extend(shell.then(|| name.to_owned()));
        command.extend(arguments.iter().cloned());
        Ok(Self { options: directives(text)?, command })
    }
}

/// Whether a file is a script with `#SBATCH` lines.
pub(super) fn is_for_slurm(path: &Path) -> bool {
    let is_file = std::fs::metadata(path).is_ok_and(|m| m.is_file() && m.len() < MAX_SCRIPT_BYTES);
    let text = is_file.then(|| std::fs::read(path).ok()).flatten().and_then(|bytes| decode(&bytes).ok());
    text.is_some_and(|text| {
        let text = text.trim_start();
        text.starts_with("#!") && directives(text).map_or(true, |options| !options.is_empty())
    })
}

/// Options of the lines before the first command.
fn directives(text: &str) -> Result<Vec<String>, String> {
    let mut options = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if !line.is_empty() && !line.starts_with('#') {
            break;
        }
        let Some(rest) = line.strip_prefix("#SBATCH").filter(|rest| rest.starts_with([' ', '\t'])) else {
            continue;
        };
        options.extend(words(rest).ok_or_else(|| format!("line {}: unterminated quote", number + 1))?);
    }
    Ok(options)
}

/// Splits a line into words as a shell does. `#` starts a comment.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in line.chars() {
        match (quote, c) {
            (Some(q), _) if c == q => quote = None,
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, _) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "#!/bin/bash -l\n#SBATCH --job-name=\"my job\"  # a name\n#SBATCH\t-N 2\n# a remark\n\n#SBATCHX\nmodule load x\n#SBATCH -n 9\nsrun train\n";

    #[test]
    fn sbatch_lines_are_parsed_in_any_encoding() {
        let parse = |bytes: &[u8]| Script::parse(bytes, "/d/job.sh", &["a b".into()]).unwrap();
        let plain = parse(TEXT.as_bytes());
        assert_eq!(plain.options, ["--job-name=my job", "-N", "2"]);
        assert_eq!(plain.command, ["/bin/bash", "-l", "-c", TEXT, "/d/job.sh", "a b"]);
        let dos = TEXT.replace('\n', "\r\n");
        let wide: Vec<u8> =
            [0xfeff].into_iter().chain(dos.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        for saved in
            [dos.as_bytes(), format!("\u{feff}{TEXT}").as_bytes(), &wide, format!("\n{TEXT}").as_bytes()]
        {
            assert_eq!(parse(saved), plain);
        }
        let python = Script::parse(b"#!/usr/bin/env python3\nprint()", "x", &["a".into()]).unwrap();
        assert_eq!(python.command, ["/usr/bin/env", "python3", "-c", "#!/usr/bin/env python3\nprint()", "a"]);
    }

    #[test]
    fn invalid_scripts_are_rejected_with_the_reason() {
        for (text, expected) in [
            (&b"echo hi"[..], "#!/bin/bash"),
            (b"", "#!/bin/bash"),
            (b"#!/usr/bin/perl\n", "perl"),
            (b"#!/bin/sh\n#SBATCH -J 'a\n", "line 2"),
            (b"\x7fELF\0\0", "a program"),
            (b"#!/bin/sh\n# caf\xe9\n", "UTF-8"),
        ] {
            let error = Script::parse(text, "x", &[]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
