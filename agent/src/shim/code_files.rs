//! The scripts and settings that a job's command names, directly or through shell scripts, and the search for edits.
//!
//! A file is edited if its change time is newer than the first attempt, and no earlier attempt has seen its content.
//! The scripts are only searched for names, so a name that a script computes is missed.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const SCRIPTS: [&str; 2] = [".sh", ".bash"];
const SETTINGS: [&str; 3] = [".yaml", ".yml", ".toml"];
/// Jobs also write JSON. A file holds settings if its name or its option contains such a word, or if it follows a script.
const SETTINGS_WORDS: [&str; 8] = ["conf", "cfg", "deepspeed", "ds_", "zero", "param", "setting", "args"];
const MAX_FILES: usize = 256;
/// A request must fit into one environment variable.
const MAX_NAME_BYTES: usize = 256;
/// A larger program is judged by its change time alone.
const MAX_READ_BYTES: u64 = 16 << 20;

fn has_suffix(word: &str, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|suffix| word.ends_with(suffix))
}

/// Whether a command's word names its settings. `previous` is the word before it.
fn is_settings(previous: &str, word: &str) -> bool {
    let is_named = || SETTINGS_WORDS.iter().any(|part| previous.contains(part) || word.contains(part));
    has_suffix(word, &SETTINGS) || (word.ends_with(".json") && (previous.ends_with(".py") || is_named()))
}

/// An installed file, such as an interpreter or conda's setup, may differ between nodes.
fn is_installed(word: &str) -> bool {
    ["/bin/", "/etc/"].iter().any(|directory| word.contains(directory))
}

/// The program, the first script, the settings, and the files of any shell code in a command.
pub(super) fn of_command(command: &[String]) -> Vec<String> {
    let (texts, words): (Vec<&str>, Vec<&str>) =
        command.iter().map(String::as_str).partition(|word| word.contains(char::is_whitespace));
    let program = words.first().filter(|word| word.contains('/') && !is_installed(word));
    // The name after a batch script is that of the submitted file, whose copy runs.
    let is_batch = texts.iter().any(|text| text.starts_with("#!"));
    let script = words.iter().find(|word| !is_batch && (word.ends_with(".py") || has_suffix(word, &SCRIPTS)));
    let values = Vec::from_iter(words.iter().flat_map(|word| word.split('=')));
    let settings =
        values.array_windows().filter(|[previous, word]| is_settings(previous, word)).map(|[_, word]| word);
    let makefile = (words.first() == Some(&"make")).then_some(&"Makefile");
    let named = program.into_iter().chain(script).chain(makefile).chain(settings).copied();
    let files = named.map(str::to_owned).chain(texts.into_iter().flat_map(of_script));
    files.filter(|file| file.len() <= MAX_NAME_BYTES).take(MAX_FILES).collect()
}

/// The scripts and settings that shell code reads. Python checks its own scripts.
fn of_script(text: &str) -> Vec<String> {
    let (mut read, mut written, mut directories) = (Vec::new(), BTreeSet::new(), vec![""]);
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    for command in lines.flat_map(|line| line.split([';', '&', '|'])) {
        let (command, targets) = command.split_once('>').unwrap_or((command, ""));
        written.extend(words(targets).next().map(file_name));
        let words = Vec::from_iter(words(command));
        match words[..] {
            ["cp" | "mv" | "ln" | "tee" | "rsync", .., target] | ["sed", "-i", .., target] => {
                written.extend([file_name(target)])
            }
            ["cd", directory] if !directory.contains('$') => directories.push(directory),
            ["make", ..] => read.push("Makefile".into()),
            _ => {}
        }
        for (at, word) in words.iter().enumerate() {
            let is_run = match at.checked_sub(1) {
                None => word.starts_with("./") && !word.ends_with(".py"),
                Some(previous) => previous == 0 && ["source", "."].contains(&words[0]),
            };
            if (is_run || has_suffix(word, &SCRIPTS) || is_settings(words[at.saturating_sub(1)], word))
                && !is_installed(word)
            {
                // A computed directory is usually that of the script or the job.
                let computed =
                    word.rfind(['$', ')', '`']).map(|at| word[at..].split_once('/').unwrap_or_default().1);
                let name = computed.unwrap_or(word);
                read.extend(
                    directories.iter().map(|directory| Path::new(directory).join(name).display().to_string()),
                );
            }
        }
    }
    read.retain(|file| !file_name(file).is_empty() && !written.contains(file_name(file)));
    read
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| c.is_whitespace() || "=>".contains(c));
    words.map(|word| word.trim_matches(['"', '\'', '(', ')'])).filter(|word| !word.is_empty())
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CodeCheck {
    pub(super) files: Vec<String>,
    /// The working directory, unless a snapshot replaces it.
    pub(super) directory: Option<PathBuf>,
    /// Outside the working directory, a path in a container may name another file than on the host.
    pub(super) is_in_container: bool,
    pub(super) pinned: Vec<PathBuf>,
    /// The start of the first attempt, if this is a restart.
    pub(super) since_ms: Option<u64>,
    /// The checksums of earlier attempts.
    pub(super) digests: Vec<u32>,
}

fn digest(path: &Path, content: Option<&[u8]>) -> u32 {
    crc32fast::hash(
        &[path.as_os_str().as_bytes(), &[content.is_some().into()], content.unwrap_or_default()].concat(),
    )
}

impl CodeCheck {
    /// Returns the checksums for the next attempt, or the first edited file.
    pub(super) fn run(&self) -> Result<Vec<u32>, PathBuf> {
        let mut pending = VecDeque::from_iter(self.files.iter().filter_map(|file| self.resolve(file)));
        let (mut seen, mut digests) = (BTreeSet::new(), self.digests.clone());
        while let Some(path) = pending.pop_front().filter(|_| seen.len() < MAX_FILES) {
            // The job may generate a file that was missing at its start.
            let missing = digest(&path, None);
            if !seen.insert(path.clone()) || self.digests.contains(&missing) {
                continue;
            }
            let Some(file) = path.metadata().ok().filter(|file| file.is_file()) else {
                digests.push(missing);
                continue;
            };
            let content = (file.len() <= MAX_READ_BYTES).then(|| std::fs::read(&path).ok()).flatten();
            let current = content.as_deref().map(|content| digest(&path, Some(content)));
            // Unlike the modification time, this one also shows a file that was copied or moved into place.
            let changed_ms = u64::try_from(file.ctime() * 1_000 + file.ctime_nsec() / 1_000_000).ok();
            if self.since_ms.is_some()
                && changed_ms > self.since_ms
                && current.is_none_or(|d| !self.digests.contains(&d))
            {
                return Err(path);
            }
            digests.extend(current);
            let is_shell_code = |text: &&str| match text.lines().next().filter(|line| line.starts_with("#!"))
            {
                Some(interpreter) => interpreter.contains("sh"),
                None => has_suffix(&path.to_string_lossy(), &SCRIPTS),
            };
            let text = content.as_deref().and_then(|content| str::from_utf8(content).ok());
            for name in text.filter(is_shell_code).map(of_script).unwrap_or_default() {
                pending.extend(
                    [self.resolve(&name), self.resolve(path.with_file_name("").join(&name))]
                        .into_iter()
                        .flatten(),
                );
            }
        }
        Ok(digests)
    }

    /// The path of a file, unless the job does not read it from there.
    fn resolve(&self, name: impl AsRef<Path>) -> Option<PathBuf> {
        let path: PathBuf = self.directory.clone().unwrap_or_default().join(name).components().collect();
        let is_on_host =
            !self.is_in_container || self.directory.as_ref().is_some_and(|dir| path.starts_with(dir));
        (path.is_absolute() && is_on_host && !self.pinned.iter().any(|dir| path.starts_with(dir)))
            .then_some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_code_names_the_files_that_it_reads_but_does_not_write() {
        for (text, expected) in [
            (
                "bash a.sh && srun ./b.sh --config=c.yaml; ./train -v; python d.py",
                "a.sh ./b.sh c.yaml ./train",
            ),
            (". settings; source \"$(dirname \"$0\")/lib.sh\"; sh ${ROOT}/x/y.sh", "settings lib.sh x/y.sh"),
            ("make all; python t.py a.json --deepspeed b.json --out c.json", "Makefile a.json b.json"),
            ("cd sub\nsh a.sh", "a.sh sub/a.sh"),
            ("# sh old.sh\n. .venv/bin/activate; . /opt/conda/etc/profile.d/conda.sh; . $FILE", ""),
            ("sed s/a/b/ in.yaml > run.yaml; cp in.yaml out/c.yaml; train run.yaml", "in.yaml in.yaml"),
        ] {
            assert_eq!(of_script(text).join(" "), expected, "{text}");
        }
        let batch = ["/bin/sh", "-c", "#!/bin/sh\nsh inner.sh", "/w/job.sh", "a.toml"].map(str::to_owned);
        assert_eq!(of_command(&batch), ["a.toml", "inner.sh"]);
    }

    #[test]
    fn only_new_content_of_a_file_that_existed_is_an_edit() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        std::fs::create_dir(dir.path().join("lib")).unwrap();
        write("run.sh", "sh lib/a.sh; sh generated.sh");
        write("lib/a.sh", ". $(dirname $0)/b.sh; sh run.sh");
        write("lib/b.sh", "x=1");
        let check = |since_ms, digests| {
            let (files, directory) = (vec!["run.sh".into()], Some(dir.path().into()));
            CodeCheck { files, directory, since_ms, digests, ..CodeCheck::default() }.run()
        };
        let digests = check(None, Vec::new()).unwrap();
        write("generated.sh", "true");
        assert!(check(Some(0), digests.clone()).is_ok());
        assert_eq!(check(Some(0), Vec::new()), Err(dir.path().join("run.sh")));
        write("lib/b.sh", "x=2");
        assert_eq!(check(Some(0), digests), Err(dir.path().join("lib/b.sh")));
    }
}
