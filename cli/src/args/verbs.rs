//! Spellings of verbs that every group of commands accepts.

use clap::Command;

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

#[cfg(test)]
mod tests {
    use crate::args::parse;

    #[test]
    fn synonyms_run_the_same_command() {
        for lines in [
            ["ff job ls", "ff job list"],
            ["ff backup list --repo /r", "ff backup ls --repo /r"],
            ["ff backup schedule off", "ff backup schedule remove"],
            ["ff fs snapshot schedule show", "ff fs snapshot schedule list"],
            ["ff image rm x", "ff image delete x"],
            ["ff backup check --repo /r --backup 1", "ff backup check --repo /r --backup-id 1"],
        ] {
            let [one, other] = lines.map(|line| {
                format!("{:?}", parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap())
            });
            assert_eq!(one, other);
        }
    }
}
