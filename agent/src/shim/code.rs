//! The code that a rank runs: its snapshot, and the refusal to restart with edited code.
//!
//! `code_files` covers the files that the command and its scripts name, and `agent/probe/_firefly_code.py` covers
//! Python's imports. Both record checksums in rank 0, which the scheduler gives to the next attempt.

use super::code_files::CodeCheck;
use super::path_helper::Request;
use crate::files::Prepare;
use scheduler_job::mount_points;
use scheduler_job::variables::{CODE_CHECK, CODE_COPY, UV_ENVIRONMENT, UV_ROOT_ENVIRONMENT};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// If this variable is `1`, a restart runs edited code.
const ALLOW_CHANGES: &str = "FIREFLY_ALLOW_CODE_CHANGES";
/// File times come from a coarse clock, so a file that the command writes can seem this much older than the command.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(20);

/// The file in the status directory to which Python appends checksums.
pub(super) const DIGESTS_FILE: &str = "code-digests";
/// The scheduler stores them. Beyond this number, a file counts as edited if its change time is new.
const MAX_DIGESTS: usize = 1_024;

/// Makes the job's snapshot, which was `found` there, its working directory.
pub(super) fn use_snapshot(prepare: &mut Prepare, found: Option<PathBuf>) -> Result<(), String> {
    let path = found.ok_or_else(|| {
        format!(
            "cannot find the job's code snapshot {}: it was removed, or this node has no mount of the file system's root or \
             of `shared_dir`",
            prepare.snapshot
        )
    })?;
    let original = std::mem::replace(&mut prepare.working_directory, path.display().to_string());
    let env = &mut prepare.env;
    env.insert(CODE_COPY.into(), format!("{}:{original}", path.display()));
    // uv would install the copy into the original's environment, at `uv run` and at `uv sync`.
    if let Some(environment) = env.remove(UV_ENVIRONMENT) {
        env.entry("UV_NO_SYNC".into()).or_insert("1".into());
        if environment == UV_ROOT_ENVIRONMENT {
            env.entry("UV_PROJECT".into()).or_insert(original.clone());
        }
    }
    env.insert("FIREFLY_SUBMIT_DIR".into(), original);
    // Scripts use these to find their code.
    env.retain(|name, _| name != "SLURM_SUBMIT_DIR" && name != "PWD");
    Ok(())
}

pub(super) fn parse_digests(text: &str) -> Vec<u32> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

pub(super) fn add_digests(known: &mut Vec<u32>, new: Vec<u32>) {
    for digest in new {
        if let (Err(at), true) = (known.binary_search(&digest), known.len() < MAX_DIGESTS) {
            known.insert(at, digest);
        }
    }
}

/// If this is a restart: the time since which the job's code must be unchanged, and the checksums of earlier attempts.
fn earlier_code(prepare: &Prepare) -> Option<(u64, &str)> {
    let is_allowed = prepare.env.get(ALLOW_CHANGES).is_some_and(|value| value == "1");
    let (since_ms, digests) = prepare.env.get(CODE_CHECK).filter(|_| !is_allowed)?.split_once(',')?;
    Some((since_ms.parse().ok()?, digests))
}

/// Whether the rank's Python processes need the guards of their imports.
pub(super) fn needs_guards(prepare: &Prepare) -> bool {
    !prepare.snapshot.is_empty()
        || prepare.env.contains_key(CODE_COPY)
        || earlier_code(prepare).is_some()
        || (prepare.probe && prepare.rank == 0)
}

/// Drops the snapshot of a submitting job, unless this job runs in it too.
pub(super) fn forget_foreign_snapshot(prepare: &mut Prepare) {
    let copy = prepare.env.get(CODE_COPY).and_then(|paths| paths.split_once(':'));
    if copy.is_some_and(|(copy, _)| !Path::new(&prepare.working_directory).starts_with(copy)) {
        prepare.env.remove(CODE_COPY);
    }
}

/// Configures the guards. Call it right before the command starts.
pub(super) fn start_guards(prepare: &mut Prepare) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let until = now.saturating_sub(FILE_CLOCK_LAG).as_millis();
    let (since, digests) =
        earlier_code(prepare).map_or((until, ""), |(since, digests)| (since.into(), digests));
    let settings = format!("{since},{until},{},{digests}", u8::from(prepare.probe));
    match needs_guards(prepare) {
        true => prepare.env.insert(CODE_CHECK.into(), settings),
        false => prepare.env.remove(CODE_CHECK),
    };
}

/// The check of the files that the command names. Only rank 0 makes it.
pub(super) fn check_request(prepare: &Prepare) -> Option<Request> {
    let (since_ms, digests) = earlier_code(prepare).unzip();
    let mounts = mount_points(&prepare.mount_source);
    let on_mounts =
        |path: &str| Vec::from_iter(mounts.iter().map(|mount| mount.join(path.trim_start_matches('/'))));
    let mut files = super::code_files::of_command(&prepare.command);
    if since_ms.is_none() {
        // A first attempt waits for a blocked program instead of failing, so a binary goes by its change time alone.
        files.retain(|file| prepare.command.first() != Some(file) || Path::new(file).extension().is_some());
    }
    let check = CodeCheck {
        files,
        directory: prepare.snapshot.is_empty().then(|| prepare.working_directory.clone().into()),
        is_in_container: prepare.container.is_some(),
        pinned: prepare.pins.iter().flat_map(|pin| on_mounts(&pin.path)).collect(),
        since_ms,
        digests: parse_digests(digests.unwrap_or_default()),
    };
    let has_work = !check.files.is_empty() || !check.digests.is_empty();
    (prepare.rank == 0 && has_work).then_some(Request::CheckCode(check))
}

pub(super) fn change_message(prepare: &Prepare, path: &Path) -> String {
    format!(
        "cannot restart the job: {} has changed since its first attempt; run `ff job requeue j{}` to continue with \
         the new code, or submit with --snapshot",
        path.display(),
        prepare.job
    )
}
