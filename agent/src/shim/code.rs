//! The code that a rank runs: its snapshot, and the refusal to restart with edited code.
//!
//! `agent/probe/code_check.c` checks each file when a process uses it. It records checksums in rank 0, which the
//! scheduler gives to the next attempt.

use crate::files::Prepare;
use scheduler_job::variables::{
    CODE_CHECK, CODE_COPY, MAX_CODE_DIGESTS, ROLE, ROLES, UV_ENVIRONMENT, UV_ROOT_ENVIRONMENT,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// If this variable is `1`, a restart runs edited code.
const ALLOW_CHANGES: &str = "FIREFLY_ALLOW_CODE_CHANGES";
/// File times come from a coarse clock, so a file that the command writes can seem this much older than the command.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(20);

/// The files in the status directory to which processes append checksums, and the path of edited code.
pub(super) const DIGESTS_FILE: &str = "code-digests";
pub(super) const EDITED_FILE: &str = "code-edited";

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

/// The checksums for the next attempt: those of earlier attempts, and then the `recorded` ones as far as they fit.
pub(super) fn merge_digests(prepare: &Prepare, recorded: &str) -> Vec<u32> {
    let earlier = prepare.env.get(CODE_CHECK).and_then(|settings| settings.rsplit(',').next());
    let words = earlier.unwrap_or_default().split_whitespace().chain(recorded.split_whitespace());
    let mut seen = BTreeSet::new();
    words
        .filter_map(|word| word.parse().ok())
        .filter(|digest| seen.insert(*digest))
        .take(MAX_CODE_DIGESTS)
        .collect()
}

/// If this is a restart: the time since which the job's code must be unchanged, and the checksums of earlier attempts.
fn earlier_code(prepare: &Prepare) -> Option<(u64, &str)> {
    let is_allowed = prepare.env.get(ALLOW_CHANGES).is_some_and(|value| value == "1");
    let (since_ms, digests) = prepare.env.get(CODE_CHECK).filter(|_| !is_allowed)?.split_once(',')?;
    Some((since_ms.parse().ok()?, digests))
}

/// Whether the rank's processes need the guards of their code.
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

/// Starts a statically linked program through `env`, because it cannot load the library that checks it and its arguments.
pub(super) fn guard_static_program(command: &mut Command) {
    if !command.get_envs().any(|(name, _)| name == CODE_CHECK) {
        return;
    }
    let (program, mut wrapper) = (command.get_program().to_owned(), Command::new("/usr/bin/env"));
    let variables = command.get_envs().filter_map(|(name, value)| Some((name, value?)));
    wrapper.arg(&program).args(command.get_args()).env_clear().envs(variables);
    // `env` would take a name with `=` for a variable.
    let is_path = program.to_str().is_some_and(|name| name.contains('/') && !name.contains('='));
    let replace = move || {
        if is_path && is_static(Path::new(&program)) {
            // An image may lack `env`. The program then starts as usual.
            let _ = wrapper.exec();
        }
        Ok(())
    };
    // SAFETY: the closure only allocates memory and reads a file, which `spawn::start` allows in its child.
    unsafe { command.pre_exec(replace) };
}

/// The name of the dynamic loader would follow the program headers.
fn is_static(program: &Path) -> bool {
    let mut head = Vec::new();
    program.is_file()
        && std::fs::File::open(program).and_then(|file| file.take(4096).read_to_end(&mut head)).is_ok()
        && head.starts_with(b"\x7fELF")
        && !head.array_windows().any(|bytes| bytes == b"/ld-")
}

/// Turns the check off for sessions, so that editing and running a script in one cannot end the job.
pub(super) fn exempt_sessions(env: &mut BTreeMap<String, String>) {
    if let Some(settings) = env.get_mut(CODE_CHECK)
        && let [since, _, probe, _] = Vec::from_iter(settings.split(','))[..]
    {
        *settings = format!("{since},0,{probe},");
    }
}

/// `env` is the rank's environment.
pub(super) fn change_message(prepare: &Prepare, env: &BTreeMap<String, String>, path: &str) -> String {
    // A job with roles can be requeued only through its main role.
    let main = env.get(ROLES).and_then(|roles| roles.split(',').next());
    let main = main.and_then(|role| env.get(&format!("{ROLE}_{role}_JOB_ID").to_uppercase())?.parse().ok());
    let advice = if prepare.snapshot.is_empty() { ", or submit with --snapshot" } else { "" };
    format!(
        "cannot restart the job: {} has changed since its first attempt; run `ff job requeue j{}` to continue with \
         the new code{advice}",
        crate::check_result::clean(path),
        main.unwrap_or(prepare.job)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_told_to_requeue_its_main_role() {
        let message = |env: &[(&str, &str)]| {
            let env = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
            change_message(&Prepare { job: 2, ..Prepare::default() }, &env, "t.py")
        };
        assert!(message(&[]).contains("requeue j2`"));
        assert!(
            message(&[(ROLES, "trainer,rollout"), ("FIREFLY_ROLE_TRAINER_JOB_ID", "1")])
                .contains("requeue j1`")
        );
    }
}
