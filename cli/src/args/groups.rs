//! Help that groups commands by who needs them. Clap has only one heading for all subcommands.

use clap::Command;

/// Headings with the names of their commands.
type Groups = &'static [(&'static str, &'static str)];

const FF: Groups = &[
    ("For users", "run job fs image dashboard login logout"),
    ("For trying Firefly on one machine", "quickstart up down"),
    ("For operators", "cluster status doctor node user token audit backup upgrade"),
    ("For manual setup and recovery", "init serve machine store csi"),
    ("Tools", "reduce sim completion man"),
];

const FS: Groups = &[
    ("Files, for users", "ls stat summary df put get cat clone rm snapshot trash"),
    ("Mounts, for users", "mount umount remount warmup stats profile"),
    ("Storage, for operators", "quota key erasure-coding disk node replication rebalance"),
    ("Diagnosis and repair, for operators", "damage fsck scrub gc workers info chain target bench mdtest"),
];

pub(super) fn with_grouped_help(ff: Command) -> Command {
    grouped(ff.mut_subcommand("fs", |fs| grouped(fs, FS)), FF)
}

fn grouped(command: Command, groups: Groups) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    let style = command.get_styles().get_header();
    for (heading, names) in groups {
        let members = names.split(' ').filter_map(|name| command.find_subcommand(name));
        let list = Command::new("")
            .subcommands(members.enumerate().map(|(order, member)| member.clone().display_order(order)))
            .disable_help_subcommand(true)
            .max_term_width(super::MAX_HELP_WIDTH)
            .help_template("{subcommands}")
            .render_help();
        template += &format!("{style}{heading}:{style:#}\n{}\n", list.ansi());
    }
    template += &format!("{style}Options:{style:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use crate::args::{command, parse};

    #[test]
    fn help_lists_each_command_once() {
        let ff = command();
        let fs = ff.find_subcommand("fs").unwrap();
        for (parent, line) in [(&ff, "ff"), (&ff, "ff --help"), (fs, "ff fs -h"), (fs, "ff help fs")] {
            let help = parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap_err().to_string();
            assert!(help.contains("or users:\n") && help.contains("--json"), "{help}");
            for child in parent.get_subcommands() {
                let count = help.matches(&format!("\n  {} ", child.get_name())).count();
                assert_eq!(count, usize::from(!child.is_hide_set()), "{} in {help}", child.get_name());
            }
        }
    }
}
