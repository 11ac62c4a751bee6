//! Spellings of verbs that every group of commands accepts.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

const SYNONYMS: [&[&str]; 2] = [&["ls", "list"], &["rm", "remove", "delete"]];

/// Gives a command that has one spelling of a verb the others too, and likewise its subcommands.
pub(super) fn with_synonyms(mut command: Command) -> Command {
    for synonyms in SYNONYMS {
        let has = |name| command.get_name() == name || command.get_all_aliases().any(|alias| alias == name);
        let missing: Vec<&str> = synonyms.iter().copied().filter(|name| !has(*name)).collect();
        if missing.len() < synonyms.len() {
            command = command.aliases(missing);
        }
    }
    command.mut_subcommands(with_synonyms)
}

/// Names the groups that have an unknown verb. clap only compares spellings, so it offers `logout` for `ff mount`.
pub(super) fn with_full_commands(mut error: clap::Error, root: &Command) -> clap::Error {
    let Some(ContextValue::String(verb)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let commands: Vec<String> = match verb.as_str() {
        "cancel" | "kill" => vec!["ff job stop".to_owned()],
        _ => root
            .get_subcommands()
            .filter(|group| !group.is_hide_set() && group.find_subcommand(verb).is_some())
            .map(|group| format!("ff {} {verb}", group.get_name()))
            .collect(),
    };
    if !commands.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(commands));
    }
    error
}

#[cfg(test)]
mod tests {
    use crate::args::parse;

    #[test]
    fn a_verb_in_the_wrong_place_gets_its_full_command() {
        for (line, tip) in
            [("ff mount", "'ff fs mount'"), ("ff job cancel 1", "'ff job stop'"), ("ff stauts", "'status'")]
        {
            let error = parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap_err().to_string();
            assert!(error.contains(tip), "{error}");
        }
    }

    #[test]
    fn synonyms_run_the_same_command() {
        for lines in [
            ["ff job ls", "ff job list"],
            ["ff backup list --repo /r", "ff backup ls --repo /r"],
            ["ff backup schedule off", "ff backup schedule remove"],
            ["ff fs snapshot schedule show", "ff fs snapshot schedule list"],
            ["ff image rm x", "ff image delete x"],
        ] {
            let [one, other] = lines.map(|line| {
                format!("{:?}", parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap())
            });
            assert_eq!(one, other);
        }
    }
}
