//! The code that a rank runs: its snapshot, and the refusal to restart with edited code.
//!
//! The shim checks only the files that the command names. `agent/probe/_firefly_code.py` covers Python's imports.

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

/// The time since which the job's code must be unchanged, if this is a restart.
fn unchanged_since_ms(prepare: &Prepare) -> Option<u64> {
    let is_allowed = prepare.env.get(ALLOW_CHANGES).is_some_and(|value| value == "1");
    prepare.env.get(CODE_CHECK).filter(|_| !is_allowed)?.parse().ok()
}

/// Whether the rank's Python processes need the guards of their imports.
pub(super) fn needs_guards(prepare: &Prepare) -> bool {
    !prepare.snapshot.is_empty()
        || prepare.env.contains_key(CODE_COPY)
        || unchanged_since_ms(prepare).is_some()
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
    let since = unchanged_since_ms(prepare).map_or(until, u128::from);
    match needs_guards(prepare) {
        true => prepare.env.insert(CODE_CHECK.into(), format!("{since},{until},{}", u8::from(prepare.probe))),
        false => prepare.env.remove(CODE_CHECK),
    };
}

/// The program, the first script, and the configuration files that a command names.
fn code_files(command: &[String]) -> impl Iterator<Item = &str> {
    let ends_with = |word: &str, suffixes: &[&str]| suffixes.iter().any(|suffix| word.ends_with(suffix));
    let words = || command.iter().map(String::as_str);
    // An installed program, such as an interpreter, has another age on each node.
    let program = words().next().filter(|word| word.contains('/') && !word.contains("/bin/"));
    let values = words().filter_map(|word| word.rsplit('=').next());
    let settings = values.filter(move |word| ends_with(word, &[".yaml", ".yml", ".toml"]));
    let script = words().find(|word| ends_with(word, &[".py", ".sh"]));
    program.into_iter().chain(script).chain(settings).filter(|word| !word.contains(char::is_whitespace))
}

/// The search for a file of the command that has changed, if this is a restart.
pub(super) fn change_request(prepare: &Prepare) -> Option<Request> {
    let since_ms = unchanged_since_ms(prepare).filter(|_| prepare.rank == 0)?;
    let (directory, mounts) = (Path::new(&prepare.working_directory), mount_points(&prepare.mount_source));
    let is_pinned = |path: &Path| {
        let mut on_fs3 = mounts.iter().filter_map(|mount| path.strip_prefix(mount).ok());
        on_fs3.any(|path| prepare.pins.iter().any(|pin| Path::new("/").join(path).starts_with(&pin.path)))
    };
    // An absolute path in a container may name another file than on the host.
    let is_on_host = |path: &Path| prepare.container.is_none() || path.starts_with(directory);
    let live =
        code_files(&prepare.command).filter(|file| prepare.snapshot.is_empty() || file.starts_with('/'));
    let paths = live.map(|file| directory.join(file)).filter(|path| is_on_host(path) && !is_pinned(path));
    let paths = Vec::from_iter(paths);
    (!paths.is_empty()).then_some(Request::FindChanged { paths, since_ms })
}

pub(super) fn change_message(prepare: &Prepare, path: &Path) -> String {
    format!(
        "cannot restart the job: {} has changed since its first attempt; run `ff job requeue j{}` to continue with \
         the new code, or submit with --snapshot",
        path.display(),
        prepare.job
    )
}
