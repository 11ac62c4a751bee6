//! Batch scripts: their `#SBATCH` lines, and how they are run.

use anyhow::Result;
use firefly_context::{Usage, input};
use firefly_types::text::{decode, is_invisible};
use scheduler_job::BatchCommand;
use std::path::Path;

/// A script's contents at submission. Later changes to the file have no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Script {
    /// The number and the words of each `#SBATCH` line.
    pub(super) directives: Vec<(usize, Vec<String>)>,
    /// The numbers of the `#SBATCH` lines that have no effect: indented ones, and those after the first command.
    pub(super) ignored_lines: Vec<usize>,
    pub(super) text: String,
    /// The job's command; see [`BatchCommand`].
    pub(super) command: Vec<String>,
}

impl Script {
    pub(super) fn read(path: &Path, arguments: &[String]) -> Result<Self> {
        let bytes = read_bounded(path)?;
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
        let (directives, ignored_lines) = directives(&text)?;
        let script = BatchCommand {
            text: text.trim_start().to_owned(),
            name: Some(name.to_owned()),
            arguments: arguments.to_vec(),
        };
        let command = script
            .to_command()
            .ok_or("line 1: a batch script must begin with an interpreter line, such as #!/bin/bash")?;
        Ok(Self { directives, ignored_lines, text: script.text, command })
    }

    /// The number of the first line with options for PBS or LSF, which Slurm would translate.
    pub(super) fn foreign_line(&self) -> Option<usize> {
        let is_foreign = |line: &str| ["#PBS", "#BSUB"].iter().any(|prefix| line.starts_with(prefix));
        self.text.lines().position(is_foreign).map(|index| index + 1)
    }

    /// The words of all `#SBATCH` lines.
    #[cfg(any(test, fuzzing))]
    pub(super) fn options(&self) -> impl Iterator<Item = &String> {
        self.directives.iter().flat_map(|(_, words)| words)
    }
}

/// Reads a script or a similar file.
pub(super) fn read_bounded(path: &Path) -> Result<Vec<u8>> {
    input::read(path, input::MAX_SCRIPT)
}

/// Whether a file is a script with `#SBATCH` lines.
pub(super) fn is_for_slurm(path: &Path) -> bool {
    let is_file = std::fs::metadata(path).is_ok_and(|m| m.is_file() && m.len() < input::MAX_SCRIPT.0);
    let text = is_file.then(|| std::fs::read(path).ok()).flatten().and_then(|bytes| decode(&bytes).ok());
    text.is_some_and(|text| {
        text.trim_start().starts_with("#!") && directives(&text).map_or(true, |(lines, _)| !lines.is_empty())
    })
}

type Directives = (Vec<(usize, Vec<String>)>, Vec<usize>);

/// The `#SBATCH` lines before the first command, and the numbers of those that Slurm would ignore.
fn directives(text: &str) -> Result<Directives, String> {
    let (mut directives, mut ignored_lines, mut has_commands) = (Vec::new(), Vec::new(), false);
    let is_indented = |line: &str| line.starts_with([' ', '\t']);
    // A pasted script may be indented as a whole.
    let allows_indent = text.lines().find(|line| !line.trim().is_empty()).is_some_and(is_indented);
    for (number, line) in (1..).zip(text.lines()) {
        let is_comment = is_indented(line) && !allows_indent;
        let line = line.trim_matches(|c: char| c.is_whitespace() || is_zero_width(c));
        has_commands |= !line.is_empty() && !line.starts_with('#');
        let rest = line
            .strip_prefix("#SBATCH")
            .or_else(|| line.strip_prefix("#SLURM").filter(|rest| rest.trim_start().starts_with('-')))
            .filter(|rest| !rest.starts_with(|c: char| c.is_alphanumeric() || c == '_'));
        match rest {
            Some(_) if has_commands || is_comment => ignored_lines.push(number),
            Some(rest) => {
                let words = words(rest, true).ok_or_else(|| format!("line {number}: unterminated quote"))?;
                words
                    .iter()
                    .try_for_each(|word| check_characters(word))
                    .map_err(|e| format!("line {number}: {e}"))?;
                directives.push((number, words));
            }
            None => {}
        }
    }
    Ok((directives, ignored_lines))
}

fn is_zero_width(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Rejects the characters that word processors and web pages put in place of ASCII ones.
fn check_characters(word: &str) -> Result<(), String> {
    let is_dash = |c: char| matches!(c, '\u{2010}'..='\u{2015}' | '\u{2212}');
    let (option, value) = word.split_once('=').unwrap_or((word, word));
    if word.starts_with(is_dash) || (word.starts_with('-') && option.contains(is_dash)) {
        return Err(format!("{word:?} has a typographic dash: type it again with `-` or `--`"));
    }
    if value.starts_with(['“', '”', '„', '‘', '’']) {
        return Err(format!("{word:?} has a typographic quotation mark: type it again with `\"`"));
    }
    match word.chars().find(|c| is_zero_width(*c) || (is_invisible(*c) && !c.is_whitespace())) {
        Some(c) => Err(format!(
            "the invisible character U+{:04X} is in an option: type the line again",
            u32::from(c)
        )),
        None => Ok(()),
    }
}

/// Splits a line into words as a shell does. In an `#SBATCH` line, `#` starts a comment even within a word, and
/// `\` escapes any character.
pub(super) fn words(line: &str, is_directive: bool) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = line.chars();
    while let Some(c) = characters.next() {
        match (quote, c) {
            (_, '\\') if is_directive => word.get_or_insert_default().extend(characters.next()),
            (Some(q), _) if c == q => quote = None,
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if is_directive || word.is_none() => break,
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
        assert_eq!(plain.options().collect::<Vec<_>>(), ["--job-name=my job", "-N", "2"]);
        assert_eq!(plain.ignored_lines, [8]);
        assert_eq!(
            parse(TEXT.replace("#SBATCH\t-N ", "#SBATCH\u{a0}-N\u{a0}").as_bytes()).directives,
            plain.directives
        );
        assert_eq!(plain.command, ["/bin/bash", "-l", "-c", TEXT, "/d/job.sh", "a b"]);
        let dos = TEXT.replace('\n', "\r\n");
        let wide: Vec<u8> =
            [0xfeff].into_iter().chain(dos.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        for saved in [dos.as_bytes(), format!("\u{feff}{TEXT}").as_bytes(), &wide] {
            assert_eq!(parse(saved), plain);
        }
        let indented = parse(format!("\n{TEXT}").as_bytes());
        assert!(indented.command == plain.command && indented.options().eq(plain.options()));
        let python = Script::parse(b"#!/usr/bin/env python3\nprint()", "x", &["a".into()]).unwrap();
        assert_eq!(python.command, ["/usr/bin/env", "python3", "-c", "#!/usr/bin/env python3\nprint()", "a"]);
    }

    #[test]
    fn comments_escapes_and_indentation_are_read_as_in_slurm() {
        let parse = |text: &str| Script::parse(text.as_bytes(), "x", &[]).unwrap();
        let script = parse("#!/bin/sh\n#SBATCH -J a#b\n #SBATCH -N2\n#SLURM -A c\\#d\n#PBS -l nodes=2\n");
        assert_eq!(script.options().collect::<Vec<_>>(), ["-J", "a", "-A", "c#d"]);
        assert_eq!((script.foreign_line(), script.ignored_lines), (Some(5), vec![3]));
        assert_eq!(parse("  #!/bin/sh\n  #SBATCH -N2\n").options().count(), 1);
    }

    #[test]
    fn invalid_scripts_are_rejected_with_the_reason() {
        for (text, expected) in [
            (&b"echo hi"[..], "#!/bin/bash"),
            (b"", "#!/bin/bash"),
            ("#!/bin/sh\n\n#SBATCH –nodes=2".as_bytes(), "line 3"),
            ("#!/bin/sh\n#SBATCH --job‑name=a".as_bytes(), "typographic dash"),
            ("#!/bin/sh\n#SBATCH -J “a”".as_bytes(), "quotation mark"),
            ("#!/bin/sh\n#SBATCH -J a\u{200b}b".as_bytes(), "U+200B"),
            (b"#!/bin/sh\n#SBATCH -J 'a\n", "line 2"),
            (b"\x7fELF\0\0", "a program"),
            (b"#!/bin/sh\n# caf\xe9\n", "UTF-8"),
        ] {
            let error = Script::parse(text, "x", &[]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
