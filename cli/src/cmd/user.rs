//! `ff user`: Unix authentication, and the revocation of users.

use super::token::Ids;
use anyhow::Result;
use clap::builder::TypedValueParser;
use firefly_context::{Global, sentence};
use firefly_proto::scheduler::UserAccessRequest;
use firefly_proto::scheduler::user_access_request::Change;
use firefly_types::text::visible;

/// Revoke and restore users, and turn Unix authentication on or off
#[derive(clap::Subcommand, Clone, Debug)]
pub enum UserCommand {
    /// Show whether Unix authentication is on, and list the revoked users
    Ls,
    /// End a user's access: Unix authentication, tokens, job tokens, web sessions and their file keys
    ///
    /// The user's jobs continue, and the machines' own mounts stay accessible.
    Revoke {
        /// User name, or a UID of this machine
        #[arg(value_parser = clap::builder::StringValueParser::new().map(account_name))]
        name: String,
    },
    /// Admit a revoked user again. The user's old tokens stay revoked
    Restore {
        /// User name, or a UID of this machine
        #[arg(value_parser = clap::builder::StringValueParser::new().map(account_name))]
        name: String,
    },
    /// Admit users by their Unix accounts, on machines that have the cluster secret
    ///
    /// Such users have the user role, and need no token. It is on in clusters that were created with 0.5.0 or later.
    /// Turning it on revokes each user whose last token was revoked.
    UnixAuth {
        /// New setting for the whole cluster
        #[arg(value_name = "SETTING", action = clap::ArgAction::Set)]
        #[arg(value_parser = clap::builder::PossibleValuesParser::new(["on", "off"]).map(|word| word == "on"))]
        is_on: bool,
    },
}

/// Access is stored by name, so a UID would revoke nobody.
fn account_name(text: String) -> String {
    let uid = text.parse().ok().filter(|_| Ids::of(&text).is_none());
    uid.and_then(firefly_types::account::user_name).unwrap_or(text)
}

/// Runs `ff user …`.
pub async fn run(command: UserCommand, global: &Global) -> Result<()> {
    let change = match command.clone() {
        UserCommand::Ls => None,
        UserCommand::Revoke { name } => Some(Change::Revoke(name)),
        UserCommand::Restore { name } => Some(Change::Restore(name)),
        UserCommand::UnixAuth { is_on } => Some(Change::UnixAuth(is_on)),
    };
    let reply = global.open()?.scheduler().await?.user_access(UserAccessRequest { change }).await;
    let access = reply.map_err(|status| sentence(&status))?.into_inner();
    if global.json {
        println!(
            "{}",
            serde_json::json!({ "unix_auth": access.unix_auth, "revoked_users": access.revoked_users })
        );
    } else {
        let revoked =
            if access.revoked_users.is_empty() { "none".into() } else { access.revoked_users.join(", ") };
        println!("Unix authentication: {}", if access.unix_auth { "on" } else { "off" });
        println!("revoked users: {}", visible(&revoked));
    }
    if let UserCommand::Revoke { name } = command {
        match Ids::of(&name).and_then(|ids| firefly_types::account::user_name(ids.uid())) {
            None => eprintln!("ff: warning: {name} has no account on this machine: check the spelling"),
            Some(first) if first != name => eprintln!("ff: warning: {name} is an alias: revoke {first} too"),
            Some(_) => {}
        }
        eprintln!("ff: the user's jobs continue; `ff scancel --user {name}` stops them");
    }
    Ok(())
}
