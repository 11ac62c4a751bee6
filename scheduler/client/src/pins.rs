//! The directories of `--pin`, as paths on fs3. The scheduler takes their snapshots.

use anyhow::{Context as _, Result};
use firefly_context::{Context, Usage};
use firefly_proto::scheduler::{JobSpec, Pin};
use scheduler_job::variables::MOUNT_SOURCE;
use scheduler_job::{locate_on_mount, trusted_mounts};
use std::path::{Path, PathBuf};

/// Parts of the names of options with which trainers are told where to write.
const OUTPUT_WORDS: [&str; 4] = ["output", "save", "checkpoint", "ckpt"];

/// A pin as the user has named it: a local path, or an `fs3://` URL.
pub fn requested_pin(path: String) -> Pin {
    Pin { path, ..Pin::default() }
}

/// The pin of an existing job, for a new job. If that `has_dependencies`, a snapshot that the scheduler took for the
/// existing job would lack their output.
pub fn repeated_pin(pin: Pin, has_dependencies: bool) -> Pin {
    let is_new = pin.snapshot.is_empty() || (has_dependencies && pin.snapshot.contains("/.snapshots/pin-"));
    if is_new { requested_pin(format!("fs3:/{}", pin.path)) } else { pin }
}

/// Replaces the local paths and URLs of the job's new pins by paths on fs3.
pub(crate) fn resolve(context: &Context, spec: &mut JobSpec) -> Result<()> {
    let mut local = Vec::new();
    for pin in spec.pins.iter_mut().filter(|pin| pin.snapshot.is_empty()) {
        if let Some(path) = pin.path.strip_prefix("fs3://") {
            pin.path = format!("/{}", path.trim_matches('/'));
            continue;
        }
        let (dir, on_fs3) = locate(context, &pin.path, !spec.after.is_empty())?;
        pin.path =
            on_fs3.into_os_string().into_string().ok().context("cannot pin a path that is not UTF-8")?;
        local.push(dir);
    }
    local.iter().try_for_each(|dir| check_outputs(spec, dir))
}

/// The canonical local path of a directory, and its path on fs3. An absolute path that this machine lacks is one on fs3.
/// A job's dependencies may create its directory, which then `may_be_missing`.
fn locate(context: &Context, given: &str, may_be_missing: bool) -> Result<(PathBuf, PathBuf)> {
    let usage = |cause: &dyn std::fmt::Display| {
        Usage(format!(
            "cannot pin {given:?}: {cause}; give a directory on a mount of fs3, or a URL such as fs3://data"
        ))
    };
    let table = firefly_mountinfo::read().unwrap_or_default();
    // A job's token comes without cluster.toml.
    let source = match context.cluster.cluster_id.is_empty() {
        true => std::env::var(MOUNT_SOURCE).unwrap_or_default(),
        false => context.cluster.mount_source(),
    };
    let mounts = trusted_mounts(&source);
    let on_mount =
        |path: &Path| Some(locate_on_mount(&table, path).filter(|found| mounts.contains(found.0))?.1);
    let reaches_mount = || {
        Path::new(given)
            .ancestors()
            .any(|part| on_mount(&part.canonicalize().unwrap_or(part.into())).is_some())
    };
    let dir = match Path::new(given).canonicalize() {
        Err(_) if given.starts_with('/') && !reaches_mount() => {
            return Ok((given.into(), Path::new(given).components().collect()));
        }
        Err(error) if may_be_missing && error.kind() == std::io::ErrorKind::NotFound => {
            let path = std::path::absolute(given)?;
            let existing = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
            path.ancestors().find_map(existing).ok_or_else(|| usage(&error))?
        }
        dir => dir.map_err(|error| usage(&error))?,
    };
    let on_fs3 = on_mount(&dir).ok_or_else(|| usage(&"it is not on this cluster's file system"))?;
    let is_on_fs3 = |link: &Path| link.parent()?.canonicalize().ok().and_then(|dir| on_mount(&dir));
    if let Some(link) =
        std::path::absolute(given)?.ancestors().find(|path| path.is_symlink() && is_on_fs3(path).is_some())
    {
        eprintln!(
            "ff: warning: {} is pinned, but the link {} is not; if the link changes, the job reads other data there",
            dir.display(),
            link.display()
        );
    }
    Ok((dir, on_fs3))
}

/// Refuses output files in a pinned directory, and warns of other paths there that the job may write to.
fn check_outputs(spec: &JobSpec, dir: &Path) -> Result<()> {
    let is_inside = |path: &str| {
        let path = Path::new(&spec.working_directory).join(path);
        path.ancestors().find_map(|part| part.canonicalize().ok()).is_some_and(|path| path.starts_with(dir))
    };
    let cause = format!("the job pins {}, which makes it read-only", dir.display());
    if let Some(file) =
        [&spec.output, &spec.error].into_iter().find(|file| !file.is_empty() && is_inside(file))
    {
        return Err(Usage(format!("cannot write to {file}: {cause}; choose another directory")).into());
    }
    let directory = spec.snapshot.is_empty().then_some(spec.working_directory.as_str());
    if let Some(path) =
        directory.into_iter().chain(output_arguments(&spec.command)).find(|path| is_inside(path))
    {
        eprintln!(
            "ff: warning: the job cannot write to {path}: {cause}; put outputs and checkpoints elsewhere"
        );
    }
    Ok(())
}

/// The values of options such as `--output_dir DIR` and `trainer.save_dir=DIR`.
fn output_arguments(command: &[String]) -> impl Iterator<Item = &str> {
    let separate = command.windows(2).filter(|pair| pair[0].starts_with('-') && !pair[0].contains('='));
    let separate = separate.map(|pair| (pair[0].as_str(), pair[1].as_str()));
    let options = separate.chain(command.iter().filter_map(|word| word.split_once('=')));
    options.filter(|(name, _)| OUTPUT_WORDS.iter().any(|word| name.contains(word))).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_options_that_name_outputs_are_found() {
        let command = ["train", "--data", "a", "--output_dir", "b", "--save=c", "d", "run.ckpt_dir=e"]
            .map(String::from);
        assert_eq!(super::output_arguments(&command).collect::<Vec<_>>(), ["b", "c", "e"]);
    }
}
