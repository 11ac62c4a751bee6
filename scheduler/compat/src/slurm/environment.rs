//! The variables that `sbatch` and `srun` pass to a job.

use anyhow::Result;
use firefly_context::Usage;
use scheduler_client::is_own;
use scheduler_job::variables;
use std::collections::HashMap;

/// The variables that `--export` selects. As in Slurm, the default is all of them, except those of an enclosing job.
pub(super) fn exported(export: &str) -> Result<HashMap<String, String>> {
    let is_in_job = std::env::var_os("FIREFLY_JOB_ID").is_some();
    let is_passed = |name: &str| {
        !is_own(name)
            || super::inputs::is_step_setting(name)
            || (!is_in_job && scheduler_core::SLURM_SETTABLE.contains(&name))
    };
    let mut env = HashMap::new();
    for item in export.split(',').filter(|item| !item.is_empty()) {
        match item.split_once('=') {
            Some((name, value)) => drop(env.insert(name.to_owned(), value.to_owned())),
            None if item.eq_ignore_ascii_case("ALL") => {
                for (name, value) in variables::of_process().into_iter().filter(|(name, _)| is_passed(name)) {
                    env.entry(name).or_insert(value);
                }
            }
            None if item.eq_ignore_ascii_case("NONE") || item == "NIL" => {}
            None => {
                let value = variables::value(item)
                    .ok_or_else(|| Usage(format!("--export: the variable {item} is not set")))?;
                env.insert(item.to_owned(), value);
            }
        }
    }
    Ok(env)
}

/// The variables that a batch script does not get. A script that mentions one needs it, and keeps it.
pub(super) fn unset_in_script(text: &str, has_task_count: bool) -> Vec<&'static str> {
    // Lightning takes either as proof that its processes have been started for it.
    let mut names = vec!["LOCAL_RANK"];
    if !has_task_count {
        names.extend(["SLURM_NTASKS", "SLURM_NPROCS"]);
    }
    let mentions =
        |name: &str| text.match_indices(name).any(|(at, _)| !text[at + name.len()..].starts_with('_'));
    names.retain(|name| !mentions(name));
    // `srun` replaces the value that the launcher has set, and could not tell it from an equal one of the script's.
    let first_use = text.lines().find(|line| line.contains("WORLD_SIZE")).map(str::trim_start);
    if first_use
        .and_then(|line| line.strip_prefix("export WORLD_SIZE="))
        .is_some_and(|value| !value.contains("WORLD_SIZE"))
    {
        names.push("WORLD_SIZE");
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_keeps_the_variables_that_it_reads() {
        assert_eq!(
            unset_in_script("train $SLURM_NTASKS_PER_NODE", false),
            ["LOCAL_RANK", "SLURM_NTASKS", "SLURM_NPROCS"]
        );
        assert_eq!(unset_in_script("echo $LOCAL_RANK ${SLURM_NTASKS}", false), ["SLURM_NPROCS"]);
        assert_eq!(
            unset_in_script("export WORLD_SIZE=2\necho $WORLD_SIZE", true),
            ["LOCAL_RANK", "WORLD_SIZE"]
        );
        assert_eq!(unset_in_script("export WORLD_SIZE=$((WORLD_SIZE * 8))", true), ["LOCAL_RANK"]);
    }
}
