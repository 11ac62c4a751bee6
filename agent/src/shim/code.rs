//! The code that a rank runs: its snapshot, or a warning that it has changed.

use crate::files::Prepare;
use crate::{sys, user};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// A warning is not worth delaying the job for a slow file system.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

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
    prepare.env.insert("FIREFLY_SUBMIT_DIR".into(), original);
    // Scripts use these to find their code.
    prepare.env.retain(|name, _| name != "SLURM_SUBMIT_DIR" && name != "PWD");
    Ok(())
}

/// The program, if it is given by path, and the first script among its arguments.
fn program_files(command: &[String]) -> Vec<&String> {
    let is_script = |word: &&String| word.ends_with(".py") || word.ends_with(".sh");
    command
        .first()
        .filter(|program| program.contains('/'))
        .into_iter()
        .chain(command.iter().find(is_script))
        .collect()
}

/// The warning for a restart that runs a program which has been edited since the submission.
pub(super) fn change_warning(prepare: &Prepare) -> Option<String> {
    let is_restart = prepare.epoch > 1 && prepare.rank == 0 && prepare.submitted_unix_ms > 0;
    if !is_restart || !prepare.snapshot.is_empty() {
        return None;
    }
    let directory = Path::new(&prepare.working_directory);
    // An absolute path in a container may name another file than on the host.
    let is_on_host = |path: &PathBuf| prepare.container.is_none() || path.starts_with(directory);
    let paths: Vec<_> = program_files(&prepare.command)
        .into_iter()
        .map(|file| directory.join(file))
        .filter(is_on_host)
        .collect();
    let submitted = UNIX_EPOCH + Duration::from_millis(prepare.submitted_unix_ms + 1);
    let credentials = user::credentials(prepare).ok()?;
    let (sender, changed) = std::sync::mpsc::channel();
    let check = move || {
        credentials.as_ref().map(sys::become_user_here).transpose().ok()?;
        let is_newer =
            |path: &Path| path.metadata().and_then(|file| file.modified()).is_ok_and(|at| at > submitted);
        sender.send(paths.into_iter().find(|path| is_newer(path))?).ok()
    };
    std::thread::Builder::new().spawn(check).ok()?;
    let path = changed.recv_timeout(CHECK_TIMEOUT).ok()?;
    Some(format!(
        "ff: warning: {} has changed since the job was submitted, and this attempt runs the new version; \
         `ff run --snapshot` freezes the code",
        path.display()
    ))
}
