//! `sacctmgr` and `sshare`. Firefly accepts any account name except another team's, so there is no list.
//! Clients read an empty list as "accounts are not enforced".

use super::clusters::CLUSTER;
use super::sacct::{TableStyle, print_table};
use anyhow::Result;
use clap::Parser;
use firefly_context::Usage;
use std::process::ExitCode;

/// List clusters, accounts, users, associations or QOS; only the list of clusters has an entry
#[derive(Parser, Debug)]
#[command(name = "sacctmgr")]
pub(super) struct Sacctmgr {
    #[command(flatten)]
    style: TableStyle,
    /// No effect: there are no associations
    #[arg(short = 's', long)]
    associations: bool,
    /// No effect: nothing asks for confirmation
    #[arg(short = 'i', long)]
    immediate: bool,
    /// `list` or `show`, an entity, conditions, and `format=COLUMNS`
    #[arg(required = true)]
    words: Vec<String>,
}

/// List the shares of accounts; the list is empty. For usage by user, see `ff job acct`
#[derive(Parser, Debug)]
#[command(name = "sshare")]
pub(super) struct Sshare {
    #[command(flatten)]
    style: TableStyle,
    /// Only user associations
    #[arg(short = 'U', long = "Users")]
    users_only: bool,
    /// All users
    #[arg(short = 'a', long)]
    all: bool,
    /// Only these users
    #[arg(short = 'u', long)]
    users: Option<String>,
    /// Only these accounts
    #[arg(short = 'A', long)]
    accounts: Option<String>,
    /// Columns, with widths: Account%20,User
    #[arg(
        short = 'o',
        long,
        default_value = "Account%-20,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare"
    )]
    format: String,
}

/// The entities, and their default columns.
const ENTITIES: [(&str, &str); 6] = [
    ("accounts", "Account,Descr,Org"),
    ("associations", "Cluster,Account,User,Partition,Share,QOS"),
    ("clusters", "Cluster"),
    ("qos", "Name,Priority"),
    ("users", "User,DefaultAccount,Admin"),
    ("wckeys", "WCKey,Cluster,User"),
];

fn columns(format: &str) -> Vec<(String, i16)> {
    let column = |item: &str| {
        let (name, width) = item.split_once('%').unwrap_or((item, ""));
        let title = name.chars().enumerate().map(|(at, c)| if at == 0 { c.to_ascii_uppercase() } else { c });
        (title.collect(), width.parse().unwrap_or(10_i16).clamp(-1_000, 1_000))
    };
    format.split(',').filter(|item| !item.is_empty()).map(column).collect()
}

pub(super) fn sacctmgr(args: &Sacctmgr) -> Result<ExitCode> {
    let words: Vec<String> = args.words.iter().map(|word| word.to_ascii_lowercase()).collect();
    let entity = words.get(1).filter(|word| word.len() > 1 && ["list", "show"].contains(&words[0].as_str()));
    let Some((entity, default)) =
        entity.and_then(|word| ENTITIES.iter().find(|(name, _)| name.starts_with(word)))
    else {
        let message = format!(
            "`sacctmgr {}` is not supported: it can only list {}; teams and quotas are in the scheduling policy \
             (`ff job policy`)",
            args.words.join(" "),
            ENTITIES.map(|(name, _)| name).join(", ")
        );
        return Err(Usage(message).into());
    };
    let format = args
        .words
        .iter()
        .filter_map(|word| word.split_once('='))
        .rfind(|(key, _)| key.eq_ignore_ascii_case("format"));
    let columns = columns(format.map_or(default, |(_, format)| format));
    let cell = |(title, _): &(String, i16)| {
        if title.eq_ignore_ascii_case("cluster") { CLUSTER } else { "" }.to_owned()
    };
    let row = (*entity == "clusters").then(|| columns.iter().map(cell).collect());
    print_table(&args.style, &columns, row);
    Ok(ExitCode::SUCCESS)
}

pub(super) fn sshare(args: &Sshare) -> ExitCode {
    print_table(&args.style, &columns(&args.format), None);
    ExitCode::SUCCESS
}
