//! `ff fs fsck` and `gc`.

use super::{connect, findings, print, recovery};
use crate::cmd::plural::plural;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use fs3_client::fsck::Report;
use fs3_client::path::join;
use fs3_client::{Credentials, Fs3, InodeKind, NewNode, Orphan};
use fs3_core::coding::CODED;
use serde_json::json;

/// Where files come whose names are lost.
const FOUND: &str = "/lost+found";
/// Lines of a table that a person reads.
const SHOWN: usize = 20;

/// What is to become of data without a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// They are listed.
    Stay,
    /// They get files.
    Return,
    /// They are removed for good.
    Go,
    /// The same, if a person at the terminal says so.
    Ask,
}

fn name(orphan: &Orphan) -> String {
    match orphan.generation.get() {
        0 => format!("data-{}", orphan.data.get()),
        // What was there before a file was cut to nothing.
        generation => format!("data-{}.{generation}", orphan.data.get()),
    }
}

/// Gives each its file, also where an earlier run was broken off.
async fn salvage(fs: &Fs3, who: &Credentials, orphans: &[Orphan]) -> Result<()> {
    // What was private stays so.
    let folder = fs.mkdir_all(who, FOUND, 0o700).await?;
    for orphan in orphans.iter().filter(|orphan| orphan.generation != CODED) {
        let name = name(orphan);
        let node = NewNode { kind: InodeKind::File, mode: 0o600, ..NewNode::default() };
        let file = match fs.stat_path(who, &join(FOUND, &name), false).await {
            Ok(file) if file.length == 0 => file,
            Ok(_) => bail!(
                "cannot salvage into {}: the file exists and is not empty; move it away and retry",
                join(FOUND, &name)
            ),
            Err(_) => fs.make(who, folder.inode_id, name.as_bytes(), &node).await?,
        };
        fs.adopt(who, file.inode_id, orphan).await?;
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
    for orphan in orphans.iter().take(SHOWN) {
        out.add_row([name(orphan), ByteSize(orphan.length).to_string(), ByteSize(orphan.bytes).to_string()]);
    }
    println!("{out}");
    let count = orphans.len();
    if count > SHOWN {
        println!("and {} more", count - SHOWN);
    }
    println!("{} (data without a file), {}", plural(count, "orphan"), ByteSize(bytes));
}

pub(super) async fn fsck(fate: Fate, global: &Global) -> Result<()> {
    let (context, fs) = connect(global, "fsck").await?;
    let who = super::myself()?;
    if who.uid != 0 {
        bail!("permission denied: orphaned data may belong to any user, so this command requires root");
    }
    // `gc` needs only the data without a file.
    let report = match fate {
        Fate::Stay | Fate::Return => Some(findings::check(&fs, &who, global).await?),
        Fate::Go | Fate::Ask => None,
    };
    let recovery = recovery::report(&context).await?;
    let (orphans, odd) = match &report {
        Some(report) => (report.orphans.clone(), report.odd),
        None => fs.orphans(&who).await?,
    };
    let bytes: u64 = orphans.iter().map(|orphan| orphan.bytes).sum();
    if !global.json {
        recovery::describe(&recovery).iter().for_each(|line| println!("{line}"));
        report.iter().for_each(findings::show);
        show(&orphans, bytes, odd);
    }
    let is_agreed = fate == Fate::Ask
        && !orphans.is_empty()
        && !global.json
        && super::confirm("permanently delete the orphaned data?").await?;
    let fate = if is_agreed { Fate::Go } else { fate };
    let removed = match fate {
        Fate::Stay | Fate::Ask => 0,
        Fate::Return => {
            if !orphans.is_empty() {
                report.iter().try_for_each(Report::need_all_chains)?;
                salvage(&fs, &who, &orphans).await?;
            }
            0
        }
        Fate::Go => match fs.discard(&orphans).await {
            (chunks, None) => chunks,
            (_, Some(error)) => bail!("cannot delete all orphaned data: {error}"),
        },
    };
    fs.shutdown().await?;
    if global.json {
        let one = |o: &Orphan| json!({ "name": name(o), "length": o.length, "bytes": o.bytes });
        let all: Vec<_> = orphans.iter().map(one).collect();
        let mut fields = report.as_ref().map_or_else(|| json!({}), findings::to_json);
        (fields["without_file"], fields["bytes"]) = (all.into(), bytes.into());
        (fields["odd"], fields["chunks_removed"]) = (odd.into(), removed.into());
        fields["unknown_targets"] = recovery::to_json(&recovery)["unknown_targets"].take();
        print(&fields)?;
        return report.iter().try_for_each(findings::need_intact);
    }
    let count = orphans.len();
    match fate {
        _ if orphans.is_empty() => {}
        Fate::Stay | Fate::Ask => {
            println!(
                "run `ff fs fsck --salvage` to recover the orphaned data into {FOUND}, or `ff fs gc --yes` \
                 to delete it permanently"
            )
        }
        Fate::Return => {
            let coded = orphans.iter().filter(|orphan| orphan.generation == CODED).count();
            println!("recovered {} into {FOUND}", plural(count - coded, "file"));
            if coded > 0 {
                println!("cannot recover {}; delete with `ff fs gc`", plural(coded, "erasure-coded orphan"));
            }
        }
        Fate::Go => println!("removed"),
    }
    report.iter().try_for_each(findings::need_intact)
}
