//! Compatibility of the command line with the releases.

use clap::{Arg, ArgAction, Command};

const RELEASED: &str = concat!(
    include_str!("released-0.2.0.txt"),
    include_str!("released-0.3.0.txt"),
    include_str!("released-0.4.0.txt")
);

fn find_command<'a>(roots: &'a [Command], path: &str) -> Option<&'a Command> {
    let mut names = path.split(' ');
    let first = names.next()?;
    let root = roots.iter().find(|root| root.get_name() == first)?;
    names.try_fold(root, |command, name| command.find_subcommand(name))
}

/// Whether `name` is a spelling of `arg`: `--long`, `-s`, or `@N` for a positional argument.
fn has_name(arg: &Arg, name: &str) -> bool {
    let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    longs
        .map(|long| format!("--{long}"))
        .chain(shorts.map(|short| format!("-{short}")))
        .chain(arg.get_index().map(|index| format!("@{index}")))
        .any(|spelling| spelling == name)
}

/// The marker that the list uses for the values of `arg`.
fn value_marker(arg: &Arg) -> &'static str {
    match arg.get_num_args().expect("the command is built") {
        range if !range.takes_values() => "",
        range if range.min_values() == 0 && !arg.is_positional() => "[=]",
        _ => "=",
    }
}

/// Runs the value parser of `arg` alone, so that other required arguments do not matter.
pub(super) fn parse_value(arg: &Arg, value: &str) -> Result<(), clap::Error> {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    Command::new("test").arg(alone).try_get_matches_from(["test", value]).map(drop)
}

/// Checks one line of the list.
fn check(roots: &[Command], line: &str) -> Result<(), String> {
    let (path, rest) = line.split_once(": ").unwrap_or((line, ""));
    let command = find_command(roots, path).ok_or("no such command")?;
    let words: Vec<&str> = rest.split_whitespace().collect();
    if words.is_empty() {
        return Ok(());
    }
    let (names, marker, values) = match words.iter().position(|word| ["=", "[=]"].contains(word)) {
        Some(at) => (&words[..at], words[at], &words[at + 1..]),
        None => (&words[..], "", &[][..]),
    };
    let arg = command.get_arguments().find(|arg| names.iter().all(|name| has_name(arg, name)));
    let arg = arg.ok_or("no argument has these names")?;
    if value_marker(arg) != marker {
        return Err("it takes a different number of values".into());
    }
    match values.iter().find(|value| parse_value(arg, value).is_err()) {
        Some(value) => Err(format!("{value} is rejected")),
        None => Ok(()),
    }
}

#[test]
fn released_commands_flags_and_values_are_accepted() {
    let mut roots = super::documented_commands();
    roots.push(scheduler_compat::hai::command().name("hai"));
    roots.iter_mut().for_each(Command::build);
    let lines: Vec<&str> =
        RELEASED.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(lines.contains(&"ff fs remount: --anew"), "the list of 0.2.0 is incomplete");
    assert!(lines.contains(&"ff fs key create"), "the list of 0.3.0 is incomplete");
    assert!(lines.contains(&"ff fs snapshot create"), "the list of 0.4.0 is incomplete");
    let failure = |line: &&str| check(&roots, line).err().map(|error| format!("{line}: {error}"));
    let failures: Vec<String> = lines.iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "keep released names as hidden aliases:\n{}", failures.join("\n"));
}

#[test]
fn incompatible_changes_are_detected() {
    let mode = Arg::new("mode").short('m').long("mode").alias("old-mode").value_parser(["fast"]);
    let quiet = Arg::new("quiet").short('q').long("quiet").action(ArgAction::SetTrue);
    let mut root = Command::new("ff").subcommand(Command::new("new").alias("old").args([mode, quiet]));
    root.build();
    let roots = [root];
    for kept in ["ff old", "ff old: -m --old-mode = fast", "ff new: -q --quiet"] {
        assert_eq!(check(&roots, kept), Ok(()), "{kept}");
    }
    for (line, cause) in [
        ("ff gone", "no such command"),
        ("ff new: --gone", "no argument"),
        ("ff new: -q --mode =", "no argument"),
        ("ff new: @1 =", "no argument"),
        ("ff new: --quiet =", "number of values"),
        ("ff new: --mode [=]", "number of values"),
        ("ff new: --mode = fast slow", "slow is rejected"),
    ] {
        assert!(check(&roots, line).unwrap_err().contains(cause), "{line}");
    }
}
