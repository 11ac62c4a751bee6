//! A check that no option of Firefly's own commands guesses the unit of a number.

use clap::{Arg, Command};

/// The value names of numbers that have no unit. A size or a duration is a `ByteSize` or a `Span` instead.
const UNITLESS: &str = "N K ID PORT RANK RANKS LINES FILES THREADS EPOCHS SEED LOAD FAULTS FACTOR PRIORITY SIGNAL \
    RESTARTS NODES NODES[/ZONES] NUMBERS[%M] UID UID[:GID] STANDBYS STEPFACTOR ITERS WARMUP_ITERS CHECK ROOT";

/// The endings of option names that state their unit.
const UNIT_ENDINGS: [&str; 4] = ["seconds", "days", "bytes", "mib"];

/// Runs the value parser of `arg` alone, so that other required arguments do not matter.
fn parse_value(arg: &Arg, value: &str) -> Result<(), clap::Error> {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    Command::new("test").arg(alone).try_get_matches_from(["test", value]).map(drop)
}

fn value_name(arg: &Arg) -> String {
    arg.get_value_names().map_or_else(|| arg.get_id().as_str().to_uppercase(), |names| names[0].to_string())
}

/// Whether the argument accepts a number without a unit, although nothing shows that it has none.
fn guesses_unit(arg: &Arg) -> bool {
    let accepts = |value: &&str| parse_value(arg, value).is_ok();
    let is_number = ["1", "20", "7400"].iter().any(accepts) && !accepts(&"text");
    let names_unit = arg.get_long().is_some_and(|long| UNIT_ENDINGS.iter().any(|unit| long.ends_with(unit)));
    let has_no_unit =
        UNITLESS.split(' ').any(|name| name == value_name(arg)) && !["20s", "20MiB"].iter().any(accepts);
    arg.get_action().takes_values() && is_number && !names_unit && !has_no_unit
}

/// The arguments of `command` and its subcommands, with their names. Only Firefly itself runs hidden commands.
fn arguments<'a>(command: &'a Command, path: &str) -> Vec<(String, &'a Arg)> {
    let path = format!("{path}{} ", command.get_name());
    let own = command.get_arguments().map(|arg| (format!("{path}{arg}"), arg));
    let below = command.get_subcommands().filter(|command| !command.is_hide_set());
    own.chain(below.flat_map(|command| arguments(command, &path))).collect()
}

#[test]
fn sizes_and_durations_need_a_unit() {
    let mut root = super::command();
    root.build();
    let all = arguments(&root, "");
    let guessing: Vec<&str> =
        all.iter().filter(|(_, arg)| guesses_unit(arg)).map(|(name, _)| &**name).collect();
    assert!(guessing.is_empty(), "use ByteSize or Span, or the value name N:\n{}", guessing.join("\n"));

    let mut checked = 0;
    for (name, arg) in
        all.iter().filter(|(_, arg)| ["20", "text"].iter().all(|it| parse_value(arg, it).is_err()))
    {
        for spelling in ["20s", "20MiB"].into_iter().filter(|value| parse_value(arg, value).is_ok()) {
            let error = parse_value(arg, "20").unwrap_err().to_string();
            assert!(error.contains(spelling), "{name}: {error}");
            checked += 1;
        }
    }
    assert!(checked > 40, "only {checked} sizes and durations were found");
}

#[test]
fn an_option_that_guesses_is_detected() {
    let number = |long: &'static str| Arg::new(long).long(long).value_parser(clap::value_parser!(u64));
    assert!(guesses_unit(&number("delay")) && guesses_unit(&number("delay").value_name("SECONDS")));
    assert!(guesses_unit(
        &number("size").value_name("N").value_parser(firefly_types::ByteSize::parse_or_bytes)
    ));
    assert!(!guesses_unit(&number("seconds")) && !guesses_unit(&number("count").value_name("N")));
}
