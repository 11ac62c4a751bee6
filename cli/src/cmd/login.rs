//! `ff login` and `ff logout`: a user's access to a cluster from any machine.

use crate::date::moment;
use anyhow::{Context as _, Result};
use firefly_context::{Global, SCHEDULER_VARIABLE, TOKEN_VARIABLE, Usage, login};
use firefly_control::{host_of, parse_address};
use firefly_local::DEFAULT_PORT_BASE;
use serde_json::json;
use std::io::{BufRead, IsTerminal, Read, Write};

/// Far more than a token has.
const MAX_LINE_BYTES: u64 = 4096;

/// Log in to a cluster with a user token
///
/// `ff token create` prints this command and the token. The token is read from a prompt, or from standard input. It is
/// saved in the state directory, together with the cluster's addresses. Afterwards `ff run`, `ff job`, `ff fs` and the
/// Slurm commands need no further setup. A machine with the cluster secret needs no login if Unix
/// authentication is on.
#[derive(clap::Args, Clone, Debug)]
pub struct LoginArgs {
    /// Address of a scheduler, or several separated by commas. The default port is 7401 [default: those of
    /// the last login, or of this machine's cluster]
    #[arg(value_name = "HOST[:PORT]")]
    schedulers: Option<String>,
}

/// The command with which a user logs in at these schedulers.
pub(crate) fn command(mut schedulers: Vec<String>) -> String {
    let is_loopback = |address: &String| firefly_types::interfaces::is_loopback(host_of(address));
    if !schedulers.iter().all(is_loopback) {
        schedulers.retain(|address| !is_loopback(address));
    }
    // Shells expand the brackets of IPv6 addresses.
    let quote = if schedulers.iter().any(|address| address.contains('[')) { "'" } else { "" };
    format!("ff login {quote}{}{quote}", schedulers.join(","))
}

fn with_ports(schedulers: &str) -> Option<String> {
    let complete = |text: &str| {
        let with_port = format!("{text}:{}", DEFAULT_PORT_BASE + 1);
        parse_address(text).or_else(|| parse_address(&with_port)).map(str::to_owned)
    };
    // A token would pass as a host name, and would then go to the name server.
    let addresses = schedulers.split(',').map(|text| complete(text).filter(|_| !text.starts_with("fft_")));
    Some(addresses.collect::<Option<Vec<_>>>()?.join(","))
}

/// Reads a line from the terminal without showing it.
fn prompt() -> Result<String> {
    let (raw, mut line) = (scheduler_job::Raw::enter(), Vec::new());
    std::io::stderr().write_all(b"Token: ")?;
    for byte in std::io::stdin().lock().take(MAX_LINE_BYTES).bytes() {
        match byte? {
            b'\r' | b'\n' => break,
            // In raw mode, Ctrl-C and Ctrl-D arrive as input.
            3 | 4 => {
                line.clear();
                break;
            }
            8 | 127 => drop(line.pop()),
            byte => line.push(byte),
        }
    }
    drop(raw);
    std::io::stderr().write_all(b"\n")?;
    Ok(String::from_utf8_lossy(&line).into_owned())
}

fn read_token() -> Result<String> {
    let mut line = String::new();
    if std::io::stdin().is_terminal() {
        line = prompt()?;
    } else {
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line).context("cannot read the token")?;
    }
    anyhow::ensure!(
        !line.trim().is_empty(),
        "no token was given: paste it at the prompt, or pass it on standard input"
    );
    Ok(line.trim().to_owned())
}

/// Runs `ff login`.
pub async fn login(args: &LoginArgs, global: &Global) -> Result<()> {
    let state = global.state_dir()?;
    let schedulers =
        args.schedulers.clone().or_else(|| login::known_schedulers(&state)).ok_or_else(|| {
            Usage("cannot log in: this machine knows no cluster; give a scheduler's HOST[:PORT]".into())
        })?;
    let schedulers = with_ports(&schedulers).ok_or_else(|| {
        // The argument is not repeated, because it may be a token.
        Usage("invalid scheduler address: expected HOST[:PORT]; give the token at the prompt".into())
    })?;
    login::check_directory(&state)?;
    let logged_in = async { login::log_in(&state, &schedulers, &read_token()?).await };
    let caller = logged_in.await.with_context(|| format!("cannot log in at {schedulers}"))?;
    if global.json {
        println!(
            "{}",
            json!({ "user": caller.user, "expires_unix_ms": caller.expires_unix_ms, "state": state })
        );
    } else {
        println!("logged in as {} until {} UTC", caller.user, moment(caller.expires_unix_ms));
    }
    warn_of_variables();
    Ok(())
}

/// Runs `ff logout`.
pub fn logout(global: &Global) -> Result<()> {
    let had_token = login::log_out(&global.state_dir()?)?;
    match had_token {
        _ if global.json => println!("{}", json!({ "was_logged_in": had_token })),
        true => println!("logged out; other copies of the token stay valid until `ff token revoke`"),
        false => println!("not logged in"),
    }
    warn_of_variables();
    Ok(())
}

fn warn_of_variables() {
    for name in [TOKEN_VARIABLE, SCHEDULER_VARIABLE] {
        if std::env::var_os(name).is_some_and(|value| !value.is_empty()) {
            eprintln!("ff: warning: {name} is set, and takes precedence over a login: unset it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port_and_tokens_are_refused() {
        assert_eq!(with_ports("gpu1,10.0.0.2:9,[fd00::1]").unwrap(), "gpu1:7401,10.0.0.2:9,[fd00::1]:7401");
        for wrong in ["", "a,", "a:0", "fft_00"] {
            assert_eq!(with_ports(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_printed_command_works_on_other_machines() {
        let printed = |list: &str| command(list.split(',').map(str::to_owned).collect());
        assert_eq!(printed("127.0.0.1:1,10.0.0.1:1"), "ff login 10.0.0.1:1");
        assert_eq!(printed("[::1]:1"), "ff login '[::1]:1'");
    }
}
