//! `ff cluster invite`.

use crate::client::Client;
use crate::options::DEFAULT_MOUNT_POINT;
use crate::report::{Report, count};
use anyhow::{Result, bail};
use firefly_context::Context;
use firefly_control::host_of;
use firefly_proto::cluster::{InviteRequest, Parts, RevokeRequest, Settings};
use firefly_registry::JoinToken;
use firefly_types::Span;
use std::net::IpAddr;
use std::time::Duration;

/// Issues a join token, and reports the command that uses it.
pub async fn invite(
    context: &Context,
    machines: u32,
    lifetime: Duration,
    compute_only: bool,
) -> Result<Report> {
    let mut client = Client::new(context)?;
    let is_created =
        client.list().await?.settings.is_some_and(|known| known.parts.is_some() && known.managers.is_empty());
    let (cluster, managers) = (&context.cluster, client.addresses());
    if managers.iter().all(|address| host_of(address).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())) {
        bail!(
            "cannot invite a machine: this cluster listens only on the loopback address; use `ff cluster create`"
        );
    }
    // The registry of a cluster from `ff init` knows the control plane only from here.
    let has_scheduler = cluster.has_scheduler();
    let schedulers =
        if has_scheduler && !is_created { context.scheduler_link().await?.addresses() } else { Vec::new() };
    let mounts = fs3_mount::mounts_at_boot(&cluster.mount_source());
    let settings = Settings {
        description: toml::to_string(cluster)?,
        port_base: managers
            .first()
            .and_then(|address| address.rsplit(':').next()?.parse().ok())
            .unwrap_or_default(),
        mount_point: mounts.first().map_or(DEFAULT_MOUNT_POINT.to_owned(), |dir| dir.display().to_string()),
        backup: String::new(),
        parts: Some(Parts { scheduler: has_scheduler, file_system: cluster.has_file_system() }),
        managers,
        schedulers,
    };
    let token = JoinToken::generate(&context.secret);
    let request = InviteRequest {
        secret_hash: token.secret_hash(),
        lifetime_s: lifetime.as_secs(),
        max_machines: machines,
        compute_only,
        settings: Some(settings),
    };
    let reply = client.call(async |mut registry| registry.invite(request.clone()).await).await?;
    let invitation = reply.invitation.unwrap_or_default();
    let addresses = reply.managers.join(",");
    // A shell would expand the brackets of an IPv6 address.
    let addresses = if addresses.contains('[') { format!("'{addresses}'") } else { addresses };
    let command = format!("ff cluster join {addresses} --token {}", token.to_text());
    let (machines, lifetime) = (count(machines, "machine"), Span(lifetime).rounded().in_words());
    let grant = if compute_only { "a node key" } else { "the cluster secret, so keep it private" };
    let mut report = Report::default();
    report.line(format!("To add a machine, run this on it as root:\n\n  {command}\n"));
    report.line(format!("It works for {machines} and expires in {lifetime}. It grants {grant}."));
    report.line(format!(
        "`ff cluster invite` prints another one, and `ff cluster invite --revoke {}` ends this one.",
        invitation.id
    ));
    report.field("join_command", command);
    report.field("token", token.to_text());
    report.field("managers", reply.managers);
    report.field("invitation", invitation.id);
    report.field("machines", invitation.max_machines);
    report.field("expires_unix_s", invitation.expires_unix_s);
    Ok(report)
}

/// Ends an invitation. Machines that have used it stay.
pub async fn revoke(context: &Context, id: &str) -> Result<Report> {
    let request = RevokeRequest { id: id.to_owned() };
    let revoked =
        Client::new(context)?.call(async |mut registry| registry.revoke(request.clone()).await).await?;
    let mut report = Report::default();
    report.line(format!(
        "Invitation {} is revoked. It had admitted {}.",
        revoked.id,
        count(revoked.machines, "machine")
    ));
    report.field("revoked", revoked.id);
    Ok(report)
}
