//! `ff token`: access tokens for users without the cluster secret.

use crate::date::moment;
use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::{Global, sentence};
use firefly_proto::scheduler::{
    CreateTokenRequest, ListTokensRequest, RenewTokenRequest, RevokeTokenRequest, Role, RunsAs, Token,
    UserAccessRequest,
};
use firefly_types::Span;
use std::str::FromStr;

/// User tokens. A token gives access to `ff job`, `ff run`, `ff node`, `ff fs` and the web UI from any machine that
/// reaches the scheduler.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Create a token and print it
    ///
    /// The token is shown only once and is not stored. Jobs submitted with it always belong to its user.
    /// Example: `ff token create ann > token`.
    ///
    /// The user runs the `ff login` command that is printed with it. Programs can instead set FIREFLY_TOKEN to the token
    /// and FIREFLY_SCHEDULER to the scheduler's HOST:PORT.
    Create {
        /// User name on the compute nodes
        name: String,
        /// Permissions of the token
        #[arg(long, value_enum, default_value = "user")]
        role: RoleName,
        /// Lifetime of the token
        #[arg(long, default_value = "30d", value_name = "TIME")]
        expires: Span,
        /// User and group ID on the compute nodes; required if the user does not exist on this machine
        #[arg(long, value_name = "UID[:GID]")]
        uid: Option<Ids>,
    },
    /// List active tokens
    Ls {
        /// Include expired and revoked tokens, and web sessions
        #[arg(short = 'a', long)]
        all: bool,
    },
    /// Extend a token, also after its expiry. Its holder needs no new login
    ///
    /// Administrators can renew any token. On a machine with Unix authentication, users can renew their own tokens that
    /// have the user role, for up to 30 days.
    Renew {
        /// Token ID, as shown by the expiry warning and by `ff token ls`
        id: u32,
        /// Lifetime from now on. A later expiry stays
        #[arg(long, default_value = "30d", value_name = "TIME")]
        expires: Span,
    },
    /// Revoke tokens immediately, with their web sessions and the tokens of the jobs that they submitted
    Revoke {
        /// Token IDs, as shown by `ff token ls`
        #[arg(required = true, value_name = "ID")]
        ids: Vec<u32>,
    },
}

/// The permissions of a token.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Manage the user's own jobs
    User,
    /// Manage all jobs and nodes
    Operator,
    /// Also manage tokens and the scheduling policy
    Admin,
}

/// A UID and a GID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids(pub(crate) u32, pub(crate) u32);

impl Ids {
    /// The UID.
    pub(crate) fn uid(self) -> u32 {
        self.0
    }

    /// Looks a user up on this machine.
    pub(crate) fn of(name: &str) -> Option<Self> {
        firefly_types::account::uid_and_gid(name).map(|(uid, gid)| Self(uid, gid))
    }
}

impl FromStr for Ids {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (uid, gid) = text.split_once(':').unwrap_or((text, text));
        let number = |text: &str| {
            text.parse().map_err(|_| format!("invalid user or group ID {text:?}: expected a number"))
        };
        Ok(Self(number(uid)?, number(gid)?))
    }
}

/// Runs `ff token …`.
pub async fn run(command: TokenCommand, global: &Global) -> Result<()> {
    let context = global.open()?;
    let link = context.scheduler_link().await?;
    let mut scheduler = link.scheduler();
    let has_unix_auth = async || {
        let reply = link.scheduler().user_access(UserAccessRequest::default()).await;
        reply.ok().map(|reply| reply.get_ref().unix_auth)
    };
    let tokens = match command {
        TokenCommand::Create { name, role, expires, uid } => {
            let Ids(uid, gid) = uid.or_else(|| Ids::of(&name)).with_context(|| {
                format!(
                    "unknown user {name:?} on this machine: pass the user's ID on the compute nodes with \
                     --uid"
                )
            })?;
            let role = match role {
                RoleName::User => Role::User,
                RoleName::Operator => Role::Operator,
                RoleName::Admin => Role::Admin,
            };
            let request = CreateTokenRequest {
                user: name,
                role: role.into(),
                lasts_ms: expires.millis(),
                runs_as: Some(RunsAs { uid, gid }),
            };
            let created = scheduler.create_token(request).await.map_err(|s| sentence(&s))?.into_inner();
            let token = created.token.context("the scheduler sent no token")?;
            let login = super::login::command(link.addresses());
            if global.json {
                let mut line = to_json(&token);
                line["token"] = created.secret.into();
                line["login_command"] = login.into();
                println!("{line}");
            } else {
                println!("{}", created.secret);
                eprintln!(
                    "ff: created token {} for {} ({}), valid until {} UTC. It will not be shown again",
                    token.id,
                    token.user,
                    role_name(&token),
                    moment(token.expires_unix_ms)
                );
                eprintln!(
                    "ff: give {} the token and this command, which asks for it:\n  {login}",
                    token.user
                );
                if has_unix_auth().await == Some(false) {
                    eprintln!(
                        "ff: after `ff user unix-auth on`, users need no token on the cluster's machines"
                    );
                }
            }
            return Ok(());
        }
        TokenCommand::Ls { all } => {
            let reply = scheduler.list_tokens(ListTokensRequest { all }).await;
            reply.map_err(|s| sentence(&s))?.into_inner().tokens
        }
        TokenCommand::Renew { id, expires } => {
            let reply = scheduler.renew_token(RenewTokenRequest { id, lasts_ms: expires.millis() }).await;
            vec![reply.map_err(|status| sentence(&status))?.into_inner()]
        }
        TokenCommand::Revoke { ids } => {
            let mut revoked = Vec::new();
            for id in ids {
                let token = scheduler.revoke_token(RevokeTokenRequest { id }).await;
                revoked.push(token.map_err(|s| sentence(&s))?.into_inner());
            }
            // An administrator who revokes their own token can no longer list the others.
            if let Ok(reply) = scheduler.list_tokens(ListTokensRequest { all: false }).await {
                for warning in revoked.iter().filter_map(|token| survivors(token, &reply.get_ref().tokens)) {
                    eprintln!("ff: {warning}");
                }
            }
            if has_unix_auth().await == Some(true) {
                eprintln!(
                    "ff: a Unix account on the cluster's machines still has access; `ff user revoke NAME` ends that too"
                );
            }
            revoked
        }
    };
    if global.json {
        println!("{}", serde_json::to_string_pretty(&tokens.iter().map(to_json).collect::<Vec<_>>())?);
        return Ok(());
    }
    if tokens.is_empty() {
        println!("no tokens are valid; create one with `ff token create NAME`, or see `ff token ls --all`");
        return Ok(());
    }
    let mut shown = table(&["id", "user", "role", "state", "expires (UTC)", "created by"]);
    for token in &tokens {
        shown.add_row([
            token.id.to_string(),
            token.user.clone(),
            role_name(token).to_owned(),
            state(token).label.to_owned(),
            moment(token.expires_unix_ms),
            token.made_by.clone(),
        ]);
    }
    println!("{shown}");
    Ok(())
}

/// A warning about the active tokens that a revoked admin token may have created. They are not revoked with it, because
/// a lab's users must keep their access when its administrator leaves.
fn survivors(revoked: &Token, active: &[Token]) -> Option<String> {
    let is_created = |token: &&Token| token.made_by == revoked.user && token.id > revoked.id;
    let ids: Vec<String> = active.iter().filter(is_created).map(|token| token.id.to_string()).collect();
    (revoked.role() == Role::Admin && !ids.is_empty()).then(|| {
        format!(
            "the tokens that {} created stay active: {}. If token {} was stolen, revoke them too",
            revoked.user,
            ids.join(" "),
            revoked.id
        )
    })
}

fn role_name(token: &Token) -> &'static str {
    match token.role() {
        Role::Unspecified => "unknown",
        Role::User => "user",
        Role::Operator => "operator",
        Role::Admin => "admin",
    }
}

/// A token's state. Scripts match on the JSON values, so only the table has the standard terms.
struct State {
    json: &'static str,
    label: &'static str,
}

fn state(token: &Token) -> State {
    let now = firefly_types::clock::unix_ms();
    let (json, label) = match (token.revoked_unix_ms > 0, token.expires_unix_ms <= now, token.is_login) {
        (true, ..) => ("revoked", "revoked"),
        (_, true, _) => ("expired", "expired"),
        (.., true) => ("log-in to the page", "web session"),
        _ => ("good", "active"),
    };
    State { json, label }
}

fn to_json(token: &Token) -> serde_json::Value {
    serde_json::json!({
        "id": token.id,
        "user": token.user,
        "role": role_name(token),
        "state": state(token).json,
        "made_unix_ms": token.made_unix_ms,
        "expires_unix_ms": token.expires_unix_ms,
        "revoked_unix_ms": token.revoked_unix_ms,
        "made_by": token.made_by,
        "is_login": token.is_login,
        "opened_by": token.opened_by,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_looked_up_or_parsed() {
        assert_eq!(Ids::of("root"), Some(Ids(0, 0)));
        assert_eq!(Ids::of("no such user"), None);
        assert_eq!("1001".parse(), Ok(Ids(1001, 1001)));
        assert_eq!("1001:50".parse(), Ok(Ids(1001, 50)));
        assert!(
            "ann".parse::<Ids>().is_err() && "1:".parse::<Ids>().is_err() && "-1".parse::<Ids>().is_err()
        );
    }
}
