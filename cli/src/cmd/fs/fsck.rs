//! `ff fs fsck` and `gc`.

use super::{fsck_report, print, recovery};
use anyhow::{Result, bail};
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use fs3_client::fsck::Report;
use fs3_client::path::join;
use fs3_client::{InodeKind, NewNode, Orphan};
use fs3_core::coding::CODED;
use fs3_vfs::Vfs;
use serde_json::json;

/// Directory for salvaged files.
const LOST_AND_FOUND: &str = "/lost+found";
/// Rows of the table; `--json` has all.
const MAX_ROWS: usize = 20;

/// The action to take on orphaned data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OrphanAction {
    /// Only list it.
    List,
    /// Create a file for each orphan.
    Salvage,
    /// Delete it permanently.
    Delete,
    /// Delete it if the user confirms at the terminal.
    Confirm,
}

fn name(orphan: &Orphan) -> String {
    match orphan.generation.get() {
        0 => format!("data-{}", orphan.data.get()),
        // The contents from before a truncation to zero.
        generation => format!("data-{}.{generation}", orphan.data.get()),
    }
}

/// Creates a file for each orphan. Resumes an interrupted run.
async fn salvage(fs: &Vfs, orphans: &[Orphan]) -> Result<()> {
    // The data may have been private.
    fs.create_dir_all(LOST_AND_FOUND, 0o700).await?;
    let (client, who) = (fs.client(), fs.credentials());
    for orphan in orphans.iter().filter(|orphan| orphan.generation != CODED) {
        let path = join(LOST_AND_FOUND, &name(orphan));
        let (directory, name) = fs.locate(path.as_ref()).await?;
        let node = NewNode { kind: InodeKind::File, mode: 0o600, ..NewNode::default() };
        let file = match fs.inode(&path, false).await {
            Ok(file) if file.length == 0 => file,
            Ok(_) => {
                bail!("cannot salvage into {path}: the file exists and is not empty; move it away and retry")
            }
            Err(_) => client.make(who, directory, name, &node).await?,
        };
        client.adopt(who, file.inode_id, orphan).await?;
    }
    Ok(())
}

fn show(orphans: &[Orphan], bytes: u64, odd: usize) {
    if odd > 0 {
        println!("skipped {} whose chunks cannot belong to a single file", plural(odd, "orphan"));
    }
    if orphans.is_empty() {
        println!("no orphaned data");
        return;
    }
    let mut out = table(&["DATA", "LENGTH", "STORED"]);
    for orphan in orphans.iter().take(MAX_ROWS) {
        out.add_row([name(orphan), ByteSize(orphan.length).to_string(), ByteSize(orphan.bytes).to_string()]);
    }
    println!("{out}");
    let count = orphans.len();
    if count > MAX_ROWS {
        println!("and {} more", count - MAX_ROWS);
    }
    println!("{} (data without a file), {}", plural(count, "orphan"), ByteSize(bytes));
}

pub(super) async fn fsck(action: OrphanAction, global: &Global) -> Result<()> {
    let (context, fs) = Vfs::connect_command(global, "ff fs fsck").await?;
    let (client, who) = (fs.client(), fs.credentials());
    if who.uid != 0 {
        bail!("permission denied: orphaned data may belong to any user, so this command requires root");
    }
    // `gc` needs only the orphans.
    let report = match action {
        OrphanAction::List | OrphanAction::Salvage => Some(fsck_report::check(client, who, global).await?),
        OrphanAction::Delete | OrphanAction::Confirm => None,
    };
    let recovery = firefly_doctor::status::recovery(&context.manager_link().await?).await?;
    let (orphans, odd) = match &report {
        Some(report) => (report.orphans.clone(), report.odd),
        None => client.orphans(who).await?,
    };
    let bytes: u64 = orphans.iter().map(|orphan| orphan.bytes).sum();
    if !global.json {
        recovery::describe(&recovery).iter().for_each(|line| println!("{line}"));
        report.iter().for_each(fsck_report::show);
        show(&orphans, bytes, odd);
    }
    let is_confirmed = action == OrphanAction::Confirm
        && !orphans.is_empty()
        && !global.json
        && super::confirm("permanently delete the orphaned data?").await?;
    let action = if is_confirmed { OrphanAction::Delete } else { action };
    let removed = match action {
        OrphanAction::List | OrphanAction::Confirm => 0,
        OrphanAction::Salvage => {
            if !orphans.is_empty() {
                report.iter().try_for_each(Report::need_all_chains)?;
                salvage(&fs, &orphans).await?;
            }
            0
        }
        OrphanAction::Delete => match client.discard(&orphans).await {
            (chunks, None) => chunks,
            (_, Some(error)) => bail!("cannot delete all orphaned data: {error}"),
        },
    };
    fs.shutdown().await?;
    if global.json {
        let one = |o: &Orphan| json!({ "name": name(o), "length": o.length, "bytes": o.bytes });
        let all: Vec<_> = orphans.iter().map(one).collect();
        let mut fields = report.as_ref().map_or_else(|| json!({}), fsck_report::to_json);
        (fields["without_file"], fields["bytes"]) = (all.into(), bytes.into());
        (fields["odd"], fields["chunks_removed"]) = (odd.into(), removed.into());
        fields["unknown_targets"] = recovery::to_json(&recovery)["unknown_targets"].take();
        print(&fields)?;
        return report.iter().try_for_each(fsck_report::ensure_intact);
    }
    let count = orphans.len();
    match action {
        _ if orphans.is_empty() => {}
        OrphanAction::List | OrphanAction::Confirm => {
            println!(
                "run `ff fs fsck --salvage` to recover the orphaned data into {LOST_AND_FOUND}, or `ff fs gc --yes` \
                 to delete it permanently"
            )
        }
        OrphanAction::Salvage => {
            let coded = orphans.iter().filter(|orphan| orphan.generation == CODED).count();
            println!("recovered {} into {LOST_AND_FOUND}", plural(count - coded, "file"));
            if coded > 0 {
                println!("cannot recover {}; delete with `ff fs gc`", plural(coded, "erasure-coded orphan"));
            }
        }
        OrphanAction::Delete => println!("removed"),
    }
    report.iter().try_for_each(fsck_report::ensure_intact)
}
