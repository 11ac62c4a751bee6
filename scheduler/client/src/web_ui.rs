//! The address of the scheduler's web UI, and login links for it.

use anyhow::{Result, bail};
use firefly_context::{Context, sentence};
use firefly_control::Link;
use firefly_proto::scheduler::OpenPageRequest;

/// A single-use login link, and the fingerprint of the certificate if it is self-signed.
pub async fn link(scheduler: &Link) -> Result<(String, String)> {
    let reply = scheduler.scheduler().open_page(OpenPageRequest { enter: true }).await;
    let reply = reply.map_err(|s| sentence(&s))?.into_inner();
    if reply.address.is_empty() {
        bail!("the scheduler is not serving the web UI: see its log for the cause");
    }
    Ok((reply.address + &reply.entry, reply.fingerprint))
}

/// The web UI's address, if it is running.
pub async fn address(context: &Context) -> Option<String> {
    let reply = context.scheduler().await.ok()?.open_page(OpenPageRequest { enter: false }).await.ok()?;
    Some(reply.into_inner().address).filter(|address| !address.is_empty())
}
