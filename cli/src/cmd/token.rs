//! `ff token`: people who do not hold the cluster's secret.

use crate::date::moment;
use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::{Global, sentence};
use firefly_proto::scheduler::{
    CreateTokenRequest, ListTokensRequest, RevokeTokenRequest, Role, RunsAs, Token,
};
use scheduler_client::Span;
use std::ffi::CString;
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

/// Tokens of people. Whoever has one uses `ff job`, `ff run`, `ff node` and the web page with it, from any machine that
/// reaches the scheduler: in FIREFLY_TOKEN, with FIREFLY_SCHEDULER=HOST:PORT.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Make a token and print it: it is shown this once, and kept nowhere
    ///
    /// `ff token create ann > token`. Jobs that are submitted with it are ann's, whatever the request says.
    Create {
        /// The user, by the name that the nodes know
        name: String,
        /// What it may do: a user gets at their own jobs, an operator at all jobs and nodes, an admin also at tokens and
        /// the policy
        #[arg(long, value_enum, default_value = "user")]
        role: RoleName,
        /// How long it is good for
        #[arg(long, default_value = "30d", value_name = "TIME")]
        expires: Span,
        /// User id on the nodes, and group id, where this machine does not know the user
        #[arg(long, value_name = "UID[:GID]")]
        uid: Option<Ids>,
    },
    /// List the tokens that are good now
    Ls {
        /// Also those that have ended, and log-ins to the web page
        #[arg(short = 'a', long)]
        all: bool,
    },
    /// End tokens at once, and what was opened with them
    Revoke {
        /// Which, by number
        #[arg(required = true, value_name = "ID")]
        ids: Vec<u32>,
    },
}

/// What a token may do.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Their own jobs.
    User,
    /// All jobs and nodes.
    Operator,
    /// Tokens and the policy, too.
    Admin,
}

/// Numbers of a user and a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids(u32, u32);

impl Ids {
    /// The user's.
    pub(crate) fn uid(self) -> u32 {
        self.0
    }

    /// The numbers that this machine has for a user.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let name = CString::new(name).ok()?;
        let mut buffer = vec![0u8; 16 << 10];
        let mut result = std::ptr::null_mut();
        // SAFETY: `name` is NUL-terminated; `entry` and `buffer` live until their last use below; getpwnam_r writes only into
        // them; `result` is checked before `entry` is read.
        unsafe {
            let mut entry = std::mem::zeroed::<libc::passwd>();
            let (text, size) = (buffer.as_mut_ptr().cast(), buffer.len());
            let code = libc::getpwnam_r(name.as_ptr(), &raw mut entry, text, size, &raw mut result);
            (code == 0 && !result.is_null()).then_some(Self(entry.pw_uid, entry.pw_gid))
        }
    }
}

impl FromStr for Ids {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (uid, gid) = text.split_once(':').unwrap_or((text, text));
        let number =
            |text: &str| text.parse().map_err(|_| format!("{text:?} is no number of a user or group"));
        Ok(Self(number(uid)?, number(gid)?))
    }
}

/// Runs `ff token …`.
pub async fn run(command: TokenCommand, global: &Global) -> Result<()> {
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    let tokens = match command {
        TokenCommand::Create { name, role, expires, uid } => {
            let Ids(uid, gid) = uid.or_else(|| Ids::of(&name)).with_context(|| {
                format!(
                    "this machine knows no user {name:?}: say which one the nodes run the jobs as, with --uid"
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
                lasts_ms: u64::try_from(expires.0.as_millis()).unwrap_or(u64::MAX),
                runs_as: Some(RunsAs { uid, gid }),
            };
            let made = scheduler.create_token(request).await.map_err(|s| sentence(&s))?.into_inner();
            let token = made.token.context("the scheduler sent no token")?;
            if global.json {
                let mut line = to_json(&token);
                line["token"] = made.secret.into();
                println!("{line}");
            } else {
                println!("{}", made.secret);
                eprintln!(
                    "ff: token {} of {} ({}), good until {} UTC. It is shown only now",
                    token.id,
                    token.user,
                    role_word(&token),
                    moment(token.expires_unix_ms)
                );
            }
            return Ok(());
        }
        TokenCommand::Ls { all } => {
            let reply = scheduler.list_tokens(ListTokensRequest { all }).await;
            reply.map_err(|s| sentence(&s))?.into_inner().tokens
        }
        TokenCommand::Revoke { ids } => {
            let mut ended = Vec::new();
            for id in ids {
                let token = scheduler.revoke_token(RevokeTokenRequest { id }).await;
                ended.push(token.map_err(|s| sentence(&s))?.into_inner());
            }
            ended
        }
    };
    if global.json {
        println!("{}", serde_json::to_string_pretty(&tokens.iter().map(to_json).collect::<Vec<_>>())?);
        return Ok(());
    }
    if tokens.is_empty() {
        println!("nobody has a token; `ff token create NAME` makes one");
        return Ok(());
    }
    let mut shown = table(&["id", "user", "role", "state", "until (UTC)", "made by"]);
    for token in &tokens {
        shown.add_row([
            token.id.to_string(),
            token.user.clone(),
            role_word(token).to_owned(),
            state(token).to_owned(),
            moment(token.expires_unix_ms),
            token.made_by.clone(),
        ]);
    }
    println!("{shown}");
    Ok(())
}

fn role_word(token: &Token) -> &'static str {
    match token.role() {
        Role::Unspecified => "unknown",
        Role::User => "user",
        Role::Operator => "operator",
        Role::Admin => "admin",
    }
}

fn state(token: &Token) -> &'static str {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    match (token.revoked_unix_ms > 0, u128::from(token.expires_unix_ms) <= now, token.is_login) {
        (true, ..) => "revoked",
        (_, true, _) => "expired",
        (.., true) => "log-in to the page",
        _ => "good",
    }
}

fn to_json(token: &Token) -> serde_json::Value {
    serde_json::json!({
        "id": token.id,
        "user": token.user,
        "role": role_word(token),
        "state": state(token),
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
    fn a_user_has_the_numbers_of_this_machine_or_those_that_were_said() {
        assert_eq!(Ids::of("root"), Some(Ids(0, 0)));
        assert_eq!(Ids::of("no such user"), None);
        assert_eq!("1001".parse(), Ok(Ids(1001, 1001)));
        assert_eq!("1001:50".parse(), Ok(Ids(1001, 50)));
        assert!(
            "ann".parse::<Ids>().is_err() && "1:".parse::<Ids>().is_err() && "-1".parse::<Ids>().is_err()
        );
    }
}
