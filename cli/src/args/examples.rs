//! A check that the commands and the configuration examples of the manual parse.

use crate::cmd::job::file::JobFile;
use clap::Command;
use clap::error::{ContextKind, ErrorKind};
use firefly_context::ClusterDescription;
use firefly_node::NodeConfig;
use firefly_types::{config, migrate};
use scheduler_core::Policy;
use std::path::Path;
use toml::Table;

/// Words that may precede a command without being one.
const SHELL_PREFIXES: [&str; 9] = ["do", "then", "else", "if", "until", "while", "sudo", "exec", "time"];

/// The start of a command that the manual runs on a real Slurm cluster.
const FOREIGN_COMMAND: &str = "sacct --allusers --allocations --parsable2 --noconvert";

/// The required keys, which an example may leave out. The first line is also a complete `cluster.toml`.
const REQUIRED_KEYS: &str = "cluster_id = '0'
secret_file = 's'
manager = { data_dir = 'm', listen = '127.0.0.1:1', settings.storage_nodes = [3] }
meta = { data_dir = 'n', listen = '127.0.0.1:2', node_id = 2 }
storage.listen = '127.0.0.1:3'
scheduler = { data_dir = 's', listen = '127.0.0.1:4' }
agent = { data_dir = 'a', node_id = 1, address = 'a' }";

/// The words of each simple command in a line of shell.
fn simple_commands(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut current, mut quote) = (Vec::new(), String::new(), None);
    for c in line.chars() {
        match (quote, c) {
            (None, '#') if current.is_empty() || current.ends_with(' ') => break,
            (None, ';' | '|' | '&' | '<' | '>' | '(' | ')') => {
                let command = std::mem::take(&mut current);
                commands.push(command.strip_suffix(" 2").filter(|_| c == '>').unwrap_or(&command).to_owned());
                continue;
            }
            (None, '\'' | '"') => quote = Some(c),
            _ => quote = quote.filter(|open| *open != c),
        }
        current.push(c);
    }
    // A quotation may continue on the next line.
    current.extend(quote);
    commands.iter().chain([&current]).filter_map(|command| shlex::split(command)).collect()
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['$', '…'])
        || word.contains("...")
        || (word.contains(char::is_uppercase) && !word.contains(|c: char| c.is_lowercase() || c.is_numeric()))
}

struct Checker {
    /// `ff` and the Slurm commands.
    programs: Vec<Command>,
    commands: usize,
    configurations: usize,
    errors: Vec<String>,
}

impl Checker {
    fn new() -> Self {
        Self { programs: super::documented_commands(), commands: 0, configurations: 0, errors: Vec::new() }
    }

    /// A command that a sentence mentions may be incomplete, so only its names are checked.
    fn check_line(&mut self, line: &str, is_mention: bool) {
        for words in simple_commands(line) {
            let is_prefix = |word: &&String| SHELL_PREFIXES.contains(&word.as_str()) || word.contains('=');
            let mut words = &words[words.iter().take_while(is_prefix).count()..];
            let find = |name: Option<&String>| {
                self.programs.iter().position(|program| Some(program.get_name()) == name.map(String::as_str))
            };
            let Some(mut program) = find(words.first()) else { continue };
            if let Some(slurm) = find(words.get(1)).filter(|_| words[0] == "ff") {
                (program, words) = (slurm, &words[1..]);
            }
            self.commands += 1;
            let Err(error) = self.programs[program].try_get_matches_from_mut(words) else { continue };
            let culprit = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
            let is_wrong = match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
                ErrorKind::InvalidSubcommand => !is_placeholder(&culprit(ContextKind::InvalidSubcommand)),
                ErrorKind::UnknownArgument => {
                    let word = culprit(ContextKind::InvalidArg);
                    word.starts_with('-') || !is_placeholder(&word)
                }
                ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
                    let value = culprit(ContextKind::InvalidValue);
                    !(is_placeholder(&value) || (is_mention && value.is_empty()))
                }
                _ => !is_mention,
            };
            if is_wrong && !words.join(" ").starts_with(FOREIGN_COMMAND) {
                let error = error.to_string();
                self.errors.push(format!(
                    "{}: {}",
                    words.join(" "),
                    error.lines().next().unwrap_or_default()
                ));
            }
        }
    }

    fn check_toml(&mut self, text: &str) -> anyhow::Result<()> {
        self.configurations += 1;
        let example: Table = text.parse()?;
        let is_job = example.contains_key("command") || example.contains_key("main");
        let migrated: Table = if is_job { migrate::job_file(text)?.0 } else { migrate::configuration(text)? };
        anyhow::ensure!(migrated == example, "it has a former key");
        if is_job {
            return JobFile::parse(text).map(drop);
        }
        let with = |required: &str| config::laid_over(&required.parse::<Table>()?, text);
        let cluster = with(REQUIRED_KEYS.lines().next().unwrap_or_default())?;
        if cluster.try_into::<ClusterDescription>().is_err() && example.try_into::<Policy>().is_err() {
            with(REQUIRED_KEYS)?.try_into::<NodeConfig>()?;
        }
        Ok(())
    }

    fn check_page(&mut self, page: &str) {
        // Prose and code blocks alternate.
        for (nth, part) in page.split("```").enumerate() {
            if nth % 2 == 0 {
                for span in part.split('`').skip(1).step_by(2).filter(|span| span.starts_with("ff ")) {
                    self.check_line(
                        &span.replace('\n', " ").replace(" [", " ").replace(']', "").replace("\\|", "|"),
                        true,
                    );
                }
                continue;
            }
            let (language, code) = part.split_once('\n').unwrap_or_default();
            if language == "toml" {
                if let Err(error) = self.check_toml(code) {
                    self.errors.push(format!("{code}{error}"));
                }
                continue;
            }
            let is_shell = ["sh", "bash"].contains(&language);
            for line in code.replace("\\\n", " ").lines() {
                if let Some(line) = line.trim_start().strip_prefix("$ ").or(is_shell.then_some(line)) {
                    self.check_line(line, false);
                }
            }
        }
    }
}

#[test]
fn the_commands_and_configurations_of_the_manual_parse() {
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let pages = std::fs::read_dir(project.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages = pages.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let (mut checker, mut errors) = (Checker::new(), Vec::new());
    for path in pages.chain([project.join("README.md")]) {
        checker.check_page(&std::fs::read_to_string(&path).unwrap());
        let page = path.file_name().unwrap().display();
        errors.extend(checker.errors.drain(..).map(|error| format!("{page}: {error}")));
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(checker.commands > 500, "only {} commands were found", checker.commands);
    assert!(checker.configurations > 3, "only {} configurations were found", checker.configurations);
}

#[test]
fn wrong_examples_are_detected() {
    for (page, wrong) in [
        ("Run `ff job\nstop`, `ff COMMAND --help` or `ff run --time-limit TIME`.", 0),
        ("Run `ff page` or `ff fs remount --anew`.", 2),
        ("```sh\nuntil ff job logs a 2>&1 | grep 'x;'; do ff fs disk add $disk; done # ff gone\n```", 0),
        ("```sh\nff job stop\nA=1 ff run \\\n  --time-limit 5 true\nsleep 1 && ff sbatch --gone x\n```", 3),
        ("```text\n$ ff gone\nff says hello\n```", 1),
        ("```toml\n[agent.checks]\ndisabled = []\n```\n```toml\nsnapshot_code = true\n```", 0),
        ("```toml\n[agent.checks]\noff = []\n```\n```toml\n[scheduler]\ngone = 1\n```", 2),
        ("```toml\ncommand = ['x']\ngone = 1\n```\n```toml\ncommand = ['x']\ngrace_ms = 1\n```", 2),
    ] {
        let mut checker = Checker::new();
        checker.check_page(page);
        assert_eq!(checker.errors.len(), wrong, "{page}: {:?}", checker.errors);
    }
}
