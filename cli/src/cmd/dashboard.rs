//! `ff dashboard`: login links to the web UI.

use anyhow::Result;
use firefly_context::Global;
use scheduler_client::web_ui::link;
use std::net::SocketAddr;

/// Print a one-time login link to the web UI
///
/// The link is valid for five minutes, and the browser session lasts a week. With the cluster secret, you log
/// in as an administrator. With a token, you get the token's role.
#[derive(clap::Args, Clone, Debug)]
pub struct DashboardArgs {}

/// The SSH tunnel command for a web UI that listens on the loopback address of a remote scheduler.
fn tunnel_command(link: &str, schedulers: &[String]) -> Option<String> {
    let page: SocketAddr = link.strip_prefix("http://")?.split('/').next()?.parse().ok()?;
    let is_local = |address: &str| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    };
    let host = schedulers.iter().find(|address| !is_local(address))?.rsplit_once(':')?.0;
    let port = page.port();
    page.ip().is_loopback().then(|| format!("ssh -L {port}:{page} {host}"))
}

/// Runs `ff dashboard`.
pub async fn run(_: &DashboardArgs, global: &Global) -> Result<()> {
    let scheduler = global.open()?.scheduler_link().await?;
    let (link, fingerprint) = link(&scheduler).await?;
    if global.json {
        println!("{}", serde_json::json!({ "link": link, "fingerprint": fingerprint }));
        return Ok(());
    }
    println!("{link}");
    if !fingerprint.is_empty() {
        eprintln!(
            "ff: the web UI uses a self-signed certificate, so the browser will show a warning. Verify that \
             its SHA-256 fingerprint is {fingerprint}"
        );
    }
    if let Some(tunnel) = tunnel_command(&link, &scheduler.addresses()) {
        eprintln!(
            "ff: the web UI listens only on the scheduler's loopback address. From another machine, open a \
             tunnel first: {tunnel}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_loopback_address_needs_a_tunnel() {
        let tunnel = |link: &str, scheduler: &str| tunnel_command(link, &[scheduler.to_owned()]);
        let local = "http://127.0.0.1:7501/#fft_00";
        assert_eq!(tunnel(local, "10.0.0.1:7401").unwrap(), "ssh -L 7501:127.0.0.1:7501 10.0.0.1");
        assert_eq!(tunnel(local, "127.0.0.1:7401"), None);
        assert_eq!(tunnel("http://10.0.0.1:7501/", "10.0.0.1:7401"), None);
    }
}
