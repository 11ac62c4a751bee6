//! Output of `ff fs fsck`: the progress bar, and the findings about files, replicas and targets.

use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use fs3_client::fsck::{DamagedFile, FileFindings, FileName, Phase, Progress, ReplicaMismatch, Report};
use fs3_client::{Credentials, Fs3};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Rows of a table; `--json` has all.
const MAX_ROWS: usize = 50;

/// Runs the check with a progress bar, which indicatif draws only if stderr is a terminal.
pub(crate) async fn check(fs: &Fs3, who: &Credentials, global: &Global) -> Result<Report> {
    let bar = if global.json { ProgressBar::hidden() } else { ProgressBar::new(0) };
    bar.set_style(ProgressStyle::with_template("{msg:24} {bar:32} {human_pos}/{human_len} {elapsed}")?);
    let show = |Progress { phase, done, total }| {
        bar.set_message(match phase {
            Phase::Metadata => "1/4 listing files",
            Phase::Storage => "2/4 comparing chunks",
            Phase::Verification => "3/4 verifying suspects",
            Phase::Paths => "4/4 finding paths",
        });
        bar.set_length(total);
        bar.set_position(done);
    };
    let report = fs.fsck(who, &show).await;
    bar.finish_and_clear();
    let report = report?;
    super::damage::note_fsck(fs, who, &report).await;
    Ok(report)
}

fn problems(findings: &FileFindings) -> String {
    let mut problems: Vec<String> = findings.metadata_error.iter().cloned().collect();
    if let Some(first) = findings.first_missing.first() {
        problems.push(format!(
            "{} missing or corrupt in {} chunks, first at offset {} on chain {}",
            ByteSize(findings.missing_bytes),
            findings.missing_chunks,
            first.offset,
            first.chain
        ));
    }
    if findings.degraded_stripes > 0 {
        problems.push(format!("{} erasure-coded stripes lack chunks", findings.degraded_stripes));
    }
    if findings.excess_bytes > 0 {
        problems.push(format!("{} stored past the end of the file", ByteSize(findings.excess_bytes)));
    }
    problems.join("; ")
}

fn file_row(file: &DamagedFile) -> [String; 3] {
    [file.name.to_string(), ByteSize(file.length).to_string(), problems(&file.findings)]
}

fn mismatch_row(mismatch: &ReplicaMismatch) -> [String; 3] {
    let replicas = mismatch.replicas.iter().map(|(target, state)| match state {
        Some(state) => {
            let checksum = state.digest.map(|digest| format!(", checksum {digest:08x}")).unwrap_or_default();
            format!("{target} has {} bytes{checksum}", state.length)
        }
        None => format!("{target} has nothing"),
    });
    let mut file = mismatch.files.first().map(FileName::to_string).unwrap_or_default();
    if mismatch.files.len() > 1 {
        file += &format!(" and {} clones or versions", mismatch.files.len() - 1);
    }
    let example = format!("chunk {}: {}", mismatch.chunk.index, replicas.collect::<Vec<_>>().join("; "));
    [file, format!("{} on {}", mismatch.chunks, mismatch.chain), example]
}

/// Prints a table and the advice that belongs to it, unless there are no rows.
fn section(header: [&str; 3], mut rows: impl Iterator<Item = [String; 3]>, advice: &str) {
    let shown: Vec<_> = rows.by_ref().take(MAX_ROWS).collect();
    if shown.is_empty() {
        return;
    }
    let mut out = table(&header);
    shown.into_iter().for_each(|row| out.add_row(row));
    println!("{out}");
    match rows.count() {
        0 => {}
        more => println!("and {more} more; `--json` lists all"),
    }
    println!("{advice}\n");
}

fn lost(report: &Report) -> impl Iterator<Item = &DamagedFile> {
    report.damaged_files.iter().filter(|file| file.findings.has_loss())
}

fn readable(report: &Report) -> impl Iterator<Item = &DamagedFile> {
    report.damaged_files.iter().filter(|file| !file.findings.has_loss())
}

/// Prints everything except orphaned data.
pub(super) fn show(report: &Report) {
    let advice = "these files have lost data: restore them with `ff backup repair`, or remove them";
    let (versions, live): (Vec<_>, Vec<_>) = lost(report).partition(|file| file.name.is_in_snapshot());
    section(["FILE", "LENGTH", "DAMAGE"], live.into_iter().map(file_row), advice);
    let advice =
        "these versions have lost data, also in the older snapshots that have them: delete those snapshots";
    section(["FILE IN A SNAPSHOT", "LENGTH", "DAMAGE"], versions.into_iter().map(file_row), advice);
    let advice = "replicas differ: `ff fs target replace TARGET` rebuilds the wrong one from the others";
    section(["FILE", "CHUNKS", "REPLICAS"], report.mismatches.iter().map(mismatch_row), advice);
    let advice = "these files are readable, and their missing chunks are rebuilt automatically";
    section(["FILE", "LENGTH", "WARNING"], readable(report).map(file_row), advice);
    let mut skipped: BTreeMap<(u32, &str), Vec<String>> = BTreeMap::new();
    for target in &report.unchecked_targets {
        skipped.entry((target.node_id, &target.reason)).or_default().push(target.target.to_string());
    }
    for ((node, reason), targets) in skipped {
        println!("not checked: targets {} of node {node}: {reason}", targets.join(", "));
    }
    if !report.unchecked_chains.is_empty() {
        let chains: Vec<String> = report.unchecked_chains.iter().map(ToString::to_string).collect();
        println!("not checked: all data on chains {}, of which no replica answered", chains.join(", "));
    }
    for file in &report.busy_files {
        println!("not checked: {file}, which kept changing");
    }
    let verdict = match (report.has_damage(), report.is_complete()) {
        (true, _) => "damage found",
        (false, true) => "no data is missing, and all replicas agree",
        (false, false) => "no damage in what could be checked",
    };
    println!("checked {} files and {} chunks: {verdict}", report.files, report.chunks);
}

fn name_json(name: &FileName) -> Value {
    json!({
        "path": name.path, "inode": name.inode_id, "in_trash": name.is_in_trash, "in_snapshot": name.is_in_snapshot(),
    })
}

fn file_json(DamagedFile { name, length, findings }: &DamagedFile) -> Value {
    let missing = findings.first_missing.iter();
    let missing = missing.map(|m| json!({ "offset": m.offset, "bytes": m.bytes, "chain": m.chain.get() }));
    json!({
        "path": name.path, "inode": name.inode_id, "in_trash": name.is_in_trash, "length": length,
        "in_snapshot": name.is_in_snapshot(),
        "metadata_error": findings.metadata_error, "missing_chunks": findings.missing_chunks,
        "missing_bytes": findings.missing_bytes, "first_missing": missing.collect::<Vec<_>>(),
        "degraded_stripes": findings.degraded_stripes, "excess_bytes": findings.excess_bytes,
    })
}

fn mismatch_json(mismatch: &ReplicaMismatch) -> Value {
    let replicas = mismatch.replicas.iter().map(|(target, state)| {
        let (length, checksum) = (state.map(|state| state.length), state.and_then(|state| state.digest));
        json!({ "target": target.get(), "length": length, "checksum": checksum })
    });
    json!({
        "files": mismatch.files.iter().map(name_json).collect::<Vec<_>>(), "chain": mismatch.chain.get(),
        "chunks": mismatch.chunks, "chunk": mismatch.chunk.index, "replicas": replicas.collect::<Vec<_>>(),
    })
}

/// The fields of `--json`, except those about orphaned data.
pub(super) fn to_json(report: &Report) -> Value {
    let targets = report.unchecked_targets.iter().map(|skipped| {
        let (target, chain) = (skipped.target.get(), skipped.chain.get());
        json!({ "target": target, "chain": chain, "node": skipped.node_id, "reason": skipped.reason })
    });
    json!({
        "files": report.files,
        "chunks": report.chunks,
        "damaged": report.has_damage(),
        "complete": report.is_complete(),
        "missing_data": lost(report).map(file_json).collect::<Vec<_>>(),
        "differing_replicas": report.mismatches.iter().map(mismatch_json).collect::<Vec<_>>(),
        "warnings": readable(report).map(file_json).collect::<Vec<_>>(),
        "unchecked": {
            "targets": targets.collect::<Vec<_>>(),
            "chains": report.unchecked_chains.iter().map(|chain| chain.get()).collect::<Vec<_>>(),
            "files": report.busy_files.iter().map(name_json).collect::<Vec<_>>(),
        },
    })
}

/// Fails if there is damage, so that the exit code shows it.
pub(super) fn ensure_intact(report: &Report) -> Result<()> {
    if report.has_damage() {
        let (lost, differing) = (lost(report).count(), report.mismatches.len());
        bail!(
            "the file system is damaged: {lost} files lack data, and replicas differ in {differing} places"
        );
    }
    Ok(())
}
