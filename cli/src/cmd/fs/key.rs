//! `ff fs key`: access keys, for clients that must not hold the cluster secret.

use super::with_fs;
use crate::cmd::token::Ids;
use crate::date::moment;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, sentence};
use firefly_control::{list_keys, unix_seconds};
use firefly_proto::meta::InodeKind;
use firefly_proto::mgmtd::{KeyInfo, RevokeKeyRequest};
use firefly_types::key::{KeyGrant, KeyUsers, MAX_KEY_GROUPS};
use firefly_types::{InodeId, NodeId, Span, account};
use serde_json::{Value, json};

/// Access keys. A key takes the place of the cluster secret on a client, and is limited to files.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum KeyCommand {
    /// Create a key and print it
    ///
    /// Save the output as the file `secret` next to a copy of cluster.toml, with mode 600.
    /// Example: `ff fs key create datasets --path /datasets --read-only > secret`.
    Create(CreateArgs),
    /// List keys
    Ls,
    /// Revoke keys immediately, also for running mounts
    Revoke {
        /// Key names, as shown by `ff fs key ls`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

/// The rights of a new key.
#[derive(clap::Args, Clone, Debug)]
pub struct CreateArgs {
    /// Name of the key
    name: String,
    /// Limit the key to this directory and everything below it
    #[arg(long, default_value = "/")]
    pub(super) path: String,
    /// Do not allow changes
    #[arg(long)]
    read_only: bool,
    /// Run every request as this user, with the user's groups on this machine
    #[arg(long, value_name = "NAME|UID[:GID]")]
    user: Option<String>,
    /// Let root on the client act as root. By default it acts as nobody
    #[arg(long, conflicts_with = "user")]
    no_root_squash: bool,
    /// Also let the agent with this node ID attach to the scheduler
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    node: Option<u32>,
    /// Lifetime of the key [default: unlimited]
    #[arg(long, value_name = "TIME")]
    expires: Option<Span>,
}

/// Runs `ff fs key …`.
pub(super) async fn run(command: KeyCommand, global: &Global) -> Result<()> {
    let manager = global.open()?.manager_link().await?;
    let keys = match command {
        KeyCommand::Create(args) => {
            let request = new_key(args, global).await?;
            let created =
                manager.operator().create_key(request).await.map_err(|s| sentence(&s))?.into_inner();
            let (key, grant) = decoded(created.key.unwrap_or_default())?;
            let mut line = to_json(&key, &grant);
            line["key"] = created.secret.as_str().into();
            println!("{}", if global.json { line.to_string() } else { created.secret });
            return Ok(());
        }
        KeyCommand::Ls => list_keys(&manager).await.map_err(|s| sentence(&s))?,
        KeyCommand::Revoke { names } => {
            let mut revoked = Vec::new();
            for name in names {
                let key = manager.operator().revoke_key(RevokeKeyRequest { name }).await;
                let (key, grant) = decoded(key.map_err(|s| sentence(&s))?.into_inner())?;
                if !global.json {
                    println!("revoked key {}", key.name);
                }
                revoked.push((key, grant));
            }
            if !global.json {
                return Ok(());
            }
            revoked
        }
    };
    if global.json {
        println!("{:#}", Value::from_iter(keys.iter().map(|(key, grant)| to_json(key, grant))));
    } else if keys.is_empty() {
        println!("no keys; create one with `ff fs key create NAME`");
    } else {
        print_table(&keys);
    }
    Ok(())
}

fn decoded(key: KeyInfo) -> Result<(KeyInfo, KeyGrant)> {
    let grant = KeyGrant::decode(&key.grant).context("the manager sent an invalid key")?;
    Ok((key, grant))
}

async fn new_key(args: CreateArgs, global: &Global) -> Result<KeyInfo> {
    let CreateArgs { name, path, read_only, user, no_root_squash, node, expires } = args;
    let users = match user {
        Some(user) => one_user(&user)?,
        None if no_root_squash => KeyUsers::All,
        None => KeyUsers::SquashRoot,
    };
    let dir = with_fs(global, "key", async |fs| Ok(fs.inode(&path, true).await?)).await?;
    if dir.kind() != InodeKind::Directory {
        bail!("cannot limit a key to {path}: it is not a directory");
    }
    let expires_unix_s = expires.map_or(0, |span| unix_seconds().saturating_add(span.0.as_secs()));
    let (root, node) = (InodeId(dir.inode_id), node.map(NodeId));
    Ok(KeyInfo {
        name,
        path,
        grant: KeyGrant { id: 0, root, expires_unix_s, read_only, node, users }.encode(),
    })
}

fn one_user(user: &str) -> Result<KeyUsers> {
    let (Ids(uid, gid), groups) = match (Ids::of(user), user.parse()) {
        (Some(ids), _) => (ids, account::groups_of(user, ids.1)),
        (None, Ok(ids)) => (ids, Vec::new()),
        (None, Err(_)) => bail!("unknown user {user:?} on this machine: pass the IDs with --user UID:GID"),
    };
    if groups.len() > MAX_KEY_GROUPS {
        bail!("{user} has {} groups; the limit for a key is {MAX_KEY_GROUPS}", groups.len());
    }
    Ok(KeyUsers::One { uid, gid, groups })
}

fn print_table(keys: &[(KeyInfo, KeyGrant)]) {
    let mut shown = table(&["id", "name", "path", "access", "users", "node", "expires (UTC)"]);
    for (key, grant) in keys {
        shown.add_row([
            grant.id.to_string(),
            key.name.clone(),
            key.path.clone(),
            if grant.read_only { "read" } else { "read, write" }.to_owned(),
            match &grant.users {
                KeyUsers::All => "all".to_owned(),
                KeyUsers::SquashRoot => "all but root".to_owned(),
                KeyUsers::One { uid, .. } => format!("uid {uid}"),
            },
            grant.node.map_or_else(|| "-".to_owned(), |node| node.to_string()),
            match grant.expires_unix_s {
                0 => "never".to_owned(),
                _ if grant.is_expired(unix_seconds()) => "expired".to_owned(),
                seconds => moment(seconds.saturating_mul(1000)),
            },
        ]);
    }
    println!("{shown}");
}

fn to_json(key: &KeyInfo, grant: &KeyGrant) -> Value {
    let user = match &grant.users {
        KeyUsers::One { uid, gid, groups } => json!({ "uid": uid, "gid": gid, "groups": groups }),
        KeyUsers::All | KeyUsers::SquashRoot => Value::Null,
    };
    json!({
        "id": grant.id,
        "name": key.name,
        "path": key.path,
        "inode": grant.root.0,
        "read_only": grant.read_only,
        "root_squash": grant.users == KeyUsers::SquashRoot,
        "user": user,
        "node": grant.node.map(NodeId::get),
        "expires_unix_s": (grant.expires_unix_s > 0).then_some(grant.expires_unix_s),
    })
}
