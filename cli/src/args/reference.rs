//! Generator of docs/cli.md from the clap command tree.
//!
//! `FIREFLY_WRITE_DOCS=1 cargo test -p firefly-cli --lib reference` writes the page.

use clap::{Arg, ArgAction, Command};
use std::path::Path;

const COLUMNS: usize = 100;

const INTRODUCTION: &str = "# CLI reference

This page is generated from the same text as `ff COMMAND --help`. The options of [`ff`](#ff) apply
to every `ff` command. Unless a command says otherwise, the exit code is 0 for success, 1 for
failure and 2 for incorrect usage.

The Slurm commands at the end run as `ff sbatch`, or through a symlink to `ff` with their name.
`ls` and `list` mean the same everywhere, and so do `rm`, `remove` and `delete`.
";

/// Splits text at whitespace outside code spans.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    let is_separator = move |c: char| {
        in_code ^= c == '`';
        c.is_whitespace() && !in_code
    };
    text.split(is_separator).filter(|word| !word.is_empty())
}

/// A word of help text as Markdown: a bare flag becomes code, and markup characters are escaped.
fn markdown(word: &str) -> String {
    if word.contains('`') {
        return word.replace('\n', " ");
    }
    let core = word.trim_start_matches('(').trim_end_matches([')', ']', '.', ',', ';', ':']);
    if core.starts_with("--") {
        return word.replacen(core, &format!("`{core}`"), 1);
    }
    word.replace('<', "\\<").replace('*', "\\*").replace('#', "\\#")
}

/// Wraps a paragraph. The first line starts with `prefix`, and the others with `indent`.
fn wrap(text: &str, prefix: &str, indent: &str) -> String {
    let (mut wrapped, mut line) = (String::new(), prefix.to_owned());
    for (nth, word) in words(text).map(markdown).enumerate() {
        if nth > 0 && line.chars().count() + 1 + word.chars().count() > COLUMNS {
            wrapped += &(line + "\n");
            line = indent.to_owned();
        } else if nth > 0 {
            line.push(' ');
        }
        line += &word;
    }
    wrapped + &line + "\n"
}

/// A list item for an argument: its spelling, help, default and possible values.
fn argument(arg: &Arg) -> String {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let short = short.map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let (summary, details) = help.split_once("\n\n").unwrap_or((&help, ""));
    let mut summary = format!("`{short}{arg}`: {summary}");
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        summary += &format!(" [alias: `--{alias}`]");
    }
    let mut values = Vec::new();
    if arg.get_action().takes_values() {
        for default in arg.get_default_values().iter().filter(|_| !arg.is_hide_default_value_set()) {
            let default = default.to_string_lossy();
            // The page must not depend on the TMPDIR of the machine that generates it.
            let default = if Path::new(&*default) == std::env::temp_dir() { "/tmp" } else { &*default };
            if !default.is_empty() {
                summary += &format!(" [default: `{default}`]");
            }
        }
        values = arg.get_possible_values();
    }
    let mut item = wrap(&summary, "- ", "  ");
    for value in values.iter().filter(|value| !value.is_hide_set()) {
        let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
        item += &wrap(&format!("`{}`{help}", value.get_name()), "  - ", "    ");
    }
    for paragraph in details.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
        item += &format!("\n{}", wrap(paragraph, "  ", "  "));
    }
    item
}

/// Appends the sections of a built command and its subcommands. `path` ends with the command's name.
fn render(page: &mut String, command: &Command, path: &[&str], run_options: &mut Vec<String>) {
    *page += &format!("\n{} `{}`\n", if path.len() > 2 { "###" } else { "##" }, path.join(" "));
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_else(|| panic!("{path:?} has no help")).to_string();
    for paragraph in about.split("\n\n") {
        *page += &format!("\n{}", wrap(paragraph, "", ""));
    }
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    *page += &format!("\n```text\n{}\n```\n", usage.join("\n"));

    let subcommands =
        || command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    if subcommands().next().is_some() {
        *page += "\n| Command | Description |\n| --- | --- |\n";
    }
    for sub in subcommands() {
        let name = format!("{} {}", path.join(" "), sub.get_name());
        let about = sub.get_about().map(ToString::to_string).unwrap_or_default();
        let about = words(&about).map(markdown).collect::<Vec<_>>().join(" ").replace('|', "\\|");
        *page += &format!("| [`{name}`](#{}) | {about} |\n", name.replace(' ', "-"));
    }

    let is_shown = |arg: &&Arg| {
        let is_builtin = matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
        let is_inherited = arg.is_global_set() && path.len() > 1;
        !(arg.is_hide_set() || is_builtin || is_inherited)
    };
    let mut args: Vec<&Arg> = command.get_arguments().filter(is_shown).collect();
    args.sort_by_key(|arg| !arg.is_positional());
    if path == ["ff", "run"] {
        *run_options = args.iter().copied().map(argument).collect();
    } else {
        let (shared, own): (Vec<&Arg>, _) =
            args.iter().partition(|arg| arg.get_long().is_some() && run_options.contains(&argument(arg)));
        if shared.len() > 1 {
            let names: Vec<_> = shared.iter().filter_map(|arg| arg.get_long()).collect();
            *page += "\n";
            *page += &wrap(&format!("--{}.", names.join(", --")), "As in [`ff run`](#ff-run): ", "");
            args = own;
        }
    }
    if !args.is_empty() {
        *page += "\n";
        page.extend(args.into_iter().map(argument));
    }
    if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
        *page += &format!("\n```text\n{}\n```\n", examples.to_string().trim_end());
    }
    for sub in subcommands() {
        render(page, sub, &[path, &[sub.get_name()]].concat(), run_options);
    }
}

#[test]
fn the_cli_reference_is_current() {
    let mut page = INTRODUCTION.to_owned();
    let mut run_options = Vec::new();
    for mut command in super::documented_commands() {
        command.build();
        render(&mut page, &command, &[command.get_name()], &mut run_options);
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/cli.md");
    if std::env::var_os("FIREFLY_WRITE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).unwrap_or_default() == page;
    assert!(is_current, "docs/cli.md is outdated: run this test with FIREFLY_WRITE_DOCS=1");
}

#[test]
fn help_text_is_escaped_and_wrapped_outside_code_spans() {
    assert_eq!(wrap("Use --all, not <x> or `a <b>`", "- ", "  "), "- Use `--all`, not \\<x> or `a <b>`\n");
    let long = "x".repeat(COLUMNS - 6);
    assert_eq!(wrap(&format!("{long} `a b`"), "- ", "  "), format!("- {long}\n  `a b`\n"));
}
