//! The creation of a rank's directory and shim, and the report if that fails.

use crate::files::{self, Prepare, mkfifo};
use crate::key::Key;
use crate::secrets::Secrets;
use crate::{memory_checkpoints, state_file, user};
use firefly_proto::scheduler as wire;
use firefly_types::NodeId;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// The files of a rank that must change on a full disk too.
const RESERVED_FILES: [&str; 5] = ["status.json", "said.json", "start.json", "stop.json", "time_left.json"];

/// The directory gets its name only once it is complete.
pub(super) fn create_dir(state_dir: &Path, key: Key, prepare: &Prepare) -> io::Result<PathBuf> {
    let root = state_dir.join("ranks");
    let (dir, making) = (root.join(key.to_string()), root.join(format!("{key}.new")));
    if making.exists() {
        files::remove_rank(&making);
    }
    files::passage(&making)?;
    state_file::write(&making.join("prepare.json"), prepare, 0o600)?;
    mkfifo(&making.join("ctl"))?;
    // Without them, the rank could not be started on a disk that is full now.
    RESERVED_FILES.iter().try_for_each(|name| state_file::reserve(&making.join(name)))?;
    if let Err(e) = files::let_in(&making, &dir) {
        // The rank runs anyway, and `firefly.job` warns its user.
        tracing::warn!(
            rank = %key,
            error = %e,
            "cannot create the rank's control directory; it will not receive preemption requests"
        );
    }
    let control = files::of_user(&making).join("control");
    files::passage(&control)?;
    // The shim gives it to the rank's user.
    mkfifo(&control.join("say"))?;
    state_file::reserve(&control.join("suspend"))?;
    if let Err(e) = memory_checkpoints::create(state_dir, key.job, user::ids(prepare)) {
        tracing::warn!(rank = %key, error = %e, "cannot create the job's directory in /dev/shm");
    }
    fs::rename(&making, &dir)?;
    Ok(dir)
}

pub(super) fn spawn_shim(
    state_dir: &Path,
    shim_command: &[String],
    dir: &Path,
    secrets: &Secrets,
) -> io::Result<()> {
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("shim.log"))?;
    let (program, arguments) = match shim_command.split_first() {
        Some((program, arguments)) => (PathBuf::from(program), arguments.to_vec()),
        // This program, even if its file has been replaced or removed.
        None => (PathBuf::from("/proc/self/exe"), vec!["shim".to_owned()]),
    };
    let mut command = tokio::process::Command::new(&program);
    command.arg0("ff").args(arguments).arg("--dir").arg(dir).envs(secrets.for_shim());
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // The agent's working directory may be removed.
    command.current_dir("/").kill_on_drop(false);
    let mut child = command
        .spawn()
        .map_err(|e| io::Error::new(e.kind(), format!("cannot start the shim {}: {e}", program.display())))?;
    let wake = state_dir.join("wake");
    tokio::spawn(async move {
        // The main loop must notice its exit.
        let _ = child.wait().await;
        files::ring(&wake);
    });
    Ok(())
}

/// Why a rank could not be created.
pub(super) struct CreateError {
    cause: io::Error,
    /// The job has caused it, so the node must not be cordoned.
    is_of_job: bool,
}

impl From<io::Error> for CreateError {
    fn from(cause: io::Error) -> Self {
        Self { cause, is_of_job: false }
    }
}

impl CreateError {
    pub(super) fn of_job_if(kinds: &[io::ErrorKind]) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self { is_of_job: kinds.contains(&cause.kind()), cause }
    }

    pub(super) fn is_full_disk(&self) -> bool {
        !self.is_of_job && self.cause.kind() == io::ErrorKind::StorageFull
    }

    /// The scheduler charges an exit code to the job, and an end without one to the node.
    pub(super) fn report(&self, key: Key, node: NodeId, state_dir: &Path) -> wire::RankReport {
        let detail = format!("{node} cannot prepare the rank in {}: {}", state_dir.display(), self.cause);
        wire::RankReport {
            node_failed: !self.is_of_job,
            exit_code: self.is_of_job.then_some(126),
            ..never_ran(key, detail)
        }
    }
}

/// The report of a rank that has not run on this node.
pub(super) fn never_ran(key: Key, detail: String) -> wire::RankReport {
    wire::RankReport {
        job_id: key.job,
        epoch: key.epoch,
        rank: key.rank,
        state: "exited".into(),
        detail,
        ..wire::RankReport::default()
    }
}
