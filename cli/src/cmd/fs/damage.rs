//! `ff fs damage`, and the updates of its list by other commands.

use anyhow::{Result, bail};
use firefly_console::plural;
use firefly_context::Global;
use firefly_doctor::status::damage::{describe, files, is_hidden, omitted, to_json};
use firefly_proto::meta::{DamageKind, DamagePlace, DamageReply, DamagedFile};
use firefly_types::ErrorKind;
use firefly_types::text::visible;
use fs3_client::fsck::Report;
use fs3_client::{Credentials, Fs3, FsError};
use fs3_vfs::Vfs;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// After a repair, the check of a large file system is left to finish by itself.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(20);

/// Has the list brought up to date, and returns it.
async fn refresh(fs: &Fs3, who: &Credentials) -> Result<DamageReply> {
    let mut reply = fs.damage(who, &[], true).await?;
    while reply.is_checking && reply.failure.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        reply = fs.damage(who, &[], false).await?;
    }
    Ok(reply)
}

/// Waits for the list to show a repair, so that the status passes when the command has ended.
pub(crate) async fn note_repair(fs: &Fs3, who: &Credentials) {
    if let Ok(Err(error)) = tokio::time::timeout(MAX_REPAIR_WAIT, refresh(fs, who)).await {
        eprintln!("ff: cannot update the list of damaged files: {error:#}; run `ff fs damage --check`");
    }
}

/// Has the list updated if fsck has found anything, or if it names files that fsck has found intact.
pub(super) async fn note_fsck(fs: &Fs3, who: &Credentials, report: &Report) {
    let lost = report.damaged_files.iter().filter(|file| file.findings.has_loss()).map(|file| &file.name);
    let differing = report.mismatches.iter().flat_map(|mismatch| &mismatch.files);
    let suspects: Vec<u64> = lost.chain(differing).map(|name| name.inode_id).collect();
    let has_stripes = report.damaged_files.iter().any(|file| !file.findings.incomplete.is_empty());
    let update = async {
        let reply = fs.damage(who, &suspects, has_stripes).await?;
        if !reply.is_checking && files(&reply).next().is_some() {
            fs.damage(who, &[], true).await?;
        }
        Ok::<_, FsError>(())
    };
    // A metadata server of 0.5.0 has no list.
    if let Some(error) = update.await.err().filter(|error| error.kind() != ErrorKind::Unsupported) {
        eprintln!("ff: cannot update the list of damaged files: {error}; run `ff fs damage --check`");
    }
}

pub(super) async fn fetch(check: bool, global: &Global) -> Result<DamageReply> {
    let (_, fs) = Vfs::connect_command(global, "ff fs damage").await?;
    let (client, who) = (fs.client(), fs.credentials());
    let reply = if check { refresh(client, who).await? } else { client.damage(who, &[], false).await? };
    fs.shutdown().await?;
    Ok(reply)
}

pub(super) fn show(reply: &DamageReply) {
    files(reply).filter(|file| !is_hidden(file)).for_each(|file| println!("{}", visible(&describe(file))));
    if let hidden @ 1.. = files(reply).filter(|file| is_hidden(file)).count() {
        println!("{} whose path you may not see", plural(hidden, "damaged file"));
    }
    if let more @ 1.. = omitted(reply) {
        println!("and {more} more; `ff fs fsck` lists all");
    }
    if reply.has_unchecked_findings {
        println!("new damage is being examined; `ff fs damage --check` waits for the result");
    } else if files(reply).next().is_none() {
        println!("no file is known to be damaged");
    }
}

/// Fails if a file that is not deleted has lost data, or if the list cannot be trusted.
pub(super) fn ensure_intact(reply: &DamageReply) -> Result<()> {
    let is_lost =
        |file: &&DamagedFile| file.kind() != DamageKind::Degraded && file.place() != DamagePlace::Deleted;
    if let lost @ 1.. = files(reply).filter(is_lost).count() {
        bail!(
            "data are damaged beyond repair in {}: restore them with `ff backup repair`, or delete them, or the \
             snapshots that have them",
            plural(lost, "file")
        );
    }
    if !reply.failure.is_empty() {
        bail!("{}; run `ff fs fsck`", reply.failure);
    }
    Ok(())
}

/// Runs `ff fs damage`.
pub(super) async fn run(check: bool, global: &Global) -> Result<()> {
    let reply = fetch(check, global).await?;
    match global.json {
        true => println!("{:#}", to_json(&reply)),
        false => show(&reply),
    }
    ensure_intact(&reply)
}
